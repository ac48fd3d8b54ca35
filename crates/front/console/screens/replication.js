// The Replication screen: the state of each replica group and its members, and that of the leaderless replicas.

import { html } from '../vendor/preact.js';
import { formatTables, isVoting, usePlacement } from '../copies.js';
import { Leaderless } from '../leaderless.js';
import { Action, Finding, Panel, Rows, distinct, formatCount } from '../parts.js';
import { json, request, useQuery } from '../server.js';

/** @typedef {import('../cluster.js').Cluster} Cluster */

const GROUPS = `SELECT name, leader, leader_since, commit_quorum, problem
FROM atoll.groups ORDER BY problem IS NULL, length(name), name`;

const MEMBER_COLUMNS = Object.entries({
  member: 'text', engine: 'text', node: 'bigint', state: 'text',
  lag_batches: 'bigint', latency_ms: 'real', crashes: 'bigint', problem: 'text',
}).map(([name, type]) => ({ name, type }));

/** @type {(group: object, members: object[]) => { level: string, title: string, message: string }} */
function health({ name, leader, problem, commit_quorum }, members) {
  if (problem || !leader) {
    return { level: 'bad', title: `${name} cannot commit`, message: problem ?? 'It has no leader.' };
  }
  const voting = members.filter(isVoting).length;
  const margin = voting > commit_quorum
    ? `It can commit after ${formatCount(voting - commit_quorum, 'failure')}.`
    : 'One more failure stops its writes.';
  const [level, state] = voting === members.length ? ['good', 'healthy'] : ['warn', 'degraded'];
  return { level, title: `${name} is ${state}`, message: `${voting} of ${members.length} members vote. ${margin}` };
}

/** @param {{ group: object, cluster: Cluster, placement: import('../copies.js').Placement }} props */
function Group({ group, cluster: { sites, nodes }, placement }) {
  const members = placement.members.filter((member) => member.group_name === group.name).map((member) => {
    const { engine = null, node = null } = sites.find((site) => site.name === member.member) ?? {};
    const latency = isVoting(member) && member.latency_us !== null ? member.latency_us / 1000 : null;
    // A group counts only the failures that its current host has seen.
    const crashes = nodes.find((one) => node !== null && one.node === node)?.crashes ?? member.crashes;
    return { ...member, engine, node, crashes, lag_batches: member.epoch ? member.lag : null, latency_ms: latency };
  });
  const tables = distinct(placement.replicas.filter((replica) => replica.site === group.name), 'table_name');
  const makeLeader = ({ member, state }) => {
    const body = JSON.stringify({ group: group.name, policy: `member:${member}` });
    const send = () => request('/elect-leader', { method: 'POST', body }).then(json);
    return state === 'follower' && !group.problem && html`
      <${Action} title="Make leader" sql=${`POST /elect-leader\n${body}`} send=${send}
        note="Open transactions in this group get half a second to finish. The rest fail with 40001." />`;
  };
  const state = (member) => html`<strong class=${isVoting(member) ? 'good' : 'bad'}>${member.state}</strong>`;
  return html`
    <div class="card" role="group" aria-label=${group.name}>
      <${Finding} ...${health(group, members)} />
      <p class="quiet">
        ${group.leader && `Led by ${group.leader} since ${new Date(group.leader_since).toLocaleString()}. `}
        Tables: ${formatTables(tables) || 'none'}.
      </p>
      <${Rows} of=${{ data: members, columns: MEMBER_COLUMNS }} cells=${{ state }} action=${makeLeader} />
    </div>`;
}

/** @param {{ cluster: Cluster }} props */
export default function Replication({ cluster }) {
  const [groups, placement] = [useQuery(GROUPS), usePlacement(cluster)];
  const show = (all) => {
    if (!all.length) return html`<p class="quiet">There are no replica groups.</p>`;
    if (cluster.isCutOff) return html`<p class="warn">Without a majority, the state of the groups is unknown.</p>`;
    return all.map((group) => html`
      <${Group} key=${group.name} group=${group} cluster=${cluster} placement=${placement} />`);
  };
  return html`
    <${Panel} title="Replica groups" queries=${[groups, ...placement.queries]}>${show}<//>
    <${Leaderless} />`;
}
