//! *Global tables*, which have one fragment with a replica in every default group. These replicas are the *copies*.
//!
//! A site stores rows under the ID of their fragment, and the groups share their members. Each copy is therefore stored
//! under an ID of its own, which sites take for that of a fragment.
//!
//! Invariant: a site never receives the ID that the catalog gives the fragment of a global table.

use crate::{FragmentId, OnReplicaDown, Replication, SiteId, Table};

impl Replication {
    /// Returns the value of `on_replica_down` for a table that does not specify it.
    pub fn default_on_replica_down(&self) -> OnReplicaDown {
        match self {
            Replication::Global => OnReplicaDown::CatchUp,
            Replication::All | Replication::Quorum | Replication::Leaderless(_) => OnReplicaDown::Refuse,
        }
    }
}

impl Table {
    /// Returns true for a table with `replication = 'global'`.
    pub fn is_global(&self) -> bool {
        matches!(self.replication, Replication::Global)
    }

    /// Returns the ID under which `site` stores a fragment or a target fragment. Any other ID is returned as it is.
    pub fn stored_id(&self, fragment: FragmentId, site: SiteId) -> FragmentId {
        let mut copies = self.repartitioning.copies.iter();
        copies.find(|copy| copy.fragment == fragment && copy.site == site).map_or(fragment, |copy| copy.stored_id)
    }

    /// The inverse of [`Table::stored_id`].
    pub fn fragment_id(&self, stored_id: FragmentId) -> FragmentId {
        let mut copies = self.repartitioning.copies.iter();
        copies.find(|copy| copy.stored_id == stored_id).map_or(stored_id, |copy| copy.fragment)
    }
}
