// The latest denials of the guards: who, which object, when, and which guard.

import { html } from './html.js';
import { Card, badge, clientLink, empty, replicasColumn, twoLines } from './components.js';
import { dateTime, exact } from './format.js';
import { TapLink } from './role.js';
import { table } from './table.js';

/** @import { Denial, Routes } from './types.js' */

/** @param {Denial} denial */
const change = ({ action, resource, namespace, name }) => `${action} ${resource} ${namespace && `${namespace}/`}${name}`;

/** The list is in the gateway's memory, so the card leads to the audit log. @param {Routes['guards']} guards */
export function denialsCard({ items, denials = [] }) {
  if (items.length === 0 && denials.length === 0) return null;
  return html`<${Card} title="Guard denials" note="the latest of each guard, since the gateway started">
    ${denials.length > 0 ? denialTable(denials) : empty('None since the gateway started.')}
    <p class="foot"><${TapLink} query=${{ code: '403', rejected: 'true', since: '24h' }}>Search the audit log for earlier denials<//></p>
  <//>`;
}

/** @param {Denial[]} denials */
function denialTable(denials) {
  const when = (/** @type {Denial} */ it) => twoLines(dateTime(it.lastMs / 1000), it.count > 1 && `first ${dateTime(it.firstMs / 1000)}`);
  // The read-only role sees no names, so its rows can be equal.
  const rows = denials.map((it, index) => ({ ...it, index }));
  return table(rows, (it) => String(it.index), [
    { title: 'When', cell: when, sort: (it) => it.lastMs },
    { title: 'Who', cell: (it) => twoLines(clientLink(it.user), null), sort: (it) => it.user },
    { title: 'Change', cell: (it) => twoLines(html`<bdi>${change(it)}</bdi>`, null), sort: change },
    { title: 'Guard', cell: (it) => twoLines(it.guard, it.cluster), sort: (it) => it.guard },
    { title: 'Result', cell: (it) => (it.observed ? badge('plain', 'would deny') : badge('bad', 'denied')), sort: (it) => Number(it.observed) },
    ...replicasColumn(rows),
    { title: 'Times', numeric: true, cell: (it) => exact(it.count), sort: (it) => it.count },
  ]);
}
