// Replica placement queries, shared by several screens, and the impact of losing sites.

import { distinct, formatCount, formatList } from './parts.js';

export const NODES = 'SELECT * FROM atoll.nodes ORDER BY node';

export const SITES = `SELECT name, engine, s.node,
  CASE WHEN n.state IN ('down', 'left') THEN 'down' ELSE t.state END AS state
FROM atoll.sites s JOIN atoll.site_states t ON site = name LEFT JOIN atoll.nodes n ON n.node = s.node
ORDER BY s.node, site_id`;

export const REPLICAS = `SELECT r.*, replication = 'all' AND on_replica_down <> 'catch_up' AS is_required
FROM atoll.replicas r JOIN atoll.tables ON name = table_name WHERE name !~ '(^|[.])pg_temp'`;

export const MEMBERS = `SELECT group_name, member, role, commit_quorum, m.problem, g.problem AS group_problem
FROM atoll.group_members m JOIN atoll.groups g ON name = group_name ORDER BY group_name, member`;

export const MOVES = `SELECT table_name, fragment, source, target, state, rows_done, rows_estimated, last_error
FROM atoll.moves ORDER BY started_at DESC LIMIT 20`;

export const isDown = (site) => site.state === 'down';

/** @type {(nodes: object[], sites: object[]) => object[]} Returns the cluster's members, each with `isReachable`. */
export const memberNodes = (nodes, sites) => nodes.flatMap((node) => {
  const own = sites.filter((site) => site.node === node.node);
  const isReachable = node.is_this || (node.state === 'alive' && !own.some(isDown));
  const state = !isReachable && node.state === 'alive' ? 'unreachable' : node.state;
  // A node that was shut down cleanly also has the state 'left', but still has its sites.
  return state === 'left' && !own.length ? [] : [{ ...node, state, isReachable }];
});

/** @type {(nodes: object[], sites: object[]) => object | null} Returns a finding if this node has no majority. */
export function minorityFinding(nodes, sites) {
  const all = memberNodes(nodes, sites);
  const missing = all.filter((node) => !node.isReachable);
  if (!missing.length || 2 * missing.length < all.length) return null;
  const names = missing.map(({ node, address, state }) => `node ${node} (${state === 'left' ? 'shut down' : address})`);
  const message = `It cannot reach ${formatList(names)}. This node may be cut off while the others work normally.
    Open the console on another node before you restart anything, and start only nodes that are not running.`;
  return { level: 'bad', title: 'This node cannot reach a majority of the cluster', message };
}

/**
 * Returns { isHarmful, message }: the impact of losing the sites that match `isGone`, in addition to those already
 * down.
 */
export function impactOfLoss(isGone, sites, replicas, members) {
  if (!members.length && sites.some((site) => site.engine === 'quorum')) {
    return { isHarmful: true, message: 'The state of the replica groups is not known yet.' };
  }
  const named = (test) => new Set(sites.filter(test).map((site) => site.name));
  const [gone, down] = [named(isGone), named(isDown)];
  const goneMembers = members.filter(({ member }) => gone.has(member));
  const isVoting = ({ member, role }) => ['leader', 'follower'].includes(role) && !gone.has(member);
  const losesQuorum = (one) =>
    members.filter((other) => other.group_name === one.group_name && isVoting(other)).length < one.commit_quorum;
  const groups = (some) => formatList(distinct(some, 'group_name'));
  const stopped = groups(goneMembers.filter(losesQuorum));
  if (stopped) return { isHarmful: true, message: `Without it, there is no commit quorum in ${stopped}.` };
  const quorum = goneMembers.length ? `A quorum remains in ${groups(goneMembers)}. ` : '';
  const serves = (replica) => replica.state === 'serving' && !gone.has(replica.site) && !down.has(replica.site);
  const served = new Set(replicas.filter(serves).map((replica) => replica.fragment_id));
  const affected = replicas.filter((replica) => gone.has(replica.site));
  const lost = affected.filter((replica) => !served.has(replica.fragment_id));
  const fragments = (some) =>
    `${formatCount(distinct(some, 'fragment_id').length, 'fragment')} of ${formatList(distinct(some, 'table_name'))}`;
  const readOnly = affected.filter((one) => one.is_required && one.state === 'serving' && served.has(one.fragment_id));
  const harms = [
    lost.length && `${fragments(lost)} cannot be read or written, because no other replica is available`,
    readOnly.length && `${fragments(readOnly)} cannot be written, because writes need all replicas`,
  ].filter(Boolean);
  if (harms.length) return { isHarmful: true, message: `Without it, ${harms.join('; and ')}.` };
  if (!affected.length) return { message: quorum.trim() || 'It stores no rows.' };
  return { message: `${quorum}All rows remain readable, because other replicas exist for ${fragments(affected)}.` };
}
