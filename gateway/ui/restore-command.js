// The command that restores a batch of the recycle bin.

import { html, useState } from './html.js';

/** @param {{ id: string, cluster: string }} props */
export function RestoreCommand({ id, cluster }) {
  const [label, setLabel] = useState('Copy');
  // The text goes into a shell.
  if (!/^[\w-]+$/.test(id)) return null;
  const kubeconfig = cluster === 'local' ? '.sluice/kubeconfig' : '~/.kube/config';
  // A line may break only between these.
  const parts = [`sluice bin restore ${id}`, `--target ${kubeconfig}`];
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(parts.join(' '));
      setLabel('Copied');
    } catch {
      setLabel('Cannot copy');
    }
    setTimeout(() => setLabel('Copy'), 2000);
  };
  return html`<div class="command">
    <code><span>${parts[0]}</span> <span>${parts[1]}</span></code>
    <button onClick=${copy} aria-live="polite">${label}</button>
  </div>`;
}
