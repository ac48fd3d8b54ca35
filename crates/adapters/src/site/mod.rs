//! Site implementations: one module for each engine, and the code that engines share.
//!
//! | module | shared code |
//! |---|---|
//! | `limits`, `name`, `pool` | site options, error messages and connection pools |
//! | `index_columns`, `predicate`, `changes`, `columns` | indexes, index conditions, grouped row changes, Arrow columns |
//! | `external` | the methods that the sites of all external databases have in common |
//! | `branch`, `locks` | transaction state, savepoints and value locks at an external database |
//! | `rollbacks` | rollbacks that run in the background |
//! | `ddl_checks` | checks for schema changes that no external database supports |
//! | `batcher`, `expected_callers` | batching of concurrent requests |
//! | `owner` | markers on database connections that identify those of a failed node |
//! | `schema_claim` | the reservation of a schema for the tables of one cluster |
//! | `drift` | reports on tables that differ from their definition |
//! | `member` | errors for servers and tables that cannot join a replica group |
//! | `select` | translation of queries to SELECT statements |
//! | `sampling` | samples of replicas for the planner |
//! | `clock`, `statistics` | timestamps and statistics that servers provide late or not at all |
//!
//! At an external database, each branch is one server transaction, on a connection from a bounded pool. To detect that
//! a row has changed since it was read, a PostgreSQL site compares its `xmin` with the earlier snapshot, and a MySQL
//! site compares its values.

use atoll_model::{Error, Result, Site as Definition, SiteEngine};
use atoll_ports::site::{ParticipantId, Site};
use atoll_tls as tls;
use std::sync::Arc;

mod batcher;
mod branch;
mod build_time;
mod changes;
mod clock;
mod columns;
mod ddl_checks;
mod drift;
pub mod embedded;
mod expected_callers;
mod external;
mod index_columns;
mod limits;
mod locks;
mod member;
pub mod mysql;
mod name;
mod owner;
mod pool;
pub mod postgres;
mod predicate;
pub mod remote;
mod rollbacks;
mod sampling;
mod schema_claim;
mod select;
mod statistics;

pub use owner::Owner;

/// Opens a site. An embedded site uses this process's storage engine.
///
/// Each external database commits independently, so it is a separate participant with the site's id. Site ids start at
/// 1 and cannot collide with participant 0, the embedded engine.
///
/// # Errors
/// `InvalidParameterValue` for invalid options, or any error from opening an embedded site.
pub fn open(engine: &Arc<embedded::EmbeddedEngine>, site: &Definition) -> Result<Arc<dyn Site>> {
    match site.engine {
        SiteEngine::Embedded => engine.site(site.id),
        SiteEngine::Postgres | SiteEngine::Mysql => open_database(site, None),
        SiteEngine::Quorum | SiteEngine::S3 | SiteEngine::Kafka | SiteEngine::Redis => Err(not_a_storage_site()),
    }
}

/// Checks the TLS files that a site's definition names.
///
/// An open site reads these files only when it connects, so a bad file affects only that site.
///
/// # Errors
/// `InvalidParameterValue` if a TLS option or file is invalid.
pub fn check_tls_files(site: &Definition) -> Result<()> {
    let Some(url) = site.options.get("url") else { return Ok(()) };
    let encryption = tls::Options::take(url).and_then(|(options, _)| options.client_config());
    encryption.map(|_| ()).map_err(|reason| limits::invalid_option(format!("site option \"url\": {reason}")))
}

/// Opens an external database as a site. `owner` identifies the node incarnation that owns the connections.
///
/// # Errors
/// `InvalidParameterValue` for invalid options.
pub fn open_database(site: &Definition, owner: Option<Owner>) -> Result<Arc<dyn Site>> {
    let participant = ParticipantId(site.id.0);
    match site.engine {
        SiteEngine::Postgres => Ok(postgres::PostgresSite::open(site, participant, owner)?),
        SiteEngine::Mysql => Ok(mysql::MysqlSite::open(site, participant, owner)?),
        SiteEngine::Embedded => Err(Error::internal("cannot open an embedded site as an external database")),
        SiteEngine::Quorum | SiteEngine::S3 | SiteEngine::Kafka | SiteEngine::Redis => Err(not_a_storage_site()),
    }
}

/// Returns the error for a site that does not store tables itself. Services have no tables, and replica groups are
/// opened by the node.
fn not_a_storage_site() -> Error {
    Error::internal("cannot open a service or replica group as a storage site")
}
