//! The change log's part of the catalog.

use crate::{FragmentId, RelationId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The change log. [`Catalog::apply`](crate::Catalog::apply) derives it from the repositories and the tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// An ID that changes whenever the log is turned on.
    pub id: RelationId,
    /// The repository in which the log is archived.
    pub repository: RelationId,
    /// Each site's *outbox*: the fragment that holds committed changes until they are archived.
    pub outboxes: BTreeMap<SiteId, FragmentId>,
}
