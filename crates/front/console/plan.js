// Draws the result of EXPLAIN (FORMAT JSON): the tree of operators, and the fragments that each site reads.

import { html } from './vendor/preact.js';
import { Bar, formatCount, formatNumber, size } from './parts.js';

/** @type {(node: object) => object[]} */
const allNodes = (node) => [node, ...(node.Plans ?? []).flatMap(allNodes)];

/** @type {(node: object) => number | undefined} */
const rowsOf = (node) => node['Actual Rows'] ?? node['Plan Rows'];

/** @param {{ node: object, maxRows: number }} props */
function Operator({ node, maxRows }) {
  const [, title, details] = node.Detail.match(/^(.*?)(?:: (.*))?$/s);
  const figures = [
    'Actual Rows' in node && formatCount(node['Actual Rows'], 'row'),
    'Plan Rows' in node && `${formatCount(node['Plan Rows'], 'row')} estimated`,
  ];
  return html`
    <li>
      <div class="operator">
        <div class="grow"><strong>${title}</strong>${details && html`<small><code>${details}</code></small>`}</div>
        <div class="figures">
          ${rowsOf(node) !== undefined && html`<${Bar} share=${rowsOf(node) / maxRows} />`}
          <small>${figures.filter(Boolean).join(' · ')}</small>
        </div>
      </div>
      ${node.Plans?.length > 0 && html`
        <ul>${node.Plans.map((input) => html`<${Operator} node=${input} maxRows=${maxRows} />`)}</ul>`}
    </li>`;
}

/** @param {{ root: object }} props */
export function Tree({ root }) {
  const maxRows = Math.max(1, ...allNodes(root).map((node) => rowsOf(node) ?? 0));
  return html`
    <div class="scroll tall" tabindex="0"><ul class="plan"><${Operator} node=${root} maxRows=${maxRows} /></ul></div>`;
}

/** @param {{ plan: object }} props The only element of the array that EXPLAIN returns. */
export function Plan({ plan }) {
  const maxShippedRows = Math.max(1, ...plan.Sites.map((site) => site['Shipped Rows'] ?? 0));
  return html`
    ${'Execution Time' in plan && html`<p>Executed in ${formatNumber(plan['Execution Time'])} ms.</p>`}
    <${Tree} root=${plan.Plan} />
    ${plan.Fragments.map((table) => html`
      <p><strong>${table.Table}</strong>: ${table.Kept.length} of ${formatCount(table.Of, 'fragment')}
        ${table.Kept.length < table.Of && table['Reduced By'].length > 0 && html`
          <span class="quiet">; the others are pruned by <code>${table['Reduced By'].join(' AND ')}</code></span>`}
      </p>`)}
    ${plan.Sites.length > 0 && html`
      <div class="cards">${plan.Sites.map((site) => html`
        <div class="card">
          <h3>Site ${site.Site}</h3>
          <p>reads ${site.Fragments.join(', ')}</p>
          ${'Shipped Rows' in site && html`
            <${Bar} share=${site['Shipped Rows'] / maxShippedRows} />
            <p>ships ${formatCount(site['Shipped Rows'], 'row')}, ${size(site['Shipped Bytes'])}</p>`}
          ${site.Statements.map((statement) => html`<pre>${statement}</pre>`)}
        </div>`)}
      </div>`}`;
}
