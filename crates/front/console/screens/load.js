// Which fragments are hot? What is done about it here keeps the figures of the moment before, to be seen beside those that follow.

import { html, useRef, useState } from '../vendor/preact.js';
import { Action, Panel, figure, text } from '../parts.js';
import { NODES } from '../placement.js';
import { literal, name, useQuery } from '../server.js';

const TABLES = `SELECT table_name, sum(operations_per_second) AS rate FROM atoll.fragments
WHERE table_name NOT LIKE 'atoll.%' AND table_name NOT IN (SELECT name FROM atoll.topics WHERE broker IS NOT NULL) GROUP BY 1 ORDER BY 1`;

const fragmentsOf = (table) => `SELECT name, bounds, sites, rows, operations, operations_per_second AS rate, hot_keys::text AS hot_keys
FROM atoll.fragments WHERE table_name = ${literal(table)} ORDER BY length(name), name`;

/** Hot keys that are shown of a fragment. */
const KEYS = 3;

const tuple = (values) => `(${values.map(literal).join(', ')})`;
const hashOf = ({ bounds }) => bounds.match(/^FOR VALUES WITH \(modulus (\d+), remainder (\d+)\)$/)?.slice(1).map(Number);
const rangeOf = ({ bounds }) => bounds.match(/^FOR VALUES FROM (\(.*\)) TO (\(.*\))$/s)?.slice(1);
const saltedOf = ({ bounds }) => bounds.match(/^FOR KEY (\(.*\)) BUCKET \d+ OF \d+$/s)?.[1];

/** [{ key, operations }], each key a list of texts: as a number it might lose digits. */
function hotKeys({ hot_keys }) {
  const keys = JSON.parse(hot_keys ?? '[]', (_, value, context) => (typeof value === 'number' ? context.source : value));
  return keys.slice(0, KEYS).map(({ key, operations }) => ({ key: [key].flat().map(text), operations: Number(operations) }));
}

const isHidden = ({ bounds }) => bounds.includes('<insufficient privilege>');

function canMerge(a, b) {
  const [hashA, hashB, rangeA, rangeB] = [hashOf(a), hashOf(b), rangeOf(a), rangeOf(b)];
  if (hashA && hashB) return hashA[0] === hashB[0] && 2 * Math.abs(hashA[1] - hashB[1]) === hashA[0];
  return rangeA && rangeB && !isHidden(a) && (rangeA[1] === rangeB[0] || rangeB[1] === rangeA[0]);
}

function Actions({ table, fragment, all, onRun }) {
  const [of, salted] = [`OF ${name(table)}`, saltedOf(fragment)];
  const split = `SPLIT FRAGMENT ${name(fragment.name)} ${of}`;
  const at = rangeOf(fragment) && { label: 'At key (none: where the load is halved)', isOptional: true };
  const partners = all.filter((other) => canMerge(fragment, other)).map((other) => other.name);
  return html`
    <div class="row">
      ${(at || hashOf(fragment)) && html`
        <${Action} title="Split" note="Makes two fragments of it, while it is used." onRun=${onRun} field=${at}
          sql=${at ? (key) => (key ? `${split} AT ${tuple(key.split(' | '))}` : split) : split} />`}
      ${partners.length > 0 && html`
        <${Action} title="Merge" note="Makes one fragment of two, while they are used." onRun=${onRun} field=${{ label: 'With', options: partners }}
          sql=${(other) => `MERGE FRAGMENTS ${name(fragment.name)}, ${name(other)} ${of}`} />`}
      ${salted && !isHidden(fragment) && html`<${Action} title="Unsalt" note="Brings the rows of the key together again." onRun=${onRun} sql="ALTER TABLE ${name(table)} UNSALT KEY ${salted}" />`}
    </div>`;
}

