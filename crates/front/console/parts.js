// Shared UI components. Data from the database is rendered only as text nodes or attribute values, never as markup.

import { html, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { runQuery, refresh } from './server.js';

/** Number of rows that a table shows initially. */
const PAGE_SIZE = 200;

export const formatNumber = (n) => (n == null ? '–' : n.toLocaleString('en', Math.abs(n) < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 }));
export const formatCount = (n, one, many = `${one}s`) => `${formatNumber(n)} ${n === 1 ? one : many}`;
export const formatList = (names) => names.slice(0, 6).join(', ') + (names.length > 6 ? ` and ${names.length - 6} more` : '');
export const text = (value) => (typeof value === 'string' ? value : JSON.stringify(value));
export const isNumber = ({ type }) => /^(smallint|integer|bigint|real|double precision|numeric(\(.*\))?)$/.test(type);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  return `${formatNumber(bytes / 1000 ** power)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

/** Downloads `content` as a file. The media type prevents the browser from rendering it. */
export function save(file, content) {
  const href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: file }).click();
  URL.revokeObjectURL(href);
}

/** Returns a submit handler that passes the form's field values to `handle`. */
export const onFormSubmit = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries(new FormData(event.target)));
};

/** Returns the state of the latest asynchronous task, { busy, result, error }, and a function that starts a task. */
export function useTask() {
  const [state, setState] = useState({});
  const startTask = async (work) => {
    setState({ busy: true });
    setState(await work().then((result) => ({ result }), (error) => ({ error })));
  };
  return [state, startTask];
}

export const Failure = ({ error }) => error && html`
  <div role="alert" class="finding bad">
    <h3>${error.message} ${error.sqlstate && `(${error.sqlstate})`}</h3>
    <p>${error.detail} ${error.hint}</p>
  </div>`;

/** A panel that shows the results of `queries`, and their SQL on request. `children` is a function of their rows. */
export function Panel({ title, queries, tools, children }) {
  const [showsSql, setShowsSql] = useState(false);
  const error = queries.find((query) => query.error)?.error;
  const isReady = queries.every((query) => query.data);
  return html`
    <section aria-label=${title}>
      <div class="row">
        <h2>${title}</h2>
        ${tools}
        <button aria-expanded=${String(showsSql)} onClick=${() => setShowsSql(!showsSql)}>SQL</button>
      </div>
      ${showsSql && queries.map(({ sql }) => html`<pre>${sql};</pre>`)}
      <${Failure} error=${error} />
      ${isReady && html`<div class="stack ${error ? 'stale' : ''}">${children(...queries.map((query) => query.data))}</div>`}
      ${!isReady && !error && html`<p class="quiet">Loading…</p>`}
    </section>`;
}

/** A result table. `cells` maps column names to custom renderers of a row. `action` renders an extra last cell. */
export function Rows({ of: { data, columns }, empty = 'No rows.', cells = {}, action, rowKey, exact }) {
  const [shown, setShown] = useState(PAGE_SIZE);
  if (!data.length) return html`<p class="quiet">${empty}</p>`;
  const cell = (row, column) => {
    const value = row[column.name];
    if (value === null) return html`<td class="quiet ${isNumber(column) ? 'number' : ''}">${exact ? 'NULL' : '–'}</td>`;
    const isTime = !exact && column.type === 'timestamp with time zone';
    const plain = isTime ? new Date(value).toLocaleString() : typeof value === 'number' && !exact ? formatNumber(value) : text(value);
    const content = Object.hasOwn(cells, column.name) ? cells[column.name](row) : plain;
    return html`<td class=${isNumber(column) ? 'number' : content.length > 40 ? 'long' : ''}>${content}</td>`;
  };
  return html`
    <div class="scroll" tabindex="0">
      <table>
        <thead><tr>
          ${columns.map((column) => html`<th class=${isNumber(column) ? 'number' : ''}>${exact ? column.name : column.name.replaceAll('_', ' ')}</th>`)}
          ${action && html`<th aria-label="actions"></th>`}
        </tr></thead>
        <tbody>${data.slice(0, shown).map((row) => html`
          <tr key=${rowKey?.(row)}>${columns.map((column) => cell(row, column))}${action && html`<td>${action(row)}</td>`}</tr>`)}
        </tbody>
      </table>
    </div>
    ${data.length > shown && html`<p><button onClick=${() => setShown(shown * 4)}>Show more of ${formatNumber(data.length)} rows</button></p>`}`;
}

/** A panel that shows the rows of one query. */
export const Listing = ({ title, of, tools, ...rest }) => html`
  <${Panel} title=${title} tools=${tools} queries=${[of]}>${() => html`<${Rows} of=${of} ...${rest} />`}<//>`;

/**
 * Shows a statement in a dialog and runs it when the user confirms. `sql` is the statement, or a function that builds
 * it from the value of `field`, which is { label, value, isOptional } or { label, options }. `onRun` is called before
 * the statement runs, and may return a callback that is called after it succeeds. The shell owns the dialog, so panel
 * updates do not affect it.
 */
export const confirmStatement = (proposal) => dispatchEvent(new CustomEvent('atoll-propose', { detail: proposal }));

export const Action = (proposal) => html`<button onClick=${() => confirmStatement(proposal)}>${proposal.title}</button>`;

export function StatementDialog({ title, note, sql, field, showsRows, onRun, onClose }) {
  const dialog = useRef();
  const [value, setValue] = useState(field?.value ?? field?.options?.[0] ?? '');
  const [{ busy, result, error }, startTask] = useTask();
  useLayoutEffect(() => {
    dialog.current.addEventListener('close', onClose);
    dialog.current.showModal();
  }, []);
  const statement = field ? sql(value) : sql;
  const run = () => startTask(async () => {
    const onSuccess = onRun?.(statement);
    const done = await runQuery(statement);
    onSuccess?.();
    refresh();
    if (!showsRows) dialog.current?.close();
    return done;
  });
  const onInput = (event) => setValue(event.target.value);
  return html`
    <dialog ref=${dialog} aria-label=${title}>
      <form class="stack" onSubmit=${onFormSubmit(run)}>
        <h2>${title}</h2>
        ${note && html`<p>${note}</p>`}
        ${field && html`<label>${field.label} ${field.options
          ? html`<select onInput=${onInput}>${field.options.map((option) => html`<option value=${option}>${option}</option>`)}</select>`
          : html`<input required=${!field.isOptional} value=${value} onInput=${onInput} />`}</label>`}
        <pre>${statement}</pre>
        <${Failure} error=${error} />
        ${result && showsRows && html`<${Rows} of=${result} />`}
        <div class="row">
          <button class="primary" disabled=${busy}>${busy ? 'Running…' : 'Run'}</button>
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
        </div>
      </form>
    </dialog>`;
}
