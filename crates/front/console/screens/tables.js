// The Tables screen: the tables of all databases, and one table's columns, indexes, placement and rows.

import { html, useState } from '../vendor/preact.js';
import { SIZED_TABLES, formatFragmentation, isInternal, tableName } from '../catalog.js';
import { Contents } from '../contents.js';
import { CopyStatus, copyCount, isAvailable, usePlacement } from '../copies.js';
import { changeLayout } from '../layout.js';
import { Action, Checkbox, Listing, Panel, Rows, formatCount, formatEstimate, formatNumber, size } from '../parts.js';
import { isOutage, literal, useQuery } from '../server.js';

/** @typedef {import('../cluster.js').Cluster} Cluster */
/** @typedef {import('../copies.js').Placement} Placement */

const TABLES = `SELECT name, fragmentation, fragments, replication, 0 AS copies, rows, bytes AS size,
  is_partial, table_id, database, schema_name, relation
FROM ${SIZED_TABLES} JOIN atoll.table_names USING (table_id, name)
WHERE schema_name NOT LIKE 'pg_temp%' AND table_id NOT IN (SELECT topic_id FROM atoll.topics) ORDER BY 1`;

const CHANGES = `SELECT table_name, layout, state, rows_done, rows_estimated, started_at, last_error
FROM atoll.layout_changes ORDER BY started_at DESC`;

/** @param {number} id */
const columnsOf = (id) => `SELECT attname AS name, format_type(atttypid, atttypmod) AS type, attnotnull AS not_null,
  CASE WHEN attidentity <> '' THEN 'identity' ELSE pg_get_expr(adbin, adrelid) END AS "default",
  array_position(conkey, attnum) AS key_position
FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
LEFT JOIN pg_constraint ON conrelid = attrelid AND contype = 'p'
WHERE attrelid = ${id} AND attnum > 0 AND NOT attisdropped ORDER BY attnum`;

/** @param {number} id */
const indexesOf = (id) => `SELECT relname AS name, pg_get_indexdef(oid) AS definition, indisvalid AS valid
FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indrelid = ${id}
UNION ALL SELECT conname, pg_get_constraintdef(oid), convalidated
FROM pg_constraint WHERE conrelid = ${id} AND contype IN ('c', 'f') ORDER BY 1`;

/** @param {string} table */
const fragmentsOf = (table) => `SELECT name AS fragment, bounds, sites AS copies, rows, bytes AS size
FROM atoll.fragments WHERE table_name = ${literal(table)} ORDER BY length(name), name`;

/** @type {(copiesOf: (row: object) => object[]) => object} Renders the sizes that are known. */
const sizeCells = (copiesOf) => ({
  rows: (row) => (isAvailable(copiesOf(row))
    ? formatEstimate(row.rows, (rows) => `${row.is_partial ? 'at least ' : ''}${formatNumber(rows)}`)
    : html`<span class="bad">unavailable</span>`),
  size: (row) => (isAvailable(copiesOf(row)) && row.size > 0 ? size(row.size) : html`<span class="quiet">–</span>`),
});

/** @param {{ tables: object[] }} props */
function Changes({ tables }) {
  const changes = useQuery(CHANGES);
  const tableOf = (change) => tables.find((table) => table.name === change.table_name);
  const isRunning = (change) => !['done', 'cancelled', 'failed'].includes(change.state);
  const progress = (change) => html`
    ${isRunning(change) && html`<progress max=${change.rows_estimated} value=${change.rows_done} /> `}
    ${formatNumber(change.rows_done)}`;
  const cancel = (change) => isRunning(change) && html`
    <${Action} title="Cancel" database=${tableOf(change).database}
      sql="CANCEL LAYOUT CHANGE OF TABLE ${tableOf(change).sql}" />`;
  const data = changes.data?.filter(tableOf);
  return (data?.length > 0 || (changes.error && !isOutage(changes.error))) && html`
    <${Listing} title="Layout changes" of=${{ ...changes, data }} cells=${{ rows_done: progress }} action=${cancel} />`;
}

