// The dialog that changes a table's layout. The statement always names the number of replicas, so that the warnings
// describe the layout that the server builds.

import { html } from './vendor/preact.js';
import { isDown } from './cluster.js';
import { Select, formatCount } from './parts.js';
import { literal, name } from './server.js';

/** @typedef {{ key: string, fragments: number, replicas: number, replication: string, sites: string[] }} Layout */

const [SAME_KEY, NO_KEY] = ['(unchanged)', '(not fragmented)'];

/** @type {(table: string, from: Layout, to: Layout) => string | null} Returns null if nothing changes. */
function statement(table, from, to) {
  const differs = (option) => String(from[option]) !== String(to[option]);
  if (!Object.keys(to).some(differs)) return null;
  const options = [
    to.key !== NO_KEY && (differs('fragments') || differs('key')) && `fragments = ${Number(to.fragments)}`,
    `replicas = ${Number(to.replicas)}`,
    differs('replication') && `replication = ${literal(to.replication)}`,
    to.sites.length > 0 && `sites = ${literal(to.sites.map(name).join(', '))}`,
    'wait = false',
  ];
  const partitioning = `PARTITION BY ${to.key === NO_KEY ? 'NONE' : `HASH (${name(to.key)})`} WITH`;
  return `ALTER TABLE ${table} ${differs('key') ? partitioning : 'SET'} (${options.filter(Boolean).join(', ')})`;
}

/** @type {(from: Layout, to: Layout, sites: object[]) => string} */
function risks(from, to, sites) {
  const chosen = sites.filter((site) => to.sites.includes(site.name));
  const servers = new Set(chosen.map((site) => (site.engine === 'embedded' ? site.node : site.name)));
  const isRewritten = ['key', 'fragments', 'replication'].some((option) => String(from[option]) !== String(to[option]));
  const becomes = (replication) => to.replication === replication && from.replication !== replication;
  const copies = Number(to.replicas) === 1 ? 'a single copy' : formatCount(Number(to.replicas), 'copy', 'copies');
  return [
    to.replicas < from.replicas && `Each row will have ${copies} instead of ${from.replicas}.`,
    chosen.length > servers.size && to.replicas > servers.size && 'Some copies will share a server and fail together.',
    to.replicas > 1 && to.replication === 'all' && (becomes('all') || from.replicas === 1)
      && "Writes will fail while a replica is down, unless the table has on_replica_down = 'catch_up'.",
    becomes('leaderless') && 'Concurrent writes to a leaderless table can overwrite each other.',
    isRewritten && [from, to].some((one) => one.replication === 'leaderless') && 'Writers may wait for the whole copy.',
  ].filter(Boolean).join(' ');
}

/**
 * @param {object} table A row of the list of tables.
 * @param {string[]} columns
 * @param {object[]} allSites
 * @returns {import('./parts.js').Proposal}
 */
export function changeLayout(table, columns, allSites) {
  const from =
    { key: SAME_KEY, fragments: table.fragments, replicas: table.copies, replication: table.replication, sites: [] };
  const sites = allSites.filter((site) => site.engine !== 'quorum');
  const Inputs = ({ value, setValue }) => {
    const set = (option) => (chosen) => setValue({ ...value, [option]: chosen });
    const count = (label, option) => html`
      <label>${label}
        <input type="number" min="1" required value=${value[option]}
          onInput=${(event) => set(option)(event.target.value)} />
      </label>`;
    const toggle = (site) => ({ target }) =>
      set('sites')(target.checked ? [...value.sites, site] : value.sites.filter((other) => other !== site));
    return html`
      <div class="fields">
        <${Select} label="Hash key" value=${value.key} options=${[SAME_KEY, NO_KEY, ...columns]}
          onSelect=${set('key')} />
        ${value.key !== NO_KEY && count('Fragments', 'fragments')}
      </div>
      <div class="fields">
        <${Select} label="Replication" value=${value.replication} options=${['all', 'quorum', 'leaderless']}
          onSelect=${set('replication')} />
        ${count('Replicas', 'replicas')}
      </div>
      <fieldset class="row">
        <legend>Sites (select none to let Atoll choose)</legend>
        ${sites.map((site) => html`
          <label>
            <input type="checkbox" disabled=${isDown(site)} onChange=${toggle(site.name)} />
            ${site.name}${isDown(site) && ' (down)'}
          </label>`)}
      </fieldset>`;
  };
  return {
    title: 'Change layout',
    note: `The rows of ${table.name} are copied in the background. Until that ends, both layouts take up space.`,
    database: table.database,
    form: { value: from, Inputs },
    sql: (to) => statement(table.sql, from, to),
    warn: (to) => risks(from, to, sites),
  };
}
