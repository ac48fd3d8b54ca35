//! The choice of the snapshot that a transaction's statements read.

use crate::cluster::{SavedSnapshot, SnapshotAt, SnapshotId, SnapshotIds};
use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, Result, SiteId};
use std::sync::Arc;

/// Takes, imports and exports the snapshots of a transaction.
#[dyn_async]
pub trait SnapshotControl: Send + Sync {
    /// Starts a statement. In `ReadCommitted`, this takes a new snapshot and catalog.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin_statement(&self) -> Result<()>;

    /// Takes and returns the snapshot of a `ReadCommitted` statement that has yet to read `sites`. Returns `None` at
    /// other levels, or if one of them cannot be read at an earlier time.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn save_snapshot(&self, sites: &[SiteId]) -> Result<Option<SavedSnapshot>>;

    /// Returns to a saved snapshot until the next statement begins. Reads still see all of the transaction's writes.
    fn restore_snapshot(&self, saved: &SavedSnapshot);

    /// Above `ReadCommitted`, takes the transaction's snapshot and the latest catalog, unless it has a snapshot.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn fix_snapshot(&self) -> Result<()>;

    /// Like [`Self::fix_snapshot`], but reads of `sites` see this very moment, whatever their engine. The caller
    /// must have paused commits.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn pin_snapshots(&self, sites: &[SiteId]) -> Result<()>;

    /// Returns true if later statements keep the current snapshot and catalog.
    fn has_fixed_snapshot(&self) -> bool;

    /// Returns true if the transaction has been given an [earlier snapshot](Self::set_snapshot).
    fn has_earlier_snapshot(&self) -> bool;

    /// Like [`Self::fix_snapshot`], for an earlier snapshot. An exported one comes with its catalog. A time uses
    /// the latest catalog, and reads of fragments that are newer than that time fail.
    ///
    /// # Errors
    /// 25001 if the transaction has a snapshot, 22023 if the exporter has ended, and `SnapshotTooOld` beyond the
    /// retention.
    async fn set_snapshot(&self, at: SnapshotAt) -> Result<()>;

    /// Makes the current snapshot available to transactions on all nodes, until this one ends.
    ///
    /// # Errors
    /// `NotSupported` if the transaction reads each site separately, and `ProgramLimit`.
    async fn export_snapshot(&self) -> Result<SnapshotId>;

    /// Describes the snapshot of the current statement, as far as it concerns the tables of a database.
    ///
    /// # Errors
    /// `NotSupported` if the snapshot or the commits to a table have no timestamps. `SerializationFailure` if the
    /// transactions that it does not see are no longer known.
    async fn snapshot_ids(&self, database: DatabaseId) -> Result<Arc<SnapshotIds>>;
}
