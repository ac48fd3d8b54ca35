// The Load screen: operations and hot keys per fragment. Each action saves the current statistics, so that the load
// before and after the change can be compared.

import { html, useRef, useState } from '../vendor/preact.js';
import { useTableNames } from '../catalog.js';
import { Omitted } from '../cluster.js';
import { Action, Bar, Panel, Select, distinct, formatEstimate, formatNumber, text } from '../parts.js';
import { literal, name, useQuery } from '../server.js';

const TABLES = `SELECT table_name, sum(operations_per_second) AS rate, sum(operations) AS operations
FROM atoll.fragments
WHERE table_name NOT LIKE 'atoll.%' AND table_name NOT IN (SELECT name FROM atoll.topics WHERE broker IS NOT NULL)
GROUP BY 1 ORDER BY 1`;

const fragmentsOf = (table) =>
  `SELECT name, bounds, sites, rows, operations, operations_per_second AS rate, hot_keys::text AS hot_keys
FROM atoll.fragments WHERE table_name = ${literal(table)} ORDER BY length(name), name`;

/** Maximum number of hot keys shown per fragment. */
const MAX_HOT_KEYS = 3;

const tuple = (values) => `(${values.map(literal).join(', ')})`;
const hashOf = ({ bounds }) =>
  bounds.match(/^FOR VALUES WITH \(modulus (\d+), remainder (\d+)\)$/)?.slice(1).map(Number);
const rangeOf = ({ bounds }) => bounds.match(/^FOR VALUES FROM (\(.*\)) TO (\(.*\))$/s)?.slice(1);
const saltedOf = ({ bounds }) => bounds.match(/^FOR KEY (\(.*\)) BUCKET \d+ OF \d+$/s)?.[1];

/** Returns [{ key, operations }]. Each key is a list of strings, because JavaScript numbers could lose digits. */
function hotKeys({ hot_keys }) {
  const keys = JSON.parse(hot_keys ?? '[]', (_, value, context) =>
    (typeof value === 'number' ? context.source : value));
  // A key that was used once is not hot. This also omits the hidden row IDs of inserted rows.
  return keys.filter(({ operations }) => operations > 1).slice(0, MAX_HOT_KEYS).map(({ key, operations }) =>
    ({ key: [key].flat().map(text), operations: Number(operations) }));
}

const isHidden = ({ bounds }) => bounds.includes('<insufficient privilege>');

function canMerge(a, b) {
  const [hashA, hashB, rangeA, rangeB] = [hashOf(a), hashOf(b), rangeOf(a), rangeOf(b)];
  if (hashA && hashB) return hashA[0] === hashB[0] && 2 * Math.abs(hashA[1] - hashB[1]) === hashA[0];
  return rangeA && rangeB && !isHidden(a) && (rangeA[1] === rangeB[0] || rangeB[1] === rangeA[0]);
}

function Actions({ target, fragment, all, onRun }) {
  const [of, salted] = [`OF ${target.sql}`, saltedOf(fragment)];
  const split = `SPLIT FRAGMENT ${name(fragment.name)} ${of}`;
  const at = rangeOf(fragment) && { label: 'Split key (default: the key that halves the load)', isOptional: true };
  const partners = all.filter((other) => canMerge(fragment, other)).map((other) => other.name);
  return html`
    <div class="row nowrap">
      ${(at || hashOf(fragment)) && html`
        <${Action} title="Split" note="Splits the fragment in two. It remains available during the split."
          database=${target.database} onRun=${onRun} field=${at}
          sql=${at ? (key) => (key ? `${split} AT ${tuple(key.split(' | '))}` : split) : split} />`}
      ${partners.length > 0 && html`
        <${Action} title="Merge" note="Merges two fragments into one. They remain available during the merge."
          database=${target.database} onRun=${onRun} field=${{ label: 'With', options: partners }}
          sql=${(other) => `MERGE FRAGMENTS ${name(fragment.name)}, ${name(other)} ${of}`} />`}
      ${salted && !isHidden(fragment) && html`<${Action} title="Unsalt" note="Merges the buckets of this key again."
          database=${target.database} onRun=${onRun} sql="ALTER TABLE ${target.sql} UNSALT KEY ${salted}" />`}
    </div>`;
}

/**
 * The table of fragments and their load. `tools` holds the props of the action buttons, which are hidden without it.
 */
