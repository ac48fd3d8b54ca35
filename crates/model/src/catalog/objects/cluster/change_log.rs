//! The change log's part of the catalog.

use crate::{DatabaseId, FragmentId, LogPosition, RelationId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The tables of a database whose changes replication slots need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamedTables {
    /// Those of any publication.
    Published,
    /// All that could be published.
    All,
}

/// The tables that the change stream covers, by database.
pub type StreamScope = BTreeMap<DatabaseId, StreamedTables>;

/// The change log, which is on while a repository or a replication slot needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// An ID that changes whenever the log is turned on.
    pub id: RelationId,
    /// The repository in which the log is archived.
    pub repository: Option<RelationId>,
    /// The ID of the archive, if it began later than the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_archive: Option<RelationId>,
    /// Each site's *outbox*: the fragment that holds committed changes until the archive and the stream have them.
    pub outboxes: BTreeMap<SiteId, FragmentId>,
    /// The tables whose changes go to the change stream.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub streamed: StreamScope,
    /// The log that the archive continues, if it began with a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<LogParent>,
}

/// The point at which a promoted standby has left the log of its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogParent {
    /// The last position that the standby has applied.
    pub position: LogPosition,
    /// The generation of the claim under which it was promoted.
    pub generation: u64,
}

impl ChangeLog {
    pub(crate) fn new(id: RelationId, repository: Option<RelationId>) -> ChangeLog {
        ChangeLog {
            id,
            repository,
            later_archive: None,
            outboxes: BTreeMap::new(),
            streamed: StreamScope::new(),
            parent: None,
        }
    }

    /// Returns an ID that changes whenever a repository starts to archive the log, or `None` if none does.
    pub fn archive(&self) -> Option<RelationId> {
        self.repository.map(|_| self.later_archive.unwrap_or(self.id))
    }

    pub(crate) fn needs_format_12(&self) -> bool {
        !self.streamed.is_empty() || self.later_archive.is_some()
    }
}
