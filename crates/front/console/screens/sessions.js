// The Sessions screen: running statements, lock waits and in-doubt transactions.

import { html } from '../vendor/preact.js';
import { Omitted } from '../cluster.js';
import { Action, Listing, Panel } from '../parts.js';
import { literal, useQuery } from '../server.js';

const RUNNING = `SELECT pid, node, user_name, database, application, state,
  extract(epoch FROM now() - transaction_start) AS seconds, blocked_by, wait_table, query
FROM atoll.sessions WHERE transaction_start < now() - interval '0.2 seconds' ORDER BY transaction_start`;

const IN_DOUBT = `SELECT site, gid, transaction_name, age_ms, decision, problem
FROM atoll.in_doubt WHERE age_ms > 1000 OR problem IS NOT NULL`;
const ENDED = `SELECT ended_at, outcome, array_to_string(participants, ', ') AS sites, reason
FROM atoll.transactions_log ORDER BY ended_at DESC LIMIT 10`;

/**
 * Renders the wait-for graph as trees rooted at the transactions that are not waiting. Each transaction is shown once,
 * because in a lock queue each waiter waits for all earlier ones.
 * @param {object[]} running
 */
function waitTrees(running) {
  const describe = (pid) => (pid ? `session ${pid}` : 'a background task');
  const edges = running.flatMap(({ pid, blocked_by }) => blocked_by.map((holder) => [pid, holder].map(describe)));
  const seen = new Set();
  const tree = (all, verb) => {
    const fresh = all.filter((transaction) => !seen.has(transaction) && seen.add(transaction));
    return fresh.length > 0 && html`<ul class="tree">${fresh.map((transaction) => {
      const session = running.find((one) => describe(one.pid) === transaction);
      return html`
        <li><strong>${transaction}</strong> ${verb}${session
          && html` (${session.user_name}, ${session.state}): <code>${session.query}</code>`}
          ${tree(edges.filter(([, holder]) => holder === transaction).map(([waiter]) => waiter), 'is waiting')}
        </li>`;
    })}</ul>`;
  };
  const holders = edges.map(([, holder]) => holder);
  if (!holders.length) return html`<p class="quiet">No transaction is waiting for a lock.</p>`;
  const roots = holders.filter((holder) => !edges.some(([waiter]) => waiter === holder));
  return [tree(roots, 'holds a lock'), tree(holders, 'is in a deadlock')];
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Sessions({ cluster }) {
  const running = useQuery(RUNNING);
  const [inDoubt, ended] = [IN_DOUBT, ENDED].map((sql) => useQuery(sql, { period: 10000 }));
  const signals = ({ pid, state, query }) => state && pid > 0 && html`
    <div class="row">
      ${state === 'active' && html`<${Action} title="Cancel" note=${query}
        sql="SELECT pg_catalog.pg_cancel_backend(${pid})" />`}
      <${Action} title="Terminate" note="Rolls back the session's transaction and closes its connection."
        sql="SELECT pg_catalog.pg_terminate_backend(${pid})" />
    </div>`;
  const resolve = (row) => row.transaction_name && !row.decision && html`
    <${Action} title="Resolve"
      note="Choose the outcome that the transaction had on its other sites. Otherwise it is only partially applied."
      field=${{ label: 'Outcome', options: ['rollback', 'commit'] }}
      sql=${(by) => `SELECT atoll.resolve_transaction(${literal(row.transaction_name)}, ${literal(by)})`} />`;
  const cells = { pid: (row) => String(row.pid), blocked_by: (row) => row.blocked_by.join(', ') };
  return html`
    <${Omitted} cluster=${cluster} what="sessions" />
    <${Listing} title="Open transactions" of=${running} cells=${cells} action=${signals} rowKey=${(row) => row.pid}
      empty="No transaction has been running for more than 0.2 seconds." />
    <${Panel} title="Locks" queries=${[running]}>${waitTrees}<//>
    <${Listing} title="In-doubt transactions" of=${inDoubt} empty="No transaction is in doubt." action=${resolve} />
    ${!cluster.isCutOff && html`
      <${Listing} title="Recent distributed transactions" of=${ended} empty="No distributed transactions." />`}`;
}
