//! The database as backups see it, and the durable state of background jobs.
//!
//! Invariant: a [`BackupSnapshot`] has whole transactions, and with each one everything that it depends on. Leaderless
//! tables are exempt.

use crate::change_log::LogPosition;
use crate::replica::FragmentVersion;
use crate::scan::BatchStream;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, ClusterId, FragmentId, RelationId, Repository, Result, Table};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A running database that can be backed up.
#[dyn_async]
pub trait BackupSource: Send + Sync {
    /// Returns the ID of the cluster or standalone server.
    fn cluster(&self) -> ClusterId;

    /// Waits until no other backup runs in the cluster. The lock is held until the guard is dropped or the term ends.
    ///
    /// # Errors
    /// `CoordinatorChanged` or `CannotConnectNow`.
    async fn lock(&self) -> Result<Box<dyn Send + Sync>>;

    /// Takes a snapshot of all sites, pausing commits briefly.
    ///
    /// # Errors
    /// `SiteUnavailable` if a fragment has no reachable replica. After `LockTimeout` or `SerializationFailure`, another
    /// attempt may succeed.
    async fn snapshot(&self) -> Result<Arc<dyn BackupSnapshot>>;
}

/// The rows of all tables at one moment.
#[dyn_async]
pub trait BackupSnapshot: Send + Sync {
    /// Returns everything but the rows.
    fn moment(&self) -> &BackupMoment;

    /// Returns the approximate number of rows, for progress reports.
    fn estimated_rows(&self) -> u64;

    /// Returns the version of a fragment that has yet to be scanned, if it is known for certain. Snapshots in which a
    /// fragment has the same version have the same stored rows for it. Drop the last scan's stream before the call.
    async fn version(&self, table: &Arc<Table>, fragment: FragmentId) -> Option<FragmentVersion>;

    /// Scans all columns of a fragment. The stream must be dropped before the next call.
    ///
    /// # Errors
    /// Any error from the site, or `SerializationFailure` if DDL has made the snapshot unreadable.
    async fn scan(&self, table: &Arc<Table>, fragment: FragmentId) -> Result<BatchStream>;

    /// Ends the scans. Checks that they have returned the rows of the moment, and that the term has not ended. The call
    /// can be repeated.
    ///
    /// # Errors
    /// `SerializationFailure` or `CoordinatorChanged`.
    async fn validate(&self) -> Result<()>;
}

/// The state of the database at the moment of a snapshot, apart from the rows.
#[derive(Clone, Debug)]
pub struct BackupMoment {
    /// The ID of the cluster or standalone server.
    pub cluster: ClusterId,
    /// The time, in microseconds since the Unix epoch.
    pub taken_at: i64,
    /// The catalog.
    pub catalog: Arc<Catalog>,
    /// The `last_value` and `is_called` of each sequence. They are never behind the rows.
    pub sequences: BTreeMap<RelationId, (i64, bool)>,
    /// The position in the change log, if the log is on.
    pub log: Option<LogPosition>,
    /// How long commits were paused.
    pub pause: Duration,
}

/// Returns true if a backup has the rows of a table.
pub fn has_backed_up_rows(catalog: &Catalog, table: &Table) -> bool {
    !catalog.schemas().is_temporary(table.name.schema())
        && catalog.topics().broker_topic(table.id).is_none()
        && !table.is_entry_table()
        && !catalog.logging().is_stream(table)
}

/// The state of the backups in a repository, for metrics and views.
#[derive(Clone, Debug)]
pub struct RepositoryStatus {
    /// The repository's definition.
    pub repository: Arc<Repository>,
    /// The moment of the last successful backup, in microseconds since the Unix epoch.
    pub last_backup_at: Option<i64>,
    /// The time at which the next scheduled backup is due.
    pub next_backup_at: Option<i64>,
    /// The error of the last attempt, if it failed.
    pub last_error: Option<String>,
}

/// Small durable values that all nodes share. A node whose term has ended cannot write them.
#[dyn_async]
pub trait JobStore: Send + Sync {
    /// Reads the latest value of a key.
    ///
    /// # Errors
    /// Any error from the home site. This also applies to the other methods.
    async fn get(&self, key: &str) -> Result<Option<Vec<u8>>>;

    /// Returns the entries whose keys start with `prefix`, in key order.
    async fn list(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>>;

    /// Stores a value, or removes it if `value` is `None`.
    async fn put(&self, key: &str, value: Option<Vec<u8>>) -> Result<()>;
}
