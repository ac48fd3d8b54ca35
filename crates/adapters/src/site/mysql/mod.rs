//! MySQL and MariaDB databases as sites: `CREATE SITE … ENGINE mysql OPTIONS (url '…')`.
//!
//! - `options`: connection options. Passwords do not leave this module.
//! - `connection`, `site_connection`: connections, and the transactions on them.
//! - `site`, `branch`, `begin`, `read_set`: the `Site` and `Branch` traits, and tracking of the rows that a statement
//!   has read.
//! - `system`: Atoll's system tables at the site, for prepared transactions, locks on unique values, and replicas.
//! - `layout`, `define`, `types`, `adopt`, `introspect`: table names, DDL, types, and adoption of existing tables.
//! - `scan`, `lock`, `write`, `unique_violation`: reading, locking, writing, and reporting unique violations.
//! - `member`: requirements for servers and tables in a replica group.
//! - `ownership_markers`: the records that identify which Atoll server is using the site.
//! - `digest`: replica digests.
//! - `query`, `results`: SQL for pushed-down queries, and their results.
//! - `values`: wire encoding of values.
//! - `error`: translation of server errors.
//!
//! Differences from a PostgreSQL site:
//!
//! - A transaction that may write is an `XA` transaction from the start, with a generated XID. Preparing it inserts a
//!   row into `atoll_branches` that maps the transaction coordinator's name for the branch to that XID.
//! - DDL takes effect immediately and cannot be rolled back. Nothing that the committed schema needs is therefore
//!   dropped before the commit. Objects left by a rolled-back change are distinguished from valid ones and dropped
//!   later (`define`).
//! - `Serializable` locks the rows that it reads, and fails if they differ from its snapshot.
//! - A connection returns one result at a time. Large scans are therefore read in pages, one statement each. The rest
//!   of a query result is buffered in memory if another operation needs the connection.

mod adopt;
mod begin;
mod branch;
mod connection;
mod defaults;
mod define;
mod digest;
mod error;
mod introspect;
mod layout;
mod lock;
mod member;
mod numeric;
mod options;
mod ownership_markers;
mod query;
mod read_set;
mod requests;
mod results;
mod scan;
mod shared;
mod site;
mod site_connection;
mod system;
mod types;
mod unique_violation;
mod values;
mod write;

pub use options::MysqlOptions;
pub use site::MysqlSite;
