// Shared UI components. Data from the database is rendered only as text nodes or attribute values, never as markup.

import { html, useLayoutEffect, useState } from './vendor/preact.js';
import { isOutage } from './server.js';

/** Number of rows that a table shows initially. */
const PAGE_SIZE = 200;

/** Number of rows from which a table offers a filter. */
const MIN_FILTERED_ROWS = 8;

/** @type {(rows: object[], column: string) => any[]} */
export const distinct = (rows, column) => [...new Set(rows.map((row) => row[column]))];

export const formatNumber = (n) =>
  n?.toLocaleString('en', Math.abs(n) < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 }) ?? '–';
export const formatCount = (n, one, many = `${one}s`) => `${formatNumber(n)} ${n === 1 ? one : many}`;
export const formatList = (names) =>
  names.slice(0, 6).join(', ') + (names.length > 6 ? ` and ${names.length - 6} more` : '');
/** @type {(n: number, format?: Function) => any} The views also report zero for a size that they do not know yet. */
export const formatEstimate = (n, format = formatNumber) =>
  (n > 0 ? format(n) : html`<span class="quiet">none reported</span>`);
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

/** @param {{ share: number }} props */
export const Bar = ({ share }) => html`<div class="length" style=${{ width: `${100 * share}%` }}></div>`;

/** @param {{ at?: number, error?: Error }[]} queries */
function staleNote(queries) {
  const at = Math.min(...queries.filter((query) => query.error).map((query) => query.at));
  return at ? `Out of date. This was the state at ${new Date(at).toLocaleTimeString()}.` : 'Incomplete.';
}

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
      ${!isOutage(error) && html`<${Failure} error=${error} />`}
      ${error && html`<p class="warn">${isReady ? staleNote(queries) : 'Not available.'}</p>`}
      ${isReady && html`
        <div class="stack ${error ? 'stale' : ''}">${children(...queries.map((query) => query.data))}</div>`}
      ${!isReady && !error && html`<p class="quiet">Loading…</p>`}
    </section>`;
}

/** @typedef {{ column: string, isDescending: boolean }} Order */

/** @type {(data: object[], columns: object[], order?: Order) => object[]} Sorts rows, with nulls last. */
function sorted(data, columns, order) {
  const column = columns.find(({ name }) => name === order?.column);
  if (!column) return data;
  const { compare } = new Intl.Collator('en', { numeric: true });
  // The texts also order integers that are too large for JavaScript numbers.
  const ascending = (a, b) => (isNumber(column) ? a - b || Math.sign(a) * compare(a, b) : compare(a, b));
  return data.toSorted(({ [column.name]: a }, { [column.name]: b }) => (a === null || b === null
    ? (a === null) - (b === null)
    : ascending(text(a), text(b)) * (order.isDescending ? -1 : 1)));
}

/** @param {{ label?: string, value: string, onInput: (value: string) => void }} props */
export const Filter = ({ label = 'Filter', value, onInput }) => html`
  <input type="search" aria-label=${label} placeholder=${label} value=${value}
    onInput=${(event) => onInput(event.target.value)} />`;

/** @type {(value: any, filter: string) => boolean} */
export const matches = (value, filter) => value !== null && text(value).toLowerCase().includes(filter.toLowerCase());

/**
 * A result table that the user can filter and sort. `cells` maps column names to custom renderers of a row. `action`
 * renders an extra last cell. With `onSort`, the caller filters the rows and sorts them by `order`.
 */
export function Rows({ of: { data: all, columns }, empty = 'No rows.', cells = {}, action, rowKey, exact, ...caller }) {
  const [[shown, setShown], [filter, setFilter]] = [useState(PAGE_SIZE), useState('')];
  const [ownOrder, setOrder] = useState();
  if (!all.length) return html`<p class="quiet">${empty}</p>`;
  const { order = ownOrder, onSort = setOrder } = caller;
  const matching = filter ? all.filter((row) => columns.some(({ name }) => matches(row[name], filter))) : all;
  const data = sorted(matching, columns, ownOrder);
  const header = (column) => {
    const isSorted = order?.column === column.name;
    const sort = () => onSort({ column: column.name, isDescending: isSorted ? !order.isDescending : isNumber(column) });
    return html`
      <th class=${isNumber(column) ? 'number' : ''}
        aria-sort=${isSorted ? (order.isDescending ? 'descending' : 'ascending') : undefined}>
        <button type="button" onClick=${sort}>${exact ? column.name : column.name.replaceAll('_', ' ')}</button>
      </th>`;
  };
  const cell = (row, column) => {
    const value = row[column.name];
    if (value === null) {
      return html`<td class="quiet ${isNumber(column) ? 'number' : ''}">${exact ? 'NULL' : '–'}</td>`;
    }
    const isTime = !exact && column.type === 'timestamp with time zone';
    const plain = isTime ? new Date(value).toLocaleString()
      : typeof value === 'number' && !exact ? formatNumber(value) : text(value);
    const content = Object.hasOwn(cells, column.name) ? cells[column.name](row) : plain;
    return html`<td class=${isNumber(column) ? 'number' : content.length > 40 ? 'long' : ''}>${content}</td>`;
  };
  return html`
    ${!caller.onSort && (filter || all.length >= MIN_FILTERED_ROWS) && html`
      <div class="row">
        <${Filter} value=${filter} onInput=${setFilter} />
        ${filter && html`<span class="quiet">${formatNumber(data.length)} of ${formatCount(all.length, 'row')}</span>`}
      </div>`}
    <div class="scroll ${caller.onSort ? 'tall' : ''}" tabindex="0">
      <table class="rows ${exact ? 'compact' : ''}">
        <thead><tr>
          ${columns.map(header)}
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

/** @typedef {{ level: string, title: string, message: string, link?: [string, string] }} FindingProps */

/** @param {FindingProps} props */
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

/** @param {{ label: string, value: boolean, onChange: (value: boolean) => void }} props */
export const Checkbox = ({ label, value, onChange }) => html`
  <label>
    <input type="checkbox" checked=${value} onChange=${(event) => onChange(event.target.checked)} /> ${label}
  </label>`;

/** @type {(load: () => Promise<{ default: Function }>) => Function} Returns a component that is loaded on first use. */
export const lazy = (load) => (props) => {
  const [{ result: module, error }, startTask] = useTask();
  useLayoutEffect(() => void startTask(load), []);
  return module ? html`<${module.default} ...${props} />` : html`<${Failure} error=${error} />`;
};
