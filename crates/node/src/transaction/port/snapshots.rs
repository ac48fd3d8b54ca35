//! Implements [`SnapshotControl`]: the choice of the snapshot that a transaction's statements read.

use crate::transaction::{Txn, id_order, saved_snapshot, timestamp};
use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, Result, SiteId};
use atoll_ports::cluster::{SavedSnapshot, SnapshotAt, SnapshotControl, SnapshotId, SnapshotIds};
use atoll_ports::site::Isolation;
use std::sync::Arc;

#[dyn_async]
impl SnapshotControl for Txn {
    async fn begin_statement(&self) -> Result<()> {
        self.statements().begin().await
    }

    async fn save_snapshot(&self, sites: &[SiteId]) -> Result<Option<SavedSnapshot>> {
        saved_snapshot::save(self, sites).await
    }

    fn restore_snapshot(&self, saved: &SavedSnapshot) {
        saved_snapshot::restore(self, saved);
    }

    async fn fix_snapshot(&self) -> Result<()> {
        timestamp::fix(self).await
    }

    async fn pin_snapshots(&self, sites: &[SiteId]) -> Result<()> {
        timestamp::pin(self, sites).await
    }

    fn has_fixed_snapshot(&self) -> bool {
        self.options.isolation != Isolation::ReadCommitted && timestamp::has_snapshot(self)
    }

    fn has_earlier_snapshot(&self) -> bool {
        self.snapshot_state.current().is_some_and(|snapshot| snapshot.is_adopted())
    }

    async fn set_snapshot(&self, at: SnapshotAt) -> Result<()> {
        timestamp::adopt(self, at).await
    }

    async fn export_snapshot(&self) -> Result<SnapshotId> {
        timestamp::export(self).await
    }

    async fn snapshot_ids(&self, database: DatabaseId) -> Result<Arc<SnapshotIds>> {
        id_order::describe_snapshot(self, database).await
    }
}
