//! The choice of the replicas that a statement reads.

use super::reads::FragmentRef;
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result, SiteId};

/// What it would take for a statement to read this node's members of some replica groups, from the least to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LocalReplicas {
    /// A request to each leader.
    Idle,
    /// Those requests, and probably a wait for recent commits.
    Behind,
    /// A group has no usable member on this node, or the transaction must read from the leaders.
    Unavailable,
}

/// Chooses the replicas that serve the reads of a statement.
#[dyn_async]
pub trait ReadPlacement: Send + Sync {
    /// Declares whether the statement calls [`Self::site_for_read`] for all its fragments before the first read.
    /// If so, it needs no timestamp at a single participant. A false value holds until the next statement.
    fn set_reads_announced(&self, are_announced: bool);

    /// Returns the site that a scan of this fragment would read. The choice is fixed for the rest of the statement.
    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId;

    /// Returns true if each of the statement's reads at a site takes a round trip.
    fn is_remote(&self, site: SiteId) -> bool;

    /// Predicts [`Self::use_local_replicas`], without a request.
    fn local_replicas(&self, groups: &[SiteId]) -> LocalReplicas;

    /// Lets this node's members of `groups` serve the statement's lookups and scans. The snapshot is the same as at the
    /// leaders. Returns false, and leaves the reads to those, if a member cannot serve it soon.
    ///
    /// # Errors
    /// Those of taking the snapshot.
    async fn use_local_replicas(&self, groups: &[SiteId]) -> Result<bool>;

    /// Like [`Self::site_for_read`], but predicts the node that would hold the fragment's view. Returns `None`
    /// outside a cluster, and for external and leaderless tables.
    fn view_node(&self, fragment: &FragmentRef) -> Option<NodeId>;
}
