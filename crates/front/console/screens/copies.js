// Do leaderless copies agree, and what was lost?

import { html } from '../vendor/preact.js';
import { Listing, Panel, Rows, counted, listed } from '../parts.js';
import { useQuery } from '../server.js';

/** Those that need a look come first. */
const COPIES = `SELECT table_name, fragment, site, role, reachable, in_sync, received_rows, clock::text AS clock
FROM atoll.leaderless_copies ORDER BY reachable, in_sync, table_name, length(fragment), fragment, site`;

/** Values as texts: as numbers they might lose digits. */
const LOST = `SELECT table_name, key::text AS key, operation, lost::text AS lost, kept::text AS kept, site, written_at
FROM atoll.lost_updates ORDER BY noticed_at DESC LIMIT 200`;

const TOMBSTONES = `SELECT table_name, fragment, site, tombstones, array_to_string(waits_for, ', ') AS waits_for
FROM atoll.tombstones WHERE tombstones > 0 ORDER BY tombstones DESC LIMIT 200`;

function Verdict({ copies }) {
  const [away, behind] = [copies.filter((copy) => !copy.reachable), copies.filter((copy) => copy.reachable && !copy.in_sync)];
  const sites = (some) => listed([...new Set(some.map((copy) => copy.site))]);
  const finding = (level, title, words) => html`<div class="finding ${level}"><h3>${title}</h3><p>${words}</p></div>`;
  return html`
    ${away.length > 0 && finding('bad', `${counted(away.length, 'copy', 'copies')} cannot be reached`, `At ${sites(away)}. They may be taking writes, which are merged when they are back.`)}
    ${behind.length > 0 && finding('warn', `${counted(behind.length, 'copy lacks', 'copies lack')} writes`, `At ${sites(behind)}. While a table is written, that is so for moments.`)}
    ${away.length + behind.length === 0 && finding('good', 'All copies agree', `${counted(copies.length, 'copy has', 'copies have')} all that was written.`)}`;
}

export default function Copies() {
  const [copies, lost, tombstones] = [COPIES, LOST, TOMBSTONES].map((sql) => useQuery(sql));
  const yes = (column) => (copy) => html`<span class=${copy[column] ? 'good' : 'bad'}>${copy[column] ? 'yes' : 'no'}</span>`;
  const show = (all) => (!all.length ? html`<p class="quiet">No table has <code>replication = 'leaderless'</code>.</p>` : html`
    <${Verdict} copies=${all} />
    <details><summary>Each copy</summary><${Rows} of=${copies} cells=${{ reachable: yes('reachable'), in_sync: yes('in_sync') }} /></details>`);
  return html`
    <${Panel} title="Leaderless copies" queries=${[copies]}>${show}<//>
    ${copies.data?.length > 0 && html`
      <${Listing} title="Lost updates" of=${lost} empty="No write was discarded for another." />
      <${Listing} title="Deletions that are not forgotten yet" of=${tombstones} empty="There are none." />`}`;
}
