//! The part of the replicated state that the coordinator election uses.

use super::entry::Command;
use super::{Consensus, Suitability};
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_protocol::election::holder::{Proposal, Register};
use atoll_protocol::election::nomination::Position;
use std::time::Duration;
use tokio::sync::watch;

/// Access to the coordinator's register, for the driver of the election.
#[dyn_async]
pub trait Registry: Send + Sync {
    /// Proposes a compare-and-set of the register. Success means only that the proposal was submitted. Its effect is
    /// visible in [`Registry::register`].
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if no majority was reached in time. The proposal may still take effect.
    async fn propose(&self, proposal: Proposal) -> Result<()>;

    /// Returns a watch of the register as applied on this node. It may skip intermediate values, but never the latest.
    fn register(&self) -> watch::Receiver<Option<Register>>;

    /// Returns a lower bound on the time since the last register change reached this node, whether or not it was
    /// committed then.
    fn register_age(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the position of the last entry in this node's log.
    fn position(&self) -> Position;

    /// Returns the index of the last entry that this node has applied.
    fn applied_index(&self) -> u64;

    /// Returns true if this node's log waits for its store, which a large commit can occupy for many seconds.
    fn is_store_busy(&self) -> bool;

    /// Returns the voting members.
    fn voters(&self) -> Vec<NodeId>;

    /// Returns true if safety does not depend on the register's lease, because the voters grant the nodes' leases.
    /// The register's leases may then overlap, and confirmations may replace their renewals.
    fn allows_early_takeover(&self) -> bool;

    /// Returns the voters and the learners.
    fn member_ids(&self) -> Vec<NodeId>;

    /// Returns true if this node has a lease from a majority of the voters.
    fn has_node_lease(&self) -> bool;

    /// Returns true if the nodes may be in several regions.
    fn spans_regions(&self) -> bool;

    /// Returns how suitable a node is as the coordinator.
    fn suitability(&self, node: NodeId) -> Suitability;

    /// Returns true if the node's process has very probably exited.
    async fn has_stopped(&self, node: NodeId) -> bool;
}

#[dyn_async]
impl Registry for Consensus {
    async fn propose(&self, proposal: Proposal) -> Result<()> {
        self.writes.write(Command::Propose(proposal)).await
    }

    fn register(&self) -> watch::Receiver<Option<Register>> {
        self.peer.replica.register()
    }

    fn register_age(&self) -> Duration {
        self.peer.replica.register_age()
    }

    fn position(&self) -> Position {
        let last = self.log.last();
        last.map_or_else(Position::default, |last| Position { epoch: last.leader_id.term, index: last.index })
    }

    fn applied_index(&self) -> u64 {
        self.peer.replica.timestamp().0
    }

    fn is_store_busy(&self) -> bool {
        self.disk.is_busy()
    }

    fn voters(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|member| member.voter).map(|member| member.node).collect()
    }

    fn allows_early_takeover(&self) -> bool {
        self.term().is_converted
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.members().into_iter().map(|member| member.node).collect()
    }

    fn has_node_lease(&self) -> bool {
        !self.remaining_lease().is_zero()
    }

    fn spans_regions(&self) -> bool {
        self.is_distant()
    }

    fn suitability(&self, node: NodeId) -> Suitability {
        self.suitability_of(node)
    }

    async fn has_stopped(&self, node: NodeId) -> bool {
        self.leases.has_stopped(node).await
    }
}
