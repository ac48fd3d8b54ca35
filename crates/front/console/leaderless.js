// The panels for leaderless tables: the synchronization of their replicas, lost updates and tombstones.

import { html } from './vendor/preact.js';
import { Finding, Listing, Panel, Rows, distinct, formatCount, formatList } from './parts.js';
import { useQuery } from './server.js';

/** Unreachable and lagging replicas sort first. */
const REPLICAS = `SELECT table_name, fragment, site, role, reachable, in_sync, received_rows, clock::text AS clock
FROM atoll.leaderless_copies ORDER BY reachable, in_sync, table_name, length(fragment), fragment, site`;

/** Values are cast to text, because JavaScript numbers could lose digits. */
const LOST = `SELECT table_name, key::text AS key, operation, lost::text AS lost, kept::text AS kept, site, written_at
FROM atoll.lost_updates ORDER BY noticed_at DESC LIMIT 200`;

const TOMBSTONES = `SELECT table_name, fragment, site, tombstones, array_to_string(waits_for, ', ') AS waits_for
FROM atoll.tombstones WHERE tombstones > 0 ORDER BY tombstones DESC LIMIT 200`;

/** @param {{ replicas: object[] }} props */
function SyncStatus({ replicas }) {
  const unreachable = replicas.filter((replica) => !replica.reachable);
  const behind = replicas.filter((replica) => replica.reachable && !replica.in_sync);
  const sites = (some) => formatList(distinct(some, 'site'));
  return html`
    ${unreachable.length > 0 && html`
      <${Finding} level="bad" title="${formatCount(unreachable.length, 'replica')} cannot be reached"
        message="On ${sites(unreachable)}. These sites may still accept writes, which are merged later." />`}
    ${behind.length > 0 && html`
      <${Finding} level="warn" title="${formatCount(behind.length, 'replica is', 'replicas are')} missing writes"
        message="On ${sites(behind)}. A brief lag is normal while a table is being written." />`}
    ${unreachable.length + behind.length === 0 && html`
      <${Finding} level="good" title="All replicas are in sync"
        message="${formatCount(replicas.length, 'replica has', 'replicas have')} received all writes." />`}`;
}

export function Leaderless() {
  const [replicas, lost, tombstones] = [REPLICAS, LOST, TOMBSTONES].map((sql) => useQuery(sql));
  const yesNo = (column) => (replica) => html`
    <span class=${replica[column] ? 'good' : 'bad'}>${replica[column] ? 'yes' : 'no'}</span>`;
  const show = (all) => (!all.length ? html`
    <p class="quiet">No table has <code>replication = 'leaderless'</code>.</p>` : html`
    <${SyncStatus} replicas=${all} />
    <details><summary>All replicas</summary><${Rows} of=${replicas}
      cells=${{ reachable: yesNo('reachable'), in_sync: yesNo('in_sync') }} /></details>`);
  return html`
    <${Panel} title="Leaderless replicas" queries=${[replicas]}>${show}<//>
    ${replicas.data?.length > 0 && html`
      <${Listing} title="Lost updates" of=${lost} empty="No write was discarded in a conflict." />
      <${Listing} title="Tombstones awaiting removal" of=${tombstones} empty="No tombstones." />`}`;
}
