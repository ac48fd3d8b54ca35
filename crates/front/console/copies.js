// The copies of each fragment, and the impact of losing sites. A replica in a group has a copy on each member.
//
// A copy whose state is unknown does not count as available, and a size that depends on it is never shown as a number.

import { html } from './vendor/preact.js';
import { isInternal } from './catalog.js';
import { isDown } from './cluster.js';
import { distinct, formatCount, formatList } from './parts.js';
import { useQuery } from './server.js';

/**
 * @typedef {object} Copy A row of `atoll.replicas`, for one of the sites that store its rows.
 * @property {string} holder That site. It differs from `site` for a member of a group.
 * @property {string} state `serving` if the copy is available, or else the reason why it is not.
 * @property {boolean} [isLeader]
 */

/**
 * @typedef {object} Placement
 * @property {object[]} queries
 * @property {object[]} replicas
 * @property {object[]} members The members of all groups, each with its `state`.
 * @property {object[]} shortfalls The under-replicated tables.
 * @property {(table: string) => Copy[]} copiesOf
 */

const REPLICAS = `SELECT r.*, replication = 'all' AND on_replica_down <> 'catch_up' AS is_required
FROM atoll.replicas r JOIN atoll.tables ON name = table_name WHERE name !~ '(^|[.])pg_temp'`;

const MEMBERS = `SELECT m.*, commit_quorum, epoch, g.problem AS group_problem
FROM atoll.group_members m JOIN atoll.groups g ON name = group_name ORDER BY group_name, member`;

const SHORTFALLS = `SELECT table_name, count(*)::int AS fragments, max(desired) AS desired
FROM atoll.under_replicated GROUP BY 1 ORDER BY 1`;

export const MOVES = `SELECT table_name, fragment, source, target, state, rows_done, rows_estimated, last_error
FROM atoll.moves ORDER BY started_at DESC LIMIT 20`;

/** @type {(member: { state: string }) => boolean} */
export const isVoting = ({ state }) => state === 'leader' || state === 'follower';

/** @type {(cluster: import('./cluster.js').Cluster) => Placement} */
export function usePlacement({ sites, isCutOff, queries: clusterQueries }) {
  const queries = [REPLICAS, MEMBERS, SHORTFALLS].map((sql) => useQuery(sql));
  const [replicas, reported, shortfalls] = queries.map((query) => query.data ?? []);
  const byName = new Map(sites.map((site) => [site.name, site]));
  const failure = (site) => (!byName.has(site) || isDown(byName.get(site))) && (isCutOff ? 'unreachable' : 'down');
  // A group whose host has not answered has epoch 0, and calls all its members down.
  const role = (member) => (!member.epoch ? 'unknown' : member.stuck ? 'stuck' : member.role);
  const members = reported.map((member) => ({ ...member, state: failure(member.member) || role(member) }));
  const groups = Map.groupBy(members, (member) => member.group_name);
  const copies = (replica) => {
    if (!groups.has(replica.site)) {
      const state = byName.get(replica.site)?.engine === 'quorum' ? 'unknown' : failure(replica.site) || replica.state;
      return { ...replica, holder: replica.site, state };
    }
    return groups.get(replica.site).map((member) => {
      const state = !isVoting(member) ? member.state : member.group_problem ? 'no quorum' : replica.state;
      return { ...replica, holder: member.member, state, isLeader: member.state === 'leader' };
    });
  };
  const byTable = Map.groupBy(replicas, (replica) => replica.table_name);
  const copiesOf = (table) => byTable.get(table)?.flatMap(copies) ?? [];
  return { queries: [...queries, ...clusterQueries], replicas, members, shortfalls, copiesOf };
}

/** @type {(copies: Copy[]) => Copy[][]} */
const byFragment = (copies) => [...Map.groupBy(copies, (copy) => copy.fragment_id).values()];

/** @type {(copies: Copy[], test: (copy: Copy) => boolean) => number} */
const fewest = (copies, test) => Math.min(...byFragment(copies).map((all) => all.filter(test).length));

/** @type {(copy: Copy) => boolean} */
const isServing = (copy) => copy.state === 'serving';

