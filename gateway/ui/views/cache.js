// The feeds of the watch cache.

import { html } from '../html.js';
import { usePoll } from '../api.js';
import { Card, Heading, badge, bar, empty, loaded, stats, twoLines } from '../components.js';
import { bytes, count, duration, percent, sum } from '../format.js';
import { table } from '../table.js';

/** @import { Feed } from '../types.js' */

/** @param {Feed} feed */
const memory = (feed) => feed.heldBytes + feed.historyBytes + feed.compressedBytes;
/** @param {Feed} feed */
const reads = (feed) => feed.hits + feed.misses;

/** @param {Feed} feed */
function state(feed) {
  if (feed.state === 'ready') return badge('good', 'ready');
  return badge(feed.state === 'loading' ? 'plain' : 'bad', feed.state);
}

export function Cache() {
  const cache = usePoll('cache');
  return html`
    <${Heading} title="Watch cache" note="Lists and watches that the gateway serves without an apiserver." />
    ${loaded(cache, ({ items }) => items.length > 0 ? feeds(items) : html`<${Card} title="Feeds">
      ${empty('Off, or not used yet. A resource in a CachePolicy is loaded at its first read.')}
    <//>`)}`;
}

/** @param {Feed[]} items */
function feeds(items) {
  const ready = items.filter((it) => it.state === 'ready').length;
  return html`
    ${stats([
      ['Feeds ready', `${ready} of ${items.length}`, ready < items.length && 'warn'],
      ['Hit rate', percent(sum(items, (it) => it.hits), sum(items, reads))],
      ['Objects', count(sum(items, (it) => it.objects))],
      ['Memory', bytes(sum(items, memory))],
      ['Watches served', count(sum(items, (it) => it.watchers))],
    ])}
    <${Card} title="Feeds" note="one per resource, version and encoding">
      ${table(items, (it) => `${it.cluster} ${it.resource} ${it.version} ${it.encoding}`, [
        { title: 'Resource', cell: (it) => twoLines(it.resource, [it.version, it.encoding, it.error].filter(Boolean).join(' · ')), sort: (it) => it.resource },
        { title: 'Cluster', cell: (it) => it.cluster, sort: (it) => it.cluster },
        { title: 'State', cell: state, sort: (it) => it.state },
        { title: 'Hit rate', cell: (it) => bar(it.hits / reads(it), percent(it.hits, reads(it)), 'good'), sort: (it) => it.hits / reads(it) },
        { title: 'Reads', numeric: true, cell: (it) => count(reads(it)), sort: (it) => reads(it) },
        { title: 'Objects', numeric: true, cell: (it) => count(it.objects), sort: (it) => it.objects },
        { title: 'Memory', numeric: true, cell: (it) => bytes(memory(it)), sort: (it) => memory(it) },
        { title: 'Watches', numeric: true, cell: (it) => count(it.watchers), sort: (it) => it.watchers },
        { title: 'Lag', numeric: true, cell: (it) => duration(it.lagSeconds), sort: (it) => it.lagSeconds },
        { title: 'Relists', numeric: true, cell: (it) => count(it.relists), sort: (it) => it.relists },
      ])}
    <//>`;
}
