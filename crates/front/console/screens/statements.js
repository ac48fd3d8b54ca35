// The Statements screen: the latency over time, slow statements that are running, and those that took the most time.
// A time for which a node has no statistics is reported, so that it does not look idle.

import { html, useState } from '../vendor/preact.js';
import { History, STATEMENT_PLOTS } from '../history.js';
import { Action, Listing, Panel, Rows, formatCount, formatNumber } from '../parts.js';
import { Tree } from '../plan.js';
import { refresh, useQuery } from '../server.js';

/** @typedef {{ from: number, to: number }} Period Milliseconds since the Unix epoch. */

/** Each read asks all nodes for the statistics of a whole day. */
const POLL_INTERVAL_MS = 30000;

/** The length of the server's shortest intervals. */
const INTERVAL_MS = 300e3;
const HOUR_MS = 3600e3;

/** The columns that the list shows. The others are for the details. */
const LISTED_COLUMNS = 9;

/** The statistics include a statement only once it has ended. */
const RUNNING = `SELECT query, database, user_name AS role, node, pid::text,
  extract(epoch FROM now() - state_change) AS seconds, wait_event
FROM atoll.sessions WHERE state = 'active' AND state_change < now() - interval '1 second' ORDER BY state_change`;

/** @type {(period?: Period) => string} */
const within = (period) => (period
  ? `ended > to_timestamp(${period.from / 1000}) AND began < to_timestamp(${period.to / 1000})`
  : "ended > now() - interval '1 hour'");

/** @param {Period} [period] */
const statementsOf = (period) =>
  `SELECT coalesce(query, '(all other statements)') AS query, database, user_name AS role,
  total_ms, calls, total_ms / nullif(calls, 0) AS mean_ms, max_ms, lock_wait_ms, failed,
  lock_waits, rows, fragments, began, ended, slowest_at, node, plan, advice
FROM (
  SELECT query, query_id, database, user_name, sum(total_ms) AS total_ms, sum(calls)::int8 AS calls,
    max(max_ms) AS max_ms, sum(lock_wait_ms) AS lock_wait_ms, sum(failed)::int8 AS failed,
    sum(lock_waits)::int8 AS lock_waits, sum(rows)::int8 AS rows, sum(fragments)::int8 AS fragments,
    min(began) AS began, max(ended) AS ended, (array_agg(slowest_at ORDER BY max_ms DESC))[1] AS slowest_at,
    (array_agg(node ORDER BY max_ms DESC))[1] AS node, (array_agg(plan ORDER BY max_ms DESC))[1] AS plan
  FROM atoll.statement_history WHERE problem IS NULL AND ${within(period)} GROUP BY 1, 2, 3, 4
) h LEFT JOIN (
  SELECT database, query_id, max(advice) AS advice FROM atoll.statements GROUP BY 1, 2
) a USING (database, query_id) ORDER BY total_ms DESC LIMIT 1000`;

/** @param {Period} [period] */
const gapsOf = (period) => `SELECT node, problem, ended FROM atoll.statement_history
WHERE problem IS NOT NULL AND ${within(period)} ORDER BY node`;

/** @type {(time: string | number) => string} */
const formatTime = (time) => new Date(time).toLocaleString();

/** @type {(time: number) => string} Formats the value of a `datetime-local` input. */
const inputValue = (time) => new Date(time - 60e3 * new Date(time).getTimezoneOffset()).toISOString().slice(0, 16);

/** @type {(gap: { node: number | null, problem: string, ended: string }) => string} */
const describeGap = ({ node, problem, ended }) => `${node ? `Node ${node}` : 'The server'} has no statistics ${
  problem === 'before start' ? `from before it started, at ${formatTime(ended)}` : `(${problem})`}.`;

/** @type {(outline: string) => object} Converts lines that are indented by two spaces per level to a plan's root. */
function parseOutline(outline) {
  const path = [{ Plans: [] }];
  for (const line of outline.split('\n')) {
    const depth = Math.min((line.length - line.trimStart().length) >> 1, path.length - 1);
    const node = { Detail: line.trimStart(), Plans: [] };
    path[depth].Plans.push(node);
    path.splice(depth + 1, Infinity, node);
  }
  return path[0].Plans.length === 1 ? path[0].Plans[0] : { ...path[0], Detail: 'Statement' };
}

