//! The state of a table's repartitions and replicas that is not part of its definition.

use serde::{Deserialize, Serialize};

use super::fragment::{ReplicaChange, TargetLayout};
use crate::{FragmentBounds, FragmentId, Fragments, SiteId};

/// The repartitioning state of a table. For co-located tables, the `auto` and `by_load` of the root table apply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepartitionState {
    /// True if fragments are split by load and size, and merged by load.
    pub auto: bool,
    /// The original bounds of fragments that were split because of load. Automatic merges only restore these bounds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_load: Vec<FragmentBounds>,
    /// The number of completed repartitions. Distinguishes a fragment that was replaced by targets from one that was
    /// truncated or dropped.
    pub generation: u64,
    /// The repartition in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "succession")]
    pub in_progress: Option<Repartition>,
    /// The replica change in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_change: Option<Box<ReplicaChange>>,
    /// The copies of a global table, including those of a target fragment.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<StoredCopy>,
}

/// A replica of a [global table](crate::Table::is_global).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCopy {
    /// The fragment.
    pub fragment: FragmentId,
    /// The replica group.
    pub site: SiteId,
    /// The ID under which the group stores the fragment.
    pub stored_id: FragmentId,
}

impl RepartitionState {
    /// Returns true if all fields have their default values.
    pub fn is_unused(&self) -> bool {
        *self == RepartitionState::default()
    }
}

/// A repartition in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Repartition {
    /// The fragments being replaced. The first target takes the position of the first source.
    pub sources: Vec<FragmentId>,
    /// The target fragments.
    #[serde(rename = "heirs")]
    pub targets: Fragments,
    /// True if the repartition was started because of load, or is automatic spreading.
    pub by_load: bool,
    /// True if the source has exceeded `split_threshold`. No automatic merge undoes such a split.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_size: bool,
    /// The layout that the switch installs. If there is one, all fragments are sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<Box<TargetLayout>>,
    /// Set if the targets have another definition than the table. A statement then fills them, and switches to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rekey: Option<Box<crate::Rekey>>,
}
