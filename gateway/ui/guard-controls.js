// The notice of a latched guard, and the dialog that resets it.

import { html, useLayoutEffect, useRef, useState } from './html.js';
import { post } from './api.js';
import { notice } from './components.js';
import { field, showDialog } from './dialog.js';
import { dateTime } from './format.js';
import { OperatorButton } from './role.js';

/** @import { Guard } from './types.js' */

/** @param {Guard} guard */
export function resetButton(guard) {
  return guard.latch && html`<${OperatorButton} onClick=${() => showDialog(ResetDialog, { guard })}>Reset latch<//>`;
}

/** @param {Guard} guard */
export function latchNotice(guard) {
  const { name, cluster, mode, latch } = guard;
  if (!latch) return null;
  const effect = mode === 'enforce' ? 'It denies these deletions until it is reset.' : 'It only observes, so deletions go on.';
  return notice(mode === 'enforce' ? 'bad' : 'warn', html`<span class="spread">
    <span>
      <b>Guard ${name} of cluster ${cluster} is latched${latch.replicas && ` on ${latch.replicas.join(', ')}`}.</b>${` ${effect}\n${dateTime(latch.sinceMs / 1000)}, by `}
      <bdi>${latch.user}</bdi>: ${latch.reason}
    </span>
    ${resetButton(guard)}
  </span>`);
}

/** @param {{ guard: Guard, onClose: () => void }} props */
function ResetDialog({ guard: { cluster, name }, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [state, setState] = useState(/** @type {{ busy?: true, error?: string, message?: string }} */ ({}));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  const submit = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const reason = new FormData(/** @type {HTMLFormElement} */ (event.target)).get('reason');
    setState({ busy: true });
    try {
      // The message says so if the reset could not be saved.
      setState({ message: (await post('guards/reset', { cluster, name, reason })).message });
    } catch (error) {
      setState({ error: /** @type {Error} */ (error).message });
    }
  };
  const form = html`<form onSubmit=${submit}>
    <p class="muted">Clears the latch and the count, so deletions pass again. Stop whatever caused them first.</p>
    ${field('Reason, for the audit log', 'reason', { placeholder: 'optional' })}
    ${state.error && notice('bad', state.error)}
    <footer class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <button class="danger" disabled=${state.busy}>Reset</button>
    </footer>
  </form>`;
  const result = html`${notice('good', state.message)}<footer class="buttons"><button onClick=${close}>Close</button></footer>`;
  return html`<dialog ref=${dialog} onClose=${onClose} aria-labelledby="dialog-title">
    <h2 id="dialog-title" class="text">Reset guard ${name}</h2>
    ${state.message ? result : form}
  </dialog>`;
}
