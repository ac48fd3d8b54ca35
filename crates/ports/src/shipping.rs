//! Statement shipping: a query whose fragments are all in one replica group runs on that group's host, in the
//! transaction's branch. Only the query layer can read plans, arguments and rows.
//!
//! Invariant: a shipped query reads and locks rows, but never writes. The caller can therefore run a declined query
//! itself, in the same snapshot.

use crate::counters::SubjectCounts;
use crate::group::Blob;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::ScanRequest;
use atoll_model::{FragmentId, Table, Value};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The maximum number of locked rows that a result reports, and that a remote branch caches.
pub const MAX_CACHED_ROWS: usize = 256;
/// The maximum size of those rows.
pub const MAX_CACHED_BYTES: usize = 128 << 10;

/// The random identity of an encoded plan.
pub type PlanId = [u8; 16];

/// A table of a shipped query. Plans and results refer to it by its position in the query's list.
#[derive(Clone, Debug)]
pub struct ShippedTable {
    /// The definition.
    pub table: Arc<Table>,
    /// True if the query may lock rows of the table.
    pub is_locked: bool,
}

/// One execution of a plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShippedQuery {
    /// The identity under which the host caches the plan.
    pub plan_id: PlanId,
    /// The plan, unless the host probably has it.
    pub plan: Option<Blob>,
    /// The parameters, times and limits.
    pub arguments: Blob,
    /// Present if the query locks rows. It is `Wait` only if all its locks wait.
    pub lock_wait: Option<LockWait>,
}

/// How a shipped query has ended.
#[derive(Debug, Default, Serialize, Deserialize)]
pub enum ShippedOutcome {
    /// The caller must run the query itself.
    #[default]
    Declined,
    /// The caller must repeat the request with the plan.
    UnknownPlan,
    /// A locked row has changed, so the statement must start again in a new snapshot.
    StaleSnapshot,
    /// The number of rows, and their values.
    Rows(usize, Blob),
}

/// The response to a [`ShippedQuery`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ShippedResult {
    /// The outcome.
    pub outcome: ShippedOutcome,
    /// One entry for each fragment that the query has read.
    pub reads: Vec<ShippedRead>,
    /// Some of the rows that the query has locked.
    pub locks: Vec<ShippedLock>,
    /// The query's scans, for the statistics views.
    pub counts: SubjectCounts,
}

/// The first read of a fragment.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShippedRead {
    /// The position of the table in the query.
    pub table: usize,
    /// The position of the fragment in the table.
    pub position: usize,
    /// The keys that were read, for the measurement of load.
    pub access: ReadAccess,
}

/// The keys of a [`ShippedRead`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ReadAccess {
    /// A primary key.
    Key(Vec<Value>),
    /// A range.
    Scan(ScanRequest),
}

/// A row that a shipped query has locked.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShippedLock {
    /// The position of the table in the query.
    pub table: usize,
    /// The row's fragment.
    pub fragment: FragmentId,
    /// The mode of the lock.
    pub mode: LockMode,
    /// The result of the lock.
    pub row: LockedRow,
}