/** @param {{ row: object }} props */
function Statement({ row }) {
  const { query, calls, rows, fragments, lock_waits, lock_wait_ms, total_ms, max_ms, slowest_at, node, plan } = row;
  const share = Math.floor((100 * lock_wait_ms) / total_ms);
  return html`
    <details>
      <summary>${query}</summary>
      <div class="stack explanation">
        <p>On average, a call had ${formatCount(rows / calls, 'row')} and used${' '}
          ${formatCount(fragments / calls, 'fragment')}. ${lock_waits > 0
            ? `${formatCount(lock_waits, 'call')} waited for locks, for at least ${share} % of the total time.`
            : 'No lock wait was recorded.'}</p>
        <p>The slowest call took ${formatNumber(max_ms)} ms, and ended at ${formatTime(slowest_at)}${node
          && ` on node ${node}`}.</p>
        ${plan && html`<${Tree} root=${parseOutline(plan)} />`}
      </div>
    </details>`;
}

/** @param {{ advice: string | null, database: string }} row */
const addIndex = ({ advice, database }) => advice && html`
  <${Action} title="Add an index" sql=${advice} database=${database}
    note="The query scans the whole table to filter on these columns. Writes are blocked while the index is built." />`;

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Statements({ cluster }) {
  const [period, setPeriod] = useState();
  const [statements, gaps] = [statementsOf, gapsOf].map((sql) => useQuery(sql(period), { period: POLL_INTERVAL_MS }));
  const running = useQuery(RUNNING);
  const shown = period ?? { from: Date.now() - HOUR_MS, to: Date.now() };
  const pick = (time, length) => {
    const from = time - (time % INTERVAL_MS);
    setPeriod({ from, to: from + Math.max(length, INTERVAL_MS) });
  };
  const bound = (label, key) => html`
    <label>${label} <input type="datetime-local" value=${inputValue(shown[key])}
      onChange=${({ target: { value } }) => Date.parse(value) >= 0 && setPeriod({ ...shown, [key]: Date.parse(value) })}
    /></label>`;
  const tools = html`
    ${bound('From', 'from')} ${bound('To', 'to')}
    <button aria-pressed=${String(!period)} onClick=${() => (period ? setPeriod() : refresh())}>Last hour</button>`;
  const show = (rows, missing) => {
    const times = rows.flatMap((row) => [row.began, row.ended].map(Date.parse));
    const isRestart = missing.every((gap) => gap.problem === 'before start');
    return html`
      ${missing.length > 0 && html`<p class=${isRestart ? 'quiet' : 'warn'}>${missing.map(describeGap).join(' ')}</p>`}
      <${Rows} of=${{ data: rows, columns: statements.columns.slice(0, LISTED_COLUMNS) }} action=${addIndex}
        cells=${{ query: (row) => html`<div class="long"><${Statement} row=${row} /></div>` }}
        rowKey=${(row) => [row.database, row.role, row.query].join()}
        empty="No statement was recorded in this period." />
      ${rows.length > 0 && html`
        <p class="quiet">These statistics cover whole intervals, from ${formatTime(Math.min(...times))} to${' '}
          ${formatTime(Math.min(Math.max(...times), statements.at))}. Click a statement for its plan, or a chart to
          ${' '}select a time.</p>`}`;
  };
  return html`
    <${History} title="Activity" cluster=${cluster} plots=${STATEMENT_PLOTS} onPick=${pick} />
    ${running.data?.length > 0 && html`
      <${Listing} title="Running for more than a second" of=${running} rowKey=${(row) => row.pid}
        cells=${{ query: (row) => html`<div class="long">${row.query}</div>` }} />`}
    <${Panel} title="Statements by total time" tools=${tools} queries=${[statements, gaps]}>${show}<//>`;
}
