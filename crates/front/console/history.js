// Charts of the recent activity of all nodes. A period for which no node has data is a gap, not zero.

import { html, useState } from './vendor/preact.js';
import { formatNodes } from './cluster.js';
import { Panel, Select, formatNumber } from './parts.js';
import { Line } from './plot.js';
import { useQuery } from './server.js';

/**
 * @typedef {{ title: string, column: string, isTotal?: boolean, allowsLogarithm?: boolean,
 *   format?: (value: number) => string }} Plot
 */

/** The seconds per point for each time span. */
const STEPS = { '15 minutes': 10, '1 hour': 30, '6 hours': 300, '24 hours': 600 };

/** @type {(unit: string) => (value: number) => string} */
export const inUnit = (unit) => (value) => `${formatNumber(value)} ${unit}`;

/** @type {(millis: number) => string} */
const formatMillis = (millis) => (millis >= 1000 ? inUnit('s')(millis / 1000) : inUnit('ms')(millis));

/** @type {Plot} */
export const LAG = { title: 'Consumer lag', column: 'lag', isTotal: true, format: inUnit('s') };

/** @type {Plot[]} */
export const STATEMENT_PLOTS = [
  { title: 'Statements per second', column: 'statements', isTotal: true },
  { title: 'Latency (p95)', column: 'p95', allowsLogarithm: true, format: formatMillis },
  { title: 'Errors per second', column: 'failed', isTotal: true },
];

/** @param {string} span */
const history = (span) => `SELECT node, floor(extract(epoch FROM began) / ${STEPS[span]})::int AS step,
  sum(statements) / sum(seconds) AS statements, sum(failed) / sum(seconds) AS failed, max(p95_ms) AS p95,
  max(lag_seconds) AS lag, max(cpu_percent) AS cpu, max(memory_bytes) AS memory
FROM atoll.cluster_history WHERE began > now() - interval '${span}' AND seconds >= 1 GROUP BY 1, 2 ORDER BY 2 DESC`;

/** @type {(rows: object[], seconds: number, plot: Plot) => import('./plot.js').Series[]} */
function series(rows, seconds, { column, isTotal }) {
  const steps = Array.from({ length: rows[0]?.step - rows.at(-1)?.step + 1 }, (_, at) => rows.at(-1).step + at);
  const groups = Map.groupBy(rows.toSorted((a, b) => a.node - b.node), (row) => !isTotal && row.node);
  return [...groups].map(([node, own]) => {
    const byStep = Map.groupBy(own.filter((row) => row[column] !== null), (row) => row.step);
    const sum = (step) => byStep.get(step)?.reduce((total, row) => total + row[column], 0) ?? null;
    return { name: node && `node ${node}`, points: steps.map((step) => [1000 * seconds * step, sum(step)]) };
  });
}

/** @param {{ title: string, plots: Plot[], cluster: import('./cluster.js').Cluster, onPick?: Function }} props */
export function History({ title, plots, cluster, onPick }) {
  const [span, setSpan] = useState('15 minutes');
  const query = useQuery(history(span), { period: 5000 });
  const tools = html`<${Select} label="Last" value=${span} options=${Object.keys(STEPS)} onSelect=${setSpan} />`;
  const pick = onPick && ((time) => onPick(time, 1000 * STEPS[span]));
  const silent = cluster.nodes.filter(({ node }) => !query.data?.some((row) => row.node === node));
  const show = (rows) => html`
    ${silent.length > 0 && html`
      <p class="warn">The charts do not include ${formatNodes(silent)}, not even for earlier times.</p>`}
    <div class="plots">
      ${plots.map((plot) => html`<${Line} ...${plot} onPick=${pick} series=${series(rows, STEPS[span], plot)} />`)}
    </div>`;
  return html`<${Panel} title=${title} tools=${tools} queries=${[query]}>${show}<//>`;
}
