// All requests to the server go through this module. Identifiers and values must be quoted with `name` and `literal`,
// or passed as parameters.

import { useEffect, useState } from './vendor/preact.js';

/** Milliseconds between a panel's last result and its next request. */
const POLL_INTERVAL_MS = 2000;
/** Milliseconds after which a node that has not answered `/ready` is reported. */
const READY_TIMEOUT_MS = 15000;
/** A browser opens six connections to a server. Polled queries leave one for `/ready` and for the user's actions. */
const MAX_POLLS = 5;
/** Number of results that are retained for the time when the node serves no SQL. */
const MAX_RETAINED = 100;
const AUTHORIZATION_KEY = 'atoll.authorization';

/** In any other schema, a role could overload a built-in function and run its code as the console's user. */
const SYSTEM_PATH = 'SET search_path = pg_catalog; ';

export const name = (text) => `"${text.replaceAll('"', '""')}"`;
export const literal = (text) => `'${text.replaceAll("'", "''")}'`;

/** The credentials of a user who gets no token, such as a directory's. They last until the page is reloaded. */
let unstoredAuthorization;

/** Sends a request as the logged-in user. Browser credentials are omitted, so the browser shows no login dialog. */
export async function request(path, { headers, ...options } = {}) {
  const authorization = unstoredAuthorization ?? sessionStorage.getItem(AUTHORIZATION_KEY);
  headers = { 'content-type': 'application/json', ...(authorization && { authorization }), ...headers };
  try {
    return await fetch(path, { ...options, headers, credentials: 'omit' });
  } catch (error) {
    if (error.name === 'AbortError') throw new Error('Cancelled.');
    const message = error.name === 'TimeoutError' ? 'This node does not respond' : 'Could not connect to this node';
    const hint = 'Check that it is running and that you can reach it, or open the console on another node.';
    throw Object.assign(new Error(message), { hint });
  }
}

/** Parses a JSON response, or throws its error. With `exact`, numbers are kept as raw JSON to preserve all digits. */
export async function json(response, exact) {
  const digits = (_, value, context) => (typeof value === 'number' && context ? JSON.rawJSON(context.source) : value);
  const result = JSON.parse(await response.text(), exact && response.ok ? digits : undefined);
  if (!response.ok) throw Object.assign(new Error(), result, { status: response.status });
  return result;
}

export async function runQuery(query, { params, signal, exact, database } = {}) {
  const body = JSON.stringify({ query, params, database });
  return json(await request('/query', { method: 'POST', body, signal }), exact);
}

/** Logs in and stores a token for this tab. The password is never stored. Returns true if a reload keeps it. */
export async function logIn(user, password) {
  const basic = `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)))}`;
  const post = async (path, body) =>
    json(await request(path, { method: 'POST', headers: { authorization: basic }, body: JSON.stringify(body) }));
  const checkLogin = () => post('/query', { query: 'SELECT 1' });
  // The status 409 means that the password is right, but is not a stored one.
  const unlessConflict = (error) => (error.status === 409 ? checkLogin() : Promise.reject(error));
  const { token } = await (password ? post('/tokens', { seconds: 8 * 3600 }).catch(unlessConflict) : checkLogin());
  logOut();
  if (password && !token) unstoredAuthorization = basic;
  else sessionStorage.setItem(AUTHORIZATION_KEY, token ? `Bearer ${token}` : basic);
  return !unstoredAuthorization;
}

export const isLoggedIn = () => Boolean(unstoredAuthorization) || sessionStorage.getItem(AUTHORIZATION_KEY) !== null;

export function logOut() {
  unstoredAuthorization = undefined;
  retained.clear();
  sessionStorage.clear();
}

/** Reloads all panels immediately. */
export const refresh = () => dispatchEvent(new Event('atoll-refresh'));

/** The latest error of `/ready`, and the latest such error that a query has received too. */
let [unreadiness, refusal] = [];

/** @type {(error?: Error) => boolean} */
const isCurrentReason = (error) => Boolean(error) && error.message === unreadiness?.message;

