// The Progress screen: long statements, schema changes, moves, rebuilds and backups.

import { html } from '../vendor/preact.js';
import { Omitted } from '../cluster.js';
import { Action, Listing, formatNumber } from '../parts.js';
import { useQuery } from '../server.js';

const WORK = `SELECT kind, description, table_name AS "table", phase, rows_done AS rows, rows_per_second AS rate,
  remaining_seconds AS remaining, round(extract(epoch FROM now() - started_at)) AS age, user_name AS "user", node,
  rows_total, database, cancel_command
FROM atoll.progress ORDER BY started_at`;

/** The columns that other cells and the button use. */
const UNLISTED = ['rows_total', 'database', 'cancel_command'];

/** @param {number} seconds */
function duration(seconds) {
  if (seconds < 120) return `${Math.max(0, seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

const CELLS = {
  rows: ({ rows, rows_total }) => (rows_total === null ? formatNumber(rows) : html`
    <progress aria-label="Rows done" max=${rows_total} value=${rows} />
    ${` ${formatNumber(rows)} of ${formatNumber(rows_total)}`}`),
  rate: (work) => `${formatNumber(work.rate)}/s`,
  remaining: (work) => duration(work.remaining),
  age: (work) => duration(Number(work.age)),
};

/** A command names a table, so it runs in that table's database. A session can be cancelled from any. */
const cancel = (work) => work.cancel_command && html`
  <${Action} title="Cancel" note=${work.description} sql=${work.cancel_command}
    database=${work.cancel_command.startsWith('CANCEL') ? work.database : undefined} />`;

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Progress({ cluster }) {
  const work = useQuery(WORK);
  const columns = work.columns?.filter(({ name }) => !UNLISTED.includes(name));
  return html`
    <${Omitted} cluster=${cluster} what="work" />
    <${Listing} title="Long work" of=${{ ...work, columns }} cells=${CELLS} action=${cancel}
      empty="No long statement, schema change, move, rebuild or backup is running." />`;
}
