// The Backups screen: repositories, their backups, and running jobs. A restore from here never replaces a table.

import { html } from '../vendor/preact.js';
import { REPOSITORIES, backupFindings } from '../findings.js';
import { Action, Finding, Listing, Panel, formatNumber, size } from '../parts.js';
import { literal, name, useQuery } from '../server.js';
import { STANDBY, describeStandby, isStandby, standbyFindings } from '../standby.js';

const IS_SUPERUSER = "SELECT current_setting('is_superuser')::bool AS is_superuser";

const JOBS = `SELECT started_at, kind, repository, state, phase, rows, total_rows, bytes, error
FROM atoll.backup_jobs ORDER BY started_at DESC LIMIT 10`;

const OMISSIONS = 'SELECT * FROM atoll.standby_omissions ORDER BY kind, name';

const BACKUPS = `SELECT repository, backup, taken_at, tables, rows, bytes AS size, written_bytes AS written,
  coalesce(problem, CASE WHEN salvaged THEN 'Salvaged, and possibly inconsistent' END) AS problem
FROM atoll.backups ORDER BY taken_at DESC`;

const INTERVALS = `SELECT repository, min(taken_at) AS starts_at, restorable_until AS ends_at
FROM atoll.backups WHERE restorable_until IS NOT NULL GROUP BY 1, 3 ORDER BY 2 DESC`;

/** @type {(fields: Record<string, [string, object]>) => Function} Returns inputs, each with a label and attributes. */
const inputs = (fields) => ({ value, setValue }) => Object.entries(fields).map(([key, [label, attributes]]) => {
  const isFlag = attributes.type === 'checkbox';
  const onInput = ({ target }) => setValue({ ...value, [key]: isFlag ? target.checked : target.value });
  const input = html`
    <input ...${attributes} ...${{ [isFlag ? 'checked' : 'value']: value[key] }} onInput=${onInput} />`;
  return isFlag ? html`<label>${input} ${label}</label>` : html`
    <div class="fields"><label>${label}${input}</label></div>`;
});

/** @type {import('../parts.js').Proposal} */
const ADD_REPOSITORY = {
  title: 'Add a repository',
  form: {
    value: { repository: '', url: '', access_key: '', secret_key: '', every: '1 day', keep: '14 days', log: false },
    Inputs: inputs({
      repository: ['Name', { required: true }],
      url: ['S3 URL, or a directory that all nodes share', { required: true, placeholder: 'https://host/bucket' }],
      access_key: ['S3 access key', { autocomplete: 'off' }],
      secret_key: ['S3 secret key', { type: 'password', autocomplete: 'new-password' }],
      every: ['Back up every', { placeholder: 'only on request' }],
      keep: ['Keep backups for', { placeholder: 'ever' }],
      log: ['Log changes, to restore to any time', { type: 'checkbox' }],
    }),
  },
  sql({ repository, log, ...others }) {
    const given = Object.entries({ ...others, log: log && 'on' }).filter(([, value]) => value);
    const options = given.map(([key, value]) => `${key} ${literal(value)}`).join(', ');
    return repository && others.url && `CREATE REPOSITORY ${name(repository)} OPTIONS (${options})`;
  },
};

/** @param {{ repository: string, backup?: string, ends_at?: string }} source A backup, or an interval of the log. */
function RestoreTable({ repository, backup, ends_at }) {
  const required = { required: true };
  const Inputs = inputs({
    database: ['Database', required],
    schema: ['Schema', required],
    table: ['Table in the backup', required],
    copy: ['New name', required],
    ...(ends_at && { time: ['Time, with its offset from UTC', required] }),
  });
  const sql = ({ schema, table, copy, time }) => table && copy && [
    `RESTORE TABLE ${name(schema)}.${name(table)} AS ${name(schema)}.${name(copy)} FROM ${name(repository)}`,
    backup ? `WITH (backup = ${literal(backup)}, wait = false)` : `AS OF ${literal(time)} WITH (wait = false)`,
  ].join('\n');
  const value = { database: 'atoll', schema: 'public', table: '', copy: '', time: ends_at };
  return html`
    <${Action} title="Restore a table" form=${{ value, Inputs }} sql=${sql}
      note="Creates a new table. Existing tables are not changed." />`;
}

