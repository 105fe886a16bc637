// Rate rules and guards, with what they have done.

import { html } from '../html.js';
import { currentRate, usePoll } from '../api.js';
import { breakerBadges, breakerButtons } from '../breaker-controls.js';
import { Card, Heading, alarming, badge, empty, loaded, notice, replicasColumn, twoLines } from '../components.js';
import { count, dateTime, rateText } from '../format.js';
import { resetButton } from '../guard-controls.js';
import { denialsCard } from '../guard-denials.js';
import { TapLink } from '../role.js';
import { useRuleMatches } from '../rule-matches.js';
import { table } from '../table.js';

/** @import { Polled } from '../api.js' */
/** @import { Flow, Guard, Override, Routes } from '../types.js' */

/** @param {string} mode */
const modeBadge = (mode) => badge(mode === 'enforce' ? 'info' : 'plain', mode);
/** @param {Flow} flow */
const rejected = (flow) => flow.refusedRate + flow.refusedInFlight + flow.refusedBreaker + flow.refusedAlways;
/** @param {Flow} flow */
const key = (flow) => `${flow.cluster} ${flow.rule}`;

/** @param {Flow} flow */
function limits({ refuse, rate, inFlightLimit, longRunningLimit }) {
  const parts = [refuse && `rejects all as ${refuse}`, rate && rateText(rate), inFlightLimit, longRunningLimit && `long-running: ${longRunningLimit}`];
  return parts.filter(Boolean).join('; ') || 'no limits';
}

/** @param {{ breakers: Polled<Routes['breakers']>, rulesDigest?: string }} props */
export function Rules({ breakers, rulesDigest }) {
  const { matches, error } = useRuleMatches(rulesDigest);
  const conditions = (/** @type {Flow} */ { rule }) => {
    const lines = matches?.get(rule);
    if (!lines) return '–';
    return (lines.length > 0 ? lines : ['all requests']).map((it) => html`<div class="text muted">${it}</div>`);
  };
  const flows = usePoll('flows', { keepSamples: true });
  const guards = usePoll('guards');
  /** @param {Flow} flow @param {(flow: Flow) => number} counter @param {boolean} [isAlarming] */
  const total = (flow, counter, isAlarming) => {
    const rate = currentRate(flows, ({ items }) => items.filter((it) => key(it) === key(flow)).map(counter)[0]);
    const text = count(counter(flow));
    return twoLines(isAlarming ? alarming(counter(flow), text) : text, rate ? `${count(rate)}/s` : null);
  };
  const rules = (/** @type {Routes['flows']} */ { items }) => {
    if (items.length === 0) return empty('No rate rules are configured. "sluice rules suggest" proposes some.');
    const rows = items.map((it) => ({ ...it, target: { scope: 'rule', name: it.rule } }));
    return table(rows, key, [
      { title: 'Rule', cell: (it) => twoLines([it.rule, breakerBadges(breakers.data, it.target)], limits(it)), sort: (it) => it.rule },
      { title: 'Matches', cell: conditions },
      { title: 'Cluster', cell: (it) => it.cluster, sort: (it) => it.cluster },
      { title: 'Mode', cell: (it) => modeBadge(it.mode), sort: (it) => it.mode },
      { title: 'Admitted', numeric: true, cell: (it) => total(it, (flow) => flow.admitted), sort: (it) => it.admitted },
      { title: 'Rejected', numeric: true, cell: (it) => total(it, rejected, true), sort: (it) => rejected(it) },
      { title: 'Would reject', numeric: true, cell: (it) => total(it, (flow) => flow.wouldRefuse), sort: (it) => it.wouldRefuse },
      { title: 'Running', numeric: true, cell: (it) => count(it.inFlight + it.longRunning), sort: (it) => it.inFlight + it.longRunning },
      { title: 'Queued', numeric: true, cell: (it) => count(it.waiting), sort: (it) => it.waiting },
      { title: 'Breaker', numeric: true, cell: (it) => breakerButtons(breakers.data, it.target) },
    ]);
  };
  const overrides = guards.data?.overrides ?? [];
  return html`
    <${Heading} title="Rules and guards" note="To change them, edit the files in the rules directory." />
    <${Card} title="Rate rules" note="in evaluation order; counts since the gateway started">
      ${loaded(flows, rules)}${error && html`<p class="foot muted">Matches are not shown: ${error}</p>`}
      <p class="foot"><${TapLink} query=${{ code: '429', rejected: 'true', since: '1h' }}>Search the audit log for rejections<//></p>
    <//>
    ${Object.entries(guards.data?.sharedErrors ?? {}).map(([cluster, why]) =>
      notice('warn', `The shared guard state of ${cluster} may be out of date: ${why}`))}
    <${Card} title="Guards">${loaded(guards, ({ items }) => guardTable(items))}<//>
    ${guards.data && denialsCard(guards.data)}
    ${overrides.length > 0 && html`<${Card} title="Guard overrides">${overrideTable(overrides)}<//>`}`;
}

/** @param {Guard[]} guards */
function guardTable(guards) {
  if (guards.length === 0) return empty('Off. No guards are configured.');
  const title = (/** @type {Guard} */ { name, latch }) =>
    twoLines([name, latch && badge('bad', 'latched')], latch && `${latch.reason}, by ${latch.user}`);
  return table(guards, (it) => `${it.cluster} ${it.name} ${it.replicas}`, [
    { title: 'Guard', cell: title, sort: (it) => it.name },
    { title: 'Cluster', cell: (it) => it.cluster, sort: (it) => it.cluster },
    { title: 'Type', cell: (it) => it.kind, sort: (it) => it.kind },
    { title: 'Mode', cell: (it) => modeBadge(it.mode), sort: (it) => it.mode },
    { title: 'Denied', numeric: true, cell: (it) => alarming(it.denied, count(it.denied)), sort: (it) => it.denied },
    { title: 'Would deny', numeric: true, cell: (it) => count(it.wouldDeny), sort: (it) => it.wouldDeny },
    { title: 'Overridden', numeric: true, cell: (it) => count(it.overridden), sort: (it) => it.overridden },
    ...replicasColumn(guards),
    { title: 'Latch', numeric: true, cell: resetButton },
  ]);
}

/** @param {Override[]} overrides */
function overrideTable(overrides) {
  const change = (/** @type {Override} */ it) => `${it.action} ${it.resource} ${it.namespace && `${it.namespace}/`}${it.name}`;
  return table(overrides, (it) => `${it.cluster} ${change(it)} ${it.expiresMs} ${it.replicas}`, [
    { title: 'Change', cell: (it) => twoLines(change(it), it.reason), sort: (it) => change(it) },
    { title: 'Cluster', cell: (it) => it.cluster, sort: (it) => it.cluster },
    { title: 'Granted by', cell: (it) => it.grantedBy, sort: (it) => it.grantedBy },
    { title: 'State', cell: (it) => (it.used ? badge('plain', 'used') : badge('warn', 'unused')), sort: (it) => String(it.used) },
    ...replicasColumn(overrides),
    { title: 'Expires', numeric: true, cell: (it) => dateTime(it.expiresMs / 1000), sort: (it) => it.expiresMs },
  ]);
}
