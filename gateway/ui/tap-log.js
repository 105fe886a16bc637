// The rows of the live tap. They outlast its connections, with a note for each gap.

import { useEffect, useRef, useState } from './html.js';
import { streamLines } from './api.js';

/** @import { TapEntry } from './types.js' */
/** @typedef {{ since: number, why: string }} Gap */
/** @typedef {TapEntry & { mayHaveEnded?: boolean }} Request */
/** @typedef {{ number: number, time: number, request?: Request, gap?: Gap }} Row A gap ends at its row's time. */

export const ROWS_MAX = 100;
/** A flood must not cause a render for each request. */
export const RENDER_MS = 500;
const RETRY_MS = 2000;
/** An invalid filter, or a role without the tap. */
const REFUSALS = new Set([400, 401, 403]);

/** A client can choose its ID, so that alone names no request. @param {TapEntry | undefined} row @param {TapEntry} end */
export function isStartOf(row, end) {
  return row?.stage === 'started' && end.stage !== 'started' && row.id === end.id && row.time === end.time && row.replica === end.replica;
}

class TapLog {
  /** Newest first. @type {Row[]} */
  rows = [];
  dropped = 0;
  isConnected = false;
  /** By replica, since when and why it is not in the stream. @type {Map<string, Gap>} */
  missing = new Map();
  /** Why the last connection failed or ended. @type {Error | undefined} */
  error;
  /** Another attempt would fail in the same way. */
  isRefused = false;
  /** @type {Gap | undefined} */
  #gap;
  #added = 0;

  /** @param {string} query */
  constructor(query) {
    this.query = query;
  }

  /** Reads the stream, and connects again whenever it ends. @param {AbortSignal} signal */
  async follow(signal) {
    while (!signal.aborted) {
      let error = new Error('The gateway closed the stream.');
      try {
        await streamLines(`tap?${this.query}`, signal, (line) => this.#read(line), () => this.#connected());
      } catch (cause) {
        error = /** @type {Error} */ (cause);
      }
      if (signal.aborted) return;
      this.interrupt('the connection was lost');
      this.error = error;
      // A filter that has worked can work again: a gateway that starts may not know its apiservers yet.
      this.isRefused = !this.#gap && REFUSALS.has(Number(error.cause));
      if (this.isRefused) return;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  /** @param {string} why */
  interrupt(why) {
    if (!this.isConnected) return;
    this.isConnected = false;
    this.#gap = { since: Date.now(), why };
    this.#doubt(() => true);
    // The next connection reports them again.
    this.missing.clear();
  }

  #connected() {
    if (this.#gap) this.#add({ time: Date.now(), gap: this.#gap });
    this.#gap = undefined;
    this.error = undefined;
    this.isRefused = false;
    this.isConnected = true;
  }

  /** @param {any} line */
  #read(line) {
    if ('dropped' in line) {
      this.dropped += line.dropped;
    } else if (line.included) {
      const gap = this.missing.get(line.replica);
      if (gap) this.#add({ time: Date.now(), gap: { ...gap, why: `replica ${line.replica} was not included` } });
      this.missing.delete(line.replica);
    } else if ('notice' in line) {
      this.missing.set(line.replica, { since: Date.now(), why: line.notice });
      this.#doubt((it) => it.replica === line.replica);
    } else {
      this.rows = this.rows.filter((row) => !isStartOf(row.request, line));
      this.#add({ time: Date.parse(line.time), request: line });
    }
  }

  /** @param {Omit<Row, 'number'>} row */
  #add(row) {
    this.rows = [{ ...row, number: this.#added++ }, ...this.rows.slice(0, ROWS_MAX - 1)];
  }

  /** An open watch can end during a gap, unseen. @param {(request: Request) => boolean} isAffected */
  #doubt(isAffected) {
    for (const { request } of this.rows) {
      if (request && isAffected(request)) request.mayHaveEnded = true;
    }
  }
}

/**
 * @param {string} query Another one starts an empty log.
 * @param {string | false} whyStopped While it is set, the tap has no connection.
 */
export function useTapLog(query, whyStopped) {
  const current = useRef(/** @type {TapLog | null} */ (null));
  if (current.current?.query !== query) current.current = new TapLog(query);
  const log = current.current;
  const [, setRenders] = useState(0);
  useEffect(() => {
    const render = () => setRenders((it) => it + 1);
    if (whyStopped) {
      log.interrupt(whyStopped);
      render();
      return undefined;
    }
    const stop = new AbortController();
    const timer = setInterval(render, RENDER_MS);
    log.follow(stop.signal);
    return () => {
      stop.abort();
      clearInterval(timer);
    };
  }, [log, whyStopped]);
  return log;
}
