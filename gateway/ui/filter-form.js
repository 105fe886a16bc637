// A view's filter, which is kept in the page's address.

import { html, useContext, useEffect, useLayoutEffect, useRef, useState } from './html.js';
import { checkbox, field } from './dialog.js';
import { IsReadOnly, onlyForOperators } from './role.js';

/**
 * @typedef {object} Field
 * @property {string} name A parameter both of the admin API and of the page's address.
 * @property {string} label
 * @property {string} [placeholder]
 * @property {string} [list] The ID of its suggestions.
 * @property {boolean} [isFlag] It is a checkbox.
 * @property {boolean} [isList] Commas or spaces separate its values.
 * @property {boolean} [needsOperator] The read-only role cannot filter by it.
 */

/** Only what the form can show. @param {Field[]} fields @param {FormData | URLSearchParams} given */
function queryOf(fields, given) {
  const query = new URLSearchParams();
  for (const { name, isList } of fields) {
    const values = isList ? given.getAll(name).join().split(/[\s,]+/) : [String(given.get(name) ?? '').trim()];
    for (const value of values.filter(Boolean)) query.append(name, value);
  }
  return String(query);
}

/**
 * Each submission gives a new `query`, also an equal one, because "2h" then means another time.
 * @param {string} view @param {Field[]} fields
 */
export function useFilter(view, fields) {
  const read = () => new URLSearchParams(queryOf(fields, new URLSearchParams(location.hash.replace(/^[^?]*/, ''))));
  const [query, setQuery] = useState(read);
  useEffect(() => {
    const update = () => setQuery(read());
    addEventListener('hashchange', update);
    return () => removeEventListener('hashchange', update);
  }, []);
  const submit = (/** @type {FormData} */ form) => {
    const next = queryOf(fields, form);
    // Setting `location.hash` would build the view anew, and the form would lose the focus.
    if (next !== String(query)) history.pushState(null, '', next ? `#${view}?${next}` : `#${view}`);
    setQuery(read());
  };
  return { query, submit };
}

/** @param {{ fields: Field[], query: URLSearchParams, onSubmit: (form: FormData) => void, children?: unknown }} props */
export function FilterForm({ fields, query, onSubmit, children }) {
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  const isReadOnly = useContext(IsReadOnly);
  useLayoutEffect(() => form.current?.reset(), [query]);
  const submit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    onSubmit(new FormData(/** @type {HTMLFormElement} */ (event.target)));
  };
  const input = (/** @type {Field} */ { name, label, placeholder, list, needsOperator, isFlag }) => (isFlag
    ? checkbox(label, name, query.get(name) === 'true')
    : field(label, name, { placeholder, list, defaultValue: query.getAll(name).join(', '), ...onlyForOperators(needsOperator && isReadOnly) }));
  return html`<form class="filter" role="search" ref=${form} onSubmit=${submit}>
    ${fields.map(input)}${children}
    <button class="primary">Filter</button>
  </form>`;
}
