// Calls to the admin API. URLs are relative, because `sluice dashboard` serves it below a prefix.

import { useEffect, useState } from './html.js';

/** @import { Replica, Routes } from './types.js' */

/** One step of the gateway's time series. */
const POLL_MS = 2000;
const TIMEOUT_MS = 10_000;
/** Longer than `sluice dashboard` waits for a replica, so that its report of a change arrives. */
const CHANGE_TIMEOUT_MS = 30_000;
/** Five minutes of responses, for views that derive rates from counters. */
const SAMPLES_MAX = 150;

const changes = new EventTarget();

/** For each route that is being polled, the replicas of its last response. @type {Map<symbol, Replica[]>} */
const replicasByPoll = new Map();

/** For each route that is being polled, the outage that it last met. @type {Map<symbol, string>} */
const outageByPoll = new Map();

/** An error that any route would get, so the page states it once. */
export class Outage extends Error {}

/**
 * @param {string} path
 * @param {RequestInit} [options]
 */
async function request(path, options) {
  let response;
  try {
    response = await fetch(`../admin/v1/${path}`, options);
  } catch {
    throw new Outage('No response. Check that the gateway and "sluice dashboard" are running.');
  }
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  // A change that has reached only some replicas can have warnings too.
  const message = [body?.message ?? `Unexpected response with status ${response.status}.`, ...(body?.warnings ?? [])].join('\n');
  const isOutage = [401, 502].includes(response.status) || body?.reason === 'WrongAddress';
  throw new (isOutage ? Outage : Error)(message, { cause: response.status });
}

/**
 * @param {string} path
 * @param {RequestInit} [options]
 * @returns {Promise<any>}
 */
export async function call(path, options) {
  const signal = AbortSignal.timeout(options?.method === 'POST' ? CHANGE_TIMEOUT_MS : TIMEOUT_MS);
  const response = await request(path, { ...options, signal });
  const body = await response.json().catch(() => null);
  if (body === null) throw new Error(`Unexpected response with status ${response.status}.`);
  return body;
}

/**
 * Reads a stream of JSON lines to its end.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(line: any) => void} onLine
 * @param {() => void} [onOpen]
 */
export async function streamLines(path, signal, onLine, onOpen) {
  const response = await request(path, { signal });
  onOpen?.();
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let pending = '';
  for (;;) {
    const chunk = await reader?.read().catch(() => null);
    if (!chunk) throw new Error("The response broke off; the gateway's log may say why.");
    if (chunk.done) return;
    const lines = (pending + chunk.value).split('\n');
    pending = lines.pop() ?? '';
    for (const line of lines) onLine(JSON.parse(line));
  }
}

/**
 * Sends a change, and refreshes everything on the page.
 * @param {string} path
 * @param {object} body
 * @returns {Promise<{ message: string, warnings?: string[] }>}
 */
export async function post(path, body) {
  const headers = { 'content-type': 'application/json' };
  try {
    return await call(path, { method: 'POST', headers, body: JSON.stringify(body) });
  } finally {
    // A change that fails may have reached some replicas, or met a state that the page lacks.
    changes.dispatchEvent(new Event('change'));
  }
}

/**
 * @template T
 * @typedef {object} Polled
 * @property {T} [data] The last successful response.
 * @property {string} [error] Why the last call failed.
 * @property {boolean} [isMissing] The error is a 404: the feature is off, or the client unknown.
 * @property {boolean} [isOutage] The error is an outage, which `useOutage` reports.
 * @property {{ time: number, data: T }[]} samples Recent responses, oldest first.
 */

/**
 * Polls a route while the component is shown and the tab is visible.
 * @template {keyof Routes} Route
 * @param {Route} route
 * @param {{ query?: Record<string, string>, keepSamples?: boolean }} [options]
 * @returns {Polled<Routes[Route]>}
 */
