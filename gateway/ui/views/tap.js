// Requests as they happen, or those of a past period.

import { html, useContext, useEffect, useMemo, useState } from '../html.js';
import { usePoll } from '../api.js';
import { Card, Heading, empty, notice } from '../components.js';
import { FilterForm, useFilter } from '../filter-form.js';
import { count, timeOfDay } from '../format.js';
import { PERIOD_FIELDS, periodNote, readPeriod, withPeriod } from '../period.js';
import { requestTable } from '../request-table.js';
import { IsReadOnly } from '../role.js';
import { ROWS_MAX, useTapLog } from '../tap-log.js';
import { PastRequests } from './search.js';

const FIELDS = [
  { name: 'user', label: 'User', placeholder: 'all; * is any text' },
  { name: 'verb', label: 'Verbs', placeholder: 'list, watch', isList: true },
  { name: 'resource', label: 'Resources', placeholder: 'pods', isList: true },
  { name: 'code', label: 'Status', placeholder: '429, 5xx', isList: true },
  { name: 'endpoint', label: 'Apiservers', placeholder: 'all', list: 'endpoints', isList: true },
  { name: 'rule', label: 'Rule', placeholder: 'all' },
  { name: 'bucket', label: 'Bucket', placeholder: 'all' },
  ...PERIOD_FIELDS,
  { name: 'rejected', label: 'Only rejected', isFlag: true },
];

/** A gateway serves few taps, so a hidden tab gives its own back. */
function useIsVisible() {
  const [isVisible, setIsVisible] = useState(!document.hidden);
  useEffect(() => {
    const update = () => setIsVisible(!document.hidden);
    document.addEventListener('visibilitychange', update);
    return () => document.removeEventListener('visibilitychange', update);
  }, []);
  return isVisible;
}

export function Tap() {
  const isReadOnly = useContext(IsReadOnly);
  const note = 'A request appears when it ends. With Since or Until, the tap searches the audit log instead.';
  return html`
    <${Heading} title="Live tap" note=${note} />
    ${isReadOnly === false && html`<${FilteredRequests} />`}`;
}

function FilteredRequests() {
  const { query, submit } = useFilter('tap', FIELDS);
  const { period, error } = useMemo(() => readPeriod(query), [query]);
  const sent = useMemo(() => withPeriod(query, period), [query, period]);
  const endpoints = new Set(usePoll('endpoints').data?.items.map((it) => it.endpoint));
  const isPast = Object.keys(period).length > 0;
  return html`
    <${FilterForm} fields=${FIELDS} query=${query} onSubmit=${submit}>
      <datalist id="endpoints">${[...endpoints].map((url) => html`<option value=${url} />`)}</datalist>
    <//>
    ${error ? notice('bad', error) : html`${periodNote(period)}<${isPast ? PastRequests : LiveRequests} query=${sent} />`}`;
}

/** @param {{ query: URLSearchParams }} props */
function LiveRequests({ query }) {
  // Each submission of the filter is another object, and so ends a pause.
  const [pausedQuery, setPausedQuery] = useState(/** @type {URLSearchParams | null} */ (null));
  const isPaused = pausedQuery === query;
  const isVisible = useIsVisible();
  const log = useTapLog(String(query), isPaused ? 'the tap was paused' : !isVisible && 'the tab was hidden');
  const skipped = log.dropped > 0 ? `; ${count(log.dropped)} were too fast to be sent` : '';
  const pause = html`<button onClick=${() => setPausedQuery(isPaused ? null : query)}>${isPaused ? 'Resume' : 'Pause'}</button>`;
  return html`
    ${log.error && (log.isRefused ? notice('bad', log.error.message) : !isPaused && reconnecting(log.error))}
    ${[...log.missing.values()].map((it) => notice('warn', `In this tap, ${it.why}`))}
    ${!log.isRefused && html`<${Card} title="Requests" note=${html`the newest ${ROWS_MAX}${skipped}${pause}`}>
      ${log.rows.length > 0 ? requestTable(log.rows, timeOfDay) : empty(log.isConnected ? 'Waiting for requests…' : 'No requests.')}
    <//>`}`;
}

/** @param {Error} error */
function reconnecting({ message, cause }) {
  // The page's frame reports an outage.
  const reason = Number(cause) < 500 ? `\n${message}` : '';
  return notice('warn', `The tap is not connected, and keeps trying.${reason}`);
}
