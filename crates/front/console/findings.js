// Derives findings from the system views. The most severe come first.

import { hasMajority, isDown } from './cluster.js';
import { formatTables, impactOfLoss } from './copies.js';
import { distinct, formatCount, formatNumber, formatList } from './parts.js';
import { isStandby, standbyFindings } from './standby.js';

/** Seconds that an event may wait, or a transaction may stay prepared, before it is reported. */
const MAX_WAIT_SECONDS = 30;

/** The share of a disk below which its free space is reported. */
const MIN_FREE_SHARE = 0.02;

export const REPOSITORIES = `SELECT *, now() - last_backup_at > 2 * every::interval AS is_overdue
FROM atoll.repositories ORDER BY name`;

/** The sessions that have waited for a minute, among those that may block them. */
export const BLOCKED = `SELECT pid, node, user_name, state, query, blocked_by, wait_table,
  extract(epoch FROM now() - wait_start)::float8 AS seconds, wait_start < now() - interval '1 minute' AS is_overdue
FROM atoll.sessions WHERE transaction_start IS NOT NULL OR blocked_by <> '{}' ORDER BY seconds DESC NULLS LAST`;

/** @typedef {Record<string, any>} Views The rows of system views, with the members of a `Cluster` and `placement`. */

/** @param {Views} views */
function* siteFindings({ nodes, sites, placement }) {
  const { replicas, members } = placement;
  const downNodes = nodes.filter((node) => !node.isReachable);
  const isAtRisk = nodes.some((next) => !hasMajority(nodes, (node) => node === next));
  if (nodes.length && !nodes.some((node) => node.is_coordinator && node.isReachable)) {
    const message = 'Changes of the catalog, sequences and advisory locks wait until a node has taken over.';
    yield { level: 'bad', title: 'The cluster has no coordinator', message, link: ['nodes', 'View nodes'] };
  }
  for (const { node, address, state } of downNodes) {
    const { isHarmful, message } = impactOfLoss((site) => site.node === node, sites, placement);
    const majority = isAtRisk ? 'If one more node fails, the cluster loses its majority.' : '';
    const advice = `Restart the node at ${address} with its data directory, or check its network if it is running.`;
    yield {
      level: isHarmful ? 'bad' : 'warn',
      title: `Node ${node} is ${state === 'unreachable' ? 'not responding' : 'down'}`,
      message: `${message} ${majority} ${advice}`,
      link: ['nodes', 'View nodes'],
    };
  }
  const failedGroups = new Map(members.map((one) => [one.group_name, one.group_problem]).filter(([, why]) => why));
  for (const [group, message] of failedGroups) {
    yield { level: 'bad', title: `Replica group ${group} cannot commit`, message, link: ['replication', 'View group'] };
  }
  const isExplained = (site) => site.engine === 'quorum' || downNodes.some(({ node }) => node === site.node);
  for (const site of sites.filter((site) => isDown(site) && !isExplained(site))) {
    const { isHarmful, message } = impactOfLoss((other) => other === site, sites, placement);
    const advice = 'Start its server or check the network connection. Atoll reconnects automatically.';
    yield {
      level: isHarmful ? 'bad' : 'warn',
      title: `Site ${site.name} is unreachable`,
      message: `${message} ${advice}`,
      link: ['placement', 'View its fragments'],
    };
  }
  const isReported = (member) =>
    sites.some((site) => site.name === member && (isDown(site) || downNodes.some(({ node }) => node === site.node)));
  const downMembers = members.filter((one) => one.state === 'down' && !isReported(one.member));
  for (const { group_name, member, problem } of downMembers) {
    const { isHarmful, message } = impactOfLoss((site) => site.name === member, sites, placement);
    yield {
      level: isHarmful ? 'bad' : 'warn',
      title: `Member ${member} of ${group_name} is down`,
      message: `${message} ${problem ?? ''}`,
      link: ['replication', 'View group'],
    };
  }
  const lost = replicas.filter((replica) => replica.state === 'lost');
  if (lost.length) {
    const message = `Statements that use ${formatList(distinct(lost, 'fragment'))} fail.
      Start the node with its original data directory if you have it, then run ACCEPT DATA LOSS.`;
    yield {
      level: 'bad',
      title: `${formatCount(lost.length, 'fragment has', 'fragments have')} no up-to-date replica`,
      message,
      link: ['placement', 'View replicas'],
    };
  }
  const behind = replicas.filter((replica) => replica.state === 'behind');
  if (behind.length) {
    const message = `Replicas on ${formatList(distinct(behind, 'site'))} have missed writes.
      They serve no reads until they have caught up.`;
    yield {
      level: 'warn',
      title: `${formatCount(behind.length, 'replica is', 'replicas are')} behind`,
      message,
      link: ['placement', 'View replicas'],
    };
  }
}

