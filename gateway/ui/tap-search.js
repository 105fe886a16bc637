// A search of the audit logs: the requests that it has found, and what it could see on each replica.

import { useEffect, useMemo, useState } from './html.js';
import { streamLines } from './api.js';
import { RENDER_MS, isStartOf } from './tap-log.js';

/** @import { Row } from './tap-log.js' */
/** @import { SearchCoverage, SearchProgress } from './types.js' */
/** @typedef {{ progress?: SearchProgress, coverage?: SearchCoverage, failure?: string }} Log What a replica has reported. */

/** A search can find a million requests, which no browser can lay out. */
export const ROWS_MAX = 500;

export class Search {
  /** Of all requests that were found, also those that are not kept. */
  found = 0;
  isRunning = true;
  /** Why the search did not start, or broke off. @type {string | undefined} */
  error;
  /** By replica. A single gateway has the empty name. @type {Map<string, Log>} */
  logs = new Map();
  /** @type {Row[]} */
  #rows = [];
  #stop = new AbortController();

  /** The newest requests, newest first. The end of a watch stands for its start. */
  get rows() {
    const hasEnded = (/** @type {Row} */ { request: start }) =>
      start?.stage === 'started' && this.#rows.some(({ request }) => request && isStartOf(start, request));
    return this.#rows.filter((row) => !hasEnded(row)).toSorted((a, b) => b.time - a.time || b.number - a.number).slice(0, ROWS_MAX);
  }

  /** Only then does an empty result mean that there was no such request. */
  get isComplete() {
    const isWhole = (/** @type {Log} */ { coverage }) => coverage?.searched && coverage.gaps.length + coverage.omitted.length === 0;
    return !this.isRunning && !this.error && this.logs.size > 0 && [...this.logs.values()].every(isWhole);
  }

  /** @param {URLSearchParams} query */
  async run(query) {
    try {
      await streamLines(`tap?${query}`, this.#stop.signal, (line) => this.#read(line));
    } catch (error) {
      this.error = this.#stop.signal.aborted ? 'The search was stopped.' : /** @type {Error} */ (error).message;
    }
    this.isRunning = false;
  }

  stop() {
    this.#stop.abort();
  }

  /** @param {any} line */
  #read(line) {
    const log = this.logs.get(line.replica ?? '') ?? {};
    this.logs.set(line.replica ?? '', log);
    if (line.progress) log.progress = line.progress;
    if (line.coverage) log.coverage = line.coverage;
    if (line.notice) log.failure = line.notice;
    if (!line.stage) return;
    // The log may have the start of a watch whose end is outside the period.
    this.#rows.push({ number: this.found++, time: Date.parse(line.time), request: { ...line, mayHaveEnded: true } });
    if (this.#rows.length >= 2 * ROWS_MAX) this.#rows = this.rows;
  }
}

/**
 * A search ends by itself, so it goes on in a hidden tab.
 * @param {URLSearchParams} query Another object starts another search.
 */
export function useSearch(query) {
  const search = useMemo(() => new Search(), [query]);
  const [, setRenders] = useState(0);
  useEffect(() => {
    const render = () => setRenders((it) => it + 1);
    const timer = setInterval(render, RENDER_MS);
    search.run(query).finally(() => {
      clearInterval(timer);
      render();
    });
    return () => search.stop();
  }, [search, query]);
  return search;
}
