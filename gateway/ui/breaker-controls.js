// The buttons and the dialog that trip, ramp and reset a breaker.

import { html, useLayoutEffect, useRef, useState } from './html.js';
import { post } from './api.js';
import { badge, notice } from './components.js';
import { field, showDialog } from './dialog.js';

/** @import { Breaker } from './types.js' */
/** @typedef {'trip' | 'ramp' | 'reset'} Action */
/** @typedef {{ scope: string, name: string }} Target */

const TITLES = { trip: 'Trip', ramp: 'Ramp', reset: 'Reset' };
const EFFECTS = {
  trip: 'Rejects matching requests until a ramp, a reset, or the end of the duration.',
  ramp: 'Admits a growing share of requests, and then closes the breaker.',
  reset: 'Closes the breaker. All waiting clients return at once; a ramp is gentler.',
};
const DRAIN_EFFECT = 'Drains this apiserver: its requests go to the others.';
const FILTERS = ['verbs', 'resources', 'namespaces', 'clusters', 'sources'];

/** @param {Breaker | undefined} breaker @param {string} [suffix] */
export function phaseBadge(breaker, suffix = '') {
  if (!breaker) return null;
  if (breaker.phase === 'ramp') return badge('warn', `ramp ${breaker.admittingPercent}%${suffix}`);
  return breaker.phase === 'open' ? badge('bad', `tripped${suffix}`) : badge('warn', breaker.phase);
}

/** As the gateway matches: `*` is any text. False without one. @param {string} pattern @param {string} name */
function matchesPattern(pattern, name) {
  const [prefix = '', ...middles] = pattern.split('*');
  const suffix = middles.pop();
  if (suffix === undefined || !name.startsWith(prefix)) return false;
  let rest = name.slice(prefix.length);
  for (const middle of middles) {
    if (!rest.includes(middle)) return false;
    rest = rest.slice(rest.indexOf(middle) + middle.length);
  }
  return rest.endsWith(suffix);
}

/** A badge for each pattern that applies to a client. @param {Breaker[] | undefined} breakers @param {string} client */
export function patternBadges(breakers, client) {
  return breakers
    ?.filter(({ scope, name }) => scope === 'client' && name !== client && matchesPattern(name, client))
    .map((breaker) => phaseBadge(breaker, ` by ${breaker.name}`));
}

/** @param {Breaker[] | undefined} breakers @param {Target} target */
export function findBreaker(breakers, { scope, name }) {
  return breakers?.find((it) => it.scope === scope && it.name === name);
}

/** @param {Target} target @param {Breaker | undefined} breaker */
export function breakerButtons(target, breaker) {
  /** @type {Action[]} */
  const actions = breaker ? ['ramp', 'reset'] : ['trip'];
  if (breaker?.phase === 'ramp') actions[0] = 'trip';
  return html`<span class="buttons">${actions.map((action) => html`
    <button key=${action} onClick=${() => openDialog(action, target, breaker)}>${TITLES[action]}</button>`)}
  </span>`;
}

/**
 * @param {Action} action
 * @param {Target} [target] Without it, the dialog asks for scope and name.
 * @param {Breaker} [breaker]
 */
export function openDialog(action, target, breaker) {
  showDialog(BreakerDialog, { action, target, breaker });
}

/** @param {HTMLFormElement} form */
function readForm(form) {
  /** @type {Record<string, unknown>} */
  const body = {};
  for (const [key, entry] of new FormData(form)) {
    const value = String(entry).trim();
    if (value === '') continue;
    if (FILTERS.includes(key)) body[key] = value.split(/[\s,]+/).filter(Boolean);
    else if (key === 'closeWatches') body[key] = true;
    else body[key] = key === 'from' ? Number(value) : value;
  }
  return body;
}

