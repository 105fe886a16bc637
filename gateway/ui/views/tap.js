// Requests as they happen.

import { html, useEffect, useState } from '../html.js';
import { streamLines } from '../api.js';
import { Card, Heading, badge, clientLink, empty, notice, twoLines } from '../components.js';
import { field } from '../dialog.js';
import { bytes, count, duration } from '../format.js';
import { table } from '../table.js';

/** @import { TapEntry } from '../types.js' */
/** @typedef {TapEntry & { number: number }} Row */

const ROWS_MAX = 100;
/** A flood must not cause a render for each request. */
const RENDER_MS = 500;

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

/** A client can choose its ID, so that alone names no request. @param {TapEntry} row @param {TapEntry} end */
function isStartOf(row, end) {
  return row.stage === 'started' && end.stage !== 'started' && row.id === end.id && row.time === end.time && row.replica === end.replica;
}

/** @param {string} query @param {boolean} isOn */
function useTap(query, isOn) {
  const [state, setState] = useState(/** @type {{ rows: Row[], dropped: number, notices?: string[], error?: string }} */ ({ rows: [], dropped: 0 }));
  useEffect(() => {
    if (!isOn) return undefined;
    const stop = new AbortController();
    /** @type {Row[]} */
    let rows = [];
    let [number, dropped] = [0, 0];
    /** By replica, why it is not in the stream. @type {Map<string, string>} */
    const missing = new Map();
    setState({ rows, dropped });
    const timer = setInterval(() => setState({ rows, dropped, notices: [...missing.values()] }), RENDER_MS);
    streamLines(`tap?${query}`, stop.signal, (line) => {
      if ('dropped' in line) dropped += line.dropped;
      else if (line.included) missing.delete(line.replica);
      else if ('notice' in line) missing.set(line.replica, line.notice);
      else rows = [{ ...line, number: number++ }, ...rows.filter((row) => !isStartOf(row, line)).slice(0, ROWS_MAX - 1)];
    }).catch((error) => {
      clearInterval(timer);
      if (!stop.signal.aborted) setState({ rows, dropped, error: error.message });
    });
    return () => {
      stop.abort();
      clearInterval(timer);
    };
  }, [query, isOn]);
  return state;
}

/** @param {HTMLFormElement} form */
function readFilter(form) {
  const query = new URLSearchParams();
  for (const [name, text] of new FormData(form)) {
    // A user name can contain commas.
    const values = name === 'user' ? [String(text).trim()] : String(text).split(/[\s,]+/);
    for (const value of values.filter(Boolean)) query.append(name, value);
  }
  return String(query);
}

export function Tap() {
  const user = new URLSearchParams(location.hash.split('?')[1]).get('user') ?? '';
  const [query, setQuery] = useState(user && String(new URLSearchParams({ user })));
  const [isPaused, setIsPaused] = useState(false);
  const isVisible = useIsVisible();
  const { rows, dropped, notices, error } = useTap(query, isVisible && !isPaused);
  const submit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    setQuery(readFilter(/** @type {HTMLFormElement} */ (event.target)));
    setIsPaused(false);
  };
  const skipped = dropped > 0 ? `; ${count(dropped)} were too fast to be sent` : '';
  return html`
    <${Heading} title="Live tap" note="A request appears when it ends. A watch is shown as open until then.">
      <button onClick=${() => setIsPaused(!isPaused)}>${isPaused ? 'Resume' : 'Pause'}</button>
    <//>
    <form class="filter" onSubmit=${submit}>
      ${field('User', 'user', { placeholder: 'all; * matches any text', defaultValue: user })}
      ${field('Verbs', 'verb', { placeholder: 'list, watch' })}
      ${field('Resources', 'resource', { placeholder: 'pods' })}
      ${field('Status', 'code', { placeholder: '429, 5xx' })}
      <button class="primary">Filter</button>
    </form>
    ${error && notice('bad', error)}
    ${notices?.map((it) => notice('warn', `In this tap, ${it}`))}
    <${Card} title="Requests" note=${`the newest ${ROWS_MAX}${skipped}`}>
      ${rows.length > 0 ? requests(rows) : empty(error || isPaused ? 'No requests.' : 'Waiting for requests…')}
    <//>`;
}

/** @param {Row[]} rows */
function requests(rows) {
  const status = (/** @type {Row} */ { code }) => badge(code >= 500 || code === 429 ? 'bad' : code >= 400 || code === 0 ? 'warn' : 'good', String(code));
  const notes = (/** @type {Row} */ it) =>
    Object.entries({ 'rejected by': it.rejectedBy, rule: it.rule, cache: it.cache, 'impersonated by': it.impersonator, replica: it.replica })
      .filter(([, value]) => value)
      .map(([name, value]) => `${name} ${value}`)
      .join(' · ');
  const client = (/** @type {Row} */ { user, source }) => twoLines(user === null ? '(not authenticated)' : clientLink(user), source);
  return table(rows, (it) => String(it.number), [
    { title: 'Time', numeric: true, cell: (it) => new Date(it.time).toLocaleTimeString(), sort: (it) => Date.parse(it.time) },
    { title: 'Status', cell: status, sort: (it) => it.code },
    { title: 'Client', cell: client, sort: (row) => row.user },
    { title: 'Request', cell: (it) => twoLines(html`<bdi>${it.verb} ${it.uri}</bdi>`, notes(it)), sort: (it) => `${it.verb} ${it.uri}` },
    { title: 'Took', numeric: true, cell: (it) => (it.stage === 'started' ? 'open' : duration(it.durationSeconds)), sort: (it) => it.durationSeconds },
    { title: 'Sent', numeric: true, cell: (it) => bytes(it.responseBytes), sort: (it) => it.responseBytes },
  ]);
}
