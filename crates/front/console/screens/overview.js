// The Overview screen: current problems with suggested fixes, each node's resources, and charts of recent activity.

import { html } from '../vendor/preact.js';
import { MOVES, usePlacement } from '../copies.js';
import { BLOCKED, REPOSITORIES, findings, unreplicated } from '../findings.js';
import { History, LAG, STATEMENT_PLOTS, inUnit } from '../history.js';
import { Finding, Panel, formatCount, size } from '../parts.js';
import { useQuery } from '../server.js';
import { STANDBY, describeStandby, isStandby } from '../standby.js';

const RESOURCES = 'SELECT * FROM atoll.node_resources';

/** These queries contact other nodes and sites, and can be slow during an outage. The findings do not wait for them. */
const REMOTE = {
  moves: MOVES,
  consumers: 'SELECT name, waiting, lag_seconds, rejected, last_error FROM atoll.consumers',
  views: 'SELECT name, last_error FROM atoll.materialized_views WHERE last_error IS NOT NULL',
  feeds: 'SELECT name, last_error FROM atoll.changefeeds WHERE last_error IS NOT NULL',
  isSuperuser: "SELECT 1 WHERE current_setting('is_superuser')::bool",
  repositories: REPOSITORIES,
  archives: 'SELECT repository, error FROM atoll.change_log WHERE error IS NOT NULL',
  // Other findings cover the jobs of single objects and archiving. A few failures are normal during a restart.
  jobs: `SELECT DISTINCT kind, last_error FROM atoll.jobs WHERE last_error IS NOT NULL
AND (panics > 0 OR failures >= 20 AND (kind = 'cron' OR object IS NULL AND kind <> 'archiving'))`,
  expiry: "SELECT object, last_error FROM atoll.jobs WHERE kind = 'expiry' AND failures >= 3",
  violations: 'SELECT table_name, violation FROM atoll.table_regions WHERE violation IS NOT NULL',
  damage: `SELECT found_at, node, site, fragment, state, detail FROM atoll.damage
WHERE state <> 'repaired' OR found_at > now() - interval '1 day' ORDER BY found_at DESC LIMIT 10`,
  inDoubt: 'SELECT site, gid, age_ms, decision FROM atoll.in_doubt',
  blocked: BLOCKED,
  standby: STANDBY,
};

/** @type {import('../history.js').Plot[]} */
const PLOTS = [
  ...STATEMENT_PLOTS,
  { title: 'CPU', column: 'cpu', format: inUnit('%') },
  { title: 'Memory', column: 'memory', format: size },
  LAG,
];

/** @type {(label: string, share: number) => object} */
const gauge = (label, share) => html`<td>${label}<meter value=${share} low="0.8" high="0.95" optimum="0" /></td>`;

/** @param {object} usage A row of `atoll.node_resources`. */
function Usage(usage) {
  const { cpu_percent: cpu, memory_bytes: memory, disk_free_bytes: free, disk_total_bytes: disk } = usage;
  const [total, unknown] = [usage.memory_total_bytes, html`<td class="quiet">–</td>`];
  return html`
    <td>${usage.version}<small>started ${new Date(usage.started).toLocaleString()}</small></td>
    ${cpu === null ? unknown : gauge(`${cpu} % of ${formatCount(usage.cpus, 'core')}`, cpu / 100)}
    ${memory ? gauge(`${size(memory)} of ${size(total)}`, memory / total) : unknown}
    ${disk ? gauge(`${size(disk - free)} of ${size(disk)}`, 1 - free / disk) : unknown}
    ${usage.data_bytes === null ? unknown : html`<td>${size(usage.data_bytes)}</td>`}`;
}

/** @param {{ nodes: object[], resources: object }} props */
function NodeTable({ nodes, resources }) {
  const row = ({ node, address, state, is_this, is_coordinator, isReachable }) => {
    const usage = isReachable && !resources.error && resources.data?.find((one) => one.node === node);
    return html`
      <tr>
        <th scope="row">${node ? `Node ${node}` : 'Standalone'}${is_this && ' (this)'}<small>${address}</small></th>
        <td class=${isReachable ? 'good' : 'bad'}>
          ${state}<small>${isReachable && is_coordinator && 'coordinator'}</small>
        </td>
        ${usage ? html`<${Usage} ...${usage} />` : html`<td colspan="5" class="quiet">No report.</td>`}
      </tr>`;
  };
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr>${['node', 'state', 'version', 'CPU', 'memory', 'disk used', 'data'].map((name) => html`
        <th>${name}</th>`)}</tr></thead>
      <tbody>${(nodes.length ? nodes : [{ node: null, state: 'alive', isReachable: true }]).map(row)}</tbody>
    </table></div>`;
}

/** @type {(views: import('../findings.js').Views) => import('../parts.js').FindingProps} */
function allClear({ sites, repositories, standby }) {
  const latest = Math.max(...(repositories ?? []).map((repository) => Date.parse(repository.last_backup_at) || 0));
  const backups = repositories ? `The latest backup is from ${new Date(latest).toLocaleString()}.`
    : 'Backups, damage and background jobs were not checked, because only superusers can see them.';
  const message = `${formatCount(sites.length, 'site')}, none reported down.
    There are no lagging replicas, stuck consumers, blocked sessions or in-doubt transactions.
    ${isStandby(standby) ? '' : backups}`;
  return { level: 'good', title: repositories ? 'No problems found' : 'No problems that this role can see', message };
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Overview({ cluster }) {
  const [placement, resources] = [usePlacement(cluster), useQuery(RESOURCES, { period: 5000 })];
  // Without a majority these queries would fail, and count as errors of clients.
  const isNeeded = (sql) => !cluster.isCutOff && (sql !== REMOTE.violations || cluster.nodes.some((one) => one.region));
  const remote = Object.values(REMOTE).map((sql) => useQuery(isNeeded(sql) && sql, { period: 10000 }));
  const checks = [resources, ...placement.queries, ...remote.filter((query) => query.sql)];
  const rows = Object.fromEntries(Object.keys(REMOTE).map((key, at) => [key, remote[at].data ?? []]));
  const isComplete = checks.every((query) => query.data && !query.error);
  const repositories = rows.isSuperuser.length ? remote.find(({ sql }) => sql === REPOSITORIES).data : undefined;
  const views = { ...cluster, ...rows, placement, repositories, resources: resources.data ?? [] };
  const found = findings(views);
  const singleCopies = !cluster.isCutOff && unreplicated(cluster.sites, placement.replicas);
  const role = describeStandby(rows.standby);
  const show = () => html`
    ${role && html`<${Finding} ...${role} />`}
    ${found.map((finding) => html`<${Finding} ...${finding} />`)}
    ${!found.length && isComplete && !cluster.outage && html`<${Finding} ...${allClear(views)} />`}
    ${singleCopies && html`<${Finding} ...${singleCopies} />`}
    ${!isComplete && html`<p class="quiet">Some checks have not completed.</p>`}`;
  // During an outage, the shell shows the only finding that is certain.
  const isShown = !cluster.outage || (found.length > 0 && !cluster.queries[0].error);
  return html`
    ${isShown && html`
      <${Panel} title="Findings" queries=${checks.map((query) => ({ data: [], ...query }))}>${show}<//>`}
    <${Panel} title=${cluster.nodes.length ? 'Nodes' : 'Server'}
      queries=${[cluster.nodeQuery, { sql: RESOURCES, data: [] }]}>${() => html`
      <${NodeTable} nodes=${cluster.nodes} resources=${resources} />`}
    <//>
    <${History} title="Activity" cluster=${cluster} plots=${PLOTS} />`;
}
