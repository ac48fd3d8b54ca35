//! Sites: the stores for rows, and external services.
//!
//! Invariant: the values of options are never displayed, because they may be credentials.

use crate::{NodeId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A storage location for rows, or an external service.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Site {
    /// The site's ID.
    pub id: SiteId,
    /// The name used in `TABLESPACE` and `sites = '…'`.
    pub name: String,
    /// The storage engine or service type.
    pub engine: SiteEngine,
    /// The `OPTIONS (…)` clause. May contain credentials, so it must never be displayed in full.
    pub options: BTreeMap<String, String>,
}

impl Site {
    /// The option that names the node of an embedded site.
    pub const NODE: &str = "node";

    /// Returns the cluster node that hosts this embedded site. Returns `None` on a standalone server and for sites of
    /// other engines.
    pub fn node(&self) -> Option<NodeId> {
        let node = self.options.get(Self::NODE).filter(|_| self.engine == SiteEngine::Embedded)?;
        node.parse().ok().map(NodeId)
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("engine", &self.engine)
            .field("options", &self.options.keys().collect::<Vec<_>>())
            .finish()
    }
}

/// The storage engine or service type of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteEngine {
    /// Atoll's built-in storage engine.
    Embedded,
    /// A PostgreSQL database.
    Postgres,
    /// A MySQL or MariaDB database.
    Mysql,
    /// A replica group, whose member sites are kept in sync by a replicated log.
    Quorum,
    /// A bucket in an S3-compatible object store. Stores blobs, not tables.
    S3,
    /// A Kafka cluster, which stores topics.
    Kafka,
    /// A Redis server, which stores the result cache.
    Redis,
}

impl SiteEngine {
    /// Returns the engine's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            SiteEngine::Embedded => "embedded",
            SiteEngine::Postgres => "postgres",
            SiteEngine::Mysql => "mysql",
            SiteEngine::Quorum => "quorum",
            SiteEngine::S3 => "s3",
            SiteEngine::Kafka => "kafka",
            SiteEngine::Redis => "redis",
        }
    }

    /// Returns what a service of this engine stores, for use in messages. Returns `None` if the engine stores tables.
    pub fn service_content(self) -> Option<&'static str> {
        match self {
            SiteEngine::Embedded | SiteEngine::Postgres | SiteEngine::Mysql | SiteEngine::Quorum => None,
            SiteEngine::S3 => Some("blobs"),
            SiteEngine::Kafka => Some("topics"),
            SiteEngine::Redis => Some("cached results"),
        }
    }
}

/// A change to one site option. `Debug` omits the values because they may be passwords.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OptionChange {
    /// Adds an option.
    Add(String, String),
    /// Changes the value of an existing option.
    Set(String, String),
    /// Removes an option.
    Drop(String),
}

impl fmt::Debug for OptionChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (change, option) = match self {
            OptionChange::Add(option, _) => ("Add", option),
            OptionChange::Set(option, _) => ("Set", option),
            OptionChange::Drop(option) => ("Drop", option),
        };
        f.debug_tuple(change).field(option).finish()
    }
}
