// What is slow, and who waits for whom?

import { html } from '../vendor/preact.js';
import { Action, Listing, Panel } from '../parts.js';
import { literal, useQuery } from '../server.js';

const STATEMENTS = `SELECT query, total_ms, calls, mean_ms, p95_ms, failed, rows::float8 / calls AS rows_each,
       fragments::float8 / calls AS fragments, sites::float8 / calls AS sites, advice
FROM atoll.statements WHERE fragments > 0 OR failed > 0 ORDER BY total_ms DESC LIMIT 50`;

const RUNNING = `SELECT pid, backend_xid AS transaction, usename AS user_name, state, extract(epoch FROM now() - xact_start) AS seconds, query
FROM pg_stat_activity WHERE state <> 'idle' AND xact_start < now() - interval '0.2 seconds' ORDER BY xact_start`;

const WAITS = 'SELECT * FROM atoll.waits';
const DOUBTS = 'SELECT site, gid, transaction_name, age_ms, decision, problem FROM atoll.in_doubt WHERE age_ms > 1000 OR problem IS NOT NULL';
const ENDED = `SELECT ended_at, outcome, array_to_string(participants, ', ') AS sites, reason
FROM atoll.transactions_log ORDER BY ended_at DESC LIMIT 10`;

/** Those who wait for nobody, and below each those who wait for it. Each is shown once, as in a queue all wait for all before them. */
function chains(waits, running) {
  const called = (node, id) => `transaction ${id}${node === null ? '' : ` at node ${node}`}`;
  const edges = waits.map((wait) => [called(wait.node, wait.transaction_id), called(wait.blocked_by_node, wait.blocked_by)]);
  const seen = new Set();
  const tree = (all, verb) => {
    const fresh = all.filter((who) => !seen.has(who) && seen.add(who));
    return fresh.length > 0 && html`<ul class="tree">${fresh.map((who) => {
      const session = running.find((one) => called(null, one.transaction) === who);
      return html`
        <li><strong>${who}</strong> ${verb}${session && html` (${session.user_name}, ${session.state}): <code>${session.query}</code>`}
          ${tree(edges.filter(([, holder]) => holder === who).map(([waiter]) => waiter), 'waits for it')}
        </li>`;
    })}</ul>`;
  };
  const holders = edges.map(([, holder]) => holder);
  if (!holders.length) return html`<p class="quiet">Nobody waits for a lock.</p>`;
  return [tree(holders.filter((who) => !edges.some(([waiter]) => waiter === who)), 'holds a lock'), tree(holders, 'is in a deadlock')];
}

export default function Activity() {
  const [statements, running, waits] = [STATEMENTS, RUNNING, WAITS].map((sql) => useQuery(sql));
  const [doubts, ended] = [DOUBTS, ENDED].map((sql) => useQuery(sql, { period: 10000 }));
  const advice = (row) => html`<${Action} title="Add an index" note="The query reads the whole table to pick rows by these columns. Writers wait while the index is built." sql=${row.advice} />`;
  const cancel = (row) => row.state === 'active' && html`<${Action} title="Cancel" note=${row.query} sql="SELECT pg_cancel_backend(${row.pid})" />`;
  const resolve = (row) => row.transaction_name && !row.decision && html`
    <${Action} title="Resolve" note="Only as it has ended at its other sites: anything else leaves half of it." field=${{ label: 'By', options: ['rollback', 'commit'] }}
      sql=${(by) => `SELECT atoll.resolve_transaction(${literal(row.transaction_name)}, ${literal(by)})`} />`;
  const numbers = { pid: (row) => String(row.pid), transaction: (row) => String(row.transaction) };
  return html`
    <${Listing} title="Running at this node" of=${running} empty="Nothing has been running for more than a moment." cells=${numbers} action=${cancel} rowKey=${(row) => row.pid} />
    <${Panel} title="Locks" queries=${[waits, running]}>${chains}<//>
    <${Listing} title="Statements by their time" of=${statements} empty="No table has been used through this node." cells=${{ advice }}
      tools=${html`<${Action} title="Reset" sql="SELECT pg_stat_statements_reset()" />`} />
    <${Listing} title="In doubt" of=${doubts} empty="No transaction waits at a site for its outcome." action=${resolve} />
    <${Listing} title="Last transactions over several sites" of=${ended} empty="There were none." />`;
}