/** @type {(copies: Copy[]) => boolean} Returns true if each fragment has a readable copy. */
export const isAvailable = (copies) => fewest(copies, isServing) > 0;

/** @type {(copies: Copy[]) => number} Returns the lowest number of complete copies of a fragment, available or not. */
export const copyCount = (copies) => fewest(copies, (copy) => copy.state !== 'joining');

/**
 * The number of available copies of a table's rows.
 * @param {{ table: string, placement: Placement, isCutOff: boolean }} props
 */
export function CopyStatus({ table, placement, isCutOff }) {
  const [copies, shortfall] = [placement.copiesOf(table), placement.shortfalls.find((one) => one.table_name === table)];
  // Without a majority, the views list only one of the replicas that this node cannot use.
  if (isCutOff || !copies.length || copies.some((copy) => copy.state === 'unknown')) {
    return html`<span class="warn">copies unknown</span>`;
  }
  const [serving, desired] = [fewest(copies, isServing), shortfall?.desired ?? copyCount(copies)];
  return serving >= desired ? formatCount(desired, 'copy', 'copies') : html`
    <strong class=${serving ? 'warn' : 'bad'}>${serving} of ${formatCount(desired, 'copy', 'copies')}</strong>`;
}

/** @type {(names: string[]) => string} Lists the user's tables, and counts the internal ones. */
export function formatTables(names) {
  const [own, internal] = [names.filter((name) => !isInternal(name)), names.filter(isInternal).length];
  return [formatList(own), internal > 0 && formatCount(internal, 'internal table')].filter(Boolean).join(', and ');
}

/**
 * Returns the impact of losing the sites that match `isGone`, in addition to those that are down.
 * @type {(isGone: (site: object) => boolean, sites: object[], placement: Placement) =>
 *   { isHarmful?: boolean, message: string }}
 */
export function impactOfLoss(isGone, sites, { replicas, members }) {
  const named = (test) => new Set(sites.filter(test).map((site) => site.name));
  const [gone, down] = [named(isGone), named(isDown)];
  const isUnknown = members.length ? members.some((member) => member.state === 'unknown')
    : sites.some((site) => site.engine === 'quorum');
  if (isUnknown) return { isHarmful: true, message: 'The state of the replica groups is not known.' };
  const goneMembers = members.filter(({ member }) => gone.has(member));
  const remains = (other) => isVoting(other) && !gone.has(other.member);
  const losesQuorum = (one) =>
    members.filter((other) => other.group_name === one.group_name && remains(other)).length < one.commit_quorum;
  const groups = (some) => formatList(distinct(some, 'group_name'));
  const stopped = groups(goneMembers.filter(losesQuorum));
  if (stopped) return { isHarmful: true, message: `Without it, there is no commit quorum in ${stopped}.` };
  const quorum = goneMembers.length ? `A quorum remains in ${groups(goneMembers)}. ` : '';
  const serves = (replica) => replica.state === 'serving' && !gone.has(replica.site) && !down.has(replica.site);
  const served = new Set(replicas.filter(serves).map((replica) => replica.fragment_id));
  const affected = replicas.filter((replica) => gone.has(replica.site));
  const lost = affected.filter((replica) => !served.has(replica.fragment_id));
  const fragments = (some) =>
    `${formatCount(distinct(some, 'fragment_id').length, 'fragment')} of ${formatTables(distinct(some, 'table_name'))}`;
  const readOnly = affected.filter((one) => one.is_required && one.state === 'serving' && served.has(one.fragment_id));
  const harms = [
    lost.length && `${fragments(lost)} cannot be read or written, because no other replica is available`,
    readOnly.length && `${fragments(readOnly)} cannot be written, because writes need all replicas`,
  ].filter(Boolean);
  if (harms.length) return { isHarmful: true, message: `Without it, ${harms.join('; and ')}.` };
  if (!affected.length) return { message: quorum.trim() || 'It stores no rows.' };
  return { message: `${quorum}All rows remain readable, because other replicas exist for ${fragments(affected)}.` };
}
