// The names and sizes of tables. A size that depends on an unavailable replica is never shown as a number.

import { formatCount } from './parts.js';
import { isDown } from './placement.js';
import { name, useQuery } from './server.js';

/** @typedef {{ sql: string, database?: string }} TableName A name for statements, and the database to run them in. */

/** @type {(row: { database: string, schema_name: string, relation: string }) => TableName} */
export const tableName = ({ database, schema_name, relation }) =>
  ({ sql: `${name(schema_name)}.${name(relation)}`, database });

/** @returns {(shown: string) => TableName} A function that resolves the names that the system views show. */
export function useTableNames() {
  const { data = [] } = useQuery('SELECT * FROM atoll.table_names WHERE name <> relation');
  const qualified = new Map(data.map((row) => [row.name, tableName(row)]));
  return (shown) => qualified.get(shown) ?? { sql: `public.${name(shown)}` };
}

/** @type {(replica: object, sites: object[]) => string} */
export const replicaState = (replica, sites) =>
  (sites.some((site) => site.name === replica.site && isDown(site)) ? 'down' : replica.state);

/** @type {(replicas: object[], sites: object[]) => boolean} Returns true if each fragment has a readable replica. */
export const isAvailable = (replicas, sites) => [...Map.groupBy(replicas, (replica) => replica.fragment_id).values()]
  .every((ofFragment) => ofFragment.some((replica) => replicaState(replica, sites) === 'serving'));

/** @type {(table: { rows: number }, replicas: object[], sites: object[]) => string} */
export const rowCount = (table, replicas, sites) =>
  (isAvailable(replicas, sites) ? formatCount(table.rows, 'row') : 'size unknown');
