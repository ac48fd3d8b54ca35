// The Query screen: a SQL editor with results and plans. A statement runs only when the user submits it, never by
// polling.

import { html, useRef, useState } from '../vendor/preact.js';
import { Editor } from '../editor.js';
import {
  Action, Failure, Panel, Rows, Select, formatCount, formatNumber, isNumber, save, text, useTask,
} from '../parts.js';
import { Plan } from '../plan.js';
import { Bars, Line } from '../plot.js';
import { runQuery, literal, name, refresh, useQuery } from '../server.js';

/** Maximum number of bars in a chart. */
const MAX_BARS = 100;

/** Maximum number of statements in the history, and maximum length of each. */
const [MAX_HISTORY, MAX_HISTORY_CHARS] = [100, 20000];
const HISTORY_KEY = 'atoll.history';

const DATABASES = `SELECT datname AS name FROM pg_database
WHERE datallowconn AND has_database_privilege(oid, 'CONNECT') ORDER BY oid`;

/** The editor's text and database, which are preserved while another screen is shown. */
const draft = { sql: "SELECT name, rows, bytes FROM atoll.tables WHERE name NOT LIKE 'atoll.%'", database: 'atoll' };

/** Returns the plan in a result of EXPLAIN. With `atoll.explain_internal`, the document arrives as text. */
const planOf = (value) => (typeof value === 'string' ? JSON.parse(value) : value)[0];

/** @typedef {{ sql: string, database: string, at: number }} HistoryEntry */

/** @returns {HistoryEntry[]} The statements of this tab and login, newest first. */
const readHistory = () => JSON.parse(sessionStorage.getItem(HISTORY_KEY) ?? '[]');

/** @type {(sql: string, database: string) => void} Adds a statement to the history, unless it may contain a secret. */
function remember(sql, database) {
  if (!sql || sql.length > MAX_HISTORY_CHARS || /password|secret|\boptions\b|:\/\/[^/]*@/i.test(sql)) return;
  const others = readHistory().filter((entry) => entry.sql !== sql || entry.database !== database);
  const entries = [{ sql, database, at: Date.now() }, ...others];
  sessionStorage.setItem(HISTORY_KEY, JSON.stringify(entries.slice(0, MAX_HISTORY)));
}

const trimStatement = (sql) => sql.replace(/[;\s]+$/, '');

/**
 * True for a single query. A semicolon could start a second statement, which EXPLAIN would not prevent from running.
 */
