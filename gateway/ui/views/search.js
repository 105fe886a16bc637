// The tap's search of the past. It says what it could not see, so that an empty result misleads nobody.

import { html } from '../html.js';
import { Card, badge, bar, empty, notice, twoLines } from '../components.js';
import { bytes, dateTime, exact } from '../format.js';
import { requestTable } from '../request-table.js';
import { table } from '../table.js';
import { ROWS_MAX, useSearch } from '../tap-search.js';

/** @import { Log, Search } from '../tap-search.js' */

/** @param {{ query: URLSearchParams }} props */
export function PastRequests({ query }) {
  const search = useSearch(query);
  const { rows, found, logs, error, isRunning } = search;
  const note = found > ROWS_MAX ? `the newest ${ROWS_MAX} of ${exact(found)}; narrow the filter to see the others` : 'newest first';
  return html`
    ${isRunning && html`<p class="spread" role="status">Searching…<button onClick=${() => search.stop()}>Stop</button></p>`}
    ${error && notice('bad', error)}
    ${logs.size > 0 && html`<${Card} title="Audit logs" note="what this search can see">${logTable(search)}<//>`}
    ${(logs.size > 0 || !error) && html`<${Card} title="Requests" note=${note}>
      ${!isRunning && !search.isComplete && notice('warn', 'Requests may be missing from this result.')}
      ${rows.length > 0 ? requestTable(rows, dateTime) : empty(nothingFound(search))}
    <//>`}`;
}

/** @param {Search} search */
function nothingFound({ isRunning, isComplete }) {
  if (isRunning) return 'Nothing found so far.';
  return isComplete ? 'No request matches.' : 'None was found in what could be searched. That does not mean that there was none.';
}

/** @param {Log} log @param {boolean} isRunning */
function state({ progress, coverage, failure }, isRunning) {
  if (coverage) {
    if (!coverage.searched) return badge('bad', 'not searched');
    return coverage.gaps.length + coverage.omitted.length > 0 ? badge('warn', 'searched, with gaps') : badge('good', 'searched');
  }
  if (failure || !isRunning) return badge('bad', progress ? 'not finished' : 'not searched');
  const { readBytes = 0, totalBytes = 0 } = progress ?? {};
  return bar(readBytes / totalBytes, totalBytes > 0 ? `${bytes(readBytes)} of ${bytes(totalBytes)}` : 'starting');
}

/** The gateway writes its times in UTC. @param {string} sentence */
function withLocalTimes(sentence) {
  return sentence.replaceAll(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) => dateTime(Date.parse(time) / 1000));
}

/** @param {Log} log */
function missing({ coverage, failure }) {
  if (!coverage) return failure ? twoLines(failure, null) : 'unknown';
  const { gaps, omitted } = coverage;
  const lines = gaps.map((gap) => twoLines(withLocalTimes(gap), null));
  if (omitted.length > 0) {
    lines.push(twoLines('what the audit policy omits, unless an earlier rule logs it:', omitted.map((rule) => html`<div>${rule}</div>`)));
  }
  return lines.length > 0 ? lines : 'nothing';
}

/** @param {Search} search */
function logTable({ logs, isRunning }) {
  const rows = [...logs].map(([name, log]) => ({ name, ...log })).toSorted((a, b) => a.name.localeCompare(b.name));
  return table(rows, (row) => row.name, [
    { title: 'Replica', cell: (row) => row.name || 'this gateway' },
    { title: 'State', cell: (row) => state(row, isRunning) },
    { title: 'Missing', cell: missing },
    { title: 'Reaches back to', numeric: true, cell: ({ coverage }) => dateTime(Date.parse(coverage?.oldest ?? '') / 1000) },
    { title: 'Found', numeric: true, cell: ({ coverage }) => exact(coverage?.searched ? coverage.matched : null) },
  ]);
}
