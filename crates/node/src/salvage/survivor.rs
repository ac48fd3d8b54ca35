//! What salvage can read from a surviving data directory.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use atoll_model::{FragmentId, NodeId, Result, Site as Definition};
use atoll_ports::leaderless::LeaderlessStore;
use atoll_ports::site::Site;

/// Opens an embedded site in one store, or an external database.
pub type SiteOpener = Box<dyn Fn(&Definition) -> Result<Arc<dyn Site>> + Send + Sync>;

/// A copy of the store of a surviving node.
pub struct Survivor {
    /// `None` for a standalone server.
    pub node: Option<NodeId>,
    /// The term and index of the last entry in the node's Raft log.
    pub position: (u64, u64),
    /// The values of the home site after that entry.
    pub values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Opens the sites.
    pub open_site: SiteOpener,
    /// The store's replicas of leaderless tables.
    pub leaderless: Arc<dyn LeaderlessStore>,
    /// The IDs of the fragments that may have lost writes through damaged files.
    pub damaged_fragments: Vec<RangeInclusive<u32>>,
    /// True if the logs of its replica group members may have lost batches through damaged files.
    pub has_damaged_log: bool,
}

impl Survivor {
    /// Returns true if any key of the store may have lost writes, including those of the home site.
    pub(super) fn has_damaged_store(&self) -> bool {
        !self.damaged_fragments.is_empty()
    }

    pub(super) fn has_damaged_fragment(&self, fragment: FragmentId) -> bool {
        self.damaged_fragments.iter().any(|fragments| fragments.contains(&fragment.0))
    }
}
