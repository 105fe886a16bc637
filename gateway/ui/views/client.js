// One client: its traffic against its baseline, its requests, and its breaker.

import { html } from '../html.js';
import { usePoll } from '../api.js';
import { breakerBadges, breakerButtons, breakersOf, filterText } from '../breaker-controls.js';
import { historyChart, requestChart } from '../chart.js';
import { Card, Heading, alarming, loaded, notice, stats, twoLines } from '../components.js';
import { bytes, count, duration, percent } from '../format.js';
import { TapLink } from '../role.js';
import { table } from '../table.js';
import { againstBaseline } from './clients.js';
import { objectsCard } from './storage.js';

/** @import { Polled } from '../api.js' */
/** @import { ClusterCount, Pod, RequestRow, Routes } from '../types.js' */

/** @param {{ name: string, breakers: Polled<Routes['breakers']> }} props */
export function ClientDetail({ name, breakers }) {
  const client = usePoll('client', { query: { name } });
  const target = { scope: 'client', name };
  const notes = breakersOf(breakers.data, target)
    .map((it) => html`<span class="note">${[`Breaker set by ${it.by}: ${it.reason}`, filterText(it)].filter(Boolean).join(' · ')}</span>`);
  return html`
    <${Heading} title=${[html`<bdi>${name}</bdi>`, breakerBadges(breakers.data, target)]} note=${notes.length > 0 && notes}>
      <span class="buttons">
        <${TapLink} query=${{ user: name }}>Watch its requests<//>${breakerButtons(breakers.data, target)}
      </span>
    <//>
    ${loaded(client, (data) => html`
      ${data.anomaly && notice('warn', [html`<b>Anomaly: </b>`, data.anomaly.reason])}
      ${stats([
        ['Requests/s', count(data.ratePerSecond)],
        ['Rejected/s', count(data.rejectedPerSecond), data.rejectedPerSecond > 0 && 'bad'],
        ['Load', count(data.load)],
        ['Vs. baseline', againstBaseline(data), data.anomaly !== null && data.baseline !== null && 'warn'],
        ['Open watches', count(data.openWatches)],
        ['Source addresses', count(data.sources)],
      ])}
      <${Card} title="Requests per second" note="up to 5 minutes">
        ${requestChart(data.recent.points, data.baseline?.ratePerSecond)}
      <//>
      <${Card} title="Requests">${requests(data.rows)}<//>
      ${clustersCard(data.clusters)}
      ${objectsCard(data.objects)}
      ${podsCard(data.pods)}
      <div class="columns">
        <${Card} title="Load by hour" note="cost per second">${historyChart(data.history)}<//>
        <${Card} title="User agents">
          ${table(data.userAgents, (it) => it.userAgent, [
            { title: 'User agent', cell: (it) => twoLines(it.userAgent || '(none)', null), sort: (it) => it.userAgent },
            { title: 'Requests', numeric: true, cell: (it) => count(it.requests), sort: (it) => it.requests },
          ])}
        <//>
      </div>`)}`;
}

/** @param {RequestRow} row */
function listShapes({ lists }) {
  if (!lists) return null;
  const { total, unpaged, clusterWide, noSelector, readThrough } = lists;
  return Object.entries({ unpaged, 'cluster-wide': clusterWide, 'no selector': noSelector, 'read-through': readThrough })
    .filter(([, part]) => part > 0)
    .map(([shape, part]) => (part === total ? shape : `${percent(part, total)} ${shape}`))
    .join(', ');
}

/** @param {RequestRow[]} rows */
function requests(rows) {
  const title = (/** @type {RequestRow} */ it) => `${it.verb} ${it.resource}${it.group && `.${it.group}`}`;
  const notes = (/** @type {RequestRow} */ row) =>
    [listShapes(row), row.lastRejectedBy && `last rejected by ${row.lastRejectedBy}`].filter(Boolean).join(' · ');
  return table(rows, title, [
    { title: 'Request', cell: (it) => twoLines(title(it), notes(it)), sort: (it) => title(it) },
    { title: 'Per second', numeric: true, cell: (it) => count(it.ratePerSecond), sort: (it) => it.ratePerSecond },
    { title: 'Total', numeric: true, cell: (it) => count(it.requests), sort: (it) => it.requests },
    { title: 'Rejected', numeric: true, cell: (it) => alarming(it.rejected, count(it.rejected)), sort: (it) => it.rejected },
    { title: 'Errors', numeric: true, cell: (it) => alarming(it.errors, count(it.errors)), sort: (it) => it.errors },
    { title: 'Sent', numeric: true, cell: (it) => bytes(it.bytes), sort: (it) => it.bytes },
    { title: 'Stored', numeric: true, cell: (row) => bytes(row.storedBytes), sort: (row) => row.storedBytes },
    { title: 'Latency, p50', numeric: true, cell: (it) => duration(it.latencySeconds?.[0]), sort: (it) => it.latencySeconds?.[0] },
    { title: 'Latency, p99', numeric: true, cell: (it) => duration(it.latencySeconds?.[2]), sort: (it) => it.latencySeconds?.[2] },
  ]);
}

/** @param {ClusterCount[] | undefined} clusters */
function clustersCard(clusters) {
  if (!clusters?.length) return null;
  return html`<${Card} title="Clusters" note="a trip applies to all, unless it names some">
    ${table(clusters, (row) => row.cluster, [
      { title: 'Cluster', cell: (row) => row.cluster, sort: (row) => row.cluster },
      { title: 'Per second', numeric: true, cell: (row) => count(row.ratePerSecond), sort: (row) => row.ratePerSecond },
      { title: 'Total', numeric: true, cell: (row) => count(row.requests), sort: (row) => row.requests },
      { title: 'Open watches', numeric: true, cell: (row) => count(row.openWatches), sort: (row) => row.openWatches },
    ])}
  <//>`;
}

/** @param {Pod[] | undefined} pods */
function podsCard(pods) {
  if (!pods?.length) return null;
  return html`<${Card} title="Heaviest pods" note="as their tokens name them">
    ${table(pods, ({ pod, node }) => `${pod} ${node}`, [
      { title: 'Pod', cell: (row) => twoLines(row.pod, null), sort: (row) => row.pod },
      { title: 'Node', cell: (row) => twoLines(row.node, null), sort: (row) => row.node },
      { title: 'Address', cell: (row) => row.address, sort: (row) => row.address },
      { title: 'Requests', numeric: true, cell: (row) => count(row.requests), sort: (row) => row.requests },
    ])}
  <//>`;
}
