// What `sluice status` shows: the problems with their fixes, and whether each replica is ready.

import { html } from '../html.js';
import { usePoll } from '../api.js';
import { Card, badge, loaded } from '../components.js';

/** @import { Health } from '../types.js' */

export function HealthCards() {
  const status = usePoll('status');
  // The last response must not say that all is well once the gateway has stopped responding.
  const current = status.error ? { ...status, data: undefined } : status;
  const replicas = current.data?.readiness ?? [];
  const ready = replicas.filter((replica) => !replica.problem);
  return html`<div class="health">
    <${Card} title="Health" note="as in sluice status">${loaded(current, findings)}<//>
    <${Card} title="Replicas" note=${current.data && `${ready.length} of ${replicas.length} ready`}>
      <ul class="replicas">
        ${replicas.map(({ name, problem }) => html`<li class="spread">
          <span class="text">${name}</span>${problem ? badge('bad', 'not ready') : badge('good', 'ready')}
        </li>`)}
      </ul>
    <//>
  </div>`;
}

/** @param {Health} health */
function findings({ needsAttention, sections }) {
  const shown = sections
    .map(({ name, lines }) => ({ name, lines: lines.filter((line) => line.needsAttention || line.fix) }))
    .filter(({ lines }) => lines.length > 0);
  return html`
    <p class="line">
      ${needsAttention ? badge('bad', 'Needs attention') : badge('good', 'Nothing needs attention')}
    </p>
    ${shown.length > 0 && html`<dl class="findings">
      ${shown.map(({ name, lines }) => html`
        <dt><b>${name}</b></dt>
        <dd>${lines.map((line, index) => html`
          <div class=${line.needsAttention ? 'bad' : 'warn'}><bdi>${line.text}</bdi></div>
          ${line.fix && line.fix !== lines[index + 1]?.fix && html`<div class="muted">Fix: ${withCode(line.fix)}</div>`}`)}
        </dd>`)}
    </dl>`}`;
}

/** Commands are between backticks. @param {string} text */
function withCode(text) {
  return text.split('`').map((part, index) => (index % 2 === 1 ? html`<code>${part}</code>` : part));
}