/** @param {Views} views */
function* replicaFindings({ nodes, placement: { shortfalls } }) {
  // On a standalone server, the finding about the failed site says all there is to do.
  if (!nodes.length || !shortfalls.length) return;
  const count = shortfalls.reduce((sum, table) => sum + table.fragments, 0);
  yield {
    level: 'warn',
    title: `${formatCount(count, 'fragment is', 'fragments are')} under-replicated`,
    message: `This affects ${formatTables(distinct(shortfalls, 'table_name'))}.
      Each replica needs a running node of its own.`,
    link: ['placement', 'View replicas'],
  };
}

/** @param {Views} views */
function* damageFindings({ damage }) {
  const outcomes = { damaged: 'is damaged', repairing: 'is being repaired', repaired: 'was damaged, and is repaired' };
  for (const { node, site, fragment, state, detail: message } of damage) {
    const store = node ? `The store of node ${node}` : 'The store';
    const subject = fragment ? `Fragment ${fragment}${site ? ` on ${site}` : ''}` : store;
    yield { level: state === 'damaged' ? 'bad' : 'warn', title: `${subject} ${outcomes[state]}`, message };
  }
}

function* jobFindings({ moves, consumers, views, feeds, archives, jobs }) {
  for (const move of moves.filter((move) => move.state === 'failed')) {
    yield {
      level: 'bad',
      title: `Could not move fragment ${move.fragment} to ${move.target}`,
      message: move.last_error,
      link: ['placement', 'View move'],
    };
  }
  for (const consumer of consumers) {
    if (consumer.last_error || consumer.lag_seconds > MAX_WAIT_SECONDS) {
      const cause = consumer.last_error
        ?? `The oldest event has waited ${formatNumber(consumer.lag_seconds)} s.`;
      const title = `Consumer ${consumer.name} is ${consumer.last_error ? 'stuck' : 'behind'}`;
      yield {
        level: 'bad',
        title,
        message: `${formatCount(consumer.waiting, 'event is pending', 'events are pending')}. ${cause}`,
        link: ['streams', 'View consumer'],
      };
    }
    if (consumer.rejected) {
      const title = `Consumer ${consumer.name} has ${formatCount(consumer.rejected, 'dead-lettered event')}`;
      yield {
        level: 'warn',
        title,
        message: 'Other events are still processed. Fix the cause, then retry the failed events.',
        link: ['streams', 'View errors'],
      };
    }
  }
  for (const { name, last_error: message } of views) {
    yield { level: 'warn', title: `Could not refresh view ${name}`, message, link: ['api', 'View it'] };
  }
  for (const { name, last_error: message } of feeds) {
    yield { level: 'bad', title: `Changefeed ${name} is failing`, message, link: ['streams', 'View changefeed'] };
  }
  for (const { repository, error: message } of archives) {
    yield { level: 'bad', title: `Archiving to ${repository} has failed`, message, link: ['backups', 'View backups'] };
  }
  for (const { kind, last_error: message } of jobs) {
    yield { level: 'warn', title: `The background job "${kind}" is failing`, message };
  }
}

/** @param {Views} views */
function* expiryFindings({ expiry = [] }) {
  for (const { object, last_error: message } of expiry) {
    yield { level: 'warn', title: `Could not delete the expired rows of ${object}`, message };
  }
}

/** @param {Views} views */
function* regionFindings({ violations = [] }) {
  if (!violations.length) return;
  const title = `The placement of ${formatTables(distinct(violations, 'table_name'))} is violated`;
  yield { level: 'warn', title, message: violations[0].violation, link: ['regions', 'View regions'] };
}

/**
 * Reports missing, failed and overdue backups.
 * @param {Views} views `repositories` is undefined unless the role may see them.
 */
export function* backupFindings({ repositories, standby }) {
  // The primary takes the backups.
  if (!repositories || isStandby(standby)) return;
  const link = ['backups', 'View backups'];
  if (!repositories.some((repository) => repository.last_backup_at)) {
    const advice = repositories.length ? 'No repository has received one yet.' : 'Add a repository.';
    const message = `Replicas do not protect against a wrong DELETE or the loss of all disks. ${advice}`;
    yield { level: 'warn', title: 'No backup exists', message, link };
  }
  for (const { name, last_error, is_overdue, last_backup_at, every } of repositories) {
    if (last_error) yield { level: 'bad', title: `A backup to ${name} has failed`, message: last_error, link };
    else if (is_overdue) {
      const message = `The last one is from ${new Date(last_backup_at).toLocaleString()}. One is due every ${every}.`;
      yield { level: 'warn', title: `A backup to ${name} is overdue`, message, link };
    }
  }
}

