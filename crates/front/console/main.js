// The application shell: login state and navigation. The URL only selects a screen, so a link cannot run a statement.

import { html, render, useEffect, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { Failure, lazy, onFormSubmit, useTask } from './parts.js';
import { isLoggedIn, logIn, logOut, useQuery } from './server.js';

const SCREENS = new Map([
  ['overview', ['Overview', 'Health and performance']],
  ['map', ['Map', 'Data placement']],
  ['query', ['Query', 'SQL editor and query plans']],
  ['tables', ['Tables', 'Tables']],
  ['activity', ['Activity', 'Running statements and lock waits']],
  ['load', ['Load', 'Load by fragment']],
  ['replicas', ['Replicas', 'Leaderless replication status']],
  ['streams', ['Streams', 'Topics, consumers and changefeeds']],
  ['api', ['API', 'Endpoints, materialized views and result cache']],
  ['cluster', ['Cluster', 'Nodes and external databases']],
  ['groups', ['Groups', 'Replica groups']],
  ['backups', ['Backups', 'Backups and restores']],
]);

const StatementDialog = lazy(() => import('./dialog.js'));

/** @returns {string[]} The screen, and the object that it shows. */
function routeFromUrl() {
  const route = location.hash.slice(1).split('/');
  return SCREENS.has(route[0]) ? route : ['overview'];
}

function Login() {
  const [{ busy, error }, startTask] = useTask();
  const submitLogin = ({ user, password }) => startTask(() => logIn(user, password).then(() => location.reload()));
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

function Screen({ screen, item }) {
  const [{ result: module, error }, startTask] = useTask();
  const heading = useRef();
  const [title, headline] = SCREENS.get(screen);
  useEffect(() => {
    document.title = `${title} · Atoll`;
    if (document.activeElement.closest('nav')) heading.current.focus();
    startTask(() => import(`./screens/${screen}.js`));
  }, []);
  return html`
    <h1 ref=${heading} tabindex="-1">${headline}</h1>
    <${Failure} error=${error} />
    ${module && html`<${module.default} item=${item} />`}`;
}

function Console() {
  const [[screen, item], setRoute] = useState(routeFromUrl);
  const [proposal, setProposal] = useState(null);
  const [isChangingUser, setChangingUser] = useState(false);
  const currentUser = useQuery('SELECT current_user AS name', { period: 10000 });
  // The listeners must exist before the links can be clicked.
  useLayoutEffect(() => {
    addEventListener('hashchange', () => setRoute(routeFromUrl()));
    addEventListener('atoll-propose', (event) => setProposal(event.detail));
  }, []);
  const endSession = () => {
    logOut();
    location.reload();
  };
  const isUnauthorized = currentUser.error?.status === 401;
  return html`
    <header class="bar">
      <strong class="row"><img src="/console/icon.svg" alt="" width="22" height="22" />Atoll</strong>
      <nav>${[...SCREENS].map(([id, [title]]) => html`
        <a href="#${id}" aria-current=${id === screen ? 'page' : undefined}>${title}</a>`)}</nav>
      ${currentUser.data && !isUnauthorized && html`
        <span class="row quiet">${currentUser.data[0].name}
          ${isLoggedIn() ? html`<button onClick=${endSession}>Log out</button>` : html`
            <button onClick=${() => setChangingUser(!isChangingUser)}>Change user</button>`}
        </span>`}
    </header>
    <main>${isUnauthorized || isChangingUser
      ? html`<${Login} />`
      : html`<${Screen} key=${screen} screen=${screen} item=${item} />`}
    </main>
    ${proposal && html`<${StatementDialog} ...${proposal} onClose=${() => setProposal(null)} />`}`;
}

render(html`<${Console} />`, document.getElementById('console'));
