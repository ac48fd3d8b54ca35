// The Statements screen: the latency over time, and the statements that take the most time.

import { html } from '../vendor/preact.js';
import { History, STATEMENT_PLOTS } from '../history.js';
import { Action, Listing } from '../parts.js';
import { useQuery } from '../server.js';

const STATEMENTS = `SELECT query, user_name AS role, total_ms, calls, mean_ms, p95_ms, failed,
  rows::float8 / calls AS rows_each, fragments::float8 / calls AS fragments, advice
FROM atoll.statements WHERE fragments > 0 OR failed > 0 ORDER BY total_ms DESC LIMIT 200`;

/** @param {{ advice: string }} row */
const advice = (row) => html`
  <${Action} title="Add an index"
    note="The query scans the whole table to filter on these columns. Writes are blocked while the index is built."
    sql=${row.advice} />`;

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Statements({ cluster }) {
  const statements = useQuery(STATEMENTS);
  return html`
    <${History} title="Activity" cluster=${cluster} plots=${STATEMENT_PLOTS} />
    <${Listing} title="This node's statements by total time" of=${statements}
      empty="No statement on this node has accessed a table." cells=${{ advice }}
      tools=${html`<${Action} title="Reset" sql="SELECT pg_catalog.pg_stat_statements_reset()" />`} />`;
}