function LoadTable({ fragments, tools }) {
  const total = fragments.reduce((sum, fragment) => sum + fragment.rate, 0);
  const hot = (fragment) => hotKeys(fragment).map(({ key, operations }) => html`
    <div class="row">
      <span>${key.join(' | ')} <span class="quiet">× ${formatNumber(operations)}</span></span>
      ${tools && !saltedOf(fragment) && html`
        <${Action} title="Salt"
          note="Spreads the rows of this key over dedicated fragments. Reading all of its rows queries every bucket."
          database=${tools.target.database} onRun=${tools.onRun}
          field=${{ label: 'Buckets', options: [4, 2, 8, 16] }}
            sql=${(buckets) => `ALTER TABLE ${tools.target.sql} SALT KEY ${tuple(key)} INTO ${buckets} BUCKETS`} />`}
    </div>`);
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr>
        <th>fragment</th><th class="number">rows</th><th class="number">operations</th>
        <th class="number">per second</th><th>share</th><th>hot keys</th>
        ${tools && html`<th aria-label="actions"></th>`}
      </tr></thead>
      <tbody>${fragments.map((fragment) => html`
        <tr key=${fragment.name}>
          <th scope="row">${fragment.name}<small>${fragment.bounds}</small><small>${fragment.sites.join(', ')}
            </small></th>
          <td class="number">${formatEstimate(fragment.rows)}</td>
          ${[fragment.operations, fragment.rate].map((n) => html`<td class="number">${formatNumber(n)}</td>`)}
          <td class="share">${total > 0 && html`
            <${Bar} share=${fragment.rate / total} />
            <small>${Math.round((100 * fragment.rate) / total)} %</small>`}</td>
          <td><div class="stack">${hot(fragment)}</div></td>
          ${tools && html`<td><${Actions} fragment=${fragment} all=${fragments} ...${tools} /></td>`}
        </tr>`)}
      </tbody>
    </table></div>`;
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Load({ cluster }) {
  const tables = useQuery(TABLES);
  const [[selected, setSelected], [before, setBefore], latest] = [useState(), useState(), useRef()];
  // Select the busiest table initially, and keep the selection when another table becomes busier.
  if (tables.data?.length && !tables.data.some((one) => one.table_name === selected)) {
    setSelected(tables.data.toSorted((a, b) => b.rate - a.rate || b.operations - a.operations)[0].table_name);
  }
  const table = tables.data?.length ? selected : undefined;
  const target = useTableNames()(table ?? '');
  const fragments = useQuery(table && fragmentsOf(table));
  latest.current = fragments.data;
  const onRun = (statement) => {
    const snapshot = { table, statement, fragments: latest.current, at: new Date() };
    return () => setBefore(snapshot);
  };
  const tools = table && html`
    <${Action} title="Split hot fragments" note="Splits the fragments that receive most of the load."
      sql="SPLIT HOT FRAGMENTS OF ${target.sql}"
          database=${target.database} onRun=${onRun} showsRows />
    <${Action} title="Salt a key" note="Spreads the rows of one partition key over dedicated fragments."
          database=${target.database} onRun=${onRun} field=${{ label: 'Key (multi-column: a | b)' }}
      sql=${(key) => `ALTER TABLE ${target.sql} SALT KEY ${tuple(key.split(' | '))} INTO 4 BUCKETS`} />
    ${cluster.nodes.length > 0 && html`
      <${Action} title="Rebalance" note="Moves fragments to distribute them evenly across the nodes."
        sql="REBALANCE WITH (wait = false)"
          database=${target.database} onRun=${onRun} />`}
    <${Action} title="Reset counters" note="Resets the operation counts and hot keys of all tables."
      sql="RESET FRAGMENT STATISTICS"
          database=${target.database} onRun=${onRun} />`;
  const show = () => (!table ? html`
    <p class="quiet">There are no tables yet. <a href="#query">Create one.</a></p>` : html`
    <${Select} label="Table" value=${table} options=${distinct(tables.data, 'table_name')} onSelect=${setSelected} />
    <${LoadTable} fragments=${fragments.data} tools=${{ target, onRun }} />`);
  return html`
    <${Omitted} cluster=${cluster} what="operations" />
    <${Panel} title="Current load" tools=${tools} queries=${table ? [tables, fragments] : [tables]}>${show}<//>
    ${before?.fragments && before.table === table && html`
      <section aria-label="Previous load">
        <div class="row"><h2>Previous load, at ${before.at.toLocaleTimeString()}</h2><button
          onClick=${() => setBefore()}>Dismiss</button></div>
        <pre>${before.statement}</pre>
        <${LoadTable} fragments=${before.fragments} />
      </section>`}`;
}
