// Numbers, times and names as text. A missing value is a dash.

/** @typedef {number | null | undefined} Value */

const MISSING = '–';
const plain = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const small = new Intl.NumberFormat('en', { maximumSignificantDigits: 2 });
const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });

/** @param {Value} value */
export function count(value) {
  if (value == null) return MISSING;
  if (value >= 100_000) return compact.format(value);
  return (value < 10 ? small : plain).format(value);
}

/** @param {Value} value */
export function exact(value) {
  return value == null ? MISSING : plain.format(value);
}

/** @param {Value} value */
export function bytes(value) {
  if (value == null) return MISSING;
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${count(value / 1024 ** power)} ${units[power]}`;
}

/** @param {Value} seconds */
export function duration(seconds) {
  if (seconds == null) return MISSING;
  if (seconds === 0) return '0';
  if (seconds < 1) return `${count(seconds * 1000)} ms`;
  if (seconds < 120) return `${count(seconds)} s`;
  if (seconds < 7200) return `${count(seconds / 60)} min`;
  return `${count(seconds / 3600)} h`;
}

/** @type {Record<string, number>} */
const SECONDS = { ns: 1e-9, µs: 1e-6, ms: 1e-3, s: 1 };
const precise = new Intl.NumberFormat('en', { maximumSignificantDigits: 4 });

/** The admin API states a rate by the time between two requests. @param {string} text */
export function rateText(text) {
  const perSecond = (/** @type {string} */ _, /** @type {string} */ amount, /** @type {string} */ unit) =>
    `${precise.format(1 / (Number(amount) * (SECONDS[unit] ?? 1)))} per second`;
  return text.replace(/^one each ([\d.]+)(ns|µs|ms|s)/, perSecond).replaceAll(' a second', ' per second');
}

/** Rounded down as in the commands, so that 100% means all. @param {number} part @param {number} whole */
export function percent(part, whole) {
  if (!(whole > 0)) return MISSING;
  return part === whole ? '100%' : `${Math.floor((100 * part) / whole)}%`;
}

/** In the browser's time zone, and in a form that the filters read. @param {number} seconds Unix time. */
export function dateTime(seconds) {
  const time = new Date(seconds * 1000);
  const local = new Date(time.getTime() - time.getTimezoneOffset() * 60_000);
  return local.toJSON()?.slice(0, 19).replace('T', ' ') ?? MISSING;
}

/** @param {number} seconds Unix time. */
export function timeOfDay(seconds) {
  return dateTime(seconds).replace(/^\S+ /, '');
}

/** The commands print a service account as `*:NAMESPACE:NAME`, and read it so. @param {string} name */
export function fullName(name) {
  return name.replace(/^\*(?=:[a-z\d-]+:[a-z\d.-]+$)/, 'system:serviceaccount');
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Value} value
 */
export function sum(items, value) {
  return items.reduce((total, item) => total + (value(item) ?? 0), 0);
}
