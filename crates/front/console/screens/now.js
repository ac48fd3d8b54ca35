// Is everything all right, and if not, what do I do?

import { html, useState } from '../vendor/preact.js';
import { findings, unreplicated } from '../findings.js';
import { Action, Panel, counted } from '../parts.js';
import { COPIES, MEMBERS, MOVES, NODES, SITES } from '../placement.js';
import { Line } from '../plot.js';
import { useQuery } from '../server.js';

const CONSUMERS = 'SELECT name, waiting, lag_seconds, rejected, last_error FROM atoll.consumers';
const VIEWS = 'SELECT name, last_error FROM atoll.materialized_views WHERE last_error IS NOT NULL';
const DOUBTS = 'SELECT site, gid, age_ms, decision FROM atoll.in_doubt';

const history = (span) => `SELECT began, statements / seconds AS statements, p95_ms, failed / seconds AS failed, lag_seconds
FROM atoll.history WHERE began > now() - interval '${span}' AND seconds >= 1 ORDER BY began`;

/** Plots of columns of the history: [title, unit, column]. */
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

const Finding = ({ level, title, words, link, action }) => html`
  <div class="finding row ${level}">
    <div class="grow"><h3>${title}</h3><p>${words}</p></div>
    ${link && html`<a href="#${link[0]}">${link[1]}</a>`}${action && html`<${Action} ...${action} />`}
  </div>`;

export default function Now() {
  const often = [NODES, SITES, COPIES].map((sql) => useQuery(sql));
  // These ask other nodes and sites, which may take long just when the first ones have something to say.
  const rarely = [MOVES, CONSUMERS, VIEWS, DOUBTS, MEMBERS].map((sql) => useQuery(sql, { period: 10000 }));
  const show = (nodes, sites, copies, moves, consumers, views, doubts, members) => {
    const found = findings({ nodes, sites, copies, moves, consumers, views, doubts, members });
    if (found.length) return found.map((finding) => html`<${Finding} ...${finding} />`);
    if ([...often, ...rarely].some((query) => query.error || !query.data)) return html`<p class="quiet">Nothing found so far.</p>`;
    const words = `${counted(sites.length, 'site')}, none of them known to be down. No copy is behind, no consumer stuck, no transaction in doubt.`;
    return html`<${Finding} level="good" title="Everything is all right" words=${words} />`;
  };
  const single = unreplicated(often[1].data ?? [], often[2].data ?? []);
  const plots = [['Statements', 'a second', 'statements'], ['95 % take at most', 'ms', 'p95_ms'], ['Errors', 'a second', 'failed'], ['Events wait', 's', 'lag_seconds']];
  return html`
    <${Panel} title="Findings" queries=${[...often, ...rarely.map((query) => ({ data: [], ...query }))]}>${show}<//>
    ${single && html`<section><${Finding} ...${single} /></section>`}
    <${History} title="At this node" plots=${plots} />`;
}