/** `tools`: what the buttons need; without it there are none. */
function Loads({ fragments, tools }) {
  const total = fragments.reduce((sum, fragment) => sum + fragment.rate, 0);
  const hot = (fragment) => hotKeys(fragment).map(({ key, operations }) => html`
    <div class="row">
      <span>${key.join(' | ')} <span class="quiet">× ${figure(operations)}</span></span>
      ${tools && !saltedOf(fragment) && html`
        <${Action} title="Salt" note="Spreads the rows of this key over fragments of their own. A read of all of them asks each." onRun=${tools.onRun}
          field=${{ label: 'Buckets', options: [4, 2, 8, 16] }} sql=${(buckets) => `ALTER TABLE ${name(tools.table)} SALT KEY ${tuple(key)} INTO ${buckets} BUCKETS`} />`}
    </div>`);
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr>
        <th>fragment</th><th class="number">rows</th><th class="number">operations</th><th class="number">per second</th><th>share</th><th>hot keys</th>
        ${tools && html`<th aria-label="actions"></th>`}
      </tr></thead>
      <tbody>${fragments.map((fragment) => html`
        <tr key=${fragment.name}>
          <th scope="row">${fragment.name}<small>${fragment.bounds}</small><small>${fragment.sites.join(', ')}</small></th>
          ${[fragment.rows, fragment.operations, fragment.rate].map((n) => html`<td class="number">${figure(n)}</td>`)}
          <td class="share">${total > 0 && html`
            <div class="length" style=${{ width: `${(100 * fragment.rate) / total}%` }}></div><small>${Math.round((100 * fragment.rate) / total)} %</small>`}</td>
          <td><div class="stack">${hot(fragment)}</div></td>
          ${tools && html`<td><${Actions} fragment=${fragment} all=${fragments} ...${tools} /></td>`}
        </tr>`)}
      </tbody>
    </table></div>`;
}

export default function Load() {
  const [tables, nodes] = [TABLES, NODES].map((sql) => useQuery(sql));
  const [[chosen, choose], [before, setBefore], latest] = [useState(), useState(), useRef()];
  // The busiest at first, and it stays when another one gets busier.
  if (tables.data?.length && !tables.data.some((one) => one.table_name === chosen)) choose(tables.data.toSorted((a, b) => b.rate - a.rate)[0].table_name);
  const table = tables.data?.length ? chosen : undefined;
  const fragments = useQuery(table && fragmentsOf(table));
  latest.current = fragments.data;
  const onRun = (statement) => {
    const then = { table, statement, fragments: latest.current, at: new Date() };
    return () => setBefore(then);
  };
  const tools = table && html`
    <${Action} title="Split what is hot" note="Splits the fragments that take most of the load." sql="SPLIT HOT FRAGMENTS OF ${name(table)}" onRun=${onRun} showsRows />
    <${Action} title="Salt a key" note="Spreads the rows of one partition key over fragments of their own." onRun=${onRun} field=${{ label: 'Key (of two columns: a | b)' }}
      sql=${(key) => `ALTER TABLE ${name(table)} SALT KEY ${tuple(key.split(' | '))} INTO 4 BUCKETS`} />
    ${nodes.data?.length > 0 && html`<${Action} title="Rebalance" note="Moves fragments until all nodes have about as much." sql="REBALANCE WITH (wait = false)" onRun=${onRun} />`}
    <${Action} title="Reset counters" note="Operations and hot keys of all tables are counted anew." sql="RESET FRAGMENT STATISTICS" onRun=${onRun} />`;
  const show = () => (!table ? html`<p class="quiet">There are no tables yet. <a href="#query">Make one.</a></p>` : html`
    <label>Table <select value=${table} onInput=${(event) => choose(event.target.value)}>${tables.data.map((one) => html`
      <option value=${one.table_name}>${one.table_name}</option>`)}</select></label>
    <${Loads} fragments=${fragments.data} tools=${{ table, onRun }} />`);
  return html`
    <${Panel} title="Load now" tools=${tools} queries=${table ? [tables, fragments] : [tables]}>${show}<//>
    ${before?.fragments && before.table === table && html`
      <section aria-label="Load before">
        <div class="row"><h2>Load before, at ${before.at.toLocaleTimeString()}</h2><button onClick=${() => setBefore()}>Forget it</button></div>
        <pre>${before.statement}</pre>
        <${Loads} fragments=${before.fragments} />
      </section>`}`;
}
