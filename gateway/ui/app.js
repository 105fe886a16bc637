// The page's frame: navigation, and the view that the URL's fragment names.

import { html, render, useEffect, useErrorBoundary, useState } from './html.js';
import { useOutage, usePoll, useReplicas } from './api.js';
import { badge, notice } from './components.js';
import { keepFocus } from './focus.js';
import { fullName } from './format.js';
import { IsReadOnly, READ_ONLY } from './role.js';
import { Bin } from './views/bin.js';
import { Breakers } from './views/breakers.js';
import { Cache } from './views/cache.js';
import { ClientDetail } from './views/client.js';
import { Clients } from './views/clients.js';
import { Metastore } from './views/metastore.js';
import { Overview } from './views/overview.js';
import { Rules } from './views/rules.js';
import { Tap } from './views/tap.js';

const OVERVIEW = { id: 'overview', title: 'Overview', view: Overview, hasControls: true };
/** @type {{ id: string, title: string, view: unknown, hasControls?: boolean }[]} */
const PAGES = [
  OVERVIEW,
  { id: 'clients', title: 'Clients', view: Clients, hasControls: true },
  { id: 'tap', title: 'Live tap', view: Tap, hasControls: true },
  { id: 'rules', title: 'Rules and guards', view: Rules, hasControls: true },
  { id: 'breakers', title: 'Breakers', view: Breakers, hasControls: true },
  { id: 'bin', title: 'Recycle bin', view: Bin, hasControls: true },
  { id: 'cache', title: 'Watch cache', view: Cache },
  { id: 'metastore', title: 'Metastore', view: Metastore },
];

function useFragment() {
  const [fragment, setFragment] = useState(location.hash);
  useEffect(() => {
    const update = () => setFragment(location.hash);
    addEventListener('hashchange', update);
    return () => removeEventListener('hashchange', update);
  }, []);
  return fragment.slice(1);
}

/** Keeps the navigation usable if a view fails. @param {{ children: unknown }} props */
function Boundary({ children }) {
  const [error] = useErrorBoundary((cause) => console.error(cause));
  return error ? notice('bad', `This view failed: ${error}. Reload the page.`) : children;
}

function App() {
  const fragment = useFragment();
  const breakers = usePoll('breakers');
  const config = usePoll('config');
  const replicas = useReplicas();
  const outage = useOutage() ?? config.error;
  const missing = outage ? [] : replicas.filter((it) => it.error);
  const [id, query] = fragment.split('?');
  const name = id === 'client' ? new URLSearchParams(query).get('name') : null;
  const page = PAGES.find((it) => it.id === (name === null ? id : 'clients')) ?? OVERVIEW;
  useEffect(() => {
    document.title = `${page.title} – Sluice`;
  }, [page]);
  const open = breakers.data?.items.length ?? 0;
  return html`
    <nav>
      <a class="brand" href="#overview"><img src="icon.svg" alt="" />Sluice</a>
      ${PAGES.map((it) => html`<a href="#${it.id}" aria-current=${it === page ? 'page' : null}>
        ${it.title}${it.id === 'breakers' && open > 0 && badge('bad', String(open))}
      </a>`)}
      <footer class="muted">
        ${outage ? badge('bad', 'disconnected') : config.data && badge('good', 'live')}
        ${replicas.length > 0
          ? !outage && html`<span title=${replicas.map((it) => it.name).join('\n')}>${`${replicas.length - missing.length} of ${replicas.length} replicas`}</span>`
          : config.data && html`<span>Configuration ${config.data.generation}</span>`}
        <a href="../admin/v1/openapi.json">OpenAPI document</a>
      </footer>
    </nav>
    <main>
      ${outage && html`<div class="outage">${notice('bad', `This page is out of date.\n${outage}`)}</div>`}
      ${page.hasControls && config.data?.readOnly && notice('plain', READ_ONLY)}
      ${missing.map((it) => notice('bad', `Replica ${it.name} is not included: ${it.error}`))}
      ${page !== OVERVIEW && config.data?.rulesDiffer && notice('warn', 'The replicas have different rules.')}
      ${page !== OVERVIEW && config.data?.lastError
        && notice('warn', `The last reload failed, so the previous configuration is active.\n${config.data.lastError}`)}
      <${IsReadOnly.Provider} value=${config.data && Boolean(config.data.readOnly)}>
        <${Boundary} key=${fragment}>
          <${name === null ? page.view : ClientDetail} name=${name && fullName(name)} breakers=${breakers} rulesDigest=${config.data?.rulesDigest} />
        <//>
      <//>
    </main>`;
}

keepFocus();
render(html`<${App} />`, document.body.appendChild(Object.assign(document.createElement('div'), { id: 'app' })));
