// May I take this node away?

import { html } from '../vendor/preact.js';
import { Action, Listing, Panel, counted, figure, listed } from '../parts.js';
import { COPIES, MEMBERS, NODES, SITES, isDown, without } from '../placement.js';
import { literal, useQuery } from '../server.js';

function Verdict({ isAway, isNeeded, loss: { isHarmful, words } }) {
  const [level, title] = isAway ? [isHarmful ? 'bad' : 'warn', 'It is away: start it again'] : isHarmful || isNeeded ? ['bad', 'Do not stop it now'] : ['good', 'It may be stopped'];
  return html`<div class="finding ${level}"><h3>${title}</h3><p>${isNeeded && !isAway ? 'The other nodes would be no majority.' : words}</p></div>`;
}

function Node({ node, members, sites, copies, grouped }) {
  const isHere = (site) => site.node === node.node;
  const isAway = node.state !== 'alive';
  const others = members.filter((other) => other !== node && other.state === 'alive');
  const facts = [
    node.address,
    node.is_coordinator && 'coordinates',
    node.is_leader && 'leads the catalog',
    !isAway && `up for ${figure(Math.round(node.uptime_s / 60))} min`,
    !isAway && node.round_trip_us > 0 && `round trip ${figure(node.round_trip_us / 1000)} ms`,
    node.lag !== null && `lag ${counted(node.lag, 'entry', 'entries')}`,
    node.crashes > 0 && counted(node.crashes, 'crash', 'crashes'),
  ];
  return html`
    <div class="card" role="group" aria-label="Node ${node.node}">
      <h3>Node ${node.node} <span class=${isAway ? 'bad' : 'good'}>${node.state}</span></h3>
      <p class="quiet">${facts.filter(Boolean).join(' · ')}</p>
      <p>Sites: ${listed(sites.filter(isHere).map((site) => site.name)) || 'none'}</p>
      <${Verdict} isAway=${isAway} isNeeded=${2 * others.length <= members.length} loss=${without(isHere, sites, copies, grouped)} />
      <div class="row">
        <${Action} title="Drain" note="Moves its fragments to the other nodes, while they are used." sql="DRAIN NODE ${node.node} WITH (wait = false)" />
        <${Action} title="Remove" note="Drains it, and takes it out of the cluster for good." sql="REMOVE NODE ${node.node} WITH (wait = false)" />
      </div>
    </div>`;
}

export default function Cluster() {
  const queries = [NODES, SITES, COPIES].map((sql) => useQuery(sql));
  // This asks the node that leads, which may take long just when the others have something to say.
  const groups = useQuery(MEMBERS);
  const grouped = groups.data ?? [];
  const showNodes = (nodes, sites, copies) => {
    if (!nodes.length) return html`<p>This process is a database by itself: nothing answers without it. <code>atoll demo --nodes 3</code> shows a cluster.</p>`;
    // One that was stopped in order has left too, and still counts.
    const members = nodes.filter((node) => node.state !== 'left' || sites.some((site) => site.node === node.node));
    return html`<div class="cards">${members.map((node) => html`<${Node} key=${node.node} ...${{ node, members, sites, copies, grouped }} />`)}</div>`;
  };
  const servers = queries[1].data?.filter((site) => !['embedded', 'quorum'].includes(site.engine)) ?? [];
  const showServers = (sites, copies) => html`
    <div class="cards">${servers.map((site) => html`
      <div class="card">
        <h3>${site.name} <span class="quiet">${site.engine}</span></h3>
        <${Verdict} isAway=${isDown(site)} loss=${without((other) => other === site, sites, copies, grouped)} />
      </div>`)}
    </div>`;
  const add = queries[0].data?.length > 0 && html`
    <${Action} title="Add a node" note="It waits for that, started with atoll serve --spare." field=${{ label: 'Its host:port' }} sql=${(address) => `ADD NODE ${literal(address)}`} />`;
  return html`
    <${Panel} title="Nodes" tools=${add} queries=${queries}>${showNodes}<//>
    ${servers.length > 0 && html`<${Panel} title="Database servers" queries=${[...queries.slice(1), groups]}>${showServers}<//>`}
    ${grouped.length > 0 && html`<${Listing} title="Replica groups" of=${groups} />`}`;
}
