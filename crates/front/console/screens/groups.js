// The Groups screen: the state of each replica group and its members, and changes of the leader.

import { html } from '../vendor/preact.js';
import { Action, Finding, Panel, Rows, formatCount, formatList } from '../parts.js';
import { NODES, SITES, minorityFinding } from '../placement.js';
import { json, request, useQuery } from '../server.js';

const GROUPS = `SELECT name, leader, leader_since, elections, commit_quorum, problem,
  ARRAY(SELECT DISTINCT table_name FROM atoll.replicas WHERE site = name ORDER BY 1) AS tables
FROM atoll.groups ORDER BY problem IS NULL, name`;

const MEMBERS = `SELECT group_name, member, engine, node, CASE WHEN stuck THEN 'stuck' ELSE role END AS role,
  lag AS lag_batches, latency_us / 1000.0 AS latency_ms, crashes, problem
FROM atoll.group_members JOIN atoll.sites ON name = member ORDER BY member`;

/** @param {{ role: string }} member */
const isVoting = ({ role }) => role === 'leader' || role === 'follower';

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

/** @param {{ group: object, members: { data: object[], columns: object[] } }} props */
function Group({ group, members: { data, columns } }) {
  const members = data.filter((member) => member.group_name === group.name);
  const makeLeader = ({ member, role }) => {
    const body = JSON.stringify({ group: group.name, policy: `member:${member}` });
    const send = () => request('/elect-leader', { method: 'POST', body }).then(json);
    return role === 'follower' && !group.problem && html`
      <${Action} title="Make leader" sql=${`POST /elect-leader\n${body}`} send=${send}
        note="Open transactions in this group get half a second to finish. The rest fail with 40001." />`;
  };
  const role = (member) => html`<strong class=${isVoting(member) ? 'good' : 'bad'}>${member.role}</strong>`;
  return html`
    <div class="card" role="group" aria-label=${group.name}>
      <${Finding} ...${health(group, members)} />
      <p class="quiet">
        ${group.leader && `Led by ${group.leader} since ${new Date(group.leader_since).toLocaleString()}. `}
        Tables: ${formatList(group.tables) || 'none'}.
      </p>
      <${Rows} of=${{ data: members, columns: columns.slice(1) }} cells=${{ role }} action=${makeLeader} />
    </div>`;
}

export default function Groups() {
  const [nodes, sites, groups, members] = [NODES, SITES, GROUPS, MEMBERS].map((sql) => useQuery(sql));
  const show = () => {
    const minority = minorityFinding(nodes.data, sites.data);
    if (minority) return html`<${Finding} ...${minority} />`;
    if (!groups.data.length) return html`<p class="quiet">No table has <code>replication = 'quorum'</code>.</p>`;
    return groups.data.map((group) => html`<${Group} key=${group.name} group=${group} members=${members} />`);
  };
  return html`<${Panel} title="Groups" queries=${[groups, members, nodes, sites]}>${show}<//>`;
}