/** @param {{ table: object, cluster: Cluster, placement: Placement }} props */
function Details({ table, cluster: { sites, isCutOff }, placement }) {
  const options = { period: 10000, database: table.database };
  const [columns, indexes] = [columnsOf, indexesOf].map((sql) => useQuery(sql(table.table_id), options));
  const fragments = useQuery(fragmentsOf(table.name));
  const copies = placement.copiesOf(table.name);
  const copiesOf = (row) => copies.filter((copy) => copy.fragment === row.fragment);
  const showCopy = ({ holder, state, isLeader }) => (state === 'serving'
    ? html`<span>${holder}${isLeader && html`<span class="quiet"> (leader)</span>`}</span>`
    : html`<span class="bad">${holder} (${state})</span>`);
  const cells = {
    ...sizeCells(copiesOf),
    copies: (row) => html`<div class="row">${copiesOf(row).map(showCopy)}</div>`,
  };
  const tools = table.fragmentation.startsWith('as ')
    ? html`<span class="quiet">Follows the layout of ${table.fragmentation.slice(3)}</span>`
    : columns.data && !isCutOff && html`
      <${Action} ...${changeLayout(table, columns.data.map((column) => column.name), sites)} />`;
  const layout = [formatCount(table.fragments, 'fragment'), formatFragmentation(table)].join(' · ');
  return html`
    <div class="finding row quiet">
      <div class="grow">
        <h3>${table.name}</h3>
        <p>${layout} · <${CopyStatus} table=${table.name} placement=${placement} isCutOff=${isCutOff} />
          ${!isCutOff && ` · replication: ${table.replication}`}</p>
      </div>
      <a href="#tables">All tables</a>
    </div>
    <div class="plots">
      <${Listing} title="Columns" of=${columns} />
      <${Listing} title="Indexes and constraints" of=${indexes} empty="None." />
    </div>
    ${columns.data && html`<${Contents} table=${table} columns=${columns.data} />`}
    <${Listing} title="Placement" of=${fragments} cells=${cells} tools=${tools} />
    <${Changes} tables=${[table]} />`;
}

/** @param {{ item?: string, cluster: Cluster }} props `item` is the ID of the table to show. */
export default function Tables({ item, cluster }) {
  const [tables, placement] = [useQuery(TABLES), usePlacement(cluster)];
  const [showsInternal, setShowsInternal] = useState(false);
  const copiesOf = (table) => placement.copiesOf(table.name);
  const all = tables.data?.map((one) => ({ ...one, ...tableName(one), copies: copyCount(copiesOf(one)) })) ?? [];
  const table = placement.queries.every((query) => query.data) && all.find((one) => String(one.table_id) === item);
  if (table) return html`<${Details} key=${item} table=${table} cluster=${cluster} placement=${placement} />`;

  const cells = {
    ...sizeCells(copiesOf),
    name: (row) => (isInternal(row.name) ? row.name : html`<a href="#tables/${row.table_id}">${row.name}</a>`),
    fragmentation: formatFragmentation,
    replication: (row) => (cluster.isCutOff ? html`<span class="quiet">–</span>` : row.replication),
    copies: (row) => html`<${CopyStatus} table=${row.name} placement=${placement} isCutOff=${cluster.isCutOff} />`,
  };
  const data = all.filter((one) => showsInternal || !isInternal(one.name));
  const tools = html`<${Checkbox} label="Internal tables" value=${showsInternal} onChange=${setShowsInternal} />`;
  return html`
    <${Panel} title="All tables" tools=${tools} queries=${[tables, ...placement.queries]}>${() => html`
      <${Rows} of=${{ data, columns: tables.columns.slice(0, -5) }} cells=${cells} empty="No tables." />
      <p class="quiet">Row counts and sizes are estimates, and can be half a minute old.</p>`}
    <//>
    <${Changes} tables=${all} />`;
}
