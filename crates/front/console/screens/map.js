// The Map screen: the replicas of each table on each site, and fragment moves.

import { html, useState } from '../vendor/preact.js';
import { rowCount, useTableNames } from '../catalog.js';
import { Action, Listing, Panel, Select, formatCount, formatNumber, confirmStatement, size } from '../parts.js';
import { MOVES, SITES, isDown } from '../placement.js';
import { literal, name, useQuery } from '../server.js';

const TABLES = `SELECT name, fragmentation, rows, bytes FROM atoll.tables
WHERE name NOT LIKE 'atoll.%' AND name NOT IN (SELECT name FROM atoll.topics WHERE broker IS NOT NULL) ORDER BY name`;

const REPLICAS = `SELECT r.fragment_id, r.table_name, fragment, r.site, state, bounds, rows, bytes, reads, writes
FROM atoll.replicas r JOIN atoll.fragments f ON f.fragment_id = r.fragment_id
JOIN atoll.replica_uses u ON u.fragment_id = r.fragment_id AND u.site = r.site ORDER BY r.fragment_id`;

const idOf = (replica) => `${replica.fragment_id} ${replica.site}`;
const fragmentOf = (of, table) => `FRAGMENT ${name(of.fragment)} OF ${table.sql}`;

/** Returns a function that computes a replica's statements per second between the last two results. */
function statementRates({ at, before }) {
  const earlier = new Map(before.data?.map((replica) => [idOf(replica), replica.reads + replica.writes]));
  return (replica) => (1000 * (replica.reads + replica.writes - earlier.get(idOf(replica)))) / (at - before.at);
}

/** @param {{ replica: object, site: object, load: number, isFound: boolean, sites: object[], table: object }} props */
function Replica({ replica, site, load, isFound, sites, table }) {
  const state = isDown(site) ? 'down' : replica.state;
  const isFree = (other) => !table.replicas.some((one) => one.fragment === replica.fragment && one.site === other.name);
  const targets = sites.filter((other) => isFree(other) && !isDown(other));
  const leavesGroup = (to) =>
    site.engine === 'quorum' && sites.some((one) => one.name === to && one.engine !== 'quorum');
  const move = () => confirmStatement({
    title: `Move ${replica.fragment}`,
    note: `${replica.bounds}. The table remains available during the move. Co-located fragments move with it.`,
    field: { label: 'To site', options: targets.map((other) => other.name) },
    warn: (to) => leavesGroup(to) && `The group ${site.name} replicates this fragment. ${to} would keep a single copy.`,
    database: table.database,
    sql: (to) => to && `MOVE ${fragmentOf(replica, table)} FROM ${name(site.name)} TO ${name(to)} WITH (wait = false)`,
  });
  const contents =
    state === 'serving' ? `${formatCount(replica.rows, 'row')} · ${size(replica.bytes)}` : 'size unknown';
  return html`
    <button class="replica ${state} ${isFound ? 'found' : ''}" title=${replica.bounds} onClick=${move}>
      ${replica.fragment}${state !== 'serving' && ` (${state})`}
      <small>${contents}</small>
      <small>${formatCount(replica.reads, 'read')} · ${formatCount(replica.writes, 'write')}${load > 0
        && ` · ${formatNumber(load)}/s`}</small>
    </button>`;
}

function Grid({ tables, sites, replicas, found, resolve }) {
  const [byTable, load] = [Map.groupBy(replicas.data, (replica) => replica.table_name), statementRates(replicas)];
  const cell = (table, site) =>
    byTable.get(table.name)?.filter((replica) => replica.site === site.name).map((replica) => html`
    <${Replica} key=${idOf(replica)} replica=${replica} site=${site} sites=${sites} load=${load(replica)}
      table=${{ ...resolve(table.name), replicas: byTable.get(table.name) }}
      isFound=${found.table === table.name && found.fragment === replica.fragment} />`);
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr><th>table</th>${sites.map((site) => html`
        <th class=${isDown(site) ? 'bad' : ''}>${site.name}${isDown(site)
          && ' (down)'}<small>${site.engine}${site.node !== null && `, node ${site.node}`}</small></th>`)}
      </tr></thead>
      <tbody>${tables.map((table) => html`
        <tr key=${table.name}>
          <th scope="row">${table.name}<small>${table.fragmentation === 'none'
            ? 'not fragmented' : table.fragmentation}</small>
            <small>${rowCount(table, byTable.get(table.name) ?? [], sites)}</small>
          </th>
          ${sites.map((site) => html`<td><div class="row">${cell(table, site)}</div></td>`)}
        </tr>`)}
      </tbody>
    </table></div>
    ${replicas.truncated && html`
      <p class="warn">Only the first ${formatNumber(replicas.data.length)} replicas are shown.</p>`}`;
}

export default function Placement() {
  const [tables, sites, replicas, moves] = [TABLES, SITES, REPLICAS, MOVES].map((sql) => useQuery(sql));
  const [[selected, setSelected], [key, setKey]] = [useState(), useState('')];
  const table = selected ?? tables.data?.[0]?.name;
  const resolve = useTableNames();
  const locate = () => `SELECT atoll.locate(${[table, ...key.split(' | ')].map(literal).join(', ')}) AS fragment`;
  const located = useQuery(table && key && locate(), { period: 0, database: table && resolve(table).database });
  const fragment = located.data?.[0].fragment;
  const locatedSites = () => replicas.data.filter((replica) =>
    replica.table_name === table && replica.fragment === fragment).map((replica) => replica.site).join(', ');
  const tools = html`
    ${sites.data?.some((site) => site.node !== null) && html`
      <${Action} title="Rebalance" note="Moves fragments to distribute them evenly across the nodes."
        sql="REBALANCE WITH (wait = false)" />`}
    <${Action} title="Verify" note="Checks that the replicas of each fragment match. No data is changed."
      sql="VERIFY ALL" showsRows />`;
  const show = () => (!tables.data.length ? html`
    <p class="quiet">There are no tables yet. <a href="#query">Create one.</a></p>` : html`
    <div class="row">
      <${Select} label="Table" value=${table} options=${tables.data.map((one) => one.name)} onSelect=${setSelected} />
      <label>Key <input type="search" placeholder="multi-column: a | b" value=${key}
        onInput=${(event) => setKey(event.target.value)} /></label>
      <p role="status">${located.error?.message ?? (located.data && (fragment
        ? `belongs to ${fragment}, on ${locatedSites()}` : 'No row has this key.'))}</p>
    </div>
    <${Grid} tables=${tables.data} sites=${sites.data} replicas=${replicas} found=${{ table, fragment }}
      resolve=${resolve} />
    <p class="quiet">Click a replica to move it. Read and write counts cover only statements run on this node.</p>
    <p class="quiet">Row counts and sizes are estimates, and can be half a minute old.</p>`);
  const isFinished = (move) => ['done', 'cancelled'].includes(move.state);
  const progress = (move) => (isFinished(move) ? formatNumber(move.rows_done) : html`
    <progress max=${move.rows_estimated} value=${move.rows_done} /> ${formatNumber(move.rows_done)}`);
  const cancel = (move) => !isFinished(move) && move.source && html`
    <${Action} title="Cancel" database=${resolve(move.table_name).database}
      sql="CANCEL MOVE OF ${fragmentOf(move, resolve(move.table_name))}" />`;
  return html`
    <${Panel} title="Tables by site" tools=${tools}
      queries=${[tables, sites, replicas, ...(located.data ? [located] : [])]}>${show}<//>
    <${Listing} title="Moves" of=${moves} empty="No recent moves." cells=${{ rows_done: progress }}
      action=${cancel} />`;
}
