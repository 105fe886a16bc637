// The batches of the recycle bin. Each opens, and has the command that restores it.

import { html, useMemo } from '../html.js';
import { usePoll } from '../api.js';
import { BatchDialog, CONTAINERS } from '../batch-dialog.js';
import { Card, Heading, alarming, empty, loaded, notice, stats, twoLines } from '../components.js';
import { showDialog } from '../dialog.js';
import { FilterForm, useFilter } from '../filter-form.js';
import { bytes, dateTime, exact, fullName, sum } from '../format.js';
import { PERIOD_FIELDS, periodNote, readPeriod, withPeriod } from '../period.js';
import { RestoreCommand } from '../restore-command.js';
import { OperatorButton } from '../role.js';
import { table } from '../table.js';

/** @import { Batch } from '../types.js' */

/** Keeps the page fast when controllers have deleted a lot. */
const ROWS_MAX = 200;
const KINDS_SHOWN = 4;
const NAMES_SHOWN = 3;
const FIELDS = [
  { name: 'namespace', label: 'Namespace', needsOperator: true },
  { name: 'kind', label: 'Kind' },
  { name: 'name', label: 'Name', needsOperator: true },
  { name: 'user', label: 'User' },
  ...PERIOD_FIELDS,
];

/** @param {Batch} batch */
const caller = (batch) => (batch.impersonator ? `${batch.impersonator} as ${batch.user}` : batch.user);

/** @param {Batch} batch */
function names({ names: all = [] }) {
  return [...all.slice(0, NAMES_SHOWN), ...(all.length > NAMES_SHOWN ? ['…'] : [])].join(', ');
}

/** @param {Batch} batch */
const seconds = (batch) => Date.parse(batch.time) / 1000;

/** @param {Batch} batch */
function kinds(batch) {
  const isContainer = (/** @type {string} */ kind) => Number(CONTAINERS.includes(kind));
  const all = Object.entries(batch.kinds).toSorted(([a, m], [b, n]) => isContainer(b) - isContainer(a) || n - m);
  const shown = all.slice(0, KINDS_SHOWN).map(([kind, n]) => `${exact(n)} ${kind}`);
  return [...shown, ...(all.length > KINDS_SHOWN ? ['…'] : [])].join(', ');
}

/** @param {Batch} batch */
function openButton(batch) {
  const summary = [`Deleted ${dateTime(seconds(batch))} by ${caller(batch)}`, batch.cluster, batch.replica].filter(Boolean).join(' · ');
  return html`<${OperatorButton} aria-label="Open batch ${batch.id}" onClick=${() => showDialog(BatchDialog, { batch, summary })}>Open<//>`;
}

export function Bin() {
  const { query, submit } = useFilter('bin', FIELDS);
  const { period, error } = useMemo(() => readPeriod(query), [query]);
  const sent = Object.fromEntries(withPeriod(query, period));
  if (sent.user) sent.user = fullName(sent.user);
  return html`
    <${Heading} title="Recycle bin" note="Who deleted what. A restore runs with your own kubeconfig; add --dry-run to see its plan." />
    <${FilterForm} fields=${FIELDS} query=${query} onSubmit=${submit} />
    ${error ? notice('bad', error) : html`${periodNote(period)}<${Found} key=${JSON.stringify(sent)} query=${sent} />`}`;
}

/** Each query gets its own instance, so that it shows nothing of an earlier one. @param {{ query: Record<string, string> }} props */
function Found({ query }) {
  const none = Object.keys(query).length > 0
    ? 'No batch matches. Names must be complete.'
    : 'Off, or nothing was deleted. A RecycleBin saves objects before they are deleted.';
  return loaded(usePoll('bin', { query }), ({ items }) =>
    (items.length > 0 ? batches(items) : html`<${Card} title="Batches">${empty(none)}<//>`));
}

/** @param {Batch[]} items */
function batches(items) {
  const notSaved = sum(items, (it) => it.notSaved);
  const note = items.length > ROWS_MAX ? `the newest ${ROWS_MAX}; "sluice bin list" shows all` : 'newest first';
  return html`
    ${stats([
      ['Batches', exact(items.length)],
      ['Objects', exact(sum(items, (it) => it.objects))],
      ['Not saved', exact(notSaved), notSaved > 0 && 'warn'],
      ['Size', bytes(sum(items, (it) => it.bytes))],
    ])}
    <${Card} title="Batches" note=${note}>
      ${table(items.slice(0, ROWS_MAX), (it) => it.id, [
        { title: 'Batch', cell: openButton },
        { title: 'Deleted', cell: (it) => twoLines(dateTime(seconds(it)), [it.cluster, it.replica].filter(Boolean).join(' · ')), sort: seconds },
        { title: 'By', cell: (it) => twoLines(caller(it), [it.userAgent.split(' ')[0], it.source].filter(Boolean).join(' · ')), sort: caller },
        { title: 'What', cell: (it) => twoLines(kinds(it), names(it)) },
        { title: 'Objects', numeric: true, cell: (it) => exact(it.objects), sort: (it) => it.objects },
        { title: 'Not saved', numeric: true, cell: (it) => alarming(it.notSaved, exact(it.notSaved)), sort: (it) => it.notSaved },
        { title: 'Restore', cell: (it) => html`<${RestoreCommand} id=${it.id} cluster=${it.cluster} />` },
      ])}
    <//>`;
}
