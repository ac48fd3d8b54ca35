// The names of tables, as the system views show them and as statements need them.

import { name, useQuery } from './server.js';

/** @typedef {{ sql: string, database?: string }} TableName A name for statements, and the database to run them in. */

/** The tables with their sizes. `is_partial` is true if a fragment reports no rows, perhaps not knowing them. */
export const SIZED_TABLES = `atoll.tables JOIN (
  SELECT table_name AS name, min(rows) = 0 AS is_partial FROM atoll.fragments GROUP BY 1
) f USING (name)`;

/** @type {(shown: string) => boolean} Returns true for Atoll's own tables and for temporary ones. */
export const isInternal = (shown) => /^atoll\.|(^|\.)pg_temp\w*\./.test(shown);

/** @type {(row: { database: string, schema_name: string, relation: string }) => TableName} */
export const tableName = ({ database, schema_name, relation }) =>
  ({ sql: `${name(schema_name)}.${name(relation)}`, database });

/** @returns {(shown: string) => TableName} A function that resolves the names that the system views show. */
export function useTableNames() {
  const { data = [] } = useQuery('SELECT * FROM atoll.table_names WHERE name <> relation');
  const qualified = new Map(data.map((row) => [row.name, tableName(row)]));
  return (shown) => qualified.get(shown) ?? { sql: `public.${name(shown)}` };
}

/** @type {(table: { fragmentation: string }) => string} Describes the fragmentation without naming a hidden column. */
export const formatFragmentation = ({ fragmentation }) =>
  (fragmentation === 'none' ? 'not fragmented' : fragmentation.replace('(atoll_row_id)', '(no key)'));