const isOneQuery = (sql) =>
  !trimStatement(sql).includes(';') && /^(\s|--.*\n|\()*(select|with|table|values)\b/i.test(sql);

function csv({ columns, data }) {
  // A spreadsheet would interpret text that starts with one of these characters as a formula.
  const escapeFormula = (value) => (typeof value === 'string' ? value.replace(/^[=+\-@\t\r]/, "'$&") : text(value));
  const line = (values) =>
    `${values.map((value) => (value === null ? '' : `"${escapeFormula(value).replaceAll('"', '""')}"`)).join(',')}\r\n`;
  const names = columns.map((column) => column.name);
  return `\uFEFF${line(names)}${data.map((row) => line(names.map((column) => row[column]))).join('')}`;
}

function Plots({ of: { columns: [by, ...others], data } }) {
  const number = (value) => (Number.isFinite(Number(text(value))) ? Number(text(value)) : null);
  const points = (column, label) => data.map((row) => [label(row[by.name]), number(row[column.name])]);
  const overTime = (column) =>
    points(column, Date.parse).filter(([time]) => !Number.isNaN(time)).sort(([a], [b]) => a - b);
  return others.filter(isNumber).map((column) => (/^(date|timestamp)/.test(by.type)
    ? html`<${Line} title=${column.name} series=${[{ points: overTime(column) }]} />`
    : html`<h3>${column.name}${data.length > MAX_BARS && ` (first ${MAX_BARS} rows)`}</h3><${Bars}
      points=${points(column, text).slice(0, MAX_BARS)} />`));
}

function Result({ result }) {
  const [showsPlots, setShowsPlots] = useState(false);
  const { sql, columns, data, message, elapsedMs, truncated, notices = [] } = result;
  const tools = html`
    ${columns.slice(1).some(isNumber) && html`
      <button aria-pressed=${String(showsPlots)} onClick=${() => setShowsPlots(!showsPlots)}>Plot</button>`}
    ${columns.length > 0 && html`<button onClick=${() => save('result.csv', csv(result))}>CSV</button>`}
    ${isOneQuery(sql) && html`
      <${Action} title="Save as endpoint" field=${{ label: 'Path', value: '/api/' }} database=${result.database}
        sql=${(path) => `CREATE ENDPOINT GET ${literal(path)} AS\n${sql}`} />
      <${Action} title="Save as view" field=${{ label: 'Name' }} database=${result.database}
        sql=${(view) => `CREATE VIEW ${name(view)} AS\n${sql}`} />`}`;
  return html`
    <${Panel} title="Result" tools=${tools} queries=${[result]}>${() => html`
      <p role="status"
        class="quiet">${columns.length ? formatCount(data.length, 'row') : message} in ${formatNumber(elapsedMs)} ms</p>
      ${[...notices, ...(truncated ? ['The result was truncated. The CSV export is truncated too.'] : [])]
        .map((notice) => html`<p class="warn">${notice}</p>`)}
      ${showsPlots ? html`<${Plots} of=${result} />` : columns.length > 0 && html`<${Rows} of=${result} exact />`}`}
    <//>`;
}

/** @param {{ entries: HistoryEntry[], onPick: (entry: HistoryEntry) => void }} props */
const History = ({ entries, onPick }) => entries.length > 0 && html`
  <details>
    <summary>History (${entries.length})</summary>
    <div class="scroll"><table><tbody>${entries.map((entry) => html`
      <tr>
        <td><button onClick=${() => onPick(entry)}>Edit</button></td>
        <td class="long"><code>${entry.sql.slice(0, 500)}</code></td>
        <td class="quiet number">${entry.database}, ${new Date(entry.at).toLocaleTimeString()}</td>
      </tr>`)}
    </tbody></table></div>
  </details>`;

export default function Query() {
  const [{ sql, database }, setDraft] = useState(draft);
  const change = (changes) => setDraft({ ...Object.assign(draft, changes) });
  const databases = useQuery(DATABASES, { period: 0 }).data?.map((one) => one.name) ?? [];
  const [{ busy, result: outcome, error }, startTask] = useTask();
  const [editor, cancel] = [useRef(), useRef()];
  const timed = async (statement, exact) => {
    cancel.current = new AbortController();
    const start = performance.now();
    const result = await runQuery(statement, { signal: cancel.current.signal, exact, database });
    return { data: [], columns: [], ...result, sql: statement, database, elapsedMs: performance.now() - start };
  };
  const run = () => busy || startTask(async () => {
    const selected = editor.current.selectionOrAll();
    const statement = trimStatement(selected);
    remember(statement, database);
    const result = await timed(statement, true).catch((failure) => {
      // The server counts characters, and the editor counts UTF-16 units.
      const before = [...statement].slice(0, failure.position - 1).join('');
      // Moving the cursor would clear a selection, so that the next run would include the whole text.
      if (failure.position && selected === draft.sql) editor.current.moveCursor(before.length);
      throw failure;
    });
    if (!isOneQuery(statement)) {
      refresh();
      return { result };
    }
    // Some statements cannot be explained. Show the result even if EXPLAIN fails.
    return { result, explained: await timed(`EXPLAIN (FORMAT JSON) ${statement}`).catch(() => null) };
  });
  const measure = () =>
    startTask(async () => ({ explained: await timed(`EXPLAIN (ANALYZE, FORMAT JSON) ${trimStatement(sql)}`) }));
  const recall = (entry) => {
    change({ database: entry.database });
    editor.current.replace(entry.sql);
  };
  const choices = [...new Set([...databases, database])];
  return html`
    <section aria-label="Editor">
      <${Editor} handle=${editor} initial=${sql} database=${database} onEdit=${(sql) => change({ sql })} onRun=${run} />
      <div class="row">
        <button class="primary" disabled=${busy} onClick=${run}>Run</button>
        <button disabled=${busy || !isOneQuery(sql)} onClick=${measure}>Explain analyze</button>
        ${busy && html`<button onClick=${() => cancel.current.abort()}>Cancel</button>`}
        ${choices.length > 1 && html`
          <${Select} label="Database" value=${database} options=${choices}
            onSelect=${(database) => change({ database })} />`}
        <span class="quiet">Ctrl+Enter runs the selection or the whole text as one transaction.</span>
      </div>
      <${Failure} error=${error} />
      <${History} entries=${readHistory()} onPick=${recall} />
    </section>
    ${outcome?.result && html`<${Result} result=${outcome.result} />`}
    ${outcome?.explained && html`
      <${Panel} title="Query plan" queries=${[outcome.explained]}>${([row]) => html`
        <${Plan} plan=${planOf(row['QUERY PLAN'])} />`}
      <//>`}`;
}