/** @type {(error?: Error) => boolean} Returns true if a request has failed because the node served no SQL then. */
export const isOutage = (error) => Boolean(error) && (error.isOutage ||= isCurrentReason(error));

const polls = { running: 0, waiting: [] };

/** @type {(send: () => Promise<object>) => Promise<object>} Sends nothing while the node is known to refuse it. */
async function poll(send) {
  if (polls.running < MAX_POLLS) polls.running++;
  else await new Promise((resolve) => polls.waiting.push(resolve));
  try {
    // The server would count each refused request as a client's error.
    if (isCurrentReason(refusal)) throw refusal;
    return await send();
  } catch (error) {
    if (isOutage(error)) refusal = error;
    throw error;
  } finally {
    if (polls.waiting.length) polls.waiting.shift()();
    else polls.running--;
  }
}

/** @type {Map<string, object>} The latest results of polled requests, oldest first. */
const retained = new Map();

/** @type {(key: string, result: object) => void} */
function retain(key, result) {
  retained.delete(key);
  retained.set(key, result);
  if (retained.size > MAX_RETAINED) retained.delete(retained.keys().next().value);
}

/**
 * Repeats the request that `key` identifies while the tab is visible. Returns its result with `at` and `before`. After
 * an error, it returns `error` with the previous result, which may come from an earlier visit to the screen.
 * @type {(key: string | false, send: () => Promise<object>, period: number) => object}
 */
function usePolling(key, send, period) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!key) return undefined;
    let [timer, overdue, last, generation] = [undefined, undefined, {}, 0];
    const failed = (error) => ({ ...retained.get(key), ...last, error, key });
    const stop = () => {
      generation++;
      clearTimeout(timer);
      clearInterval(overdue);
    };
    const load = async () => {
      stop();
      const ownGeneration = generation;
      // A node that is not ready can keep a request waiting. The previous result must not look current meanwhile.
      overdue = setInterval(() => unreadiness && setState(failed(unreadiness)), POLL_INTERVAL_MS);
      const withTiming = (result) => ({ ...result, at: Date.now(), before: { data: last.data, at: last.at } });
      const next = document.hidden && last.data ? last : await send().then(withTiming, failed);
      if (ownGeneration !== generation) return;
      stop();
      setState((last = { ...next, key }));
      if (period && !next.error) retain(key, next);
      if (period) timer = setTimeout(load, isOutage(next.error) ? POLL_INTERVAL_MS : period);
    };
    load();
    addEventListener('atoll-refresh', load);
    return () => {
      stop();
      removeEventListener('atoll-refresh', load);
    };
  }, [key]);
  return state.key === key ? state : {};
}

/**
 * Polls a query. Returns { sql, data, columns, at, before, error }. `keepsPath` is only for a query that names the
 * schema of each function and operator.
 */
export function useQuery(sql, { period = POLL_INTERVAL_MS, exact, database, keepsPath } = {}) {
  const send = () => poll(() => runQuery(keepsPath ? sql : SYSTEM_PATH + sql, { exact, database }));
  return { ...usePolling(sql && `${database}: ${sql}`, send, period), sql };
}

/** @returns {Error | undefined} The reason why a load balancer would send no clients to this node. */
export function useReadiness() {
  const send = () => request('/ready?require=majority', { signal: AbortSignal.timeout(READY_TIMEOUT_MS) }).then(json);
  unreadiness = usePolling('/ready', send, POLL_INTERVAL_MS).error;
  return unreadiness;
}

/** @type {(isNeeded: boolean) => object} Polls `/status`. Without SQL, a node answers it only for local clients. */
export function useStatus(isNeeded) {
  const [isRefused, setRefused] = useState(false);
  const send = async () => ({ data: await json(await request('/status')) });
  const status = usePolling(isNeeded && !isRefused && '/status', send, POLL_INTERVAL_MS);
  useEffect(() => setRefused(isNeeded && (isRefused || Boolean(status.error))), [isNeeded, status.error]);
  return { ...status, sql: 'SELECT * FROM atoll.nodes' };
}
