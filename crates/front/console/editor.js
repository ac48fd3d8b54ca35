// The SQL editor. It lives in a shadow root, where CodeMirror needs no inline styles, which the page's policy forbids.

import * as cm from './vendor/codemirror.js';
import { html, useEffect, useLayoutEffect, useRef } from './vendor/preact.js';
import { useQuery } from './server.js';

const COLUMNS = `SELECT table_schema, table_name, array_agg(column_name::text ORDER BY ordinal_position) AS names
FROM information_schema.columns GROUP BY 1, 2`;

const theme = cm.EditorView.theme({
  '&': { border: '1px solid var(--line)', borderRadius: '6px', maxHeight: '60vh' },
  '&.cm-focused': { outline: '2px solid var(--accent)' },
  '.cm-scroller': { font: '0.9rem/1.5 ui-monospace, monospace', overflow: 'auto' },
  '.cm-content': { minHeight: '10rem', caretColor: 'var(--text)' },
  '.cm-gutters': { background: 'none', color: 'var(--quiet)', border: 'none' },
  '.cm-tooltip': { background: 'var(--panel)', border: '1px solid var(--line)' },
  '.cm-tooltip-autocomplete ul li[aria-selected]': { background: 'var(--accent)', color: 'var(--panel)' },
});

const colors = cm.HighlightStyle.define([
  { tag: [cm.tags.keyword, cm.tags.typeName], color: 'var(--accent)', fontWeight: '600' },
  { tag: cm.tags.string, color: 'var(--good)' },
  { tag: [cm.tags.number, cm.tags.bool, cm.tags.null], color: 'var(--warn)' },
  { tag: cm.tags.comment, color: 'var(--quiet)', fontStyle: 'italic' },
]);

/**
 * Returns SQL support that completes keywords, tables, qualified columns, and the columns of the tables in the text.
 * @param {{ table_schema: string, table_name: string, names: string[] }[]} tables
 */
function language(tables) {
  const path = (table) => [table.table_schema, table.table_name].map((part) => part.replaceAll('.', '\\.')).join('.');
  const schema = Object.fromEntries(tables.map((table) => [path(table), table.names]));
  const autocomplete = cm.ifNotIn(['String', 'LineComment', 'BlockComment'], (context) => {
    const word = context.matchBefore(/[\w.]*/);
    if (word.text.includes('.') || (!word.text && !context.explicit)) return null;
    const words = new Set(context.state.doc.toString().match(/\w+/g));
    const options = tables.filter((table) => words.has(table.table_name)).flatMap(({ table_name: detail, names }) =>
      names.filter((label) => /^[a-z_][a-z\d_]*$/.test(label)).map((label) => ({ label, detail, boost: 1 })));
    return { from: word.from, options };
  });
  return [
    cm.sql({ dialect: cm.PostgreSQL, schema, defaultSchema: 'public', upperCaseKeywords: true }),
    cm.PostgreSQL.language.data.of({ autocomplete }),
  ];
}

/** @param {cm.EditorView} view */
const commands = (view) => ({
  selectionOrAll() {
    const { from, to, empty } = view.state.selection.main;
    return empty ? view.state.doc.toString() : view.state.sliceDoc(from, to);
  },
  /** @param {number} position */
  moveCursor(position) {
    view.dispatch({ selection: { anchor: position }, scrollIntoView: true });
    view.focus();
  },
  /** @param {string} insert */
  replace(insert) {
    view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert } });
    this.moveCursor(view.state.doc.length);
  },
});

/**
 * `handle` is a reference that receives the editor's commands.
 * @param {{ handle: object, initial: string, database: string, onEdit: (text: string) => void, onRun: Function }} props
 */
export function Editor(props) {
  const [host, view, latest, support] = [useRef(), useRef(), useRef(), useRef(new cm.Compartment())];
  const tables = useQuery(COLUMNS, { period: 0, database: props.database }).data;
  latest.current = props;
  useLayoutEffect(() => {
    const run = () => {
      cm.closeCompletion(view.current);
      latest.current.onRun();
      return true;
    };
    // Enter always starts a new line, so that it cannot replace a finished word with a suggestion.
    const completionKeys = cm.completionKeymap.map((one) => (one.key === 'Enter' ? { ...one, key: 'Tab' } : one));
    const extensions = [
      cm.keymap.of([{ key: 'Mod-Enter', run }, { key: 'Ctrl-Enter', run }, ...completionKeys]),
      cm.keymap.of([...cm.defaultKeymap, ...cm.historyKeymap]),
      [cm.lineNumbers(), cm.history(), cm.bracketMatching(), cm.autocompletion({ defaultKeymap: false, icons: false })],
      [theme, cm.syntaxHighlighting(colors), cm.EditorView.lineWrapping, support.current.of(language([]))],
      cm.EditorView.contentAttributes.of({ 'aria-label': 'Statement' }),
      cm.EditorView.updateListener.of(({ docChanged, state }) => docChanged && latest.current.onEdit(`${state.doc}`)),
    ];
    const root = host.current.attachShadow({ mode: 'open' });
    view.current = new cm.EditorView({ doc: props.initial, extensions, parent: root, root });
    props.handle.current = commands(view.current);
    return () => view.current.destroy();
  }, []);
  useEffect(() => view.current.dispatch({ effects: support.current.reconfigure(language(tables ?? [])) }), [tables]);
  return html`<div ref=${host}></div>`;
}
