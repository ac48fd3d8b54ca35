//! Sites: one module per engine, and what engines have in common.
//!
//! | module | what sites of several engines share |
//! |---|---|
//! | `limits`, `name`, `pool` | options, messages and connections of servers |
//! | `orders`, `predicate`, `changes`, `columns` | a table's orders, conditions on them, sorted changes, Arrow columns |
//! | `branch`, `locks` | the state of a transaction at a database, its savepoints and its value locks |
//! | `rollbacks` | the ends of transactions that nobody has waited for |
//! | `definitions` | the changes of tables that no database takes |
//! | `batcher` | requests that are answered together |
//! | `owner` | marks by which a lost node's connections to databases are found |
//! | `drift` | what is said of tables that are otherwise than their definition |
//! | `member` | what is said of servers and tables that cannot serve a replica group |
//! | `select` | queries as SELECT statements |
//! | `clock`, `statistics` | what servers do not tell, or not at once |

use atoll_model::{Error, Result, Site as Definition, SiteEngine};
use atoll_ports::site::{ParticipantId, Site};
use atoll_tls as tls;
use std::sync::Arc;

mod batcher;
mod branch;
mod changes;
mod clock;
mod columns;
mod definitions;
mod drift;
pub mod embedded;
mod limits;
mod locks;
mod member;
pub mod mysql;
mod name;
mod orders;
mod owner;
mod pool;
pub mod postgres;
mod predicate;
pub mod remote;
mod rollbacks;
mod select;
mod statistics;

pub use owner::Owner;

/// Opens a site: an embedded one over this process's engine; a database as a participant of its own, since each commits for itself. Ids
/// of sites begin at 1, so that none of them is the engine's participant 0.
///
/// # Errors
/// `InvalidParameterValue` for options that cannot be; those of opening an embedded site.
pub fn open(engine: &Arc<embedded::EmbeddedEngine>, site: &Definition) -> Result<Arc<dyn Site>> {
    match site.engine {
        SiteEngine::Embedded => engine.site(site.id),
        SiteEngine::Postgres | SiteEngine::Mysql => open_database(site, None),
        SiteEngine::Quorum | SiteEngine::S3 | SiteEngine::Kafka | SiteEngine::Redis => Err(no_store()),
    }
}

/// Looks whether there are the files that a site's definition names. An open site reads them when it connects, so that what is wrong with them concerns that site alone.
///
/// # Errors
/// `InvalidParameterValue`: what is wrong with which.
pub fn examine(site: &Definition) -> Result<()> {
    let Some(url) = site.options.get("url") else { return Ok(()) };
    let encryption = tls::Options::take(url).and_then(|(options, _)| options.client_config());
    encryption.map(|_| ()).map_err(|why| limits::invalid(format!("site option \"url\": {why}")))
}

/// Opens a site that is a database, in the name of a node's run if there are several nodes.
///
/// # Errors
/// `InvalidParameterValue` for options that cannot be.
pub fn open_database(site: &Definition, owner: Option<Owner>) -> Result<Arc<dyn Site>> {
    let participant = ParticipantId(site.id.0);
    match site.engine {
        SiteEngine::Postgres => Ok(postgres::PostgresSite::open(site, participant, owner)?),
        SiteEngine::Mysql => Ok(mysql::MysqlSite::open(site, participant, owner)?),
        SiteEngine::Embedded => Err(Error::internal("an embedded site is no database")),
        SiteEngine::Quorum | SiteEngine::S3 | SiteEngine::Kafka | SiteEngine::Redis => Err(no_store()),
    }
}

/// Services have no tables, and replica groups are the node's to open.
fn no_store() -> Error {
    Error::internal("the site stores no tables itself")
}
