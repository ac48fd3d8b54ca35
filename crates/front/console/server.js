// The one way to the server. Names and values get into a statement by `name` and `literal`, or as parameters, and never as they are.

import { useEffect, useState } from './vendor/preact.js';

/** Milliseconds from one answer to the next question of a panel. */
const PERIOD = 2000;
const LOGIN = 'atoll.authorization';

export const name = (text) => `"${text.replaceAll('"', '""')}"`;
export const literal = (text) => `'${text.replaceAll("'", "''")}'`;

/** A request with the rights of whoever is logged in. Without the browser's own credentials, it asks for none in a dialog. */
export async function request(path, { headers, ...options } = {}) {
  const authorization = sessionStorage.getItem(LOGIN);
  headers = { 'content-type': 'application/json', ...(authorization && { authorization }), ...headers };
  try {
    return await fetch(path, { ...options, headers, credentials: 'omit' });
  } catch (error) {
    if (error.name === 'AbortError') throw new Error('Cancelled.');
    throw Object.assign(new Error('This node does not answer.'), { hint: 'Start it again, or open the console of another node.' });
  }
}

/** The JSON of an answer, or its error. `exact`: numbers are texts, with all their digits. */
export async function json(response, exact) {
  const digits = (_, value, context) => (typeof value === 'number' && context ? JSON.rawJSON(context.source) : value);
  const answer = JSON.parse(await response.text(), exact && response.ok ? digits : undefined);
  if (!response.ok) throw Object.assign(new Error(), answer, { status: response.status });
  return answer;
}

export async function ask(query, { params, signal, exact } = {}) {
  return json(await request('/query', { method: 'POST', body: JSON.stringify({ query, params }), signal }), exact);
}

/** Keeps a token for this tab, and not the password. */
export async function logIn(user, password) {
  const basic = `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)))}`;
  const post = async (path, body) => json(await request(path, { method: 'POST', headers: { authorization: basic }, body: JSON.stringify(body) }));
  const { token } = await (password ? post('/tokens', { seconds: 8 * 3600 }) : post('/query', { query: 'SELECT 1' }));
  sessionStorage.setItem(LOGIN, token ? `Bearer ${token}` : basic);
}

export const isLoggedIn = () => sessionStorage.getItem(LOGIN) !== null;
export const logOut = () => sessionStorage.clear();

/** Has all panels ask again now. */
export const refresh = () => dispatchEvent(new Event('atoll-refresh'));

/** The answer to a query, asked again and again while the tab is seen: { sql, data, columns, at, before, error }. After an error the last rows stay. */
export function useQuery(sql, { period = PERIOD, exact } = {}) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!sql) return undefined;
    let [timer, last, turn] = [undefined, {}, 0];
    const load = async () => {
      clearTimeout(timer);
      const mine = ++turn;
      const answered = (answer) => ({ ...answer, at: performance.now(), before: { data: last.data, at: last.at } });
      const next = document.hidden && last.data ? last : await ask(sql, { exact }).then(answered, (error) => ({ ...last, error }));
      if (mine !== turn) return;
      setState((last = { ...next, sql }));
      if (period) timer = setTimeout(load, period);
    };
    load();
    addEventListener('atoll-refresh', load);
    return () => {
      turn++;
      clearTimeout(timer);
      removeEventListener('atoll-refresh', load);
    };
  }, [sql]);
  return state.sql === sql ? state : { sql };
}
