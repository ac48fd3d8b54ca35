// The Placement screen: the copies of each table on each site, and fragment moves. The members of a replica group
// appear instead of the group, so that a failed node is visible in every table that it stores.

import { html, useState } from '../vendor/preact.js';
import { SIZED_TABLES, formatFragmentation, isInternal, useTableNames } from '../catalog.js';
import { isDown } from '../cluster.js';
import { CopyStatus, MOVES, isAvailable, usePlacement } from '../copies.js';
import {
  Action, Checkbox, Filter, Listing, Panel, Select,
  confirmStatement, distinct, formatCount, formatNumber, matches, size,
} from '../parts.js';
import { literal, name, useQuery } from '../server.js';

const TABLES = `SELECT name, fragmentation, fragments, rows, is_partial FROM ${SIZED_TABLES}
WHERE name NOT IN (SELECT name FROM atoll.topics WHERE broker IS NOT NULL) ORDER BY name`;

const USAGE = `SELECT fragment_id, site, bounds, rows, bytes, reads, writes
FROM atoll.fragments JOIN atoll.replica_uses USING (fragment_id)`;

/** The states of a copy that needs the user's attention. */
const FAILED_STATES = ['down', 'unreachable', 'lost', 'stuck', 'no quorum'];

/** Number of fragments from which a table's copies are drawn without their figures. */
const MIN_COMPACT_FRAGMENTS = 5;

const idOf = (replica) => `${replica.fragment_id} ${replica.site}`;
const fragmentOf = (of, table) => `FRAGMENT ${name(of.fragment)} OF ${table.sql}`;

/** Returns a function that computes a replica's statements per second between the last two results. */
function statementRates({ at, before }) {
  const earlier = new Map(before.data?.map((replica) => [idOf(replica), replica.reads + replica.writes]));
  return (replica) => (1000 * (replica.reads + replica.writes - earlier.get(idOf(replica)))) / (at - before.at);
}

/** @type {(of: { rows: number, is_partial?: boolean }) => string} The views report zero for an unknown size too. */
const rowCount = ({ rows, is_partial }) =>
  (rows > 0 ? `${is_partial ? 'at least ' : ''}${formatCount(rows, 'row')}` : 'no rows reported');

/** @param {{ copy: object, load: number, isFound: boolean, sites: object[], table: object }} props */
function Copy({ copy, load, isFound, sites, table }) {
  const { fragment, site, state, bounds = '', bytes, reads = 0, writes = 0 } = copy;
  const isFree = (other) => !table.copies.some((one) => one.fragment === fragment && one.site === other.name);
  const isGroup = (named) => sites.some((one) => one.name === named && one.engine === 'quorum');
  const move = () => confirmStatement({
    title: `Move ${fragment} from ${site}`,
    note: `${bounds}. The table remains available during the move. Co-located fragments move with it.`,
    field: { label: 'To site', options: sites.filter((one) => isFree(one) && !isDown(one)).map((one) => one.name) },
    warn: (to) => isGroup(site) && !isGroup(to)
      && `The group ${site} replicates this fragment. ${to} would keep a single copy.`,
    database: table.database,
    sql: (to) => to && `MOVE ${fragmentOf(copy, table)} FROM ${name(site)} TO ${name(to)} WITH (wait = false)`,
  });
  const label = `${fragment}${state === 'serving' ? '' : ` (${state})`}`;
  const isFollower = site !== copy.holder && !copy.isLeader;
  const rate = load > 0 ? ` · ${formatNumber(load)}/s` : '';
  const facts = state !== 'serving' ? [] : [
    `${rowCount(copy)}${bytes > 0 ? ` · ${size(bytes)}` : ''}`,
    isFollower ? `follower in ${site}` : `${formatCount(reads, 'read')} · ${formatCount(writes, 'write')}${rate}`,
  ];
  const kind = FAILED_STATES.includes(state) ? 'failed' : state !== 'serving' ? 'pending' : isFollower && 'follower';
  const isCompact = table.fragments >= MIN_COMPACT_FRAGMENTS;
  return html`
    <button class="replica ${kind || ''} ${isFound ? 'found' : ''}" aria-label=${isCompact ? label : undefined}
      title=${[label, bounds, ...facts].join('\n')} onClick=${move}>
      ${isCompact ? fragment.replace(/^.*_(?=\d+$)/, '') : [label, facts.map((fact) => html`<small>${fact}</small>`)]}
    </button>`;
}

