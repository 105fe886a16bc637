// The buttons and the dialog that trip, ramp and reset a breaker.

import { html, useLayoutEffect, useRef, useState } from './html.js';
import { post, usePoll } from './api.js';
import { badge, notice } from './components.js';
import { checkbox, field, showDialog } from './dialog.js';
import { duration } from './format.js';
import { OperatorButton } from './role.js';

/** @import { Breaker, BreakerList } from './types.js' */
/** @typedef {'trip' | 'ramp' | 'reset'} Action */
/** @typedef {{ scope: string, name: string }} Target */

const TITLES = { trip: 'Trip', ramp: 'Ramp', reset: 'Reset' };
const EFFECTS = {
  trip: 'Rejects matching requests until a ramp, a reset, or the end of the duration.',
  ramp: 'Admits a growing share of requests, and then closes the breaker.',
  reset: 'Closes the breaker. All waiting clients return at once; a ramp is gentler.',
};
const DRAIN_EFFECT = 'Drains this apiserver: its requests go to the others.';
const FILTERS = ['verbs', 'resources', 'namespaces', 'clusters', 'sources'];
/** Terms that only a command or the API can add. The form offers to keep or drop each. */
const OTHER_TERMS = /** @type {const} */ ([
  ['userAgents', 'Only user agents'],
  ['allowUsers', 'Except users'],
  ['allowGroups', 'Except groups'],
  ['stopAdmins', 'Reject administrators too'],
  ['heartbeats', 'Reject heartbeats and leader election too'],
]);

/** The requests that a breaker is limited to, and its other terms. @param {Breaker} breaker */
export function filterText({ verbs, resources, namespaces, clusters, sources, userAgents, allowUsers, allowGroups, closeWatches }) {
  const except = [...(allowUsers ?? []), ...(allowGroups ?? [])];
  return Object.entries({ verbs, resources, namespaces, clusters, sources, 'user agents': userAgents, except })
    .filter(([, values]) => values?.length)
    .map(([name, values]) => `${name}: ${values?.join(', ')}`)
    .concat(closeWatches ? ['closes watches'] : [])
    .join('; ');
}

/** Such as `on 1 of 2`; false unless only some replicas have the breaker. @param {BreakerList | undefined} list @param {Breaker} breaker */
function coverage(list, { replicas }) {
  const all = list?.replicas?.length ?? 0;
  return replicas !== undefined && replicas.length < all && `on ${replicas.length} of ${all}`;
}

/**
 * The phase, with whatever keeps it from applying to all requests.
 * @param {BreakerList | undefined} list @param {Breaker} breaker @param {string} [pattern]
 */
export function phaseBadge(list, breaker, pattern) {
  const { phase, admittingPercent, verbs } = breaker;
  const text = [
    { open: 'tripped', ramp: `ramp ${admittingPercent}%` }[phase] ?? phase,
    pattern && `by ${pattern}`,
    coverage(list, breaker),
    verbs?.length && `for ${verbs.join(', ')}`,
    filterText({ ...breaker, verbs: [], closeWatches: false }) && '(filtered)',
  ];
  return badge(phase === 'open' ? 'bad' : 'warn', text.filter(Boolean).join(' '));
}

/** As the gateway matches: `*` is any text. False without one. @param {string} pattern @param {string} name */
function matchesPattern(pattern, name) {
  const [prefix = '', ...middles] = pattern.split('*');
  const suffix = middles.pop();
  if (suffix === undefined || !name.startsWith(prefix)) return false;
  let rest = name.slice(prefix.length);
  for (const middle of middles) {
    if (!rest.includes(middle)) return false;
    rest = rest.slice(rest.indexOf(middle) + middle.length);
  }
  return rest.endsWith(suffix);
}

/**
 * One for each group of replicas that agree. An ejection has no operator, and is left out.
 * @param {BreakerList | undefined} list @param {Target} target
 */
export function breakersOf(list, { scope, name }) {
  return list?.items.filter((it) => it.scope === scope && it.name === name && it.by !== '') ?? [];
}

