// The dialog that confirms a statement. It runs exactly the statement that it shows, apart from a hidden secret key.

import { html, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { Failure, Rows, Select, onFormSubmit, useTask } from './parts.js';
import { refresh, runQuery } from './server.js';

/** @param {string} sql */
const withoutSecret = (sql) => sql.replace(/^(CREATE REPOSITORY .*, secret_key )'(?:[^']|'')*'/, "$1'••••'");

/** @param {{ label: string, options?: any[], isOptional?: boolean, value: string, setValue: Function }} props */
const Field = ({ label, options, isOptional, value, setValue }) => (options
  ? html`<${Select} label=${label} options=${options} value=${value} onSelect=${setValue} />`
  : html`
    <label>
      ${label} <input required=${!isOptional} value=${value} onInput=${(event) => setValue(event.target.value)} />
    </label>`);

/** @param {import('./parts.js').Proposal & { onClose: () => void }} props */
export default function StatementDialog(props) {
  const { title, note, sql, database, field, form, warn, send, showsRows, onRun, onClose } = props;
  const dialog = useRef();
  const [value, setValue] = useState((form ?? field)?.value ?? field?.options?.[0] ?? '');
  const [accepted, setAccepted] = useState(null);
  const [{ busy, result, error }, startTask] = useTask();
  useLayoutEffect(() => {
    dialog.current.addEventListener('close', onClose);
    dialog.current.showModal();
  }, []);
  const statement = typeof sql === 'function' ? sql(value) : sql;
  const warning = statement && warn?.(value);
  const isReady = statement && !busy && (!warning || warning === accepted);
  const run = () => startTask(async () => {
    const onSuccess = onRun?.(statement);
    const done = await (send ? send(value) : runQuery(statement, { database: value.database ?? database }));
    onSuccess?.();
    refresh();
    if (!showsRows) dialog.current?.close();
    return done;
  });
  const onAccept = (event) => setAccepted(event.target.checked && warning);
  return html`
    <dialog ref=${dialog} aria-label=${title}>
      <form class="stack" onSubmit=${onFormSubmit(run)}>
        <h2>${title}</h2>
        ${note && html`<p>${note}</p>`}
        ${field && html`<${Field} ...${field} value=${value} setValue=${setValue} />`}
        ${form && html`<${form.Inputs} value=${value} setValue=${setValue} />`}
        ${statement && html`<pre>${withoutSecret(statement)}</pre>`}
        ${warning && html`
          <div role="alert" class="finding warn">
            <p>${warning}</p>
            <label><input type="checkbox" checked=${warning === accepted}
              onChange=${onAccept} /> I accept this risk</label>
          </div>`}
        <${Failure} error=${error} />
        ${result && showsRows && html`<${Rows} of=${result} />`}
        <div class="row">
          <button class="primary" disabled=${!isReady}>${busy ? 'Running…' : 'Run'}</button>
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
        </div>
      </form>
    </dialog>`;
}
