//! The current term.
//!
//! Invariant: only the coordinator that the register names can begin a term.

use super::Consensus;
use super::entry::Command;
use super::message::{ConsensusRequest, REGIONS_VERSION};
use crate::wire;
use atoll_model::{NodeId, Result};
use atoll_ports::site::Site;
use atoll_ports::transport::Service;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a node to say whether it knows of a fence.
const FENCE_INQUIRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The current term, as applied on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TermState {
    /// The epoch of the coordinator that began the term, or 0 before the first term.
    pub epoch: u64,
    /// False before the first term, and for a term under the rules of release 0.2.0, which this release cannot join.
    pub is_converted: bool,
}

impl Consensus {
    /// Returns the current term.
    pub fn term(&self) -> TermState {
        self.peer.replica.read(|state| TermState { epoch: state.head.epoch(), is_converted: state.is_term_converted() })
    }

    /// Begins a term, unless the coordinator of `epoch` has been replaced.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on timeout, after which the call can be repeated.
    pub async fn begin_term(&self, epoch: u64) -> Result<()> {
        self.writes.write(Command::BeginTerm(epoch)).await?;
        self.wait_until_caught_up().await
    }

    /// Returns true if this node has applied the end of the term `epoch`, or the fence of the incarnation.
    pub fn is_fenced(&self, epoch: u64, incarnation_id: u64) -> bool {
        self.peer.replica.read(|state| state.head.is_fenced(epoch, incarnation_id))
    }

    /// Like [`Consensus::is_fenced`], but also true until this process has applied all that an earlier one may have.
    pub(super) fn may_have_applied_fence(&self, epoch: u64, incarnation_id: u64) -> bool {
        let is_replaying = self.peer.last_entry_at_start.is_some_and(|last| self.applied_index() < last.index);
        is_replaying || self.is_fenced(epoch, incarnation_id)
    }

    /// Returns true if another node confirms that it has never known of the fence of an incarnation, nor of the end of
    /// the term `epoch`. All nodes must run release 0.6.0.
    pub async fn is_unfenced_at(&self, node: NodeId, epoch: u64, incarnation_id: u64) -> bool {
        let request = wire::encode_since(REGIONS_VERSION, &ConsensusRequest::MayBeFenced { epoch, incarnation_id });
        let (Some(address), Ok(request)) = (self.address(node), request) else { return false };
        let response = self.peer.transport.call(&address, Service::Consensus, request, FENCE_INQUIRY_TIMEOUT).await;
        response.is_ok_and(|response| matches!(wire::decode::<bool>(&response), Ok(false)))
    }

    /// Returns the cluster metadata for the coordinator of `epoch`. Reads and writes fail once it has been replaced.
    pub fn coordinator_site(self: &Arc<Self>, epoch: u64) -> Arc<dyn Site> {
        self.metadata_site(self.term().epoch, epoch)
    }
}
