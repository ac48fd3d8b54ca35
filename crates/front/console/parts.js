// Shared UI components. Data from the database is rendered only as text nodes or attribute values, never as markup.

import { html, useLayoutEffect, useState } from './vendor/preact.js';

/** Number of rows that a table shows initially. */
const PAGE_SIZE = 200;

/** @type {(rows: object[], column: string) => any[]} */
export const distinct = (rows, column) => [...new Set(rows.map((row) => row[column]))];

export const formatNumber = (n) =>
  n?.toLocaleString('en', Math.abs(n) < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 }) ?? '–';
export const formatCount = (n, one, many = `${one}s`) => `${formatNumber(n)} ${n === 1 ? one : many}`;
export const formatList = (names) =>
  names.slice(0, 6).join(', ') + (names.length > 6 ? ` and ${names.length - 6} more` : '');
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
      ${isReady && error && html`<p class="quiet">The following may be incomplete or out of date.</p>`}
      ${isReady && html`
        <div class="stack ${error ? 'stale' : ''}">${children(...queries.map((query) => query.data))}</div>`}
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
    const plain = isTime ? new Date(value).toLocaleString()
      : typeof value === 'number' && !exact ? formatNumber(value) : text(value);
    const content = Object.hasOwn(cells, column.name) ? cells[column.name](row) : plain;
    return html`<td class=${isNumber(column) ? 'number' : content.length > 40 ? 'long' : ''}>${content}</td>`;
  };
  return html`
    <div class="scroll" tabindex="0">
      <table class="rows ${exact ? 'compact' : ''}">
        <thead><tr>
          ${columns.map((column) => html`
            <th class=${isNumber(column) ? 'number' : ''}>
              ${exact ? column.name : column.name.replaceAll('_', ' ')}
            </th>`)}
          ${action && html`<th aria-label="actions"></th>`}
        </tr></thead>
        <tbody>${data.slice(0, shown).map((row) => html`
          <tr key=${rowKey?.(row)}>${columns.map((column) => cell(row, column))}${action && html`
            <td>${action(row)}</td>`}</tr>`)}
        </tbody>
      </table>
    </div>
    ${data.length > shown && html`
      <p><button onClick=${() => setShown(shown * 4)}>Show more of ${formatNumber(data.length)} rows</button></p>`}`;
}

/** A panel that shows the rows of one query. */
export const Listing = ({ title, of, tools, ...rest }) => html`
  <${Panel} title=${title} tools=${tools} queries=${[of]}>${() => html`<${Rows} of=${of} ...${rest} />`}<//>`;

/**
 * @typedef {object} Proposal A statement that the user must confirm.
 * @property {string} title
 * @property {string} [note]
 * @property {string | ((value: any) => string | null)} sql The statement, or a function of the input's value.
 * @property {string} [database] A form's value can have one too.
 * @property {{ label: string, value?: string, isOptional?: boolean, options?: any[] }} [field] A single input.
 * @property {{ value: object, Inputs: Function }} [form] Several inputs. `Inputs` receives `value` and `setValue`.
 * @property {(value: any) => string | false} [warn] Returns a risk that the user must accept.
 * @property {(value: any) => Promise<object>} [send] Sends a request that is not SQL. `sql` then only describes it.
 * @property {boolean} [showsRows]
 * @property {(statement: string) => Function | void} [onRun] May return a function that is called after success.
 */

/** @param {Proposal} detail The shell owns the dialog, so panel updates do not affect it. */
export const confirmStatement = (detail) => dispatchEvent(new CustomEvent('atoll-propose', { detail }));

/** @param {Proposal} proposal */
export const Action = (proposal) => html`
  <button onClick=${() => confirmStatement(proposal)}>${proposal.title}</button>`;

/** @param {{ level: string, title: string, message: string, link?: [string, string] }} props */
export const Finding = ({ level, title, message, link }) => html`
  <div class="finding row ${level}">
    <div class="grow"><h3>${title}</h3><p>${message}</p></div>
    ${link && html`<a href="#${link[0]}">${link[1]}</a>`}
  </div>`;

/** @param {{ label: string, value: any, options: any[], onSelect: (value: string) => void }} props */
export const Select = ({ label, value, options, onSelect }) => html`
  <label>${label} <select aria-label=${label} value=${value} onInput=${(event) => onSelect(event.target.value)}>
    ${options.map((option) => html`<option value=${option}>${option}</option>`)}
  </select></label>`;

/** @type {(load: () => Promise<{ default: Function }>) => Function} Returns a component that is loaded on first use. */
export const lazy = (load) => (props) => {
  const [{ result: module, error }, startTask] = useTask();
  useLayoutEffect(() => void startTask(load), []);
  return module ? html`<${module.default} ...${props} />` : html`<${Failure} error=${error} />`;
};
