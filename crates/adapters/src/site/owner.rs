//! Identifies the owner of the connections that nodes open to external databases.
//!
//! A node incarnation that has been fenced may not have detected this yet, and could still commit its open transactions
//! at a single database. Its connections are therefore terminated ([`atoll_ports::site::Site::fence_incarnations`]).
//! Each connection carries a marker that identifies its owner: `application_name` on PostgreSQL, and a named lock on
//! MySQL.
//!
//! Invariant: a connection is marked before it is used for anything else.

use atoll_model::ClusterId;

/// The node incarnation that owns a site's connections. Its number is unique within the cluster.
#[derive(Clone, Debug)]
pub struct Owner {
    /// A prefix of the cluster id, long enough to distinguish clusters that share a database.
    cluster: String,
    incarnation: u32,
}

impl Owner {
    /// Creates the owner for a node incarnation.
    pub fn new(cluster: ClusterId, incarnation: u32) -> Owner {
        Owner { cluster: cluster.to_string().chars().take(8).collect(), incarnation }
    }

    /// Returns the marker prefix that all connections of the cluster share.
    pub(super) fn cluster_prefix(&self) -> String {
        format!("atoll {}/", self.cluster)
    }

    /// Returns the marker of the given incarnation.
    pub(super) fn marker_of(&self, incarnation: u32) -> String {
        format!("atoll {}/{incarnation}", self.cluster)
    }

    /// Returns the marker of this incarnation.
    pub(super) fn own_marker(&self) -> String {
        self.marker_of(self.incarnation)
    }
}
