// Where do my rows live?

import { html, useState } from '../vendor/preact.js';
import { Action, Listing, Panel, counted, figure, propose, size } from '../parts.js';
import { MOVES, SITES, isDown } from '../placement.js';
import { literal, name, useQuery } from '../server.js';

const TABLES = `SELECT name, fragmentation, rows, bytes FROM atoll.tables
WHERE name NOT LIKE 'atoll.%' AND name NOT IN (SELECT name FROM atoll.topics WHERE broker IS NOT NULL) ORDER BY name`;

const COPIES = `SELECT r.fragment_id, r.table_name, fragment, r.site, state, bounds, rows, bytes, reads, writes
FROM atoll.replicas r JOIN atoll.fragments f ON f.fragment_id = r.fragment_id
JOIN atoll.replica_uses u ON u.fragment_id = r.fragment_id AND u.site = r.site ORDER BY r.fragment_id`;

const idOf = (copy) => `${copy.fragment_id} ${copy.site}`;
const fragmentOf = (of) => `FRAGMENT ${name(of.fragment)} OF ${name(of.table_name)}`;

/** A function that tells how many statements a second have used a copy between the last two answers. */
function loads({ at, before }) {
  const earlier = new Map(before.data?.map((copy) => [idOf(copy), copy.reads + copy.writes]));
  return (copy) => (1000 * (copy.reads + copy.writes - earlier.get(idOf(copy)))) / (at - before.at);
}

function Copy({ copy, site, load, isFound, sites }) {
  const state = isDown(site) ? 'down' : copy.state;
  const move = () => propose({
    title: `Move ${copy.fragment}`,
    note: `${copy.bounds}. The table is read and written meanwhile; what is co-located with it moves along.`,
    field: { label: 'To site', options: sites.filter((other) => other !== site && !isDown(other)).map((other) => other.name) },
    sql: (to) => `MOVE ${fragmentOf(copy)} FROM ${name(site.name)} TO ${name(to)} WITH (wait = false)`,
  });
  return html`
    <button class="copy ${state} ${isFound ? 'found' : ''}" title=${copy.bounds} onClick=${move}>
      ${copy.fragment}${state !== 'serving' && ` (${state})`}
      <small>${counted(copy.rows, 'row')} · ${size(copy.bytes)}</small>
      <small>${counted(copy.reads, 'read')} · ${counted(copy.writes, 'write')}${load > 0 && ` · ${figure(load)}/s`}</small>
    </button>`;
}

function Grid({ tables, sites, copies, found }) {
  const [byTable, load] = [Map.groupBy(copies.data, (copy) => copy.table_name), loads(copies)];
  const cell = (table, site) => byTable.get(table.name)?.filter((copy) => copy.site === site.name).map((copy) => html`
    <${Copy} key=${idOf(copy)} copy=${copy} site=${site} sites=${sites} load=${load(copy)} isFound=${found.table === table.name && found.fragment === copy.fragment} />`);
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr><th>table</th>${sites.map((site) => html`
        <th class=${isDown(site) ? 'bad' : ''}>${site.name}${isDown(site) && ' (down)'}<small>${site.engine}${site.node !== null && `, node ${site.node}`}</small></th>`)}
      </tr></thead>
      <tbody>${tables.map((table) => html`
        <tr key=${table.name}>
          <th scope="row">${table.name}<small>${table.fragmentation === 'none' ? 'in one piece' : table.fragmentation}</small><small>${counted(table.rows, 'row')}</small></th>
          ${sites.map((site) => html`<td><div class="row">${cell(table, site)}</div></td>`)}
        </tr>`)}
      </tbody>
    </table></div>
    ${copies.truncated && html`<p class="warn">Only the first ${figure(copies.data.length)} copies are shown.</p>`}`;
}

export default function Placement() {
  const [tables, sites, copies, moves] = [TABLES, SITES, COPIES, MOVES].map((sql) => useQuery(sql));
  const [[chosen, choose], [key, setKey]] = [useState(), useState('')];
  const table = chosen ?? tables.data?.[0]?.name;
  const located = useQuery(table && key && `SELECT atoll.locate(${[table, ...key.split(' | ')].map(literal).join(', ')}) AS fragment`, { period: 0 });
  const fragment = located.data?.[0].fragment;
  const where = () => copies.data.filter((copy) => copy.table_name === table && copy.fragment === fragment).map((copy) => copy.site).join(', ');
  const tools = html`
    ${sites.data?.some((site) => site.node !== null) && html`
      <${Action} title="Rebalance" note="Moves fragments until all nodes have about as much." sql="REBALANCE WITH (wait = false)" />`}
    <${Action} title="Verify" note="Compares all copies with each other, and changes nothing." sql="VERIFY ALL" showsRows />`;
  const show = () => (!tables.data.length ? html`<p class="quiet">There are no tables yet. <a href="#query">Make one.</a></p>` : html`
    <div class="row">
      <label>Table <select value=${table} onInput=${(event) => choose(event.target.value)}>${tables.data.map((one) => html`<option value=${one.name}>${one.name}</option>`)}</select></label>
      <label>Key <input type="search" placeholder="of two columns: a | b" value=${key} onInput=${(event) => setKey(event.target.value)} /></label>
      <p role="status">${located.error?.message ?? (located.data && (fragment ? `belongs to ${fragment}, at ${where()}` : 'No row has this key.'))}</p>
    </div>
    <${Grid} tables=${tables.data} sites=${sites.data} copies=${copies} found=${{ table, fragment }} />
    <p class="quiet">Choose a copy to move it. Reads and writes are the statements that this node has run.</p>`);
  const isOver = (move) => ['done', 'cancelled'].includes(move.state);
  const progress = (move) => (isOver(move) ? figure(move.rows_done) : html`<progress max=${move.rows_estimated} value=${move.rows_done} /> ${figure(move.rows_done)}`);
  const cancel = (move) => !isOver(move) && move.source && html`<${Action} title="Cancel" sql="CANCEL MOVE OF ${fragmentOf(move)}" />`;
  return html`
    <${Panel} title="Tables by sites" tools=${tools} queries=${[tables, sites, copies, ...(located.data ? [located] : [])]}>${show}<//>
    <${Listing} title="Moves" of=${moves} empty="Nothing has moved of late." cells=${{ rows_done: progress }} action=${cancel} />`;
}
