// The overview's card with the report of the last day.

import { html } from '../html.js';
import { usePoll } from '../api.js';
import { Card, bar, clientLink, loaded, notice } from '../components.js';
import { bytes, count, dateTime, duration, percent } from '../format.js';

/** @import { Ranked, Report, Share } from '../types.js' */
/** @typedef {[label: string, value: unknown]} Line */

const NAMES_SHOWN = 2;

export function ReportCard() {
  const report = usePoll('report', { query: { since: '24h' } });
  return html`<${Card} title="Last 24 hours" note=${report.data && `counted since ${dateTime(report.data.from)}`}>
    ${loaded(report, (data) => html`
      <div class="report">
        ${section('Taken off the apiservers', offload(data))}
        ${section('Stopped or saved', protection(data))}
        ${data.stored && section('Stored in etcd', [
          ['All writes', bytes(data.stored.bytes)],
          ...names('Writers', data.stored.clients, clientLink),
          ...names('Resources', data.stored.resources, (name) => name),
        ])}
        ${section('Cost', cost(data))}
      </div>
      ${data.next && notice(data.next.ready ? 'info' : 'warn', `Next: ${data.next.advice}`)}
      ${data.warnings.map((it) => html`<p class="foot muted text">Note: ${it}</p>`)}`)}
  <//>`;
}

/** @param {string} title @param {Line[]} lines */
function section(title, lines) {
  return html`<section aria-label=${title}>
    <h3>${title}</h3>
    <dl>${lines.map(([label, value]) => html`<dt>${label}</dt><dd>${value}</dd>`)}</dl>
  </section>`;
}

/** @param {Report} report @param {string} feature @param {string} mode */
function has(report, feature, mode) {
  return report.features.some((it) => it.feature === feature && it.mode === mode);
}

/** @param {string} label @param {Ranked[]} items @param {(name: string) => unknown} show @returns {Line[]} */
function names(label, items, show) {
  // The nodes are one entry, which has no page.
  const entry = (/** @type {Ranked} */ { name }) => html`<div class="text">${name.endsWith('*') ? name : show(name)}</div>`;
  return items.length > 0 ? [[label, items.slice(0, NAMES_SHOWN).map(entry)]] : [];
}

/** @param {Report} report @returns {Line[]} */
function offload(report) {
  const { offload: it, comparisons } = report;
  const isObserved = has(report, 'cache', 'observe');
  const part = isObserved ? 'wouldServe' : 'served';
  const verb = isObserved ? 'it would have served' : 'served';
  const share = (/** @type {Share} */ all, /** @type {typeof count} */ show) =>
    bar(all[part] / all.total, `${percent(all[part], all.total)} of ${show(all.total)}`, 'good');
  /** @type {Line[]} */
  const compared = [['Differences', `${count(comparisons.differences)} in ${count(comparisons.total)} comparisons`]];
  return [
    [`Reads ${verb}`, share(it.reads, count)],
    ['Bytes', share(it.bytes, bytes)],
    ['Watches, now', share(it.openWatches, count)],
    ...(isObserved || comparisons.differences > 0 ? compared : []),
    ...names('Would gain', it.resources, (name) => name),
  ];
}

/** @param {Report} report @returns {Line[]} */
function protection(report) {
  const it = report.protection;
  /** @type {(feature: string, label: string, actual: number, would: number) => Line[]} */
  const lines = (feature, label, actual, would) => {
    const isObserved = has(report, feature, 'observe');
    /** @type {Line[]} */
    const found = [];
    if (actual > 0 || !isObserved) found.push([label, count(actual)]);
    if (would > 0 || isObserved) found.push([`Would have ${label.toLowerCase()}`, count(would)]);
    return found;
  };
  return [
    ...lines('overload', 'Shed', it.shed, it.wouldShed),
    ...lines('rateRules', 'Limited', it.limited, it.wouldLimit),
    ...lines('guards', 'Denied by guards', it.denied, it.wouldDeny),
    ['Batches in the bin', has(report, 'bin', 'enforce') ? count(it.binBatches) : 'off'],
    ...names('Clients', it.clients.length > 0 ? it.clients : it.wouldStopClients, clientLink),
  ];
}

/** @param {Report} report @returns {Line[]} */
function cost({ cost: it, from, to }) {
  return [
    ['CPU, average', `${count(it.cpuSeconds / Math.max(to - from, 1))} cores`],
    ['Peak memory', bytes(it.peakMemoryBytes)],
    ['Own requests', count(it.ownRequests)],
    ['Added latency, p50', duration(it.addedLatencySeconds?.[0])],
    ['Added latency, p99', duration(it.addedLatencySeconds?.[1])],
  ];
}
