// What each rate rule matches, from the text of the active rule files.

import { useContext, useEffect, useState } from './html.js';
import { Outage, call } from './api.js';
import { IsReadOnly } from './role.js';

/** Suggested rules exclude dozens of users. */
const TERMS_SHOWN = 6;
const RETRY_MS = 2000;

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
  const [{ items }, yaml] = await Promise.all([call('rules'), import('./vendor/js-yaml.js')]);
  const schema = yaml.CORE_SCHEMA.withTags(yaml.mergeTag);
  return new Map(items.flatMap((/** @type {{ text: string }} */ { text }) => {
    try {
      return yaml.loadAll(text, { schema, json: true }).flatMap(rulesOf);
    } catch {
      // The gateway's parser accepted the file, so its rules are only shown without their matches.
      return [];
    }
  }));
}

/**
 * The conditions of each rule, by its ID. The read-only role cannot read them.
 * @param {string | undefined} digest Of the active rules. The files are read when it changes.
 */
export function useRuleMatches(digest) {
  const [state, setState] = useState(/** @type {{ matches?: Map<string, string[]>, error?: string }} */ ({}));
  const isReadOnly = useContext(IsReadOnly);
  useEffect(() => {
    if (digest === undefined || isReadOnly) return undefined;
    let isCurrent = true;
    let timer = 0;
    const read = () => load().then(
      (matches) => isCurrent && setState({ matches }),
      (error) => {
        if (!isCurrent) return;
        setState(error instanceof Outage ? {} : { error: error.message });
        if (error instanceof Outage || error.cause !== 403) timer = window.setTimeout(read, RETRY_MS);
      },
    );
    read();
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [digest, isReadOnly]);
  return isReadOnly ? { error: 'the read-only role cannot read the rules' } : state;
}