/** @param {Action} action @param {string} scope @param {Breaker} [breaker] */
function fields(action, scope, breaker) {
  if (action === 'trip') {
    return html`
      ${field(scope === 'endpoint' ? 'Reason' : 'Reason, shown to rejected clients', 'reason', { required: true, defaultValue: breaker?.reason })}
      ${field('Duration', 'duration', { placeholder: 'until reset; or 90s, 10m, 1h' })}
      ${scope !== 'endpoint' && html`<div class="row">
        ${field('Only verbs', 'verbs', { placeholder: 'all', defaultValue: breaker?.verbs?.join(', ') })}
        ${field('Only resources', 'resources', { placeholder: 'all', defaultValue: breaker?.resources?.join(', ') })}
        ${field('Only namespaces', 'namespaces', { placeholder: 'all', defaultValue: breaker?.namespaces?.join(', ') })}
      </div>
      <div class="row">
        ${scope !== 'cluster' && field('Only clusters', 'clusters', { placeholder: 'all', defaultValue: breaker?.clusters?.join(', ') })}
        ${field('Only source addresses', 'sources', { placeholder: 'all; or 10.0.3.7, 10.1.0.0/16', defaultValue: breaker?.sources?.join(', ') })}
      </div>
      <label class="check"><input type="checkbox" name="closeWatches" defaultChecked=${breaker?.closeWatches} />Close open watches</label>`}`;
  }
  return html`
    ${action === 'ramp' && html`<div class="row">
      ${field('Start at (%)', 'from', { type: 'number', min: 0, max: 100, required: true, defaultValue: 10 })}
      ${field('Reach 100% after', 'over', { required: true, defaultValue: '5m' })}
    </div>`}
    ${field('Reason, for the audit log', 'reason', { placeholder: 'optional' })}`;
}

/** @param {{ action: Action, target?: Target, breaker?: Breaker, onClose: () => void }} props */
function BreakerDialog({ action, target, breaker, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [scope, setScope] = useState(target?.scope ?? 'client');
  const [state, setState] = useState(/** @type {{ busy?: true, error?: string, warnings?: string[] }} */ ({}));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  // A trip replaces the breaker, so the terms that the form does not show are sent again.
  const { userAgents, allowUsers, allowGroups, heartbeats, stopAdmins } = breaker ?? {};
  const kept = action === 'trip' && { userAgents, allowUsers, allowGroups, heartbeats, stopAdmins };
  const submit = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const form = readForm(/** @type {HTMLFormElement} */ (event.target));
    setState({ busy: true });
    try {
      const { message, warnings } = await post(`breakers/${action}`, { ...kept, ...form, scope, name: target?.name ?? form.name });
      if (warnings?.length) setState({ warnings: [message, ...warnings] });
      else close();
    } catch (error) {
      setState({ error: /** @type {Error} */ (error).message });
    }
  };
  const form = html`<form onSubmit=${submit}>
    <p class="muted">${action === 'trip' && scope === 'endpoint' ? DRAIN_EFFECT : EFFECTS[action]}</p>
    ${!target && html`<div class="row">
      <label>Scope<select onChange=${(/** @type {any} */ event) => setScope(event.target.value)}>
        ${['client', 'rule', 'cluster', 'endpoint'].map((it) => html`<option value=${it}>${it}</option>`)}
      </select></label>
      ${field('Name', 'name', { required: true })}
    </div>`}
    ${action === 'trip' && scope === 'client' && target?.name.includes('*')
      && notice('warn', 'The * in this name matches any text, so the breaker can stop other clients too.')}
    ${fields(action, scope, breaker)}
    ${state.error && notice('bad', state.error)}
    <footer class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <button class=${action === 'trip' ? 'danger' : 'primary'} disabled=${state.busy}>${TITLES[action]}</button>
    </footer>
  </form>`;
  const result = html`
    ${state.warnings?.map((text, index) => notice(index === 0 ? 'good' : 'warn', text))}
    <footer class="buttons"><button onClick=${close}>Close</button></footer>`;
  return html`<dialog ref=${dialog} onClose=${onClose} aria-labelledby="dialog-title">
    <h2 id="dialog-title" class="text">${TITLES[action]} ${target ? [scope, ' ', html`<bdi>${target.name}</bdi>`] : 'a breaker'}</h2>
    ${state.warnings ? result : form}
  </dialog>`;
}
