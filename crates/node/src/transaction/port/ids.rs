//! Implements [`TransactionIds`]: the IDs by which users, rows and logs refer to a transaction.

use crate::transaction::outcomes::OutcomeGuard;
use crate::transaction::{Txn, id_order};
use atoll_macros::dyn_async;
use atoll_model::Result;
use atoll_ports::cluster::TransactionIds;
use std::sync::atomic::Ordering;

#[dyn_async]
impl TransactionIds for Txn {
    fn id(&self) -> u64 {
        self.branch_set.guest().map_or(self.id, |guest| guest.scope.transaction)
    }

    async fn public_id(&self) -> Result<u64> {
        self.wants_public_id.store(true, Ordering::Relaxed);
        id_order::public_id(self).await
    }

    fn has_public_id(&self) -> bool {
        self.wants_public_id.load(Ordering::Relaxed)
    }

    async fn mark_outcome_unknown(&self) -> Result<()> {
        OutcomeGuard::new(self).before_commit(&Vec::new()).await
    }

    fn row_version(&self) -> u32 {
        self.row_version.get()
    }
}
