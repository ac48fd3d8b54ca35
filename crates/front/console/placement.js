// Where copies lie, and what follows from the loss of sites. Three screens ask the same questions about it.

import { counted, listed } from './parts.js';

export const NODES = 'SELECT * FROM atoll.nodes ORDER BY node';

export const SITES = `SELECT name, engine, node, state
FROM atoll.sites JOIN atoll.site_states ON site = name ORDER BY node, site_id`;

export const COPIES = 'SELECT fragment_id, table_name, site, state FROM atoll.replicas';

export const MEMBERS = `SELECT group_name, member, role, lag, latency_us, crashes, commit_quorum, coalesce(m.problem, g.problem) AS problem
FROM atoll.group_members m JOIN atoll.groups g ON name = group_name ORDER BY group_name, member`;

export const MOVES = `SELECT table_name, fragment, source, target, state, rows_done, rows_estimated, last_error
FROM atoll.moves ORDER BY started_at DESC LIMIT 20`;

export const isDown = (site) => site.state === 'down';

/** What it means to be without the sites for which `isGone` holds, beside those that are down: { isHarmful, words }. */
export function without(isGone, sites, copies, members) {
  const named = (test) => new Set(sites.filter(test).map((site) => site.name));
  const [gone, down] = [named(isGone), named(isDown)];
  const shared = members.filter(({ member }) => gone.has(member));
  const counts = ({ member, role }) => ['leader', 'follower'].includes(role) && !gone.has(member);
  const stops = (one) => members.filter((other) => other.group_name === one.group_name && counts(other)).length < one.commit_quorum;
  const groups = (some) => listed([...new Set(some.map((one) => one.group_name))]);
  if (shared.some(stops)) return { isHarmful: true, words: `Without it, too few members are left for a commit at ${groups(shared.filter(stops))}.` };
  const quorum = shared.length ? `A quorum of ${groups(shared)} is left without it. ` : '';
  const serves = (copy) => copy.state === 'serving' && !gone.has(copy.site) && !down.has(copy.site);
  const served = new Set(copies.filter(serves).map((copy) => copy.fragment_id));
  const there = copies.filter((copy) => gone.has(copy.site));
  const lost = there.filter((copy) => !served.has(copy.fragment_id));
  const fragments = (some) => `${counted(new Set(some.map((copy) => copy.fragment_id)).size, 'fragment')} of ${listed([...new Set(some.map((copy) => copy.table_name))])}`;
  if (lost.length) return { isHarmful: true, words: `Without it, ${fragments(lost)} cannot be read or written: no other copy answers.` };
  if (!there.length) return { words: quorum.trim() || 'No rows lie there.' };
  return { words: `${quorum}All rows can be read without it: ${fragments(there)} can be had elsewhere. Writes to them go on where the table is leaderless or says on_replica_down = 'catch_up'.` };
}