function Grid({ tables, cluster: { sites, isCutOff }, placement, usage, found, resolve }) {
  const [byId, load] = [new Map(usage.data.map((row) => [idOf(row), row])), statementRates(usage)];
  const rows = tables.map((table) => {
    const copies = placement.copiesOf(table.name).map((copy) => ({ ...byId.get(idOf(copy)), ...copy }));
    return { ...table, ...resolve(table.name), copies };
  });
  const holders = new Set(rows.flatMap(({ copies }) => distinct(copies, 'holder')));
  const columns = sites.filter((site) => site.engine !== 'quorum' || holders.has(site.name));
  const cell = (table, site) => table.copies.filter((copy) => copy.holder === site.name).map((copy) => html`
    <${Copy} key=${idOf(copy)} copy=${copy} sites=${sites} load=${load(copy)} table=${table}
      isFound=${found.table === table.name && found.fragment === copy.fragment} />`);
  return html`
    <div class="scroll tall" tabindex="0"><table>
      <thead><tr><th>table</th>${columns.map((site) => html`
        <th class=${isDown(site) ? 'bad' : ''}>${site.name}${isDown(site) && (isCutOff ? ' (unreachable)' : ' (down)')}
          <small>${site.engine}${site.node !== null && `, node ${site.node}`}</small></th>`)}
      </tr></thead>
      <tbody>${rows.map((table) => html`
        <tr key=${table.name}>
          <th scope="row">${table.name}<small>${formatFragmentation(table)}</small>
            <small>${isAvailable(table.copies) ? rowCount(table) : 'size unknown'}</small>
            <small><${CopyStatus} table=${table.name} placement=${placement} isCutOff=${isCutOff} /></small>
          </th>
          ${columns.map((site) => html`<td><div class="row">${cell(table, site)}</div></td>`)}
        </tr>`)}
      </tbody>
    </table></div>
    ${placement.queries[0].truncated && html`
      <p class="warn">Only the first ${formatNumber(placement.replicas.length)} replicas are shown.</p>`}`;
}

const LEGEND = html`
  <div class="row quiet">
    <span class="replica">serving or leader</span><span class="replica follower">follower</span>
    <span class="replica pending">catching up or unknown</span><span class="replica failed">unavailable</span>
    Click a copy to move it.
  </div>
  <p class="quiet">Sizes are estimates, and can be half a minute old. Reads and writes are those of this node.</p>`;

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Placement({ cluster }) {
  const [tables, usage, moves] = [TABLES, USAGE, MOVES].map((sql) => useQuery(sql));
  const placement = usePlacement(cluster);
  const [[filter, setFilter], [showsInternal, setShowsInternal]] = [useState(''), useState(false)];
  const listed = tables.data?.filter((one) => showsInternal || !isInternal(one.name)) ?? [];
  const [[selected, setSelected], [key, setKey]] = [useState(), useState('')];
  const table = selected ?? listed[0]?.name;
  const resolve = useTableNames();
  const locate = () => `SELECT atoll.locate(${[table, ...key.split(' | ')].map(literal).join(', ')}) AS fragment`;
  const located = useQuery(table && key && locate(), { period: 0, database: table && resolve(table).database });
  const fragment = located.data?.[0].fragment;
  const locatedSites = () =>
    placement.copiesOf(table).filter((copy) => copy.fragment === fragment).map((copy) => copy.holder).join(', ');
  const tools = html`
    <${Filter} value=${filter} onInput=${setFilter} />
    <${Checkbox} label="Internal tables" value=${showsInternal} onChange=${setShowsInternal} />
    ${cluster.nodes.length > 0 && html`
      <${Action} title="Rebalance" note="Moves fragments to distribute them evenly across the nodes."
        sql="REBALANCE WITH (wait = false)" />`}
    <${Action} title="Verify" note="Checks that the replicas of each fragment match. No data is changed."
      sql="VERIFY ALL" showsRows />`;
  const show = () => (!listed.length ? html`
    <p class="quiet">There are no tables yet. <a href="#query">Create one.</a></p>` : html`
    <div class="row">
      <${Select} label="Table" value=${table} options=${listed.map((one) => one.name)} onSelect=${setSelected} />
      <label>Key <input type="search" placeholder="multi-column: a | b" value=${key}
        onInput=${(event) => setKey(event.target.value)} /></label>
      <p role="status">${located.error?.message ?? (located.data && (fragment
        ? `belongs to ${fragment}, on ${locatedSites()}` : 'No row has this key.'))}</p>
    </div>
    ${cluster.isCutOff && html`
      <p class="warn">Without a majority, this node lists only some replicas of the fragments that it cannot use.</p>`}
    <${Grid} tables=${listed.filter((one) => matches(one.name, filter))} found=${{ table, fragment }}
      ...${{ cluster, placement, usage, resolve }} />
    ${LEGEND}`);
  const isFinished = (move) => ['done', 'cancelled'].includes(move.state);
  const progress = (move) => (isFinished(move) ? formatNumber(move.rows_done) : html`
    <progress max=${move.rows_estimated} value=${move.rows_done} /> ${formatNumber(move.rows_done)}`);
  const cancel = (move) => !isFinished(move) && move.source && html`
    <${Action} title="Cancel" database=${resolve(move.table_name).database}
      sql="CANCEL MOVE OF ${fragmentOf(move, resolve(move.table_name))}" />`;
  return html`
    <${Panel} title="Tables by site" tools=${tools}
      queries=${[tables, usage, ...placement.queries, ...(located.data ? [located] : [])]}>${show}<//>
    ${!cluster.isCutOff && html`
      <${Listing} title="Moves" of=${moves} empty="No recent moves." cells=${{ rows_done: progress }}
        action=${cancel} />`}`;
}
