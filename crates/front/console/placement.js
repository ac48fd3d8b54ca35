// Replica placement queries, shared by several screens, and the impact of losing sites.

import { formatCount, formatList } from './parts.js';

export const NODES = 'SELECT * FROM atoll.nodes ORDER BY node';

export const SITES = `SELECT name, engine, node, state
FROM atoll.sites JOIN atoll.site_states ON site = name ORDER BY node, site_id`;

export const REPLICAS = 'SELECT fragment_id, table_name, site, state FROM atoll.replicas';

export const MEMBERS = `SELECT group_name, member, role, lag, latency_us, crashes, commit_quorum, coalesce(m.problem, g.problem) AS problem
FROM atoll.group_members m JOIN atoll.groups g ON name = group_name ORDER BY group_name, member`;

export const MOVES = `SELECT table_name, fragment, source, target, state, rows_done, rows_estimated, last_error
FROM atoll.moves ORDER BY started_at DESC LIMIT 20`;

export const isDown = (site) => site.state === 'down';

/**
 * Returns { isHarmful, message }: the impact of losing the sites that match `isGone`, in addition to those already
 * down.
 */
export function impactOfLoss(isGone, sites, replicas, members) {
  const named = (test) => new Set(sites.filter(test).map((site) => site.name));
  const [gone, down] = [named(isGone), named(isDown)];
  const goneMembers = members.filter(({ member }) => gone.has(member));
  const isVoting = ({ member, role }) => ['leader', 'follower'].includes(role) && !gone.has(member);
  const losesQuorum = (one) => members.filter((other) => other.group_name === one.group_name && isVoting(other)).length < one.commit_quorum;
  const groups = (some) => formatList([...new Set(some.map((one) => one.group_name))]);
  if (goneMembers.some(losesQuorum)) return { isHarmful: true, message: `Without it, there is no commit quorum in ${groups(goneMembers.filter(losesQuorum))}.` };
  const quorum = goneMembers.length ? `A quorum remains in ${groups(goneMembers)}. ` : '';
  const serves = (replica) => replica.state === 'serving' && !gone.has(replica.site) && !down.has(replica.site);
  const served = new Set(replicas.filter(serves).map((replica) => replica.fragment_id));
  const affected = replicas.filter((replica) => gone.has(replica.site));
  const lost = affected.filter((replica) => !served.has(replica.fragment_id));
  const fragments = (some) => `${formatCount(new Set(some.map((replica) => replica.fragment_id)).size, 'fragment')} of ${formatList([...new Set(some.map((replica) => replica.table_name))])}`;
  if (lost.length) return { isHarmful: true, message: `Without it, ${fragments(lost)} cannot be read or written, because no other replica is available.` };
  if (!affected.length) return { message: quorum.trim() || 'It stores no rows.' };
  return { message: `${quorum}All rows remain readable, because other replicas exist for ${fragments(affected)}. Writes continue if the table is leaderless or has on_replica_down = 'catch_up'.` };
}