/** A badge for each of the target's breakers, and for each pattern that applies to a client. @param {BreakerList | undefined} list @param {Target} target */
export function breakerBadges(list, target) {
  const isPattern = (/** @type {Breaker} */ { scope, name }) =>
    target.scope === 'client' && scope === 'client' && name !== target.name && matchesPattern(name, target.name);
  return [
    ...breakersOf(list, target).map((it) => phaseBadge(list, it)),
    ...(list?.items ?? []).filter(isPattern).map((it) => phaseBadge(list, it, it.name)),
  ];
}

/** @param {BreakerList | undefined} list @param {Target} target @param {Breaker} [breaker] */
export function breakerButtons(list, target, breaker = breakersOf(list, target)[0]) {
  const button = (/** @type {Action} */ action, label = TITLES[action]) =>
    html`<${OperatorButton} key=${label} onClick=${() => openDialog(action, target, breaker)}>${label}<//>`;
  const isOpen = breaker?.phase === 'open';
  return html`<span class="buttons">
    ${button(isOpen ? 'ramp' : 'trip')}${breaker && button('reset')}${isOpen && button('trip', coverage(list, breaker) ? 'Repeat trip' : 'Edit')}
  </span>`;
}

/**
 * @param {Action} action
 * @param {Target} [target] Without it, the dialog asks for scope and name.
 * @param {Breaker} [breaker]
 */
export function openDialog(action, target, breaker) {
  showDialog(BreakerDialog, { action, target, breaker });
}

/** The browser takes spaces for a value, so they are removed before it checks again. @param {HTMLFormElement} form */
function isFilledIn(form) {
  for (const input of form.querySelectorAll('input')) {
    if (input.required) input.value = input.value.trim();
  }
  return form.reportValidity();
}

/** @param {HTMLFormElement} form @param {Breaker} [breaker] */
function readForm(form, breaker) {
  /** @type {Record<string, unknown>} */
  const body = {};
  for (const [key, entry] of new FormData(form)) {
    const value = String(entry).trim();
    if (value === '') continue;
    const [kept] = OTHER_TERMS.find(([name]) => name === key) ?? [];
    if (kept) body[key] = breaker?.[kept];
    else if (FILTERS.includes(key)) body[key] = value.split(/[\s,]+/).filter(Boolean);
    else if (key === 'closeWatches') body[key] = true;
    else body[key] = key === 'from' ? Number(value) : value;
  }
  return body;
}

/** @param {Breaker} [breaker] */
function otherTerms(breaker) {
  return OTHER_TERMS.map(([name, label]) => {
    const value = breaker?.[name];
    return value && checkbox(Array.isArray(value) ? `${label}: ${value.join(', ')}` : label, name, true);
  });
}

/** Names the trip that a change would affect, which may be a colleague's. @param {Action} action @param {Breaker} breaker */
function affected(action, breaker) {
  const { by, reason, phase, remainingSeconds, replicas } = breaker;
  const end = remainingSeconds == null ? 'until reset' : `for another ${duration(remainingSeconds)}`;
  const details = [phase === 'open' ? end : 'ramping up', filterText(breaker), replicas && `on ${replicas.join(', ')}`];
  const text = html`This ${action === 'trip' ? 'replaces' : 'ends'} the trip by <bdi>${by}</bdi> (${details.filter(Boolean).join('; ')}): <bdi>${reason}</bdi>`;
  return notice(action === 'trip' ? 'warn' : 'plain', text);
}

