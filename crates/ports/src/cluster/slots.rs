//! Replication slots: durable positions in the *change stream*, which has the committed changes in commit order.
//!
//! All databases share one sequence of LSNs, which count the bytes of the stream. A slot reads those of one database.
//!
//! Invariants:
//! - An LSN identifies the same change on every node and after every failure.
//! - A slot has at most one [`Slot`] handle in the cluster that can confirm a position.
//! - A position that a client has chosen is [aligned](Slot::align) before it is stored or announced. Some clients
//!   resume one byte after the last announced position, and would otherwise creep past a commit.

use super::{Publishing, Transaction};
pub use crate::change_log::LogicalMessage;
pub use crate::publisher::Lsn;
use crate::site::RowChange;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, DatabaseId, Result, Table};
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The largest number of slots in a cluster.
pub const MAX_SLOTS: usize = 64;

/// What a slot is created with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotDefinition {
    /// A name that is unique among the slots of all databases.
    pub name: String,
    /// The database whose changes the slot reads.
    pub database: DatabaseId,
    /// The name of the output plugin.
    pub plugin: String,
    /// True if the plugin needs the changes of all tables. Otherwise, only published tables are captured.
    pub needs_all_tables: bool,
    /// True if the slot is dropped together with the [`Slot`] that created it.
    pub is_temporary: bool,
}

/// The state of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotInfo {
    /// The definition.
    pub definition: SlotDefinition,
    /// The process ID of the session that holds the slot.
    pub active_pid: Option<i32>,
    /// The time at which the slot was last released, in microseconds since the Unix epoch. `None` while it is held.
    pub inactive_since: Option<i64>,
    /// The position before which the consumer needs no commit. `None` while the slot is being created.
    pub confirmed: Option<Lsn>,
    /// The reason why the slot can no longer be read.
    pub invalidation: Option<Invalidation>,
    /// What had been decoded for the slot at its last confirmation.
    pub totals: SlotTotals,
}

/// The transactions that have been decoded for a slot. One that is read again counts again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotTotals {
    /// Their number.
    pub transactions: u64,
    /// Their size in the stream.
    pub bytes: u64,
}

/// The reason why a slot can no longer be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Invalidation {
    /// The slot fell behind by more than [`ReplicationSlots::max_lag_bytes`].
    ExceededLimit,
    /// Rows of its database have changed in a way that the stream does not describe.
    LostChanges,
}

/// A committed transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotTransaction {
    /// The low half of its `pg_current_xact_id()`.
    pub xid: u32,
    /// The commit time, in microseconds since the Unix epoch.
    pub committed_at: i64,
    /// The position of its start, which is before those of its changes.
    pub begin_lsn: Lsn,
    /// The position of its commit, which is after those of its changes.
    pub commit_lsn: Lsn,
    /// The position after its commit. The next transaction begins there or later.
    pub end_lsn: Lsn,
}

/// A table as it was defined when it was changed. Both pointers stay the same until the next DDL.
#[derive(Clone, Debug)]
pub struct ChangedTable {
    /// The catalog in which to look up publications and types.
    pub catalog: Arc<Catalog>,
    /// The definition. If the transaction has altered the table again, it differs from the one in `catalog`.
    pub table: Arc<Table>,
}

/// What a slot delivers.
#[derive(Clone, Debug)]
pub enum SlotEvent {
    /// The start of a transaction that has at least one change or message in the slot's database.
    Begin(SlotTransaction),
    /// A change to a row.
    Row {
        /// The position of the change.
        lsn: Lsn,
        /// The table, which need not be published.
        table: ChangedTable,
        /// Whole rows, with a value for each of the table's columns. An update may change the key.
        change: RowChange,
    },
    /// A TRUNCATE statement.
    Truncate {
        /// The position of the change.
        lsn: Lsn,
        /// The tables, which need not be published.
        tables: Vec<ChangedTable>,
        /// The position of a partition in the only table, if the other partitions keep their rows.
        partition: Option<usize>,
        /// True for CASCADE.
        cascades: bool,
        /// True for RESTART IDENTITY.
        restarts_identity: bool,
    },
    /// A message. One that is not transactional comes between transactions.
    Message {
        /// The position of the message.
        lsn: Lsn,
        /// The message.
        message: LogicalMessage,
    },
    /// The end of the transaction.
    Commit(SlotTransaction),
    /// All transactions that commit before this position have been delivered. It comes only between transactions.
    Progress(Lsn),
}