/** @param {{ repository: string, backup: string | null }} row */
const backupActions = ({ repository, backup }) => backup && html`
  <div class="row">
    <${Action} title="Verify" note="Reads and checks every object of this backup. The outcome appears under Jobs."
      sql="VERIFY BACKUP ${literal(backup)} IN ${name(repository)} WITH (wait = false)" />
    <${RestoreTable} repository=${repository} backup=${backup} />
  </div>`;

/** @type {(column: string) => (row: object) => object} */
const failure = (column) => (row) => html`<div class="bad long">${row[column]}</div>`;

/** Reading the repositories is expensive, so these lists are polled rarely, and loaded again when a job ends. */
function Contents() {
  const [backups, intervals] = [BACKUPS, INTERVALS].map((sql) => useQuery(sql, { period: 30000 }));
  const cells = { size: (row) => size(row.size), written: (row) => size(row.written), problem: failure('problem') };
  return html`
    <${Listing} title="Backups" of=${backups} empty="No backups yet." cells=${cells} action=${backupActions} />
    <${Listing} title="Restorable times" of=${intervals} action=${RestoreTable}
      empty="None. Restoring to a point in time needs a backup in a repository with log 'on'." />`;
}

/** @type {(repositories: object[], standby: object[]) => import('../parts.js').FindingProps[]} */
function verdict(repositories, standby) {
  const found = [...backupFindings({ repositories, standby }), ...standbyFindings({ standby })];
  const problems = found.map(({ link, ...finding }) => finding);
  if (isStandby(standby)) return [...problems, describeStandby(standby)].filter(Boolean);
  if (problems.length) return problems;
  const latest = repositories.filter((one) => one.last_backup_at)
    .reduce((a, b) => (Date.parse(a.last_backup_at) > Date.parse(b.last_backup_at) ? a : b));
  const next = Math.min(...repositories.map((one) => Date.parse(one.next_backup_at) || Infinity));
  return [{
    level: 'good',
    title: `Backed up at ${new Date(latest.last_backup_at).toLocaleString()}, to ${latest.name}`,
    message: next < Infinity ? `The next is due at ${new Date(next).toLocaleString()}.` : 'No backup is scheduled.',
  }];
}

function Repositories() {
  const [repositories, jobs, standby] = [REPOSITORIES, JOBS, STANDBY].map((sql) => useQuery(sql));
  const omissions = useQuery(OMISSIONS, { period: 10000 });
  const canBackUp = standby.data && !isStandby(standby.data);
  const backUp = (repository) => html`
    <${Action} title="Back up now" note="The database remains available. Only changed data is written."
      sql="BACKUP TO ${name(repository.name)} WITH (wait = false)" />`;
  const rows = (job) => html`
    ${job.state === 'running' && html`<progress max=${job.total_rows} value=${job.rows} />`} ${formatNumber(job.rows)}`;
  const finished = jobs.data?.filter((job) => job.state !== 'running').map((job) => job.started_at).join();
  return html`
    ${repositories.data && !repositories.error && standby.data && html`
      <section>${verdict(repositories.data, standby.data).map((one) => html`<${Finding} ...${one} />`)}</section>`}
    <${Listing} title="Repositories" of=${{ ...repositories, columns: repositories.columns?.slice(0, -1) }}
      tools=${html`<${Action} ...${ADD_REPOSITORY} />`}
      cells=${{ log: (row) => (row.log ? 'on' : 'off'), last_error: failure('last_error') }} action=${canBackUp ? backUp : undefined}
      empty="There is no repository, so no backups are scheduled." />
    <${Listing} title="Jobs" of=${jobs} empty="No recent jobs."
      cells=${{ rows, bytes: (job) => size(job.bytes), error: failure('error') }} />
    ${omissions.data?.length > 0 && repositories.data?.some((repository) => repository.log) && html`
      <${Listing} title="Not in the change log" of=${omissions} />`}
    ${repositories.data?.length > 0 && html`<${Contents} key=${finished} />`}`;
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Backups({ cluster }) {
  const role = useQuery(IS_SUPERUSER, { period: 10000 });
  if (cluster.isCutOff) {
    return html`<section><p class="warn">Without a majority, the state of the backups is unknown.</p></section>`;
  }
  if (!role.data) return html`<${Panel} title="Repositories" queries=${[role]} />`;
  return role.data[0].is_superuser ? html`<${Repositories} />` : html`
    <section><${Finding} level="quiet" title="Only superusers can see backups" message="Log in as one." /></section>`;
}
