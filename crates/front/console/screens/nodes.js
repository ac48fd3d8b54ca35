// The Nodes screen: nodes and external databases, and the impact of stopping each. It gives no advice during an outage.

import { html } from '../vendor/preact.js';
import { hasMajority, isDown } from '../cluster.js';
import { impactOfLoss, usePlacement } from '../copies.js';
import { Action, Finding, Panel, formatCount, formatNumber, formatList } from '../parts.js';
import { literal } from '../server.js';

/** @typedef {import('../cluster.js').Cluster} Cluster */
/** @typedef {import('../copies.js').Placement} Placement */

/** @param {{ isOffline: boolean, isNeeded?: boolean, loss: { isHarmful?: boolean, message: string } }} props */
function StopSafety({ isOffline, isNeeded, loss: { isHarmful, message } }) {
  const finding = (level, title, text = message) => html`<${Finding} level=${level} title=${title} message=${text} />`;
  if (isOffline) return finding(isHarmful ? 'bad' : 'warn', 'Offline: restart it or check its network');
  if (isNeeded) return finding('bad', 'Not safe to stop', 'The remaining nodes would not form a majority.');
  return isHarmful ? finding('bad', 'Not safe to stop') : finding('good', 'Safe to stop');
}

/** @param {{ node: object, cluster: Cluster, placement: Placement | false }} props */
function Node({ node, cluster: { nodes, sites }, placement }) {
  const isHere = (site) => site.node === node.node;
  const isOffline = !node.isReachable;
  const facts = [
    node.address,
    node.region && `region ${node.region}`,
    node.is_witness && 'witness',
    node.zone && `zone ${node.zone}`,
    !isOffline && node.is_coordinator && 'coordinator',
    !isOffline && node.is_leader && 'catalog leader',
    !isOffline && `up for ${formatNumber(Math.round(node.uptime_s / 60))} min`,
    !isOffline && node.round_trip_us > 0 && `round trip ${formatNumber(node.round_trip_us / 1000)} ms`,
    node.lag !== null && `lag ${formatCount(node.lag, 'entry', 'entries')}`,
    node.crashes > 0 && formatCount(node.crashes, 'crash', 'crashes'),
  ];
  return html`
    <div class="card" role="group" aria-label="Node ${node.node}">
      <h3>Node ${node.node} <span class=${isOffline ? 'bad' : 'good'}>${node.state}</span></h3>
      <p class="quiet">${facts.filter(Boolean).join(' · ')}</p>
      ${sites.some(isHere) && html`<p>Sites: ${formatList(sites.filter(isHere).map((site) => site.name))}</p>`}
      ${placement && html`
        <${StopSafety} isOffline=${isOffline} isNeeded=${!hasMajority(nodes, (other) => other === node)}
          loss=${impactOfLoss(isHere, sites, placement)} />
        <div class="row">
          <${Action} title="Drain"
            note="Moves this node's fragments to the other nodes. They remain available during the move."
            sql="DRAIN NODE ${node.node} WITH (wait = false)" />
          <${Action} title="Remove" note="Drains the node and permanently removes it from the cluster."
            sql="REMOVE NODE ${node.node} WITH (wait = false)" />
        </div>`}
    </div>`;
}

/** @param {{ cluster: Cluster }} props */
export default function Nodes({ cluster }) {
  const { nodes, sites, isCutOff } = cluster;
  const placement = usePlacement(cluster);
  const canAdvise = !isCutOff && placement.queries.every((query) => query.data && !query.error);
  const showNodes = () => (!nodes.length ? html`
    <p>This is a standalone server. Stopping it makes the database unavailable.</p>
    <p><code>atoll demo --nodes 3</code> starts a sample cluster.</p>` : html`
    <div class="cards">${nodes.map((node) => html`
      <${Node} key=${node.node} node=${node} cluster=${cluster} placement=${canAdvise && placement} />`)}
    </div>`);
  const servers = sites.filter((site) => !['embedded', 'quorum'].includes(site.engine));
  const showServers = () => html`
    <div class="cards">${servers.map((site) => html`
      <div class="card">
        <h3>${site.name} <span class="quiet">${site.engine}</span></h3>
        <${StopSafety} isOffline=${isDown(site)} loss=${impactOfLoss((other) => other === site, sites, placement)} />
      </div>`)}
    </div>`;
  const add = nodes.length > 0 && canAdvise && html`
    <${Action} title="Add a node" note="First start the new node with atoll serve --spare."
      field=${{ label: 'Address (host:port)' }} sql=${(address) => `ADD NODE ${literal(address)}`} />`;
  return html`
    <${Panel} title="Nodes" tools=${add} queries=${[cluster.nodeQuery]}>${showNodes}<//>
    ${servers.length > 0 && !isCutOff && html`
      <${Panel} title="External databases" queries=${placement.queries}>${showServers}<//>`}`;
}
