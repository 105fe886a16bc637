// What the dialogs share.

import { html, render } from './html.js';

/**
 * The dialog has a root of its own, so it stays open when the row that opened it goes away.
 * It closes when the browser goes back or forward.
 * @template Props
 * @param {(props: Props & { onClose: () => void }) => unknown} component
 * @param {Props} props
 */
export function showDialog(component, props) {
  const root = document.body.appendChild(document.createElement('div'));
  const close = () => root.querySelector('dialog')?.close();
  addEventListener('popstate', close);
  const onClose = () => {
    removeEventListener('popstate', close);
    render(null, root);
    root.remove();
  };
  render(html`<${component} ...${props} onClose=${onClose} />`, root);
}

/** @param {string} label @param {string} name @param {object} attributes */
export function field(label, name, attributes) {
  return html`<label>${label}<input name=${name} autocomplete="off" ...${attributes} /></label>`;
}

/** @param {string} label @param {string} name @param {boolean | undefined} isChecked */
export function checkbox(label, name, isChecked) {
  return html`<label class="check"><input type="checkbox" name=${name} value="true" defaultChecked=${isChecked} />${label}</label>`;
}
