// Draws the result of EXPLAIN (FORMAT JSON): the tree of operators, and the fragments that each site reads.

import { html } from './vendor/preact.js';
import { Bar, formatCount, formatNumber, size } from './parts.js';

/** @type {(node: object) => object[]} */
const allNodes = (node) => [node, ...(node.Plans ?? []).flatMap(allNodes)];

/** The properties that an operator shows below its title. */
const DETAILS =
  ['Index Cond', 'Hash Cond', 'Join Filter', 'Filter', 'Group Key', 'Sort Key', 'Site', 'Remote SQL', 'Executor'];

/** The factor by which an estimate must be off to be marked. */
const MIN_MISESTIMATE = 10;

/** @type {(node: object) => number} EXPLAIN reports the time of one loop. */
const totalTime = (node) => (node['Actual Total Time'] ?? 0) * (node['Actual Loops'] ?? 1);

/** @type {(node: object) => number} Inputs that run in parallel can take longer together than their parent. */
const ownTime = (node) =>
  Math.max(0, (node.Plans ?? []).reduce((time, input) => time - totalTime(input), totalTime(node)));

/** @type {(node: object) => number | undefined} */
const rowsOf = (node) => node['Actual Rows'] ?? node['Plan Rows'];

/** @param {{ node: object, shareOf: (node: object) => number }} props `shareOf` gives the length of the bar, or NaN. */
function Operator({ node, shareOf }) {
  const { 'Actual Rows': actual, 'Plan Rows': estimate, 'Actual Loops': loops } = node;
  const isMisestimated = loops > 0 && Math.max(actual, estimate) > MIN_MISESTIMATE * (Math.min(actual, estimate) || 1);
  const figures = loops === 0 ? ['never executed'] : [
    'Actual Total Time' in node && `${formatNumber(ownTime(node))} ms`,
    actual !== undefined && `${formatCount(actual, 'row')}${loops > 1 ? ` × ${formatNumber(loops)}` : ''}`,
    estimate !== undefined && `${formatCount(estimate, 'row')} estimated`,
  ];
  return html`
    <li>
      <div class="operator">
        <div class="grow">
          <strong>${node['Subplan Name'] && `${node['Subplan Name']}: `}${node.Detail}</strong>
          ${DETAILS.filter((key) => key in node).map((key) => html`
            <small>${key}: <code>${[node[key]].flat().join(', ')}</code></small>`)}
        </div>
        <div class="figures">
          ${shareOf(node) >= 0 && html`<${Bar} share=${shareOf(node)} />`}
          <small class=${isMisestimated ? 'warn' : ''}>${figures.filter(Boolean).join(' · ')}</small>
        </div>
      </div>
      ${node.Plans?.length > 0 && html`
        <ul>${node.Plans.map((input) => html`<${Operator} node=${input} shareOf=${shareOf} />`)}</ul>`}
    </li>`;
}

/** @param {{ root: object }} props The bars show each operator's own time if it was measured, or else its rows. */
export function Tree({ root }) {
  const measure = 'Actual Total Time' in root ? ownTime : rowsOf;
  const longest = Math.max(...allNodes(root).map((node) => measure(node) ?? 0));
  return html`
    <div class="scroll tall" tabindex="0">
      <ul class="plan"><${Operator} node=${root} shareOf=${(node) => measure(node) / longest} /></ul>
    </div>`;
}

/** @param {{ plan: object }} props The only element of the array that EXPLAIN returns. */
export function Plan({ plan }) {
  const maxShippedRows = Math.max(1, ...plan.Sites.map((site) => site['Shipped Rows'] ?? 0));
  return html`
    ${'Execution Time' in plan && html`<p>Executed in ${formatNumber(plan['Execution Time'])} ms.
      ${' '}An operator's time does not include its inputs.</p>`}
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
