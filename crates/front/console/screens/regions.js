// The Regions screen: the nodes of each region, the round trips between regions, and what each table survives.

import { html } from '../vendor/preact.js';
import { formatNodes } from '../cluster.js';
import { Finding, Listing, Panel, distinct, formatCount, formatNumber } from '../parts.js';
import { useQuery } from '../server.js';

const REGIONS = 'SELECT * FROM atoll.regions ORDER BY region, to_region';

const TABLES = `SELECT table_name, kind, region, stored_in, survives, violation
FROM atoll.table_regions ORDER BY violation IS NULL, table_name, region`;

/** @param {{ row: object, cluster: import('../cluster.js').Cluster }} props `row` is one of the region's pairs. */
function Region({ row: { region, is_primary, voters }, cluster: { nodes, isCutOff } }) {
  const members = nodes.filter((node) => node.region === region);
  const missing = members.filter((node) => !node.isReachable);
  const [level, state] = !missing.length ? ['good', 'reachable']
    : missing.length < members.length ? ['warn', 'degraded'] : ['bad', 'unreachable'];
  const facts = [
    is_primary && 'primary region',
    members.some((node) => node.is_this) && 'this region',
    formatNodes(members),
    formatCount(voters, 'voter'),
  ];
  const isNeeded = !isCutOff && 2 * voters >= nodes.filter((node) => node.is_voter).length;
  return html`
    <div class="card" role="group" aria-label="Region ${region}">
      <h3>${region} <span class=${level}>${state}</span></h3>
      <p class="quiet">${facts.filter(Boolean).join(' · ')}</p>
      ${isNeeded && html`
        <${Finding} level="warn" title="The cluster does not survive the loss of this region"
          message="It has at least half of the voters. Add a node or a witness in another region." />`}
    </div>`;
}

/** @param {{ pairs: object[] }} props */
function RoundTrips({ pairs }) {
  const names = distinct(pairs, 'region');
  const cell = ({ round_trip_us: micros }) => html`
    <td class="number">${micros === null ? '–' : `${formatNumber(micros / 1000)} ms`}</td>`;
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr><th>round trip</th>${names.map((name) => html`<th class="number">${name}</th>`)}</tr></thead>
      <tbody>${names.map((name) => html`
        <tr><th scope="row">${name}</th>${pairs.filter((pair) => pair.region === name).map(cell)}</tr>`)}
      </tbody>
    </table></div>`;
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Regions({ cluster }) {
  const regions = useQuery(REGIONS);
  const hasRegions = regions.data?.length > 0;
  const tables = useQuery(hasRegions && !cluster.isCutOff && TABLES, { period: 5000 });
  const show = (pairs) => (!pairs.length ? html`
    <p>No node has a region. <code>atoll demo --regions</code> starts a sample cluster with three.</p>` : html`
    <div class="cards">${pairs.filter((pair) => pair.region === pair.to_region).map((row) => html`
      <${Region} key=${row.region} row=${row} cluster=${cluster} />`)}
    </div>
    <${RoundTrips} pairs=${pairs} />`);
  const cells = {
    stored_in: (table) => table.stored_in.join(', '),
    violation: (table) => html`<div class="long bad">${table.violation}</div>`,
  };
  return html`
    <${Panel} title="Regions" queries=${[regions]}>${show}<//>
    ${tables.sql && html`
      <${Listing} title="What each table survives" of=${tables} empty="No tables." cells=${cells} />`}`;
}
