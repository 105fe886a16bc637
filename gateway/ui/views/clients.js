// Clients by load, against their baselines.

import { html, useState } from '../html.js';
import { usePoll } from '../api.js';
import { breakerBadges, breakerButtons } from '../breaker-controls.js';
import { Card, Heading, alarming, badge, bar, clientLink, empty, loaded, twoLines } from '../components.js';
import { bytes, count, fullName } from '../format.js';
import { table } from '../table.js';
import { objectsCard } from './storage.js';

/** @import { Polled } from '../api.js' */
/** @import { Client, Routes } from '../types.js' */

const CLIENTS_SHOWN = 100;
/** A search looks further down the list. */
const CLIENTS_SEARCHED = 2000;

/** A flagged client has the factor that its anomaly states. @param {Client} client */
function baselineFactor({ load, baseline, anomaly }) {
  return anomaly ? anomaly.factor : baseline && load / baseline.load;
}

/** @param {Client} client */
export function againstBaseline(client) {
  const factor = baselineFactor(client);
  if (factor === null) return '–';
  return Number.isFinite(factor) ? `${count(factor)}×` : 'idle';
}

/** @param {{ breakers: Polled<Routes['breakers']> }} props */
export function Clients({ breakers }) {
  const [search, setSearch] = useState('');
  const clients = usePoll('clients', { query: { limit: String(search ? CLIENTS_SEARCHED : CLIENTS_SHOWN) } });
  const content = (/** @type {Routes['clients']} */ { items }) => {
    const matches = (/** @type {Client} */ it) => `${it.client} ${it.userAgent}`.toLowerCase().includes(fullName(search.trim()).toLowerCase());
    const rows = items.filter(matches).slice(0, CLIENTS_SHOWN).map((it) => ({ ...it, target: { scope: 'client', name: it.client } }));
    if (rows.length === 0) {
      return empty(search ? `None of the ${count(items.length)} heaviest clients matches.` : 'No client has sent a request yet.');
    }
    const heaviest = items[0]?.load ?? 0;
    return table(rows, (it) => it.client, [
      {
        title: 'Client',
        cell: (it) => twoLines(
          [clientLink(it.client), it.anomaly && badge('warn', 'anomaly'), breakerBadges(breakers.data, it.target)],
          it.anomaly?.reason ?? [it.topRequest, it.userAgent].filter(Boolean).join(' · '),
        ),
        sort: (it) => it.client,
      },
      { title: 'Load', cell: (it) => bar(it.load / heaviest, count(it.load), it.anomaly ? 'warn' : 'info'), sort: (it) => it.load },
      { title: 'Vs. baseline', numeric: true, cell: againstBaseline, sort: baselineFactor },
      { title: 'Requests/s', numeric: true, cell: (it) => count(it.ratePerSecond), sort: (it) => it.ratePerSecond },
      { title: 'Rejected/s', numeric: true, cell: (it) => alarming(it.rejectedPerSecond, count(it.rejectedPerSecond)), sort: (it) => it.rejectedPerSecond },
      { title: 'Sent/s', numeric: true, cell: (it) => bytes(it.bytesPerSecond), sort: (it) => it.bytesPerSecond },
      { title: 'Stored/s', numeric: true, cell: (client) => bytes(client.storedBytesPerSecond), sort: (client) => client.storedBytesPerSecond },
      { title: 'Watches', numeric: true, cell: (it) => count(it.openWatches), sort: (it) => it.openWatches },
      { title: 'Breaker', numeric: true, cell: (it) => breakerButtons(breakers.data, it.target) },
    ]);
  };
  return html`
    <${Heading} title="Clients" note="Load is cost per second: 1 per request, plus 1 per 100 kB.">
      <input type="search" aria-label="Search clients" placeholder="Search name or user agent"
        onInput=${(/** @type {any} */ event) => setSearch(event.target.value)} />
    <//>
    <${Card} title="Heaviest clients" note=${clients.data && `${count(clients.data.total)} in total`}>
      ${loaded(clients, content)}
    <//>
    ${objectsCard(clients.data?.objects)}`;
}