/// The events of a slot. The stream waits for further commits, and ends only with an error.
pub type SlotEvents = BoxStream<'static, Result<SlotEvent>>;

/// The slots of the cluster. Every node can use them.
#[dyn_async]
pub trait ReplicationSlots: Send + Sync {
    /// Creates a slot, and holds it for the session `pid`. Waits for the writers whose changes are not being captured.
    /// If the call is cancelled, no slot remains.
    ///
    /// `reader` must be a `RepeatableRead` transaction without a snapshot. It gets the snapshot that has exactly the
    /// transactions before the slot's [start](Slot::confirmed).
    ///
    /// # Errors
    /// `DuplicateObject`, and 53400 beyond [`MAX_SLOTS`].
    async fn create(
        &self,
        definition: SlotDefinition,
        pid: i32,
        reader: Option<Arc<dyn Transaction>>,
    ) -> Result<Arc<dyn Slot>>;

    /// Holds a slot for the session `pid`. The caller checks its database.
    ///
    /// # Errors
    /// `UndefinedObject`, or `ObjectInUse` if the slot has a handle, as a temporary one always does.
    async fn acquire(&self, name: &str, pid: i32) -> Result<Arc<dyn Slot>>;

    /// Returns all slots, ordered by name.
    ///
    /// # Errors
    /// Any error from the home site.
    async fn list(&self) -> Result<Vec<SlotInfo>>;

    /// Returns the end of the stream, which is after all acknowledged commits. It advances only while a slot exists.
    ///
    /// # Errors
    /// `SiteUnavailable` if the latest changes cannot be read.
    async fn current_lsn(&self) -> Result<Lsn>;

    /// Like [`ReplicationSlots::current_lsn`], without waiting for the latest commits.
    ///
    /// # Errors
    /// `SiteUnavailable` if the stream cannot be read.
    async fn last_lsn(&self) -> Result<Lsn>;

    /// Returns the distance from the end of the stream beyond which a slot is invalidated.
    fn max_lag_bytes(&self) -> u64;

    /// Adds a message to the stream: with the commit of `transaction` if it is transactional, and otherwise at once.
    /// Returns the end of the stream, because a transactional message has no position yet.
    ///
    /// # Errors
    /// Those of a write.
    async fn emit(&self, transaction: &dyn Publishing, message: LogicalMessage) -> Result<Lsn>;
}

/// A slot that a session holds. Dropping the handle releases the slot in the background.
#[dyn_async]
pub trait Slot: Send + Sync {
    /// Returns the definition.
    fn definition(&self) -> &SlotDefinition;

    /// Returns the last confirmed position, which is at first the slot's start.
    fn confirmed(&self) -> Lsn;

    /// Returns the position from which to resume for `lsn`, or for the confirmed position if that is later. It is not
    /// beyond the end of the stream. Within a transaction, up to its commit, it is the start of that transaction.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the slot is invalidated.
    async fn align(&self, lsn: Lsn) -> Result<Lsn>;

    /// Reads the transactions that commit at or after both `from` and the confirmed position. Reading consumes
    /// nothing. A [`SlotEvent::Progress`] comes whenever the stream has caught up.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the slot is invalidated, which the stream may also yield later.
    async fn read(&self, from: Lsn) -> Result<SlotEvents>;

    /// Durably lets go of the transactions that commit before `lsn`. The position is [aligned](Slot::align), and never
    /// moves back. Each advance is a replicated write, so a caller should combine frequent ones.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the slot is invalidated, or if this handle no longer holds it.
    async fn confirm(&self, lsn: Lsn) -> Result<()>;

    /// Releases the slot, or drops it if it is temporary. Another session can acquire it as soon as this returns.
    ///
    /// # Errors
    /// Any error from the coordinator. The slot is then released in the background.
    async fn release(&self) -> Result<()>;

    /// Drops the slot.
    ///
    /// # Errors
    /// Any error from the coordinator.
    async fn remove(&self) -> Result<()>;
}