/** @param {Views} views */
function* diskFindings({ resources }) {
  for (const { node, refuses_writes, disk_free_bytes, disk_total_bytes } of resources) {
    const [server, message] = [node ? `Node ${node}` : 'The server', 'Check its log, and free space on its data disk.'];
    if (refuses_writes) yield { level: 'bad', title: `${server} rejects writes`, message };
    else if (disk_free_bytes < MIN_FREE_SHARE * disk_total_bytes) {
      yield { level: 'warn', title: `${server} is running out of disk space`, message };
    }
  }
}

function* transactionFindings({ inDoubt }) {
  for (const { gid, site, decision } of inDoubt.filter((branch) => branch.age_ms > MAX_WAIT_SECONDS * 1000)) {
    const advice = decision ? `The decision is ${decision}. The transaction ends when the site receives it.`
      : 'No decision is recorded. Check whether it committed on the other sites, and resolve it the same way.';
    yield {
      level: 'bad',
      title: `A transaction is in doubt on ${site}`,
      message: `${gid} still holds its locks. ${advice}`,
      link: ['sessions', 'View transaction'],
    };
  }
}

/** Reports the sessions that have waited for a minute, once for each table and blocker at the head of a queue. */
function* blockedFindings({ blocked }) {
  const byPid = new Map(blocked.map((session) => [session.pid, session]));
  const rootOf = (session) => {
    const seen = new Set([session.pid]);
    let [pid] = session.blocked_by;
    while (byPid.get(pid)?.blocked_by.length && !seen.has(pid)) {
      seen.add(pid);
      [pid] = byPid.get(pid).blocked_by;
    }
    return pid;
  };
  const overdue = blocked.filter((session) => session.is_overdue);
  for (const waiters of Map.groupBy(overdue, (session) => `${rootOf(session)} ${session.wait_table}`).values()) {
    const [longest] = waiters;
    const pid = rootOf(longest);
    const holder = byPid.get(pid);
    const name = ({ pid, node }) => `session ${pid}${node ? ` on node ${node}` : ''}`;
    const details = holder?.state ? ` (${holder.user_name}, ${holder.state}): ${holder.query}` : '.';
    const blocker = pid ? `${name(holder ?? { pid })}${details}`
      : pid === 0 ? 'a background task.' : 'a prepared or committing transaction.';
    const count = formatCount(waiters.length, 'session is', 'sessions are');
    yield {
      level: 'bad',
      title: `${count} blocked${longest.wait_table ? ` on table ${longest.wait_table}` : ''}`,
      message: `For ${formatNumber(Math.round(longest.seconds))} s, ${name(longest)} has waited for ${blocker}`,
      link: ['sessions', 'View locks'],
    };
  }
}

/**
 * Reports tables with a fragment whose only replica is on a cluster node. This is not a fault, so it is shown
 * separately.
 */
export function unreplicated(sites, replicas) {
  const nodeSites = new Set(sites.filter((site) => site.engine === 'embedded' && site.node).map((site) => site.name));
  const counts = new Map();
  for (const { fragment_id } of replicas) counts.set(fragment_id, (counts.get(fragment_id) ?? 0) + 1);
  const isOnlyCopy = (replica) => counts.get(replica.fragment_id) === 1 && nodeSites.has(replica.site);
  const tables = distinct(replicas.filter(isOnlyCopy), 'table_name');
  if (!tables.length) return null;
  return {
    level: 'quiet',
    title: `${formatCount(tables.length, 'table is', 'tables are')} not replicated`,
    message: `This affects ${formatTables(tables)}. Their rows are lost if a node loses its disk.`,
    link: ['tables', 'Change their layout'],
  };
}

/** @param {Views} views */
export function findings(views) {
  // A node without a majority cannot tell which of the others have failed.
  if (views.isCutOff) return [...diskFindings(views)];
  const checks = [
    siteFindings, replicaFindings, diskFindings, damageFindings, jobFindings, backupFindings, transactionFindings,
    blockedFindings, expiryFindings, regionFindings, standbyFindings,
  ];
  const all = checks.flatMap((find) => [...find(views)]);
  return all.sort((a, b) => a.level.localeCompare(b.level));
}
