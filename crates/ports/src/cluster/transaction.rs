//! The query layer's interface to a transaction.
//!
//! A [`Transaction`] is addressed in terms of tables and fragments, not sites. It chooses the replica to read, writes
//! to all replicas, enforces uniqueness across fragments, enforces foreign keys, and moves rows whose fragment changes.
//!
//! Each capability is a trait in a file of its own. No method has a default, so an implementation that omits one does
//! not compile.

mod activity;
mod catalog;
mod commit;
mod deferred;
mod ids;
mod placement;
mod publishing;
mod reads;
mod row_locks;
mod savepoints;
mod schema;
mod settings;
mod shipping;
mod snapshots;
mod table_locks;
mod tracking;
mod writes;

pub use crate::replica::FragmentVersion;
pub use activity::{TransactionActivity, UsedRegions};
pub use catalog::CatalogAccess;
pub use commit::CommitControl;
pub use deferred::DeferredConstraints;
pub use ids::TransactionIds;
pub use placement::{LocalReplicas, ReadPlacement};
pub use publishing::Publishing;
pub use reads::{FragmentRef, RowReads};
pub use row_locks::{FoundRow, FragmentKeys, KeyLock, OnConflict, RowLocks, UniqueLookup};
pub use savepoints::Savepoints;
pub use schema::{Attaching, CopiedRows, SchemaChanges};
pub use settings::{OnlyStatement, Staleness, TransactionSettings};
pub use shipping::StatementShipping;
pub use snapshots::SnapshotControl;
pub use table_locks::{SharedLock, TableLock, TableLocks};
pub use tracking::ReadTracking;
pub use writes::{RowWrites, SiteUpdate, WriteMode};

/// A transaction. Several tasks may call it concurrently for the partitions of one query, but statements run one at a
/// time. Dropping it rolls it back.
///
/// The capabilities are supertraits, so each of their methods takes one virtual call. A function that needs only one
/// takes that, for example as `&dyn RowReads`, to which `&dyn Transaction` coerces.
pub trait Transaction:
    TransactionIds
    + TransactionSettings
    + SnapshotControl
    + CatalogAccess
    + SchemaChanges
    + TableLocks
    + ReadPlacement
    + RowReads
    + ReadTracking
    + RowLocks
    + RowWrites
    + DeferredConstraints
    + Publishing
    + StatementShipping
    + TransactionActivity
    + Savepoints
    + CommitControl
{
}
