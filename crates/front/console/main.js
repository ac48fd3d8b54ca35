// The frame: who is logged in, and which screen is shown. The address names a screen and nothing else, so no link can run a statement.

import { html, render, useEffect, useRef, useState } from './vendor/preact.js';
import { Failure, Proposal, submitted, useWork } from './parts.js';
import { isLoggedIn, logIn, logOut, useQuery } from './server.js';

const SCREENS = new Map([
  ['now', ['Now', 'Is everything all right?']],
  ['map', ['Map', 'Where do my rows live?']],
  ['query', ['Query', 'What does the data say, and what does that cost?']],
  ['activity', ['Activity', 'What is slow, and who waits for whom?']],
  ['load', ['Load', 'Which fragments are hot?']],
  ['copies', ['Copies', 'Do leaderless copies agree, and what was lost?']],
  ['streams', ['Streams', 'Do events arrive, and how late?']],
  ['api', ['API', 'What can applications call, and how fast is it?']],
  ['cluster', ['Cluster', 'May I take this node away?']],
]);

const chosen = () => (SCREENS.has(location.hash.slice(1)) ? location.hash.slice(1) : 'now');

function Login() {
  const [{ busy, error }, begin] = useWork();
  const enter = ({ user, password }) => begin(() => logIn(user, password).then(() => location.reload()));
  return html`
    <section>
      <h1>Log in</h1>
      <form class="row" onSubmit=${submitted(enter)}>
        <label>User <input name="user" required autocomplete="username" autocapitalize="none" /></label>
        <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
        <button class="primary" disabled=${busy}>Log in</button>
      </form>
      <${Failure} error=${error} />
    </section>`;
}

function Screen({ screen }) {
  const [{ answer: module, error }, begin] = useWork();
  const heading = useRef();
  const [title, question] = SCREENS.get(screen);
  useEffect(() => {
    document.title = `${title} · Atoll`;
    if (document.activeElement.closest('nav')) heading.current.focus();
    begin(() => import(`./screens/${screen}.js`));
  }, []);
  return html`<h1 ref=${heading} tabindex="-1">${question}</h1><${Failure} error=${error} />${module && html`<${module.default} />`}`;
}

function Console() {
  const [screen, setScreen] = useState(chosen);
  const [proposal, setProposal] = useState(null);
  const [changesUser, setChangesUser] = useState(false);
  const who = useQuery('SELECT current_user AS name', { period: 10000 });
  useEffect(() => {
    addEventListener('hashchange', () => setScreen(chosen()));
    addEventListener('atoll-propose', (event) => setProposal(event.detail));
  }, []);
  const leave = () => {
    logOut();
    location.reload();
  };
  const isRefused = who.error?.status === 401;
  return html`
    <header class="bar">
      <strong class="row"><img src="/console/icon.svg" alt="" width="22" height="22" />Atoll</strong>
      <nav>${[...SCREENS].map(([id, [title]]) => html`<a href="#${id}" aria-current=${id === screen ? 'page' : undefined}>${title}</a>`)}</nav>
      ${who.data && !isRefused && html`
        <span class="row quiet">${who.data[0].name}
          ${isLoggedIn() ? html`<button onClick=${leave}>Log out</button>` : html`<button onClick=${() => setChangesUser(!changesUser)}>Change user</button>`}
        </span>`}
    </header>
    <main>${isRefused || changesUser ? html`<${Login} />` : html`<${Screen} key=${screen} screen=${screen} />`}</main>
    ${proposal && html`<${Proposal} ...${proposal} onClose=${() => setProposal(null)} />`}`;
}

render(html`<${Console} />`, document.getElementById('console'));
