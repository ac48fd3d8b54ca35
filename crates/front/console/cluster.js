// The nodes and sites as this node sees them, and whether it can serve clients. The shell passes this to every screen.
//
// A node without a majority cannot tell which of the others have failed, so it calls them unreachable, not down.

import { html } from './vendor/preact.js';
import { formatList } from './parts.js';
import { isOutage, useQuery, useReadiness, useStatus } from './server.js';

/**
 * @typedef {object} Cluster
 * @property {object[]} queries The queries behind `nodes` and `sites`.
 * @property {object} nodeQuery The source of `nodes`, which is `/status` while this node serves no SQL.
 * @property {object[]} nodes The members, each with `isReachable`. A standalone server has none.
 * @property {object[]} sites
 * @property {boolean} isCutOff True if this node has no majority.
 * @property {import('./parts.js').FindingProps} [outage] The reason why this node does not serve all clients.
 */

const NODES = 'SELECT * FROM atoll.nodes ORDER BY node';

const SITES = `SELECT name, engine, s.node,
  CASE WHEN n.state IN ('down', 'left') THEN 'down' ELSE t.state END AS state
FROM atoll.sites s JOIN atoll.site_states t ON site = name LEFT JOIN atoll.nodes n ON n.node = s.node
WHERE name <> '(withheld)' ORDER BY s.node, site_id`;

/** @type {(site: object) => boolean} */
export const isDown = (site) => site.state === 'down';

/** @type {(nodes: object[], isGone?: (node: object) => boolean) => boolean} */
export function hasMajority(nodes, isGone = () => false) {
  const voters = nodes.filter((node) => node.is_voter);
  return !voters.length || 2 * voters.filter((node) => node.isReachable && !isGone(node)).length > voters.length;
}

/** @type {(nodes: object[]) => string} */
export const formatNodes = (nodes) =>
  `node${nodes.length > 1 ? 's' : ''} ${formatList(nodes.map((one) => one.node))}`;

/**
 * A note for views that silently omit the nodes that do not respond.
 * @param {{ cluster: Cluster, what: string }} props
 */
export function Omitted({ cluster, what }) {
  const missing = cluster.nodes.filter((node) => !node.isReachable);
  return missing.length > 0 && html`<p class="warn">This screen lacks the ${what} of ${formatNodes(missing)}.</p>`;
}

/** @type {(status: object) => object[]} Converts `/status` to the rows of `atoll.nodes`. */
const statusNodes = ({ node, nodes = [] }) => nodes.map((one) =>
  ({ ...one, is_this: one.node === node, is_coordinator: one.coordinates, is_leader: one.leads, is_voter: one.votes }));

/** @type {(nodes: object[], sites: object[]) => object[]} */
function members(nodes, sites) {
  const sitesOf = ({ node }) => sites.filter((site) => site.node === node);
  // A node that was shut down cleanly also has the state 'left', but still has its sites.
  const all = nodes.filter((node) => node.state !== 'left' || sitesOf(node).length || !sites.length).map((node) =>
    ({ ...node, isReachable: node.is_this || (node.state === 'alive' && !sitesOf(node).some(isDown)) }));
  const failures = hasMajority(all) ? ['down', 'left'] : ['left'];
  const state = (node) => (node.isReachable || failures.includes(node.state) ? node.state : 'unreachable');
  // In minority mode, a node calls itself the coordinator.
  const unknown = hasMajority(all) ? {} : { is_coordinator: false, is_leader: false, lag: null };
  return all.map((node) => ({ ...node, ...unknown, state: state(node).replace('left', 'shut down') }));
}

/** @type {(reason: Error | undefined, nodes: object[], servesSql: boolean) => object | undefined} */
function outageFinding(reason, nodes, servesSql) {
  const hasResponded = !reason || reason.status;
  if (hasResponded && !hasMajority(nodes)) {
    const missing = nodes.filter((node) => !node.isReachable).map(({ node, address }) => `node ${node} (${address})`);
    const service = servesSql ? 'It serves only leaderless tables and fragments that no other node stores.'
      : 'It refuses all statements (57P03).';
    const message = `It cannot reach ${formatList(missing)}. ${service} This node may be cut off while the others work
      normally. Open the console on another node before you restart anything, and start only nodes that are not
      running.`;
    return { level: 'bad', title: 'This node cannot reach a majority of the cluster', message };
  }
  if (!reason) return undefined;
  const refusal = hasResponded && !servesSql && `This node refuses all statements (${reason.sqlstate}).`;
  return {
    level: hasResponded && servesSql ? 'warn' : 'bad',
    title: reason.message.replace(/^./, (first) => first.toUpperCase()),
    message: [refusal, reason.detail, reason.hint].filter(Boolean).join(' '),
  };
}

/** @returns {Cluster} */
export function useCluster() {
  const reason = useReadiness();
  const queries = [NODES, SITES].map((sql) => useQuery(sql));
  const servesSql = !isOutage(queries[0].error);
  const status = useStatus(!servesSql && Boolean(reason?.status));
  const nodeQuery = status.data && !status.error ? { ...status, data: statusNodes(status.data) } : queries[0];
  const sites = queries[1].data ?? [];
  // Without SQL, the states of the sites are older than those of the nodes.
  const nodes = members(nodeQuery.data ?? [], servesSql ? sites : sites.map((site) => ({ ...site, state: 'up' })));
  const outage = outageFinding(reason, nodeQuery.error ? [] : nodes, servesSql);
  return { queries, nodeQuery, nodes, sites, isCutOff: !hasMajority(nodes), outage };
}
