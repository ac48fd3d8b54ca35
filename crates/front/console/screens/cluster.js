// The Cluster screen: nodes and external databases, and the impact of stopping each.

import { html } from '../vendor/preact.js';
import { Action, Finding, Panel, formatCount, formatNumber, formatList } from '../parts.js';
import { REPLICAS, MEMBERS, NODES, SITES, isDown, impactOfLoss, memberNodes, minorityFinding } from '../placement.js';
import { literal, useQuery } from '../server.js';

/** @param {{ isOffline: boolean, isNeeded?: boolean, loss: { isHarmful?: boolean, message: string } }} props */
function StopSafety({ isOffline, isNeeded, loss: { isHarmful, message } }) {
  const finding = (level, title, text = message) => html`<${Finding} level=${level} title=${title} message=${text} />`;
  if (isOffline) return finding(isHarmful ? 'bad' : 'warn', 'Offline: restart it or check its network');
  if (isNeeded) return finding('bad', 'Not safe to stop', 'The remaining nodes would not form a majority.');
  return isHarmful ? finding('bad', 'Not safe to stop') : finding('good', 'Safe to stop');
}

/** @param {{ node: object, members: object[], sites: object[], replicas: object[], groupMembers: object[] }} props */
function Node({ node, members, sites, replicas, groupMembers }) {
  const isHere = (site) => site.node === node.node;
  const isOffline = !node.isReachable;
  const others = members.filter((other) => other !== node && other.isReachable);
  const facts = [
    node.address,
    node.is_coordinator && 'coordinator',
    node.is_leader && 'catalog leader',
    !isOffline && `up for ${formatNumber(Math.round(node.uptime_s / 60))} min`,
    !isOffline && node.round_trip_us > 0 && `round trip ${formatNumber(node.round_trip_us / 1000)} ms`,
    node.lag !== null && `lag ${formatCount(node.lag, 'entry', 'entries')}`,
    node.crashes > 0 && formatCount(node.crashes, 'crash', 'crashes'),
  ];
  return html`
    <div class="card" role="group" aria-label="Node ${node.node}">
      <h3>Node ${node.node} <span class=${isOffline ? 'bad' : 'good'}>${node.state}</span></h3>
      <p class="quiet">${facts.filter(Boolean).join(' · ')}</p>
      <p>Sites: ${formatList(sites.filter(isHere).map((site) => site.name)) || 'none'}</p>
      <${StopSafety} isOffline=${isOffline} isNeeded=${2 * others.length <= members.length}
        loss=${impactOfLoss(isHere, sites, replicas, groupMembers)} />
      <div class="row">
        <${Action} title="Drain"
          note="Moves this node's fragments to the other nodes. They remain available during the move."
          sql="DRAIN NODE ${node.node} WITH (wait = false)" />
        <${Action} title="Remove" note="Drains the node and permanently removes it from the cluster."
          sql="REMOVE NODE ${node.node} WITH (wait = false)" />
      </div>
    </div>`;
}

export default function Cluster() {
  const queries = [NODES, SITES, REPLICAS].map((sql) => useQuery(sql));
  // This query goes to the leader and can be slow during an outage, so it must not delay the other queries.
  const groups = useQuery(MEMBERS);
  const groupMembers = groups.data ?? [];
  const showNodes = (nodes, sites, replicas) => {
    if (!nodes.length) {
      return html`
        <p>This is a standalone server. Stopping it makes the database unavailable.</p>
        <p><code>atoll demo --nodes 3</code> starts a sample cluster.</p>`;
    }
    const [members, minority] = [memberNodes(nodes, sites), minorityFinding(nodes, sites)];
    if (minority) return html`<${Finding} ...${minority} />`;
    return html`<div class="cards">${members.map((node) => html`
      <${Node} key=${node.node} ...${{ node, members, sites, replicas, groupMembers }} />`)}</div>`;
  };
  const servers = queries[1].data?.filter((site) => !['embedded', 'quorum'].includes(site.engine)) ?? [];
  const showServers = (sites, replicas) => html`
    <div class="cards">${servers.map((site) => html`
      <div class="card">
        <h3>${site.name} <span class="quiet">${site.engine}</span></h3>
        <${StopSafety} isOffline=${isDown(site)}
          loss=${impactOfLoss((other) => other === site, sites, replicas, groupMembers)} />
      </div>`)}
    </div>`;
  const add = queries[0].data?.length > 0 && html`
    <${Action} title="Add a node" note="First start the new node with atoll serve --spare."
      field=${{ label: 'Address (host:port)' }} sql=${(address) => `ADD NODE ${literal(address)}`} />`;
  return html`
    <${Panel} title="Nodes" tools=${add} queries=${queries}>${showNodes}<//>
    ${servers.length > 0 && html`
      <${Panel} title="External databases" queries=${[...queries.slice(1), groups]}>${showServers}<//>`}`;
}
