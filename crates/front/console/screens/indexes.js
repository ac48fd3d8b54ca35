// The Indexes screen: how often each secondary index is scanned. An index whose count is unknown is not called unused.

import { html } from '../vendor/preact.js';
import { tableName } from '../catalog.js';
import { Action, Panel, Rows } from '../parts.js';
import { useQuery } from '../server.js';

const INDEXES = `SELECT table_name AS "table", u.name AS index, array_to_string(columns, ', ') AS columns,
  CASE WHEN is_unused THEN 'unused' WHEN scans > 0 THEN 'used' WHEN scans = 0 THEN 'enforces a constraint'
    ELSE concat('unknown (', problem, ')') END AS state,
  scans, since AS counted_since, is_unused, database, schema_name
FROM atoll.index_usage u JOIN atoll.indexes USING (table_name, name) JOIN atoll.table_names t ON t.name = table_name
WHERE schema_name <> 'atoll' AND schema_name NOT LIKE 'pg_temp%' ORDER BY is_unused DESC NULLS LAST, scans, 1, 2`;

/** @param {object} row */
const drop = (row) => row.is_unused && html`
  <${Action} title="Drop" database=${row.database} sql="DROP INDEX ${tableName({ ...row, relation: row.index }).sql}"
    warn=${() => `Scans are counted only since ${new Date(row.counted_since).toLocaleString()}.
      A statement that runs rarely may still need this index.`} />`;

export default function Indexes() {
  const indexes = useQuery(INDEXES, { period: 30000 });
  const state = (row) => html`<span class=${row.is_unused ? 'warn' : ''}>${row.state}</span>`;
  return html`
    <${Panel} title="Secondary indexes" queries=${[indexes]}>${(data) => html`
      <${Rows} of=${{ data, columns: indexes.columns.slice(0, -3) }} cells=${{ state }} action=${drop}
        empty="No table has a secondary index." />
      <p class="quiet">An unused index slows down writes. A node's counts start again when it restarts.</p>`}
    <//>`;
}
