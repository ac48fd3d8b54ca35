// What can applications call, and how fast is it?

import { html, useEffect } from '../vendor/preact.js';
import { Action, Failure, Listing, Panel, Rows, counted, figure, save, size, submitted, useWork } from '../parts.js';
import { json, name, refresh, request, useQuery } from '../server.js';

const ENDPOINTS = 'SELECT method, path, parameters, calls, failed, p95_ms, definition, disabled_reason FROM atoll.endpoints ORDER BY path, method';
const VIEWS = `SELECT name, rows, extract(epoch FROM now() - as_of) AS age_seconds, refresh_seconds, last_error
FROM atoll.materialized_views ORDER BY name`;
const CACHE = 'SELECT * FROM atoll.cache';
const ANSWERS = 'SELECT query, user_name, bytes, made_at FROM atoll.cached_answers ORDER BY made_at DESC LIMIT 20';
const HAS_BLOBS = "SELECT rows FROM atoll.tables WHERE name = 'atoll.blobs'";
const BLOBS = 'SELECT id, media_type, bytes, site, created_at FROM atoll.blobs ORDER BY created_at DESC LIMIT 20';

/** Bytes of an answer that are fetched, and those that are shown as text. */
const [FETCHED, SHOWN] = [50e6, 20e3];

/** What a request gives. Only pictures that can hold no script are shown as what they are. */
async function fetched(path, options) {
  const began = performance.now();
  const response = await request(path, options);
  if (!response.ok) await json(response);
  if (response.headers.get('content-length') > FETCHED) {
    response.body.cancel();
    throw new Error(`It is too large to be shown here: ${response.url} has it.`);
  }
  const body = await response.blob();
  const text = /^text\/|json|xml/.test(body.type) && (await body.slice(0, SHOWN).text()) + (body.size > SHOWN ? '…' : '');
  const picture = /^image\/(png|jpeg|gif|webp|avif)$/.test(body.type) && URL.createObjectURL(body);
  return { status: response.status, took: performance.now() - began, body, text, picture };
}

function Fetched({ answer, error }) {
  useEffect(() => () => answer?.picture && URL.revokeObjectURL(answer.picture), [answer]);
  if (!answer) return html`<${Failure} error=${error} />`;
  const { status, took, body, text, picture } = answer;
  return html`
    <p role="status" class="row">${status}: ${size(body.size)} in ${figure(took)} ms ${body.size > 0 && html`<button onClick=${() => save('answer', body)}>Save</button>`}</p>
    ${text && html`<pre>${text}</pre>`}${picture && html`<p><img src=${picture} alt="The picture that was asked for" /></p>`}`;
}

/** The URL of a path, given as its segments. Requests carry the viewer's rights, so the browser must not resolve it to another route. */
function urlOf(segments, query) {
  if (segments.some((segment) => segment === '.' || segment === '..')) throw new Error('A path segment cannot be "." or "..".');
  // Without the origin, a path that begins with two slashes would name another host.
  return `${location.origin}${segments.map(encodeURIComponent).join('/')}?${query}`;
}

function Endpoint({ method, path, parameters, calls, failed, p95_ms: p95, definition, disabled_reason: disabledReason }) {
  const [outcome, begin] = useWork();
  const isInPath = (parameter) => path.includes(`{${parameter}}`);
  // Fields go by their positions: a name such as "action" would hide a property of the form.
  const send = (fields) => {
    const values = new Map(parameters.map((parameter, at) => [parameter, fields[`p${at}`]]));
    const parts = path.split('/').map((part) => (part.startsWith('{') ? values.get(part.slice(1, -1)) : part));
    const query = new URLSearchParams([...values].filter(([parameter, value]) => value && parameter !== 'request_body' && !isInPath(parameter)));
    begin(async () => fetched(urlOf(parts, query), { method, body: method === 'GET' ? undefined : values.get('request_body') || '{}' }).finally(refresh));
  };
  return html`
    <details>
      <summary><strong>${method} ${path}</strong> <span class="quiet">${counted(calls, 'call')}${calls > 0 && `, ${figure(failed)} failed, 95 % within ${figure(p95)} ms`}</span></summary>
      <div class="stack">
        <pre>${definition}</pre>
        ${disabledReason ? html`<p class="warn">This endpoint is disabled because ${disabledReason}.</p>` : html`
          <form class="row" onSubmit=${submitted(send)}>
            ${parameters.map((parameter, at) => html`<label>${parameter} <input name="p${at}" required=${isInPath(parameter)} /></label>`)}
            <button class="primary" disabled=${outcome.busy}>Send</button>
          </form>`}
        <${Fetched} ...${outcome} />
      </div>
    </details>`;
}

function Blobs() {
  const [outcome, begin] = useWork();
  const blobs = useQuery(BLOBS, { period: 0 });
  const show = (blob) => html`<button onClick=${() => begin(() => fetched(`/blobs/${encodeURIComponent(blob.id)}`))}>Show</button>`;
  return html`
    <${Panel} title="Newest blobs" queries=${[blobs]}>${() => html`
      <${Rows} of=${blobs} empty="There are none." cells=${{ bytes: (blob) => size(blob.bytes) }} action=${show} />
      <${Fetched} ...${outcome} />`}
    <//>`;
}

export default function Api() {
  const [endpoints, views, cache, answers, hasBlobs] = [ENDPOINTS, VIEWS, CACHE, ANSWERS, HAS_BLOBS].map((sql) => useQuery(sql, { period: 5000 }));
  const list = (all) => (all.length
    ? all.map((endpoint) => html`<${Endpoint} key=${endpoint.method + endpoint.path} ...${endpoint} />`)
    : html`<p class="quiet">There are none. <a href="#query">Make a query one.</a></p>`);
  const kept = ([{ answers: count, bytes, hits, misses }]) => html`
    <p>${counted(hits, 'hit')}, ${counted(misses, 'miss', 'misses')}; ${counted(count, 'answer')} of ${size(bytes)} in this process.</p>
    <${Rows} of=${answers} empty="Answers are kept where tables have a cache_ttl." />`;
  return html`
    <${Panel} title="Endpoints" queries=${[endpoints]}>${list}<//>
    <${Listing} title="Materialized views" of=${views} empty="There are none."
      action=${(view) => html`<${Action} title="Refresh" sql="REFRESH MATERIALIZED VIEW ${name(view.name)}" />`} />
    <${Panel} title="Cache" queries=${[cache, answers]} tools=${html`<${Action} title="Empty the cache" sql="SELECT atoll.clear_cache()" />`}>${kept}<//>
    ${hasBlobs.data?.length > 0 && html`<${Blobs} />`}`;
}