export function usePoll(route, { query, keepSamples } = {}) {
  const path = query ? `${route}?${new URLSearchParams(query)}` : route;
  const [state, setState] = useState(/** @type {Polled<Routes[Route]>} */ ({ samples: [] }));
  useEffect(() => {
    let timer = 0;
    // Only the newest call may set the state and the timer.
    let newest = 0;
    const self = Symbol(path);
    const poll = async () => {
      const id = ++newest;
      clearTimeout(timer);
      if (document.hidden) return;
      try {
        const data = await call(path);
        if (id !== newest) return;
        const sample = { time: Date.now() / 1000, data };
        setOutage(self, undefined);
        // Sums over different replicas give no rate, nor do the counters of a restarted process.
        const isComparable = included(data.replicas) === included(replicasByPoll.get(self));
        if (data.replicas) {
          replicasByPoll.set(self, data.replicas);
          changes.dispatchEvent(new Event('replicas'));
        }
        setState(({ samples, isOutage }) => ({
          data,
          samples: keepSamples ? [...(isComparable && !isOutage ? samples : []), sample].slice(-SAMPLES_MAX) : [],
        }));
      } catch (error) {
        if (id !== newest) return;
        const { message, cause } = /** @type {Error} */ (error);
        const isOutage = error instanceof Outage;
        setOutage(self, isOutage ? message : undefined);
        setState((old) => ({ ...old, error: message, isMissing: cause === 404, isOutage }));
      }
      timer = window.setTimeout(poll, POLL_MS);
    };
    poll();
    changes.addEventListener('change', poll);
    document.addEventListener('visibilitychange', poll);
    return () => {
      newest++;
      replicasByPoll.delete(self);
      setOutage(self, undefined);
      clearTimeout(timer);
      changes.removeEventListener('change', poll);
      document.removeEventListener('visibilitychange', poll);
    };
  }, [path, keepSamples]);
  return state;
}

/** @param {symbol} poll @param {string | undefined} message */
function setOutage(poll, message) {
  if (message) outageByPoll.set(poll, message);
  else outageByPoll.delete(poll);
  changes.dispatchEvent(new Event('outage'));
}

/** Why the gateway cannot be reached, for as long as any figure on the page is old for that reason. */
export function useOutage() {
  const [message, setMessage] = useState(/** @type {string | undefined} */ (undefined));
  useEffect(() => {
    const update = () => setMessage([...outageByPoll.values()][0]);
    changes.addEventListener('outage', update);
    return () => changes.removeEventListener('outage', update);
  }, []);
  return message;
}

/** @param {Replica[] | undefined} replicas */
function included(replicas) {
  return replicas?.filter((it) => !it.error).map((it) => it.name).join();
}

/** All replicas, with an error for those that any figure on the page lacks. Empty for one gateway. */
export function useReplicas() {
  const [replicas, setReplicas] = useState(/** @type {Replica[]} */ ([]));
  useEffect(() => {
    const update = () => {
      /** @type {Map<string, Replica>} */
      const byName = new Map();
      for (const replica of [...replicasByPoll.values()].flat()) {
        if (!byName.get(replica.name)?.error) byName.set(replica.name, replica);
      }
      setReplicas([...byName.values()]);
    };
    changes.addEventListener('replicas', update);
    return () => changes.removeEventListener('replicas', update);
  }, []);
  return replicas;
}

/**
 * The increase per second of a counter between two samples; null if it is missing or was reset.
 * @template T
 * @param {{ time: number, data: T } | undefined} from
 * @param {{ time: number, data: T } | undefined} to
 * @param {(data: T) => number | undefined} counter
 */
export function rateBetween(from, to, counter) {
  if (!from || !to) return null;
  const rate = ((counter(to.data) ?? NaN) - (counter(from.data) ?? NaN)) / (to.time - from.time);
  return Number.isFinite(rate) && rate >= 0 ? rate : null;
}

/**
 * The increase per second of a counter over the last few samples.
 * @template T
 * @param {Polled<T>} polled
 * @param {(data: T) => number | undefined} counter
 */
export function currentRate({ samples, error }, counter) {
  return error ? null : rateBetween(samples.at(-4) ?? samples[0], samples.at(-1), counter);
}
