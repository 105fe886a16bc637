// The breakers that are not closed, and their effect on traffic.

import { html } from '../html.js';
import { usePoll } from '../api.js';
import { breakerButtons, filterText, openDialog, phaseBadge } from '../breaker-controls.js';
import { requestChart } from '../chart.js';
import { Card, Heading, clientLink, empty, loaded, replicasColumn, twoLines } from '../components.js';
import { count, duration } from '../format.js';
import { OperatorButton } from '../role.js';
import { table } from '../table.js';

/** @import { Polled } from '../api.js' */
/** @import { Breaker, BreakerList, Routes } from '../types.js' */

/** @param {BreakerList} list */
function breakerTable(list) {
  const breakers = list.items;
  if (breakers.length === 0) return empty('All breakers are closed.');
  const name = (/** @type {Breaker} */ it) => (it.scope === 'client' && !it.name.includes('*') ? clientLink(it.name) : it.name);
  // An ejection has no operator, and ends by itself.
  const isEjection = (/** @type {Breaker} */ it) => it.by === '';
  const end = (/** @type {Breaker} */ it) => (isEjection(it) ? 'on recovery' : 'at reset');
  return table(breakers, (it) => `${it.scope} ${it.name} ${isEjection(it)} ${it.replicas}`, [
    { title: 'Scope', cell: (it) => it.scope, sort: (it) => it.scope },
    { title: 'Name', cell: (it) => twoLines(name(it), filterText(it)), sort: (it) => it.name },
    { title: 'State', cell: (it) => phaseBadge(list, it), sort: (it) => it.phase },
    { title: 'Reason', cell: (it) => twoLines(it.reason, it.by && `by ${it.by}`), sort: (it) => it.reason },
    { title: 'Age', numeric: true, cell: (it) => duration(it.sinceSeconds), sort: (it) => it.sinceSeconds },
    { title: 'Ends', numeric: true, cell: (it) => (it.remainingSeconds == null ? end(it) : `in ${duration(it.remainingSeconds)}`), sort: (it) => it.remainingSeconds },
    { title: 'Rejected', numeric: true, cell: (it) => count(it.refused), sort: (it) => it.refused },
    ...replicasColumn(breakers),
    { title: 'Actions', numeric: true, cell: (it) => !isEjection(it) && breakerButtons(list, it, it) },
  ]);
}

/** @param {{ breakers: Polled<Routes['breakers']> }} props */
export function Breakers({ breakers }) {
  const traffic = usePoll('traffic');
  return html`
    <${Heading} title="Breakers" note="Stop a client, a rule, a cluster or an apiserver, and let it back in gradually.">
      <${OperatorButton} class="danger" onClick=${() => openDialog('trip')}>Trip a breaker<//>
    <//>
    <${Card} title="Open and ramping">${loaded(breakers, breakerTable)}<//>
    <${Card} title="Requests per second" note="all clients">
      ${loaded(traffic, ({ recent }) => requestChart(recent.points))}
    <//>`;
}
