//! Replicates the [`Ledger`] of resets, as one value that is replaced as a whole.
//!
//! Invariant: a change takes effect only if the ledger from which it was derived is still current.

use super::Consensus;
use super::entry::Command;
use crate::wire;
use atoll_model::{NodeId, Result, clock};
use atoll_protocol::reset::{Ledger, ResetState};
use std::sync::Arc;

const KEY: &[u8] = b"resets";

/// A change of the ledger in progress.
pub struct LedgerChange {
    stored: Option<Vec<u8>>,
    original: Ledger,
    /// The ledger to store.
    pub ledger: Ledger,
}

impl Consensus {
    /// Returns the ledger from this node's applied state.
    pub fn resets(&self) -> Arc<Ledger> {
        let applied = self.applied_index();
        let mut cache = self.resets.lock();
        if cache.0 != applied {
            let ledger = self.value(KEY).and_then(|stored| wire::decode::<Ledger>(&stored).ok());
            *cache = (applied, Arc::new(ledger.unwrap_or_default()));
        }
        cache.1.clone()
    }

    /// Reads the cluster's current ledger, in order to change it.
    ///
    /// # Errors
    /// `SiteUnavailable` if the cluster does not respond.
    pub async fn begin_ledger_change(&self) -> Result<LedgerChange> {
        self.wait_until_caught_up().await?;
        let stored = self.value(KEY);
        let original: Ledger = stored.as_deref().map(wire::decode).transpose()?.unwrap_or_default();
        Ok(LedgerChange { stored, ledger: original.clone(), original })
    }

    /// Stores a changed ledger. Returns false if another change has come in between or since.
    ///
    /// # Errors
    /// `SiteUnavailable`, after which the change may still take effect.
    pub async fn commit_ledger_change(&self, change: &LedgerChange) -> Result<bool> {
        if change.ledger == change.original {
            return Ok(true);
        }
        let value = wire::encode(&change.ledger)?.to_vec();
        let expected = change.stored.clone().map(Into::into);
        self.writes.write(Command::Replace { key: KEY.to_vec(), expected, value: value.clone().into() }).await?;
        self.wait_until_caught_up().await?;
        Ok(self.value(KEY) == Some(value))
    }

    /// Closes the record of a node's reset, if it has an open one.
    ///
    /// # Errors
    /// `SiteUnavailable`, after which the call can be repeated.
    pub async fn close_reset(&self, node: NodeId, state: ResetState) -> Result<()> {
        while self.resets().open_reset(node).is_some() {
            let mut change = self.begin_ledger_change().await?;
            change.ledger.close(node, state, clock::now());
            if self.commit_ledger_change(&change).await? {
                break;
            }
        }
        Ok(())
    }
}
