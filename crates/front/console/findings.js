// From the state of things to findings in words: { level, title, words, action or link }, the worst first.

import { counted, figure, listed } from './parts.js';
import { isDown, without } from './placement.js';
import { name } from './server.js';

/** Seconds that an event may wait, and a transaction may stay prepared, before it is worth a word. */
const LONG = 30;

function* ofSites({ nodes, sites, copies, members }) {
  const away = nodes.filter((node) => node.state === 'down' || (node.state === 'left' && sites.some((site) => site.node === node.node)));
  const alive = nodes.filter((node) => node.state === 'alive').length;
  for (const { node, address } of away) {
    const { isHarmful, words } = without((site) => site.node === node, sites, copies, members);
    const majority = alive <= away.length ? 'The others are no majority.' : alive - 1 <= away.length + 1 ? 'If one more node goes, the cluster has no majority.' : '';
    const advice = `Start it again at ${address} with its data directory: its copies catch up by themselves.`;
    yield { level: isHarmful ? 'bad' : 'warn', title: `Node ${node} is down`, words: `${words} ${majority} ${advice}`, link: ['cluster', 'See the cluster'] };
  }
  for (const site of sites.filter((site) => isDown(site) && !away.some(({ node }) => node === site.node))) {
    const { isHarmful, words } = without((other) => other === site, sites, copies, members);
    const advice = 'Start its server, or look at the network to it: Atoll connects again by itself.';
    yield { level: isHarmful ? 'bad' : 'warn', title: `Site ${site.name} does not answer`, words: `${words} ${advice}`, link: ['map', 'See what lies there'] };
  }
  const isTold = (member) => sites.some((site) => site.name === member && (isDown(site) || away.some(({ node }) => node === site.node)));
  for (const { group_name, member, problem } of members.filter((one) => one.role === 'down' && !isTold(one.member))) {
    const { isHarmful, words } = without((site) => site.name === member, sites, copies, members);
    yield { level: isHarmful ? 'bad' : 'warn', title: `Member ${member} of ${group_name} is down`, words: `${words} ${problem ?? ''}`, link: ['cluster', 'See the group'] };
  }
  const lost = copies.filter((copy) => copy.state === 'lost');
  if (lost.length) {
    const words = `Statements that use ${listed(lost.map((copy) => copy.fragment))} fail. Start the node with its real data directory if you have it, then run ACCEPT DATA LOSS.`;
    yield { level: 'bad', title: `${counted(lost.length, 'fragment has', 'fragments have')} no up-to-date replica`, words, link: ['map', 'See which'] };
  }
  const behind = copies.filter((copy) => copy.state === 'behind');
  if (behind.length) {
    const words = `Writes have gone on without ${listed([...new Set(behind.map((copy) => copy.site))])}. Nothing is read there before it has caught up.`;
    yield { level: 'warn', title: `${counted(behind.length, 'copy is', 'copies are')} behind`, words, link: ['map', 'See which'] };
  }
}

function* ofJobs({ moves, consumers, views }) {
  for (const move of moves.filter((move) => move.state === 'failed')) {
    yield { level: 'bad', title: `Fragment ${move.fragment} does not get to ${move.target}`, words: move.last_error, link: ['map', 'See the move'] };
  }
  for (const consumer of consumers) {
    if (consumer.last_error || consumer.lag_seconds > LONG) {
      const cause = consumer.last_error ?? `The oldest has waited for ${figure(consumer.lag_seconds)} s. If there is an error, the node that coordinates knows it.`;
      const title = `Consumer ${consumer.name} is ${consumer.last_error ? 'stuck' : 'behind'}`;
      yield { level: 'bad', title, words: `${counted(consumer.waiting, 'event waits', 'events wait')}. ${cause}`, link: ['streams', 'See the consumer'] };
    }
    if (consumer.rejected) {
      const title = `Consumer ${consumer.name} has set ${counted(consumer.rejected, 'event')} aside`;
      yield { level: 'warn', title, words: 'The others go on. Mend the cause, then send them again.', link: ['streams', 'See why'] };
    }
  }
  for (const view of views) {
    const action = { title: 'Refresh', sql: `REFRESH MATERIALIZED VIEW ${name(view.name)}` };
    yield { level: 'warn', title: `View ${view.name} is not refreshed`, words: view.last_error, action };
  }
}

function* ofTransactions({ doubts }) {
  for (const { gid, site, decision } of doubts.filter((doubt) => doubt.age_ms > LONG * 1000)) {
    const advice = decision ? `It is decided (${decision}), and ends when the site has heard of it.` : 'No decision is known: find out whether it has committed elsewhere, and end it in the same way.';
    yield { level: 'bad', title: `A transaction is in doubt at ${site}`, words: `${gid} keeps its locks. ${advice}`, link: ['activity', 'See the transaction'] };
  }
}

/** Tables with a fragment whose only replica is on a node of a cluster. This is no fault, so it is shown apart. */
export function unreplicated(sites, copies) {
  const atNodes = new Set(sites.filter((site) => site.engine === 'embedded' && site.node).map((site) => site.name));
  const counts = new Map();
  for (const { fragment_id } of copies) counts.set(fragment_id, (counts.get(fragment_id) ?? 0) + 1);
  const tables = [...new Set(copies.filter((copy) => counts.get(copy.fragment_id) === 1 && atNodes.has(copy.site)).map((copy) => copy.table_name))];
  const words = `${tables.sort().join(', ')}. Their rows are lost if a node loses its disk. Create tables WITH (replicas = 3, replication = 'quorum') to replicate them.`;
  return tables.length ? { level: 'quiet', title: `${counted(tables.length, 'table is', 'tables are')} not replicated`, words } : null;
}

export const findings = (state) => [...ofSites(state), ...ofJobs(state), ...ofTransactions(state)].sort((a, b) => a.level.localeCompare(b.level));
