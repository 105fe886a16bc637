// The table of single requests, for the live tap and for a search of the past.

import { html } from './html.js';
import { badge, clientLink, twoLines } from './components.js';
import { bytes, dateTime, duration } from './format.js';
import { TapLink } from './role.js';
import { table } from './table.js';

/** @import { Gap, Request, Row } from './tap-log.js' */

/** The requests that have used a bucket up came shortly before the one that it rejected. */
const BUCKET_SECONDS_BEFORE = 300;

/** @param {Request} request */
function notes({ guard, rejectedBy, rule, waitReason, cache, impersonator, replica }) {
  const outcome = guard ? { 'denied by guard': guard } : { 'rejected by': rejectedBy, rule };
  return Object.entries({ ...outcome, 'wait reason': waitReason, cache, 'impersonated by': impersonator, replica })
    .filter(([, value]) => value)
    .map(([name, value]) => `${name} ${value}`)
    .join(' · ');
}

/** Each leads to the others who share that bucket. @param {Request} request */
function bucketLinks({ bucket: names, time, durationSeconds }) {
  const seconds = Date.parse(time) / 1000;
  const period = { since: dateTime(seconds - BUCKET_SECONDS_BEFORE), until: dateTime(seconds + durationSeconds) };
  return names?.split(' ').map((bucket) => html`<${TapLink} query=${{ bucket, ...period }}>bucket <bdi>${bucket}</bdi><//>`) ?? [];
}

/** @param {Request} request */
function what(request) {
  const details = [notes(request), ...bucketLinks(request), request.message && html`<bdi>${request.message}</bdi>`];
  return html`
    <div class="text"><bdi>${request.verb} ${request.uri}</bdi></div>
    ${details.filter(Boolean).map((it) => html`<div class="text muted">${it}</div>`)}`;
}

/** @param {Request} request */
function took({ stage, mayHaveEnded, durationSeconds }) {
  if (stage !== 'started') return duration(durationSeconds);
  return mayHaveEnded ? 'unknown' : 'open';
}

/** @param {Row[]} rows @param {(seconds: number) => string} timeText */
export function requestTable(rows, timeText) {
  const status = (/** @type {Request} */ { code }) => badge(code >= 500 || code === 429 ? 'bad' : code >= 400 || code === 0 ? 'warn' : 'good', String(code));
  const client = (/** @type {Request} */ { user, source }) => twoLines(user === null ? '(not authenticated)' : clientLink(user), source);
  const apiserver = (/** @type {Request} */ { endpoint }) => (endpoint ? html`<div class="url">${endpoint}</div>` : '–');
  const gapText = (/** @type {Gap} */ { since, why }) => html`<div class="text warn">Requests since ${timeText(since / 1000)} are missing, because ${why}.</div>`;
  return table(rows, (it) => String(it.number), [
    { title: 'Time', numeric: true, cell: (it) => timeText(it.time / 1000), sort: (it) => it.time },
    { title: 'Status', cell: ({ request }) => (request ? status(request) : badge('warn', 'gap')), sort: (it) => it.request?.code },
    { title: 'Client', cell: ({ request }) => request && client(request), sort: (it) => it.request?.user },
    { title: 'Request', cell: ({ request, gap }) => (request ? what(request) : gap && gapText(gap)), sort: ({ request }) => request && `${request.verb} ${request.uri}` },
    { title: 'Apiserver', cell: ({ request }) => request && apiserver(request), sort: (it) => it.request?.endpoint },
    { title: 'Took', numeric: true, cell: ({ request }) => request && took(request), sort: (it) => it.request?.durationSeconds },
    { title: 'Sent', numeric: true, cell: ({ request }) => request && bytes(request.responseBytes), sort: (it) => it.request?.responseBytes },
  ]);
}
