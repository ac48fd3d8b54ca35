//! The change log's part of the catalog: which tables are logged, and where sites store the captured changes.
//!
//! Invariant: while the log is on, every site that receives writes of a logged table has an outbox.

use super::{Catalog, Table};
use crate::{FragmentId, RelationId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The change log. [`Catalog::apply`] derives it from the repositories and the tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// An ID that changes whenever the log is turned on.
    pub id: RelationId,
    /// The repository in which the log is archived.
    pub repository: RelationId,
    /// Each site's *outbox*: the fragment that holds committed changes until they are archived.
    pub outboxes: BTreeMap<SiteId, FragmentId>,
}

impl Catalog {
    /// Returns true if the changes of a table are captured while the log is on.
    pub fn is_logged(&self, table: &Table) -> bool {
        table.leaderless().is_none()
            && !self.is_temporary(table.name.schema())
            && self.broker_topic(table.id).is_none()
            && !self.changefeeds.contains_key(&table.id)
    }

    /// Returns the ID of the change log, if it is on.
    pub fn change_log_id(&self) -> Option<RelationId> {
        self.change_log.as_ref().map(|log| log.id)
    }

    /// Returns the outboxes of the change log.
    pub fn outboxes(&self) -> impl Iterator<Item = (SiteId, FragmentId)> {
        self.change_log.iter().flat_map(|log| &log.outboxes).map(|(site, fragment)| (*site, *fragment))
    }
}
