// What screens are made of. Whatever comes from the database is a text node or the value of an attribute, never markup.

import { html, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { ask, refresh } from './server.js';

/** Rows that a table shows at first. */
const PAGE = 200;

export const figure = (n) => (n == null ? '–' : n.toLocaleString('en', Math.abs(n) < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 }));
export const counted = (n, one, many = `${one}s`) => `${figure(n)} ${n === 1 ? one : many}`;
export const listed = (names) => names.slice(0, 6).join(', ') + (names.length > 6 ? ` and ${names.length - 6} more` : '');
export const text = (value) => (typeof value === 'string' ? value : JSON.stringify(value));
export const isNumber = ({ type }) => /^(smallint|integer|bigint|real|double precision|numeric(\(.*\))?)$/.test(type);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  return `${figure(bytes / 1000 ** power)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

/** Gives the user a file. Its type is none that a browser would show. */
export function save(file, content) {
  const href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: file }).click();
  URL.revokeObjectURL(href);
}

/** Handles a form's submission with the values of its fields. */
export const submitted = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries(new FormData(event.target)));
};

/** What the last of some work has come to, { busy, answer, error }, and the function that begins some. */
export function useWork() {
  const [state, setState] = useState({});
  const begin = async (work) => {
    setState({ busy: true });
    setState(await work().then((answer) => ({ answer }), (error) => ({ error })));
  };
  return [state, begin];
}

export const Failure = ({ error }) => error && html`
  <div role="alert" class="finding bad">
    <h3>${error.message} ${error.sqlstate && `(${error.sqlstate})`}</h3>
    <p>${error.detail} ${error.hint}</p>
  </div>`;

/** A part of a screen that shows the answers to `queries`, and on demand their SQL. `children` is a function of their rows. */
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
      ${!isReady && !error && html`<p class="quiet">Asking…</p>`}
    </section>`;
}

/** The rows of an answer. `cells` has functions of a row for columns that are not shown as they are; `action` gives a last cell. */
export function Rows({ of: { data, columns }, empty = 'No rows.', cells = {}, action, rowKey, exact }) {
  const [shown, setShown] = useState(PAGE);
  if (!data.length) return html`<p class="quiet">${empty}</p>`;
  const cell = (row, column) => {
    const value = row[column.name];
    if (value === null) return html`<td class="quiet ${isNumber(column) ? 'number' : ''}">${exact ? 'NULL' : '–'}</td>`;
    const isTime = !exact && column.type === 'timestamp with time zone';
    const plain = isTime ? new Date(value).toLocaleString() : typeof value === 'number' && !exact ? figure(value) : text(value);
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
    ${data.length > shown && html`<p><button onClick=${() => setShown(shown * 4)}>Show more of ${figure(data.length)} rows</button></p>`}`;
}

/** A panel of one query's rows. */
export const Listing = ({ title, of, tools, ...rest }) => html`
  <${Panel} title=${title} tools=${tools} queries=${[of]}>${() => html`<${Rows} of=${of} ...${rest} />`}<//>`;

/**
 * Proposes a statement, which is shown and runs when the user says so. `sql` is its text, or a function of the value of `field`:
 * { label, value, isOptional } or { label, options }. `onRun` is called before it runs, and what that returns when it has. The dialog belongs to the page, so it stays as it is while panels change.
 */
export const propose = (proposal) => dispatchEvent(new CustomEvent('atoll-propose', { detail: proposal }));

export const Action = (proposal) => html`<button onClick=${() => propose(proposal)}>${proposal.title}</button>`;

export function Proposal({ title, note, sql, field, showsRows, onRun, onClose }) {
  const dialog = useRef();
  const [value, setValue] = useState(field?.value ?? field?.options?.[0] ?? '');
  const [{ busy, answer, error }, begin] = useWork();
  useLayoutEffect(() => {
    dialog.current.addEventListener('close', onClose);
    dialog.current.showModal();
  }, []);
  const statement = field ? sql(value) : sql;
  const run = () => begin(async () => {
    const hasRun = onRun?.(statement);
    const done = await ask(statement);
    hasRun?.();
    refresh();
    if (!showsRows) dialog.current?.close();
    return done;
  });
  const onInput = (event) => setValue(event.target.value);
  return html`
    <dialog ref=${dialog} aria-label=${title}>
      <form class="stack" onSubmit=${submitted(run)}>
        <h2>${title}</h2>
        ${note && html`<p>${note}</p>`}
        ${field && html`<label>${field.label} ${field.options
          ? html`<select onInput=${onInput}>${field.options.map((option) => html`<option value=${option}>${option}</option>`)}</select>`
          : html`<input required=${!field.isOptional} value=${value} onInput=${onInput} />`}</label>`}
        <pre>${statement}</pre>
        <${Failure} error=${error} />
        ${answer && showsRows && html`<${Rows} of=${answer} />`}
        <div class="row">
          <button class="primary" disabled=${busy}>${busy ? 'Running…' : 'Run'}</button>
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
        </div>
      </form>
    </dialog>`;
}