/** @param {Action} action @param {string} scope @param {Breaker} [breaker] */
function fields(action, scope, breaker) {
  if (action === 'trip') {
    // A repeated trip ends when the first does.
    const remaining = breaker?.phase === 'open' && breaker.remainingSeconds != null ? `${Math.max(breaker.remainingSeconds, 1)}s` : undefined;
    return html`
      ${field(scope === 'endpoint' ? 'Reason' : 'Reason, shown to rejected clients', 'reason', { required: true, defaultValue: breaker?.reason })}
      ${field('Duration', 'duration', { placeholder: 'until reset; or 90s, 10m, 1h', defaultValue: remaining })}
      ${scope !== 'endpoint' && html`<div class="row">
        ${field('Only verbs', 'verbs', { placeholder: 'all', defaultValue: breaker?.verbs?.join(', ') })}
        ${field('Only resources', 'resources', { placeholder: 'all', defaultValue: breaker?.resources?.join(', ') })}
        ${field('Only namespaces', 'namespaces', { placeholder: 'all', defaultValue: breaker?.namespaces?.join(', ') })}
      </div>
      <div class="row">
        ${scope !== 'cluster' && field('Only clusters', 'clusters', { placeholder: 'all', defaultValue: breaker?.clusters?.join(', ') })}
        ${field('Only source addresses', 'sources', { placeholder: 'all; or 10.0.3.7, 10.1.0.0/16', defaultValue: breaker?.sources?.join(', ') })}
      </div>
      ${checkbox('Close open watches', 'closeWatches', breaker?.closeWatches)}
      ${otherTerms(breaker)}`}`;
  }
  return html`
    ${action === 'ramp' && html`<div class="row">
      ${field('Start at (%)', 'from', { type: 'number', min: 0, max: 100, required: true, defaultValue: 10 })}
      ${field('Reach 100% after', 'over', { required: true, defaultValue: '5m' })}
    </div>`}
    ${field('Reason, for the audit log', 'reason', { placeholder: 'optional' })}`;
}

/** @param {{ action: Action, target?: Target, breaker?: Breaker, onClose: () => void }} props */
function BreakerDialog({ action, target, breaker, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [scope, setScope] = useState(target?.scope ?? 'client');
  const [state, setState] = useState(/** @type {{ busy?: true, error?: string, warnings?: string[] }} */ ({}));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  const [typedName, setTypedName] = useState('');
  const name = target?.name ?? typedName.trim();
  // A colleague may trip it while the dialog is open.
  const current = breakersOf(usePoll('breakers').data, { scope, name });
  const submit = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const element = /** @type {HTMLFormElement} */ (event.target);
    if (!isFilledIn(element)) return;
    const form = readForm(element, breaker);
    setState({ busy: true });
    try {
      const { message, warnings } = await post(`breakers/${action}`, { ...form, scope, name });
      if (warnings?.length) setState({ warnings: [message, ...warnings] });
      else close();
    } catch (error) {
      setState({ error: /** @type {Error} */ (error).message });
    }
  };
  const form = html`<form onSubmit=${submit}>
    <p class="muted">${action === 'trip' && scope === 'endpoint' ? DRAIN_EFFECT : EFFECTS[action]}</p>
    ${!target && html`<div class="row">
      <label>Scope<select onChange=${(/** @type {any} */ event) => setScope(event.target.value)}>
        ${['client', 'rule', 'cluster', 'endpoint'].map((it) => html`<option value=${it}>${it}</option>`)}
      </select></label>
      ${field('Name', 'name', { required: true, onInput: (/** @type {any} */ event) => setTypedName(event.target.value) })}
    </div>`}
    ${!state.busy && current.map((it) => affected(action, it))}
    ${action === 'trip' && scope === 'client' && target?.name.includes('*')
      && notice('warn', 'The * in this name matches any text, so the breaker can stop other clients too.')}
    ${fields(action, scope, breaker)}
    ${state.error && notice('bad', state.error)}
    <footer class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <button class=${action === 'trip' ? 'danger' : 'primary'} disabled=${state.busy}>${TITLES[action]}</button>
    </footer>
  </form>`;
  const result = html`
    ${state.warnings?.map((text, index) => notice(index === 0 ? 'good' : 'warn', text))}
    <footer class="buttons"><button onClick=${close}>Close</button></footer>`;
  return html`<dialog ref=${dialog} onClose=${onClose} aria-labelledby="dialog-title">
    <h2 id="dialog-title" class="text">${TITLES[action]} ${target ? [scope, ' ', html`<bdi>${target.name}</bdi>`] : 'a breaker'}</h2>
    ${state.warnings ? result : form}
  </dialog>`;
}
