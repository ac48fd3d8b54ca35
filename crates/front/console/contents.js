// The rows of one table, which the server filters and sorts. They are read on request, not polled.

import { html, useState } from './vendor/preact.js';
import { Panel, Rows, onFormSubmit } from './parts.js';
import { literal, name, refresh, useQuery } from './server.js';

/** Number of rows on a page. */
const PAGE_SIZE = 25;

/** @type {(operator: string) => (column: string, value: string) => string} */
const comparison = (operator) => (column, value) => `${column} OPERATOR(pg_catalog.${operator}) ${literal(value)}`;

/** The functions of a table's policies may rely on the search path, so the conditions name their schema instead. */
const CONDITIONS = {
  contains: (column, value) => comparison('~~*')(`${column}::pg_catalog.text`, `%${value.replace(/[\\%_]/g, '\\$&')}%`),
  ...Object.fromEntries(['=', '<>', '<', '<=', '>', '>='].map((operator) => [operator, comparison(operator)])),
  'is null': (column) => `${column} IS NULL`,
  'is not null': (column) => `${column} IS NOT NULL`,
};

/** @param {{ table: import('./catalog.js').TableName, columns: { name: string, key_position?: number }[] }} props */
export function Contents({ table, columns }) {
  const [{ page, where, order }, setView] = useState({ page: 0, where: '' });
  const change = (changes) => setView({ page: 0, where, order, ...changes });
  const key = columns.filter((column) => column.key_position).sort((a, b) => a.key_position - b.key_position);
  const terms = [
    ...(order ? [`${name(order.column)}${order.isDescending ? ' DESC NULLS LAST' : ''}`] : []),
    ...key.map((column) => name(column.name)),
  ];
  const sql = `SELECT * FROM ${table.sql}${where && ` WHERE ${where}`}
${terms.length ? `ORDER BY ${terms.join(', ')} ` : ''}LIMIT ${PAGE_SIZE + 1} OFFSET ${page * PAGE_SIZE}`;
  const rows = useQuery(sql, { period: 0, exact: true, database: table.database, keepsPath: true });
  const filter = ({ column, condition, value }) => change({ where: CONDITIONS[condition](name(column), value) });
  const options = (all) => all.map((option) => html`<option value=${option}>${option}</option>`);
  const tools = html`
    <form class="row" onSubmit=${onFormSubmit(filter)}>
      <select name="column" aria-label="Column">${options(columns.map((column) => column.name))}</select>
      <select name="condition" aria-label="Condition">${options(Object.keys(CONDITIONS))}</select>
      <input name="value" aria-label="Value" />
      <button>Filter</button>
    </form>
    ${(where || order) && html`<button onClick=${() => change({ where: '', order: undefined })}>Reset</button>`}
    <button onClick=${refresh}>Refresh</button>`;
  const show = (data) => html`
    <${Rows} of=${{ ...rows, data: data.slice(0, PAGE_SIZE) }} exact empty=${where ? 'No row matches.' : 'No rows.'}
      order=${order} onSort=${(order) => change({ order })} />
    <div class="row">
      <button disabled=${page === 0} onClick=${() => change({ page: page - 1 })}>Previous</button>
      <button disabled=${data.length <= PAGE_SIZE} onClick=${() => change({ page: page + 1 })}>Next</button>
      <span class="quiet">Page ${page + 1}${!key.length && ', in no fixed order'}</span>
    </div>`;
  return html`<${Panel} title="Rows" tools=${tools} queries=${[rows]}>${show}<//>`;
}
