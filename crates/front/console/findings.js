// Derives findings from the system views. Each is { level, title, message, action or link }. The most severe come
// first.

import { formatCount, formatNumber, formatList } from './parts.js';
import { isDown, impactOfLoss } from './placement.js';
import { name } from './server.js';

/** Seconds that an event may wait, or a transaction may stay prepared, before it is reported. */
const MAX_WAIT_SECONDS = 30;

function* siteFindings({ nodes, sites, replicas, members }) {
  const downNodes = nodes.filter((node) => node.state === 'down' || (node.state === 'left' && sites.some((site) => site.node === node.node)));
  const alive = nodes.filter((node) => node.state === 'alive').length;
  for (const { node, address } of downNodes) {
    const { isHarmful, message } = impactOfLoss((site) => site.node === node, sites, replicas, members);
    const majority = alive <= downNodes.length ? 'The remaining nodes do not form a majority.' : alive - 1 <= downNodes.length + 1 ? 'If one more node fails, the cluster loses its majority.' : '';
    const advice = `Restart the node at ${address} with its data directory. Its replicas then catch up automatically.`;
    yield { level: isHarmful ? 'bad' : 'warn', title: `Node ${node} is down`, message: `${message} ${majority} ${advice}`, link: ['cluster', 'View cluster'] };
  }
  for (const site of sites.filter((site) => isDown(site) && !downNodes.some(({ node }) => node === site.node))) {
    const { isHarmful, message } = impactOfLoss((other) => other === site, sites, replicas, members);
    const advice = 'Start its server or check the network connection. Atoll reconnects automatically.';
    yield { level: isHarmful ? 'bad' : 'warn', title: `Site ${site.name} is unreachable`, message: `${message} ${advice}`, link: ['map', 'View its fragments'] };
  }
  const isReported = (member) => sites.some((site) => site.name === member && (isDown(site) || downNodes.some(({ node }) => node === site.node)));
  for (const { group_name, member, problem } of members.filter((one) => one.role === 'down' && !isReported(one.member))) {
    const { isHarmful, message } = impactOfLoss((site) => site.name === member, sites, replicas, members);
    yield { level: isHarmful ? 'bad' : 'warn', title: `Member ${member} of ${group_name} is down`, message: `${message} ${problem ?? ''}`, link: ['cluster', 'View group'] };
  }
  const lost = replicas.filter((replica) => replica.state === 'lost');
  if (lost.length) {
    const message = `Statements that use ${formatList(lost.map((replica) => replica.fragment))} fail. Start the node with its original data directory if you have it, then run ACCEPT DATA LOSS.`;
    yield { level: 'bad', title: `${formatCount(lost.length, 'fragment has', 'fragments have')} no up-to-date replica`, message, link: ['map', 'View replicas'] };
  }
  const behind = replicas.filter((replica) => replica.state === 'behind');
  if (behind.length) {
    const message = `Replicas on ${formatList([...new Set(behind.map((replica) => replica.site))])} have missed writes. They serve no reads until they have caught up.`;
    yield { level: 'warn', title: `${formatCount(behind.length, 'replica is', 'replicas are')} behind`, message, link: ['map', 'View replicas'] };
  }
}

function* jobFindings({ moves, consumers, views }) {
  for (const move of moves.filter((move) => move.state === 'failed')) {
    yield { level: 'bad', title: `Could not move fragment ${move.fragment} to ${move.target}`, message: move.last_error, link: ['map', 'View move'] };
  }
  for (const consumer of consumers) {
    if (consumer.last_error || consumer.lag_seconds > MAX_WAIT_SECONDS) {
      const cause = consumer.last_error ?? `The oldest event has waited ${formatNumber(consumer.lag_seconds)} s. Check the coordinator for errors.`;
      const title = `Consumer ${consumer.name} is ${consumer.last_error ? 'stuck' : 'behind'}`;
      yield { level: 'bad', title, message: `${formatCount(consumer.waiting, 'event is pending', 'events are pending')}. ${cause}`, link: ['streams', 'View consumer'] };
    }
    if (consumer.rejected) {
      const title = `Consumer ${consumer.name} has ${formatCount(consumer.rejected, 'dead-lettered event')}`;
      yield { level: 'warn', title, message: 'Other events are still processed. Fix the cause, then retry the failed events.', link: ['streams', 'View errors'] };
    }
  }
  for (const view of views) {
    const action = { title: 'Refresh', sql: `REFRESH MATERIALIZED VIEW ${name(view.name)}` };
    yield { level: 'warn', title: `Could not refresh view ${view.name}`, message: view.last_error, action };
  }
}

function* transactionFindings({ inDoubt }) {
  for (const { gid, site, decision } of inDoubt.filter((branch) => branch.age_ms > MAX_WAIT_SECONDS * 1000)) {
    const advice = decision ? `The decision is ${decision}. The transaction ends when the site receives it.` : 'No decision is recorded. Check whether it committed on the other sites, and resolve it the same way.';
    yield { level: 'bad', title: `A transaction is in doubt on ${site}`, message: `${gid} still holds its locks. ${advice}`, link: ['activity', 'View transaction'] };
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
  const tables = [...new Set(replicas.filter((replica) => counts.get(replica.fragment_id) === 1 && nodeSites.has(replica.site)).map((replica) => replica.table_name))];
  const message = `${tables.sort().join(', ')}. Their rows are lost if a node loses its disk. Create tables WITH (replicas = 3, replication = 'quorum') to replicate them.`;
  return tables.length ? { level: 'quiet', title: `${formatCount(tables.length, 'table is', 'tables are')} not replicated`, message } : null;
}

export const findings = (state) => [...siteFindings(state), ...jobFindings(state), ...transactionFindings(state)].sort((a, b) => a.level.localeCompare(b.level));
