// The API screen: endpoints, materialized views, the result cache and blobs.

import { html, useEffect } from '../vendor/preact.js';
import { useTableNames } from '../catalog.js';
import {
  Action, Failure, Listing, Panel, Rows, formatCount, formatEstimate, formatNumber, save, size, onFormSubmit, useTask,
} from '../parts.js';
import { json, refresh, request, useQuery } from '../server.js';

const ENDPOINTS = `SELECT method, path, parameters, calls, failed, p95_ms, definition, disabled_reason
FROM atoll.endpoints ORDER BY path, method`;
const VIEWS = `SELECT name, rows, extract(epoch FROM now() - as_of) AS age_seconds, refresh_seconds, last_error
FROM atoll.materialized_views ORDER BY name`;
const CACHE = 'SELECT * FROM atoll.cache';
const CACHED_RESULTS =
  'SELECT query, user_name, bytes, made_at FROM atoll.cached_answers ORDER BY made_at DESC LIMIT 20';
const HAS_BLOBS = "SELECT rows FROM atoll.tables WHERE name = 'atoll.blobs'";
const BLOBS = 'SELECT id, media_type, bytes, site, created_at FROM atoll.blobs ORDER BY created_at DESC LIMIT 20';

/** Maximum bytes of a response to download, and to display as text. */
const [MAX_FETCH_BYTES, MAX_TEXT_BYTES] = [50e6, 20e3];

/** Fetches a response for preview. Only image types that cannot contain scripts are rendered as images. */
async function fetchPreview(path, options) {
  const start = performance.now();
  const response = await request(path, options);
  if (!response.ok) await json(response);
  if (response.headers.get('content-length') > MAX_FETCH_BYTES) {
    response.body.cancel();
    throw new Error(`The response is too large to display. Download it from ${response.url}.`);
  }
  const body = await response.blob();
  const text = /^text\/|json|xml/.test(body.type)
    && (await body.slice(0, MAX_TEXT_BYTES).text()) + (body.size > MAX_TEXT_BYTES ? '…' : '');
  const imageUrl = /^image\/(png|jpeg|gif|webp|avif)$/.test(body.type) && URL.createObjectURL(body);
  return { status: response.status, elapsedMs: performance.now() - start, body, text, imageUrl };
}

function Preview({ result, error }) {
  useEffect(() => () => result?.imageUrl && URL.revokeObjectURL(result.imageUrl), [result]);
  if (!result) return html`<${Failure} error=${error} />`;
  const { status, elapsedMs, body, text, imageUrl } = result;
  return html`
    <p role="status"
      class="row">${status}: ${size(body.size)} in ${formatNumber(elapsedMs)} ms ${body.size > 0 && html`
      <button onClick=${() => save('response', body)}>Save</button>`}</p>
    ${text && html`<pre>${text}</pre>`}${imageUrl && html`<p><img src=${imageUrl} alt="Response image" /></p>`}`;
}

/**
 * Builds a URL from path segments. Requests carry the user's credentials, so the browser must not resolve the URL to
 * another route.
 */
function urlOf(segments, query) {
  if (segments.some((segment) => segment === '.' || segment === '..')) {
    throw new Error('A path segment cannot be "." or "..".');
  }
  // Without the origin, a path that begins with two slashes would name another host.
  return `${location.origin}${segments.map(encodeURIComponent).join('/')}?${query}`;
}

function Endpoint({ method, path, parameters, calls, failed, p95_ms: p95, definition, disabled_reason }) {
  const [outcome, startTask] = useTask();
  const isInPath = (parameter) => path.includes(`{${parameter}}`);
  // Fields are named by position, because a name such as "action" would shadow a property of the form.
  const send = (fields) => {
    const values = new Map(parameters.map((parameter, at) => [parameter, fields[`p${at}`]]));
    const parts = path.split('/').map((part) => (part.startsWith('{') ? values.get(part.slice(1, -1)) : part));
    const query = new URLSearchParams([...values].filter(([parameter, value]) =>
      value && parameter !== 'request_body' && !isInPath(parameter)));
    startTask(async () => fetchPreview(urlOf(parts, query), { method, body: method === 'GET'
      ? undefined : values.get('request_body') || '{}' }).finally(refresh));
  };
  return html`
    <details>
      <summary><strong>${method} ${path}</strong> <span
        class="quiet">${formatCount(calls, 'call')}${calls > 0
        && `, ${formatNumber(failed)} failed, p95 ${formatNumber(p95)} ms`}</span></summary>
      <div class="stack">
        <pre>${definition}</pre>
        ${disabled_reason ? html`<p class="warn">This endpoint is disabled because ${disabled_reason}.</p>` : html`
          <form class="row" onSubmit=${onFormSubmit(send)}>
            ${parameters.map((parameter, at) => html`
              <label>${parameter} <input name="p${at}" required=${isInPath(parameter)} /></label>`)}
            <button class="primary" disabled=${outcome.busy}>Send</button>
          </form>`}
        <${Preview} ...${outcome} />
      </div>
    </details>`;
}

function Blobs() {
  const [outcome, startTask] = useTask();
  const blobs = useQuery(BLOBS, { period: 0 });
  const show = (blob) => html`
    <button onClick=${() => startTask(() => fetchPreview(`/blobs/${encodeURIComponent(blob.id)}`))}>Show</button>`;
  return html`
    <${Panel} title="Newest blobs" queries=${[blobs]}>${() => html`
      <${Rows} of=${blobs} empty="No blobs." cells=${{ bytes: (blob) => size(blob.bytes) }} action=${show} />
      <${Preview} ...${outcome} />`}
    <//>`;
}

export default function Api() {
  const resolve = useTableNames();
  const [endpoints, views, cache, cachedResults, hasBlobs] =
    [ENDPOINTS, VIEWS, CACHE, CACHED_RESULTS, HAS_BLOBS].map((sql) => useQuery(sql, { period: 5000 }));
  const list = (all) => (all.length
    ? all.map((endpoint) => html`<${Endpoint} key=${endpoint.method + endpoint.path} ...${endpoint} />`)
    : html`<p class="quiet">No endpoints. <a href="#query">Create one from a query.</a></p>`);
  const showCache = ([{ answers: count, bytes, hits, misses }]) => html`
    <p>${formatCount(hits, 'hit')}, ${formatCount(misses, 'miss',
      'misses')}; ${formatCount(count, 'cached result')} (${size(bytes)}) in this process.</p>
    <${Rows} of=${cachedResults} empty="No cached results. Set cache_ttl on a table to enable caching." />`;
  return html`
    <${Panel} title="Endpoints" queries=${[endpoints]}>${list}<//>
    <${Listing} title="Materialized views" of=${views} empty="No materialized views."
      cells=${{ rows: (view) => formatEstimate(view.rows) }}
      action=${(view) => html`
        <${Action} title="Refresh" database=${resolve(view.name).database}
          sql="REFRESH MATERIALIZED VIEW ${resolve(view.name).sql}" />`} />
    <${Panel} title="Cache" queries=${[cache, cachedResults]} tools=${html`
      <${Action} title="Clear cache" sql="SELECT atoll.clear_cache()" />`}>${showCache}<//>
    ${hasBlobs.data?.length > 0 && html`<${Blobs} />`}`;
}
