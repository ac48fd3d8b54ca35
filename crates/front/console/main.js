// The application shell: login state and navigation. The URL only selects a screen, so a link cannot run a statement.

import { html, render, useEffect, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { useCluster } from './cluster.js';
import { Failure, Finding, lazy, onFormSubmit, useTask } from './parts.js';
import { isLoggedIn, logIn, logOut, refresh, useQuery } from './server.js';

/** Each section has a name, a heading, and the titles of its screens by ID. The ID names the screen's module. */
const SECTIONS = [
  ['Health', 'Is it healthy?',
    { overview: 'Overview', nodes: 'Nodes', regions: 'Regions', replication: 'Replication' }],
  ['Data', 'Where is my data?', { tables: 'Tables', placement: 'Placement' }],
  ['Performance', 'What is slow?',
    { statements: 'Statements', sessions: 'Sessions', progress: 'Progress', load: 'Load', indexes: 'Indexes' }],
  ['Backups', 'Is it backed up?', { backups: 'Backups' }],
  ['Query', 'Run SQL', { query: 'Query' }],
  ['Applications', 'Are my applications working?', { api: 'API', streams: 'Streams' }],
];

/** The IDs of earlier releases, which bookmarks may still have. */
const ALIASES = new Map(Object.entries(
  { cluster: 'nodes', groups: 'replication', replicas: 'replication', map: 'placement', activity: 'sessions' }));

const StatementDialog = lazy(() => import('./dialog.js'));

/** @param {string} screen */
const sectionOf = (screen) => SECTIONS.find(([, , screens]) => Object.hasOwn(screens, screen));

/** @returns {string[]} The screen, and the object that it shows. */
function routeFromUrl() {
  const [id, item] = location.hash.slice(1).split('/');
  const screen = ALIASES.get(id) ?? id;
  return sectionOf(screen) ? [screen, item] : ['overview'];
}

/** @param {{ screen: string, isCurrent: boolean, children: string }} props */
const Tab = ({ screen, isCurrent, children }) => html`
  <a href="#${screen}" aria-current=${isCurrent ? 'page' : undefined}>${children}</a>`;

/** @param {{ onDone: () => void }} props `onDone` is called unless the page is reloaded. */
function Login({ onDone }) {
  const [{ busy, error }, startTask] = useTask();
  const finish = (isStored) => (isStored ? location.reload() : onDone());
  const submitLogin = ({ user, password }) => startTask(() => logIn(user, password).then(finish));
  return html`
    <section>
      <h1>Log in</h1>
      <form class="row" onSubmit=${onFormSubmit(submitLogin)}>
        <label>User <input name="user" required autocomplete="username" autocapitalize="none" /></label>
        <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
        <button class="primary" disabled=${busy}>Log in</button>
      </form>
      <${Failure} error=${error} />
    </section>`;
}

/** @param {{ screen: string, item?: string, hasNavigated: boolean, cluster: import('./cluster.js').Cluster }} props */
function Screen({ screen, item, hasNavigated, cluster }) {
  const [{ result: module, error }, startTask] = useTask();
  const heading = useRef();
  const [section, question, screens] = sectionOf(screen);
  useEffect(() => {
    document.title = `${screens[screen]} · Atoll`;
    if (hasNavigated) heading.current.focus();
    startTask(() => import(`./screens/${screen}.js`));
  }, []);
  return html`
    <div class="row heading">
      <h1 ref=${heading} tabindex="-1">${question}</h1>
      ${Object.keys(screens).length > 1 && html`
        <nav aria-label=${section}>${Object.entries(screens).map(([id, title]) => html`
          <${Tab} screen=${id} isCurrent=${id === screen}>${title}<//>`)}
        </nav>`}
    </div>
    ${cluster.outage && html`<div role="status" class="banner"><${Finding} ...${cluster.outage} /></div>`}
    <${Failure} error=${error} />
    ${module && html`<${module.default} item=${item} cluster=${cluster} />`}`;
}

function Console() {
  const [[screen, item], setRoute] = useState(routeFromUrl);
  const [hasNavigated, cluster] = [useRef(false), useCluster()];
  const [proposal, setProposal] = useState(null);
  const [isChangingUser, setChangingUser] = useState(false);
  const currentUser = useQuery('SELECT current_user AS name', { period: 10000 });
  // The listeners must exist before the links can be clicked.
  useLayoutEffect(() => {
    addEventListener('hashchange', () => {
      hasNavigated.current = true;
      setRoute(routeFromUrl());
    });
    addEventListener('atoll-propose', (event) => setProposal(event.detail));
  }, []);
  const endSession = () => {
    logOut();
    location.reload();
  };
  const resume = () => {
    setChangingUser(false);
    refresh();
  };
  const isUnauthorized = currentUser.error?.status === 401;
  return html`
    <header class="bar">
      <strong class="row"><img src="/console/icon.svg" alt="" width="22" height="22" />Atoll</strong>
      <nav aria-label="Sections">${SECTIONS.map(([section, , screens]) => html`
        <${Tab} screen=${Object.keys(screens)[0]} isCurrent=${screen in screens}>${section}<//>`)}
      </nav>
      ${currentUser.data && !isUnauthorized && html`
        <span class="row quiet">${currentUser.data[0].name}
          ${isLoggedIn() ? html`<button onClick=${endSession}>Log out</button>` : html`
            <button onClick=${() => setChangingUser(!isChangingUser)}>Change user</button>`}
        </span>`}
    </header>
    <main>${isUnauthorized || isChangingUser
      ? html`<${Login} onDone=${resume} />`
      : html`<${Screen} key=${screen} ...${{ screen, item, cluster }} hasNavigated=${hasNavigated.current} />`}
    </main>
    ${proposal && html`<${StatementDialog} ...${proposal} onClose=${() => setProposal(null)} />`}`;
}

render(html`<${Console} />`, document.getElementById('console'));
