// The fields Since and Until of a filter. They are read in the browser's time zone, as tables show times.

import { html } from './html.js';
import { dateTime } from './format.js';

/** @typedef {{ since?: number, until?: number }} Period In milliseconds. Both ends belong to it. */

export const PERIOD_FIELDS = [
  { name: 'since', label: 'Since', placeholder: '2h or 14:03' },
  { name: 'until', label: 'Until', placeholder: 'now' },
];

/** @type {Record<string, number>} */
const UNIT_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };
const AGE_TERM = /(\d+(?:\.\d+)?)(ms|[smhdw]) ?/g;
const TIME = /^(?<date>\d{4}-\d\d-\d\d)?(?:(?:^|[T ])(?<clock>\d\d?:\d\d(?::\d\d(?:\.\d+)?)?)(?<zone>Z|[+-]\d\d:\d\d)?)?$/;

/** @param {number} time @param {number} days */
function addDays(time, days) {
  const date = new Date(time);
  return date.setDate(date.getDate() + days);
}

/** @param {string} text */
function ageOf(text) {
  if (text.replaceAll(AGE_TERM, '') !== '') return NaN;
  return [...text.matchAll(AGE_TERM)].reduce((total, [, amount, unit = '']) => total + Number(amount) * (UNIT_MS[unit] ?? NaN), 0);
}

/**
 * The first and last millisecond of the day, minute or second that a text names; NaN if it names none.
 * @param {string} text @param {number} now
 * @param {number} [since] A time of day is the first after this, and otherwise the last before now.
 */
function spanOf(text, now, since) {
  const { date, clock, zone = '' } = text.toUpperCase().match(TIME)?.groups ?? {};
  if (!date && !clock) return { first: now - ageOf(text), last: now - ageOf(text) };
  // The browser would take February 30 for a day in March.
  if (date && !new Date(date).toJSON()?.startsWith(date)) return { first: NaN, last: NaN };
  const on = (/** @type {string} */ day) => Date.parse(`${day}T${clock?.replace(/^\d:/, '0$&') ?? '00:00'}${zone}`);
  if (date && !clock) return { first: on(date), last: addDays(on(date), 1) - 1 };
  const length = text.includes('.') ? 0 : /\d:\d\d:\d\d/.test(text) ? 999 : 59_999;
  const near = [-2, -1, 0, 1, 2].map((days) => on(dateTime(addDays(since ?? now, days) / 1000).slice(0, 10)));
  const nearest = since === undefined ? near.findLast((time) => time <= now) : near.find((time) => time + length >= since);
  const first = date ? on(date) : nearest ?? NaN;
  return { first, last: first + length };
}

/**
 * @param {URLSearchParams} query
 * @returns {{ period: Period, error?: string }}
 */
export function readPeriod(query) {
  const now = Date.now();
  /** @type {Period} */
  const period = {};
  for (const [name, end] of /** @type {const} */ ([['since', 'first'], ['until', 'last']])) {
    const text = query.get(name);
    if (!text) continue;
    const time = new Date(spanOf(text, now, period.since)[end]).getTime();
    if (Number.isNaN(time)) {
      return { period, error: `${name}: "${text}" is neither a time nor an age; write 14:03, 2026-03-01, 2026-03-01 14:03, 30m or 2h` };
    }
    period[name] = time;
  }
  const isReversed = (period.since ?? -Infinity) > (period.until ?? Infinity);
  return { period, error: isReversed ? `${periodText(period)} is no period, because it ends before it begins.` : undefined };
}

/** The query for the admin API, which takes RFC 3339. @param {URLSearchParams} query @param {Period} period */
export function withPeriod(query, period) {
  const result = new URLSearchParams(query);
  for (const [name, time] of Object.entries(period)) result.set(name, new Date(time).toISOString());
  return result;
}

/** @param {Period} period */
function periodText({ since, until }) {
  const [from, to] = [since, until].map((time) => time !== undefined && dateTime(time / 1000));
  return from && to ? `From ${from} to ${to}` : from ? `Since ${from}` : to && `Until ${to}`;
}

/** Shows how the fields were understood. @param {Period} period */
export function periodNote(period) {
  const text = periodText(period);
  return text && html`<p class="muted">${text} (${Intl.DateTimeFormat().resolvedOptions().timeZone})</p>`;
}
