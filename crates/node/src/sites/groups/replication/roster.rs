//! A replica group's *roster*: its membership state, stored in the node's metadata. It holds the quorum configuration
//! that a new driver (the task that orders the group's log) uses when it takes over the members. It also lists the
//! former members that may still have the group's tables.
//!
//! The roster also holds the data that later drivers need to detect members that were restored from a backup
//! ([`super::rollback`]).
//!
//! The roster is first stored once every member has an empty log. A member that is later found without a log has
//! therefore lost it.

use crate::metadata::persist;
use atoll_model::{Result, SiteId};
use atoll_ports::site::Branch;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Epoch, Index, QuorumConfig};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const FORMAT: u32 = 1;

/// The watermark of each member that has one.
pub(crate) type Watermarks = BTreeMap<SiteId, Position>;

/// The persistent membership state of a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Roster {
    #[serde(rename = "rule")]
    pub(crate) quorum_config: QuorumConfig,
    /// Former members whose tables have not been removed yet.
    #[serde(rename = "left")]
    pub(crate) former_members: BTreeSet<SiteId>,
    /// The last committed position that each member is known to have acknowledged.
    #[serde(default, skip_serializing_if = "Watermarks::is_empty")]
    pub(crate) watermarks: Watermarks,
    /// A member that has committed transactions that are missing from the log. The group is stopped while this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) conflict: Option<SiteId>,
    /// The epoch in which data loss was last accepted, or 0. A member whose log ends in an earlier epoch is rebuilt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) loss_accepted: Epoch,
    /// True from the acceptance of data loss until the members' tables match the catalog.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) reconcile: bool,
    /// True if the members keep the log in their node logs. Embedded members lack it only until their
    /// [upgrade](crate::sites::groups::upgrade).
    #[serde(default, rename = "node_log", skip_serializing_if = "is_default")]
    pub(crate) uses_node_log: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Roster {
    pub(crate) fn new(quorum_config: QuorumConfig) -> Roster {
        let former_members = BTreeSet::new();
        let watermarks = Watermarks::new();
        Roster {
            quorum_config,
            former_members,
            watermarks,
            conflict: None,
            loss_accepted: 0,
            reconcile: false,
            uses_node_log: false,
        }
    }

    /// Reads a group's roster. Returns `None` if the group has never started.
    pub(crate) fn read(home: &dyn Branch, group: SiteId) -> Result<Option<Roster>> {
        persist::read(home, "roster of a replica group", &persist::roster_key(group), FORMAT)
    }

    /// Decodes a stored roster.
    pub(crate) fn decode(stored: &[u8]) -> Result<Roster> {
        persist::decode("roster of a replica group", FORMAT, stored)
    }

    /// Returns true if a log that ends at this batch lacks one that is known to be committed.
    pub(crate) fn is_ahead_of(&self, epoch: Epoch, index: Index) -> bool {
        epoch < self.loss_accepted || self.watermarks.values().any(|known| (known.epoch, known.index) > (epoch, index))
    }

    /// Returns the sites that are not in `members` but may still have the group's tables.
    pub(crate) fn sites_to_retire(&self, members: &[SiteId]) -> BTreeSet<SiteId> {
        self.quorum_config.members.union(&self.former_members).copied().filter(|site| !members.contains(site)).collect()
    }
}
