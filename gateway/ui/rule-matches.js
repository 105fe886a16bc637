// What each rate rule matches, from the text of the active rule files.

import { useEffect, useState } from './html.js';
import { call } from './api.js';

/** Suggested rules exclude dozens of users. */
const TERMS_SHOWN = 6;

/** @param {unknown} value A list of terms, or the properties of a `listShape`. */
function terms(value) {
  if (Array.isArray(value)) {
    const shown = value.slice(0, TERMS_SHOWN).map((it) => (it === '' ? '""' : it)).join(', ');
    return value.length > TERMS_SHOWN ? `${shown} and ${value.length - TERMS_SHOWN} more` : shown;
  }
  if (typeof value !== 'object') return String(value);
  return Object.entries(value ?? {}).map(([name, is]) => (is ? name : `not ${name}`)).join(', ') || 'any list';
}

/**
 * @param {any} object A document of a rule file.
 * @returns {[string, string[]][]}
 */
function rulesOf(object) {
  if (Array.isArray(object?.items)) return object.items.flatMap(rulesOf);
  if (object?.kind !== 'RateRules') return [];
  return (object.spec.rules ?? []).map((/** @type {any} */ rule) => [
    `${object.metadata.name}/${rule.name}`,
    Object.entries(rule.match ?? {}).filter(([, value]) => value !== null).map(([name, value]) => `${name}: ${terms(value)}`),
  ]);
}

async function load() {
  const [{ items }, { loadAll }] = await Promise.all([call('rules'), import('./vendor/js-yaml.js')]);
  return new Map(items.flatMap((/** @type {{ text: string }} */ { text }) => {
    try {
      return loadAll(text, null, { json: true }).flatMap(rulesOf);
    } catch {
      // The gateway's parser accepted the file, so its rules are only shown without their matches.
      return [];
    }
  }));
}

/**
 * The conditions of each rule, by its ID. The read-only role gets an error.
 * @param {number | undefined} generation Of the configuration. The files are read when it changes.
 */
export function useRuleMatches(generation) {
  const [state, setState] = useState(/** @type {{ matches?: Map<string, string[]>, error?: string }} */ ({}));
  useEffect(() => {
    if (generation === undefined) return undefined;
    let isCurrent = true;
    load().then(
      (matches) => isCurrent && setState({ matches }),
      (error) => isCurrent && setState({ error: error.message }),
    );
    return () => {
      isCurrent = false;
    };
  }, [generation]);
  return state;
}
