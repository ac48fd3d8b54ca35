// What does the data say, and what does that cost? A statement runs once for each time that the user asks for it.

import { html, useRef, useState } from '../vendor/preact.js';
import { Action, Failure, Panel, Rows, counted, figure, isNumber, save, size, text, useWork } from '../parts.js';
import { Bars, Line } from '../plot.js';
import { ask, literal, name } from '../server.js';

/** Bars of a plot. */
const BARS = 100;

/** What is in the editor, also while another screen is shown. */
let draft = 'SELECT name, rows, bytes FROM atoll.tables ORDER BY rows DESC';

const bare = (sql) => sql.replace(/[;\s]+$/, '');

/** With a semicolon, there may be a second statement, which would run behind EXPLAIN. */
const isOneQuery = (sql) => !bare(sql).includes(';') && /^(\s|--.*\n|\()*(select|with|table|values)\b/i.test(sql);

function csv({ columns, data }) {
  // A spreadsheet would take a text that begins so for a formula.
  const harmless = (value) => (typeof value === 'string' ? value.replace(/^[=+\-@\t\r]/, "'$&") : text(value));
  const line = (values) => `${values.map((value) => (value === null ? '' : `"${harmless(value).replaceAll('"', '""')}"`)).join(',')}\r\n`;
  const names = columns.map((column) => column.name);
  return `\uFEFF${line(names)}${data.map((row) => line(names.map((column) => row[column]))).join('')}`;
}

function Plots({ of: { columns: [by, ...others], data } }) {
  const number = (value) => (Number.isFinite(Number(text(value))) ? Number(text(value)) : null);
  const points = (column, label) => data.map((row) => [label(row[by.name]), number(row[column.name])]);
  const overTime = (column) => points(column, Date.parse).filter(([time]) => !Number.isNaN(time)).sort(([a], [b]) => a - b);
  return others.filter(isNumber).map((column) => (/^(date|timestamp)/.test(by.type)
    ? html`<${Line} title=${column.name} points=${overTime(column)} />`
    : html`<h3>${column.name}${data.length > BARS && `, of the first ${BARS} rows`}</h3><${Bars} points=${points(column, text).slice(0, BARS)} />`));
}

function Answer({ answer }) {
  const [showsPlots, setShowsPlots] = useState(false);
  const { sql, columns, data, message, took, truncated, notices = [] } = answer;
  const tools = html`
    ${columns.slice(1).some(isNumber) && html`<button aria-pressed=${String(showsPlots)} onClick=${() => setShowsPlots(!showsPlots)}>Plot</button>`}
    ${columns.length > 0 && html`<button onClick=${() => save('answer.csv', csv(answer))}>CSV</button>`}
    ${isOneQuery(sql) && html`
      <${Action} title="Make it an endpoint" field=${{ label: 'Path', value: '/api/' }} sql=${(path) => `CREATE ENDPOINT GET ${literal(path)} AS\n${sql}`} />
      <${Action} title="Make it a view" field=${{ label: 'Name' }} sql=${(view) => `CREATE VIEW ${name(view)} AS\n${sql}`} />`}`;
  return html`
    <${Panel} title="Answer" tools=${tools} queries=${[answer]}>${() => html`
      <p role="status" class="quiet">${columns.length ? counted(data.length, 'row') : message} in ${figure(took)} ms</p>
      ${[...notices, ...(truncated ? ['Further rows were left out, of the CSV too.'] : [])].map((notice) => html`<p class="warn">${notice}</p>`)}
      ${showsPlots ? html`<${Plots} of=${answer} />` : columns.length > 0 && html`<${Rows} of=${answer} exact />`}`}
    <//>`;
}

const Steps = ({ steps }) => steps && html`
  <ul class="tree">${steps.map((step) => html`
    <li><code>${step.Detail}</code> ${'Actual Rows' in step && html`<strong>${counted(step['Actual Rows'], 'row')}</strong>`}<${Steps} steps=${step.Plans} /></li>`)}
  </ul>`;

function Plan({ explained }) {
  const show = ([row]) => {
    const [plan] = JSON.parse(row['QUERY PLAN']);
    const most = Math.max(1, ...plan.Sites.map((site) => site['Shipped Rows'] ?? 0));
    return html`
      ${plan.Fragments.map((table) => html`
        <p><strong>${table.Table}</strong>: ${table.Kept.length} of ${counted(table.Of, 'fragment')}
          ${table.Kept.length < table.Of && html`<span class="quiet">; the others are ruled out by <code>${table['Reduced By'].join(' AND ')}</code></span>`}
        </p>`)}
      <div class="cards">${plan.Sites.map((site) => html`
        <div class="card">
          <h3>Site ${site.Site}</h3>
          <p>reads ${site.Fragments.join(', ')}</p>
          ${'Shipped Rows' in site && html`
            <div class="length" style=${{ width: `${(100 * site['Shipped Rows']) / most}%` }}></div>
            <p>ships ${counted(site['Shipped Rows'], 'row')}, ${size(site['Shipped Bytes'])}</p>`}
          ${site.Statements.map((statement) => html`<pre>${statement}</pre>`)}
        </div>`)}
      </div>
      ${!plan.Sites.length && html`<p class="quiet">No site is asked.</p>`}
      <details><summary>All steps${'Execution Time' in plan && `, ${figure(plan['Execution Time'])} ms`}</summary><${Steps} steps=${[plan.Plan]} /></details>`;
  };
  return html`<${Panel} title="Who is asked for what" queries=${[explained]}>${show}<//>`;
}

export default function Query() {
  const [sql, setSql] = useState(draft);
  const [{ busy, answer: found, error }, begin] = useWork();
  const [editor, cancel] = [useRef(), useRef()];
  const timed = async (statement, exact) => {
    cancel.current = new AbortController();
    const began = performance.now();
    return { data: [], columns: [], ...(await ask(statement, { signal: cancel.current.signal, exact })), sql: statement, took: performance.now() - began };
  };
  const pointAt = (failure) => {
    if (failure.position) editor.current?.setSelectionRange(failure.position - 1, failure.position);
    throw failure;
  };
  const run = () => begin(async () => {
    const statement = bare(draft);
    const answer = await timed(statement, true).catch(pointAt);
    // Not all that runs can be explained, and the answer stands without.
    return { answer, explained: isOneQuery(statement) && (await timed(`EXPLAIN (FORMAT JSON) ${statement}`).catch(() => null)) };
  });
  const measure = () => begin(async () => ({ explained: await timed(`EXPLAIN (ANALYZE, FORMAT JSON) ${bare(sql)}`) }));
  const onKeyDown = (event) => event.key === 'Enter' && (event.ctrlKey || event.metaKey) && !busy && run();
  return html`
    <section aria-label="Editor">
      <textarea ref=${editor} aria-label="Statement" rows="7" autocapitalize="none" spellcheck=${false} value=${sql}
        onInput=${(event) => setSql((draft = event.target.value))} onKeyDown=${onKeyDown}></textarea>
      <div class="row">
        <button class="primary" disabled=${busy} onClick=${run}>Run</button>
        <button disabled=${busy || !isOneQuery(sql)} onClick=${measure}>Explain and measure</button>
        ${busy && html`<button onClick=${() => cancel.current.abort()}>Cancel</button>`}
        <span class="quiet">Ctrl+Enter runs it, as one transaction.</span>
      </div>
      <${Failure} error=${error} />
    </section>
    ${found?.answer && html`<${Answer} answer=${found.answer} />`}
    ${found?.explained && html`<${Plan} explained=${found.explained} />`}`;
}
