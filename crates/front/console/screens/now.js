// The Overview screen: current problems with suggested fixes, and charts of recent activity.

import { html, useState } from '../vendor/preact.js';
import { findings, unreplicated } from '../findings.js';
import { Action, Panel, formatCount } from '../parts.js';
import { REPLICAS, MEMBERS, MOVES, NODES, SITES } from '../placement.js';
import { Line } from '../plot.js';
import { useQuery } from '../server.js';

const CONSUMERS = 'SELECT name, waiting, lag_seconds, rejected, last_error FROM atoll.consumers';
const VIEWS = 'SELECT name, last_error FROM atoll.materialized_views WHERE last_error IS NOT NULL';
const IN_DOUBT = 'SELECT site, gid, age_ms, decision FROM atoll.in_doubt';

const history = (span) => `SELECT began, statements / seconds AS statements, p95_ms, failed / seconds AS failed, lag_seconds
FROM atoll.history WHERE began > now() - interval '${span}' AND seconds >= 1 ORDER BY began`;

/** Charts of `atoll.history` columns. Each entry of `plots` is [title, unit, column]. */
export function History({ title, plots }) {
  const [span, setSpan] = useState('15 minutes');
  const query = useQuery(history(span), { period: span === '24 hours' ? 30000 : 5000 });
  const tools = html`
    <select aria-label="Time" onInput=${(event) => setSpan(event.target.value)}>
      ${['15 minutes', '2 hours', '24 hours'].map((option) => html`<option>${option}</option>`)}
    </select>`;
  const plot = (rows) => ([name, unit, column]) => html`<${Line} title=${name} unit=${unit} points=${rows.map((row) => [Date.parse(row.began), row[column]])} />`;
  return html`<${Panel} title=${title} tools=${tools} queries=${[query]}>${(rows) => html`<div class="cards">${plots.map(plot(rows))}</div>`}<//>`;
}

const Finding = ({ level, title, message, link, action }) => html`
  <div class="finding row ${level}">
    <div class="grow"><h3>${title}</h3><p>${message}</p></div>
    ${link && html`<a href="#${link[0]}">${link[1]}</a>`}${action && html`<${Action} ...${action} />`}
  </div>`;

export default function Overview() {
  const fastQueries = [NODES, SITES, REPLICAS].map((sql) => useQuery(sql));
  // These queries contact other nodes and sites and can be slow during an outage, so they must not delay the ones
  // above.
  const slowQueries = [MOVES, CONSUMERS, VIEWS, IN_DOUBT, MEMBERS].map((sql) => useQuery(sql, { period: 10000 }));
  const show = (nodes, sites, replicas, moves, consumers, views, inDoubt, members) => {
    const found = findings({ nodes, sites, replicas, moves, consumers, views, inDoubt, members });
    if (found.length) return found.map((finding) => html`<${Finding} ...${finding} />`);
    if ([...fastQueries, ...slowQueries].some((query) => query.error || !query.data)) return html`<p class="quiet">No problems found so far.</p>`;
    const message = `${formatCount(sites.length, 'site')}, none reported down. There are no lagging replicas, stuck consumers or in-doubt transactions.`;
    return html`<${Finding} level="good" title="No problems found" message=${message} />`;
  };
  const unreplicatedTables = unreplicated(fastQueries[1].data ?? [], fastQueries[2].data ?? []);
  const plots = [['Statements', 'per second', 'statements'], ['Latency (p95)', 'ms', 'p95_ms'], ['Errors', 'per second', 'failed'], ['Consumer lag', 's', 'lag_seconds']];
  return html`
    <${Panel} title="Findings" queries=${[...fastQueries, ...slowQueries.map((query) => ({ data: [], ...query }))]}>${show}<//>
    ${unreplicatedTables && html`<section><${Finding} ...${unreplicatedTables} /></section>`}
    <${History} title="This node" plots=${plots} />`;
}
