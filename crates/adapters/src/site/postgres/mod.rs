//! PostgreSQL databases as sites: `CREATE SITE … ENGINE postgres OPTIONS (url '…')`.
//!
//! | module | responsibility |
//! |---|---|
//! | `options`, `tls` | connection options; passwords do not leave these modules |
//! | `pool`, `connection` | connections, and the transactions on them |
//! | `site`, `branch` | the `Site` and `Branch` traits |
//! | `layout`, `define`, `types` | table names, DDL and types |
//! | `adopt`, `introspect` | adoption of existing tables, and detection of schema drift |
//! | `member` | requirements for servers and tables in a replica group |
//! | `ownership_markers` | the rows that record which Atoll server or cluster uses the site |
//! | `fencing` | termination of the connections that ended incarnations have left |
//! | `digest` | checksums for comparing replicas |
//! | `scan`, `reads`, `predicate`, `lock`, `write`, `snapshot` | reading, locking and writing |
//! | `last_write` | a cache of the row that a transaction changed last |
//! | `values`, `numeric`, `columns` | conversion between the wire format and values or Arrow columns |
//! | `publisher` | a server as the source of a subscription, which is not a site |
//! | `walsender`, `change_stream`, `pgoutput` | the replication protocol, through which it sends changes |
//! | `error` | translation of server errors |
//!
//! Differences from an embedded site: the server provides isolation, so `Serializable` holds only within one site.
//! Deadlocks that span several sites are broken by `lock_timeout`. Under `ReadCommitted`, once a transaction has locked
//! or written at the site, each scan takes its own snapshot instead of sharing the statement's.

mod adopt;
mod branch;
mod change_stream;
mod columns;
mod connection;
mod define;
mod digest;
mod error;
mod exact;
mod fencing;
mod introspect;
mod last_write;
mod layout;
mod lock;
mod member;
mod numeric;
mod options;
mod ownership_markers;
mod pgoutput;
mod pool;
mod predicate;
mod publisher;
mod query;
mod reads;
mod requests;
mod scan;
mod shared;
mod site;
mod snapshot;
mod tls;
mod types;
mod values;
mod walsender;
mod write;

pub use options::PostgresOptions;
pub use site::PostgresSite;

pub(crate) use publisher::connect as connect_to_publisher;
pub(super) use query::display_query;
