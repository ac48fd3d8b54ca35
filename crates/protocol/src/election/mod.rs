//! Election of a single node for a role: cluster coordinator (recovery of in-doubt transactions, rebalancing, scheduled
//! jobs) or leader of a replica group.
//!
//! * [`nomination`]: a policy scores the candidates and proposes a node. Safety does not depend on it, so it may be
//!   wrong and nodes may disagree.
//! * [`holder`]: a replicated register determines which node holds the role. Each holder gets the next epoch and a
//!   lease. Every resource that a holder changes has a [`Fence`], which rejects epochs older than the newest that it
//!   has seen. A fence excludes old holders only after it has seen the new epoch, so a new holder first gets its epoch
//!   admitted at every resource that it will read or change.
//!
//! A driver responds to [`holder::Effect::Nominate`] with a [`nomination::Nomination`] based on the node states from
//! [`crate::membership`], and passes each applied register change to the state machine. It requests a handover when the
//! policy prefers another node or the holder's node is about to leave. Before each action as the holder, it checks
//! [`holder::Holder::held_epoch`], and it sends the epoch with the action.

pub mod holder;
pub mod nomination;
mod text;

use serde::{Deserialize, Serialize};

/// Rejects requests from former holders. Each resource that a holder changes stores a fence together with its data.
///
/// Invariant: admitted epochs never decrease. The fence is persisted before the admitted action is executed, and before
/// the resource is read under that epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Fence {
    newest: u64,
}

/// The error for a request with an outdated epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("epoch {requested} has been superseded by epoch {newest}")]
pub struct Fenced {
    /// The epoch of the rejected request.
    pub requested: u64,
    /// The newest epoch that the fence has admitted.
    pub newest: u64,
}

impl Fence {
    /// Admits a request with `epoch` and rejects all older epochs from then on. A new holder calls this for every
    /// resource that it will read or change, and again with each change.
    ///
    /// # Errors
    /// Fails if a newer epoch has been admitted. The caller must then not execute the request.
    pub fn admit(&mut self, epoch: u64) -> Result<(), Fenced> {
        if epoch < self.newest {
            return Err(Fenced { requested: epoch, newest: self.newest });
        }
        self.newest = epoch;
        Ok(())
    }
}
