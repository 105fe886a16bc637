// The controls that only an operator can use, and that are disabled for the read-only role.

import { createContext, html, useContext } from './html.js';

export const READ_ONLY = 'You have the read-only role, so you cannot trip, ramp or reset, use the tap, or see the names of objects. That needs a client certificate in admin.allowedUsers or admin.allowedGroups.';
/** Undefined until the gateway has said so. */
export const IsReadOnly = createContext(/** @type {boolean | undefined} */ (undefined));

/** The attributes of a control that the read-only role cannot use. @param {boolean | undefined} isReadOnly */
export function onlyForOperators(isReadOnly) {
  return { disabled: isReadOnly, title: isReadOnly ? READ_ONLY : null };
}

/** @param {{ onClick: () => void, class?: string, children?: unknown }} props */
export function OperatorButton({ children, ...attributes }) {
  return html`<button ...${attributes} ...${onlyForOperators(useContext(IsReadOnly))}>${children}</button>`;
}

/** A link to the tap. @param {{ query: Record<string, string>, children?: unknown }} props */
export function TapLink({ query, children }) {
  return useContext(IsReadOnly)
    ? html`<span class="muted" title=${READ_ONLY}>${children}</span>`
    : html`<a href=${`#tap?${new URLSearchParams(query)}`}>${children}</a>`;
}
