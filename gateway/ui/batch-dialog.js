// One batch of the recycle bin: the names of its objects, what was not saved, and its volumes.

import { html, useEffect, useLayoutEffect, useRef, useState } from './html.js';
import { call, streamLines } from './api.js';
import { Card, empty, notice, twoLines } from './components.js';
import { dateTime, exact } from './format.js';
import { RestoreCommand } from './restore-command.js';
import { table } from './table.js';

/** @import { Batch, BatchObject, BatchVolume, Column } from './types.js' */
/** @typedef {BatchObject & { number: number, text: string }} Row `text` is what a search reads. */

/** A batch can have 100,000 objects, which no browser can lay out. */
const PAGE_ROWS = 200;
/** A namespace or CRD explains the rest of its batch, so it is first. */
export const CONTAINERS = ['Namespace', 'CustomResourceDefinition'];

/** What could not be read has no kind. @param {BatchObject} object */
const kindOf = ({ kind, resource, group }) => kind || [resource, group].filter(Boolean).join('.');

/** @param {Row} a @param {Row} b */
function byKindAndName(a, b) {
  const isContainer = (/** @type {Row} */ it) => Number(CONTAINERS.includes(it.kind));
  return isContainer(b) - isContainer(a) || Number(a.text > b.text) - Number(a.text < b.text);
}

/** Reads the names once, because that reads all files of the batch. @param {string} path */
function useObjects(path) {
  const [state, setState] = useState(/** @type {{ rows?: Row[], error?: string }} */ ({}));
  useEffect(() => {
    const stop = new AbortController();
    /** @type {Row[]} */
    const rows = [];
    const add = (/** @type {BatchObject} */ it) =>
      rows.push({ ...it, number: rows.length, text: `${kindOf(it)} ${it.namespace}/${it.name}`.toLowerCase() });
    const sorted = () => rows.toSorted(byKindAndName);
    streamLines(`${path}/names`, stop.signal, add).then(
      () => setState({ rows: sorted() }),
      ({ message }) => setState(rows.length > 0 ? { rows: sorted(), error: `The list is incomplete. ${message}` } : { error: message }),
    );
    return () => stop.abort();
  }, [path]);
  return state;
}

/** @param {string} path */
function useVolumes(path) {
  const [state, setState] = useState(/** @type {{ items?: BatchVolume[], error?: string }} */ ({}));
  useEffect(() => {
    call(`${path}/volumes`).then(({ items }) => setState({ items }), ({ message }) => setState({ error: message }));
  }, [path]);
  return state;
}

/**
 * A card whose table grows on request. Its columns do not sort, because they have only some rows.
 * @template Item
 * @param {{ title: string, all: Item[], textOf: (item: Item) => string, words: string[], columns: Column<Item>[] }} props
 */
function List({ title, all, textOf, words, columns }) {
  const [limit, setLimit] = useState(PAGE_ROWS);
  if (all.length === 0) return null;
  const found = all.filter((it) => words.every((word) => textOf(it).includes(word)));
  const shown = found.slice(0, limit);
  const note = shown.length < all.length ? `${exact(shown.length)} of ${exact(all.length)}` : exact(all.length);
  return html`<${Card} title=${title} note=${note}>
    ${shown.length > 0 ? table(shown, (it) => String(shown.indexOf(it)), columns) : empty('Nothing matches.')}
    ${found.length > limit && html`<p class="line"><button onClick=${() => setLimit(limit + PAGE_ROWS)}>Show more</button></p>`}
  <//>`;
}

/** @param {string} text */
const plain = (text) => html`<bdi class="text">${text}</bdi>`;
/** @param {BatchVolume} volume */
const claim = (volume) => `${volume.claimNamespace}/${volume.claimName}`;

/** @type {Column<Row>[]} */
const OBJECT = [
  { title: 'Kind', cell: kindOf },
  { title: 'Namespace', cell: (it) => plain(it.namespace) },
  { title: 'Name', cell: (it) => plain(it.name === '*' ? 'all (*)' : it.name) },
];
/** @type {Column<Row>[]} */
const NOT_SAVED = [...OBJECT, { title: 'Reason', cell: (it) => twoLines(it.notSaved, null) }];
/** @type {Column<BatchVolume>[]} */
const VOLUME = [
  { title: 'Volume', cell: (it) => plain(it.name) },
  { title: 'Claim', cell: (it) => plain(claim(it)) },
  { title: 'Kept at least until', cell: (it) => (it.until ? dateTime(Date.parse(it.until) / 1000) : '–') },
];

/** @param {{ batch: Batch, summary: string, onClose: () => void }} props */
export function BatchDialog({ batch, summary, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const path = `bin/${encodeURIComponent(batch.id)}`;
  const { rows, error } = useObjects(path);
  const volumes = useVolumes(path);
  const [search, setSearch] = useState('');
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const objects = { words, textOf: (/** @type {Row} */ it) => it.text };
  const volumeText = (/** @type {BatchVolume} */ it) => `${it.name} ${claim(it)}`.toLowerCase();
  return html`<dialog class="batch" ref=${dialog} onClose=${onClose} aria-labelledby="dialog-title">
    <header class="spread">
      <div><h2 id="dialog-title">Batch ${batch.id}</h2><p class="text muted"><bdi>${summary}</bdi></p></div>
      <button onClick=${() => dialog.current?.close()}>Close</button>
    </header>
    <${RestoreCommand} id=${batch.id} cluster=${batch.cluster} />
    ${error && notice('bad', error)}
    ${rows ? html`
      <input type="search" aria-label="Search" placeholder="Search kinds, namespaces and names" onInput=${(/** @type {any} */ event) => setSearch(event.target.value)} />
      <${List} title="Not saved" all=${rows.filter((it) => it.notSaved)} columns=${NOT_SAVED} ...${objects} />
      ${volumes.error && notice('warn', volumes.error)}
      <${List} title="Retained volumes" all=${volumes.items ?? []} columns=${VOLUME} words=${words} textOf=${volumeText} />
      <${List} title="Saved objects" all=${rows.filter((it) => !it.notSaved)} columns=${OBJECT} ...${objects} />
      ${volumes.items?.length === 0 && html`<p class="muted">No volume is retained for this batch.</p>`}`
    : !error && empty('Loading…')}
  </dialog>`;
}
