//! The current term, and the record of the cluster's upgrade.
//!
//! Invariant: a term is upgraded if it began after the upgrade was recorded, so all its nodes agree on that.

use super::Consensus;
use super::entry::Command;
use super::state::UPGRADE_KEY;
use atoll_model::Result;
use atoll_ports::site::Site;
use std::sync::Arc;

/// The current term, as applied on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TermState {
    /// The epoch of the coordinator that began the term, or 0 before the first term.
    pub epoch: u64,
    /// True if later coordinators can continue the term.
    pub is_upgraded: bool,
}

impl Consensus {
    /// Returns the key and value with which a new cluster starts upgraded.
    pub fn initial_upgrade_record() -> (Vec<u8>, Vec<u8>) {
        (UPGRADE_KEY.to_vec(), 0_u64.to_le_bytes().to_vec())
    }

    /// Returns true if the upgrade is recorded, so that no member runs an older release.
    pub fn is_upgraded(&self) -> bool {
        self.peer.replica.read(|state| state.is_upgraded())
    }

    /// Records the upgrade. All members must support it.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on timeout, in which case the upgrade may still take effect.
    pub async fn upgrade(&self) -> Result<()> {
        self.writes.write(Command::Upgrade).await?;
        self.wait_until_caught_up().await
    }

    /// Returns the current term.
    pub fn term(&self) -> TermState {
        self.peer.replica.read(|state| TermState { epoch: state.head.epoch(), is_upgraded: state.is_term_upgraded() })
    }

    /// Begins a term in an upgraded cluster, unless the coordinator of `epoch` has been replaced.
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

    /// Returns the cluster metadata for the coordinator of `epoch`. Reads and writes fail once it has been replaced.
    pub fn coordinator_site(self: &Arc<Self>, epoch: u64) -> Arc<dyn Site> {
        self.metadata_site(self.term().epoch, epoch)
    }
}
