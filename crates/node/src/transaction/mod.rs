//! A transaction over tables. It hides fragments, replicas and participants from the query layer.
//!
//! [`Txn`] only owns the state. The work is done by handlers, each of which borrows the state and the other handlers
//! that it needs (see `handlers.rs`):
//!
//! | responsibility | modules |
//! |---|---|
//! | catalog, locks and branches | `catalog`, `pending_catalog`, `locks`, `writer_drain`, `row_locks`, `branches`, `statement` |
//! | reads | `reader`, `local_replicas`, `read_locks`, `views`, `calls`, `usage` |
//! | snapshots | `timestamp`, `snapshots`, `saved_snapshot` |
//! | reads that lock | `single_row_lock` |
//! | writes | `entrance`, `write`, `placement`, `entry_lookups`, `phase`, `constraints`, `leaderless` |
//! | locks of partitions | `partition_locks`, `truncation` |
//! | backfills | `target_backfill` |
//! | schema changes | `schema`, `ddl_locks`, `snapshot_catalog`, `private` |
//! | commit | `commit`, `call_commit`, `early_floor`, `commit_metrics`, `prepared` |
//! | transaction IDs | `outcomes`, `id_order` |
//! | change log | `capture`, `publication_gates` |
//!
//! Invariants:
//!
//! - The commit point is a single durable write, which also covers any catalog change. It is either the one-phase
//!   commit of the only participant with changes, or the decision record of two-phase commit.
//!   Checked in `commit::commit_one_phase`, `commit::commit_participants`.
//! - The transaction's catalog is never newer than its snapshot, so every index that it sees has all the entries that
//!   the snapshot needs. Only AS OF SYSTEM TIME, DDL and a restored snapshot can have a newer catalog, and then check
//!   each table and index.

mod branches;
mod call_commit;
mod calls;
mod capture;
mod catalog;
mod commit;
mod commit_metrics;
mod conflicts;
mod constraints;
mod ddl_locks;
mod default_partition;
mod early_floor;
mod entrance;
mod entry_lookups;
mod foreign_keys;
mod formats;
mod guest;
mod handlers;
mod id_order;
mod job_record;
mod key_locks;
mod large_commit;
mod leaderless;
mod local_replicas;
mod locality;
mod lock_set;
mod locks;
mod outcomes;
mod partition_locks;
mod pending_catalog;
mod phase;
mod placement;
mod port;
mod preparation_locks;
pub(crate) mod prepared;
mod private;
mod publication_gates;
mod read_locks;
mod reader;
mod region_commit;
mod regional_lookups;
mod row_locks;
mod saved_snapshot;
mod savepoints;
mod schema;
mod single_row_lock;
mod snapshot_catalog;
mod snapshot_state;
mod snapshots;
mod statement;
mod target_backfill;
mod timestamp;
mod trigger_events;
mod truncation;
mod unique_search;
mod usage;
mod views;
mod write;
mod writer_drain;

pub(crate) use call_commit::admit_commit;
pub(crate) use calls::host_call;
pub(crate) use id_order::respond_about_ids;
pub(crate) use read_locks::close_gate;

use crate::shared::context::NodeContext;
use crate::shared::notifications::PendingCommands;
use crate::shared::serving;
use atoll_ports::cluster::{CommitControl as _, PrivateObjects};
use atoll_ports::counters::TransactionCounters;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::BranchOptions;
use branches::{BranchList, BranchSet};
use capture::CaptureState;
use catalog::CatalogState;
use constraints::deferred::DeferredState;
use leaderless::LeaderlessState;
use lock_set::LockSet;
use parking_lot::Mutex;
use pending_catalog::CatalogOverlay;
use placement::LockedParents;
use snapshot_state::SnapshotState;
use statement::ReplicaChoices;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::time::Instant;
use trigger_events::{TriggerEvents, TriggerSavepoint};
use usage::UsageLog;
use write::event_buffer::BrokerEventBuffer;
use write::row_version::RowVersion;

/// One transaction. Dropping it rolls it back.
pub(crate) struct Txn {
    this: Weak<Txn>,
    node: Arc<NodeContext>,
    id: u64,
    public_id: tokio::sync::OnceCell<u64>,
    /// True once the public ID was requested, even if the caller did not wait for it.
    wants_public_id: AtomicBool,
    /// True while the other nodes have yet to skip the IDs up to the public one.
    must_announce_id: AtomicBool,
    options: BranchOptions,
    /// True while writes are rejected, although the branches may have written earlier.
    is_read_only: AtomicBool,
    started_at: Instant,
    catalog_state: Mutex<CatalogState>,
    private_objects: OnceLock<Arc<PrivateObjects>>,
    branch_set: BranchSet,
    lock_set: LockSet,
    snapshot_state: SnapshotState,
    replica_choices: ReplicaChoices,
    usage_log: UsageLog,
    counters: TransactionCounters,
    row_version: RowVersion,
    parent_cache: RareMutex<LockedParents>,
    deferred_state: RareMutex<DeferredState>,
    trigger_events: RareMutex<TriggerEvents>,
    leaderless_state: Mutex<LeaderlessState>,
    /// Held while replicas of leaderless tables catch up.
    catch_up_lock: tokio::sync::Mutex<()>,
    capture_state: Mutex<CaptureState>,
    outgoing: RareMutex<BrokerEventBuffer>,
    channel_commands: RareMutex<PendingCommands>,
    /// True if the transaction has written events that consumers wait for.
    has_events: AtomicBool,
    /// See [`Txn::begin_yielding`].
    is_yielding: AtomicBool,
    /// The ID of the transaction that this one [works for](atoll_ports::cluster::TransactionSettings::work_for).
    principal: OnceLock<u64>,
    /// True once the [build](large_commit) of its commit has begun.
    is_built: AtomicBool,
    /// True once the transaction has ended, released its locks and left the registry.
    is_released: AtomicBool,
    savepoints: RareMutex<Vec<Savepoint>>,
}

/// The state that `ROLLBACK TO` restores, apart from the branches' own savepoints.
struct Savepoint {
    deferred: constraints::deferred::DeferredSavepoint,
    triggers: TriggerSavepoint,
    capture: CaptureState,
    outgoing: usize,
    channel_commands: usize,
    catalog: CatalogState,
}

impl Txn {
    /// Begins a maintenance transaction that leaves a deadlock through its short lock timeout. No transaction becomes
    /// a deadlock victim because of the table locks or the catalog lock that this one holds.
    pub(crate) fn begin_yielding(node: &Arc<NodeContext>) -> Arc<Txn> {
        let txn = Txn::begin_queueing(node, serving::maintenance_options());
        txn.is_yielding.store(true, Ordering::Relaxed);
        txn
    }

    /// Begins a transaction whose requests for exclusive table locks block new writers at once. It is for repairs,
    /// which writers must not starve, and for callers that have drained the writers themselves.
    pub(crate) fn begin_queueing(node: &Arc<NodeContext>, options: BranchOptions) -> Arc<Txn> {
        let txn = Txn::begin(node, options);
        txn.lock_set.queues_at_once.store(true, Ordering::Relaxed);
        txn
    }

    fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Begins a transaction with the latest committed catalog.
    pub(crate) fn begin(node: &Arc<NodeContext>, options: BranchOptions) -> Arc<Txn> {
        node.active.begin(|id| {
            Arc::new_cyclic(|this| Txn {
                this: this.clone(),
                node: node.clone(),
                id,
                public_id: tokio::sync::OnceCell::new(),
                wants_public_id: AtomicBool::new(false),
                must_announce_id: AtomicBool::new(false),
                options,
                is_read_only: AtomicBool::new(options.read_only),
                started_at: Instant::now(),
                catalog_state: Mutex::new(CatalogState { definitions: node.catalog.current.load_full(), ddl: None }),
                private_objects: OnceLock::new(),
                branch_set: BranchSet::default(),
                lock_set: LockSet::new(options.lock_timeout),
                snapshot_state: SnapshotState::default(),
                replica_choices: RareMutex::default(),
                usage_log: UsageLog::default(),
                counters: TransactionCounters::default(),
                row_version: RowVersion::default(),
                parent_cache: RareMutex::default(),
                deferred_state: RareMutex::default(),
                trigger_events: RareMutex::default(),
                leaderless_state: Mutex::default(),
                catch_up_lock: tokio::sync::Mutex::default(),
                capture_state: Mutex::default(),
                outgoing: RareMutex::default(),
                channel_commands: RareMutex::default(),
                has_events: AtomicBool::new(false),
                is_yielding: AtomicBool::new(false),
                principal: OnceLock::new(),
                is_built: AtomicBool::new(false),
                is_released: AtomicBool::new(false),
                savepoints: RareMutex::default(),
            })
        })
    }

    pub(crate) fn node(&self) -> &NodeContext {
        &self.node
    }

    /// Ends the transaction and returns what is left to commit or roll back, or `None` if it has already ended.
    fn finish(&self) -> Option<(BranchList, Option<CatalogOverlay>)> {
        let branches = self.branch_set.finish()?;
        self.counters.end();
        self.savepoints.if_used(Vec::clear);
        Some((branches, self.catalog_state.lock().ddl.take()))
    }

    /// Releases all locks and permits that other transactions may wait for. `uncommitted` holds the catalog changes
    /// that did not commit.
    fn release(&self, uncommitted: Option<CatalogOverlay>) {
        if let Some(ddl) = uncommitted {
            ddl.unregister_created_sequences(&self.node);
        }
        self.usage().end_changes();
        self.leaderless().update_session_clock();
        self.lock_set.release(&self.node.table_locks);
        self.parent_cache.if_used(|parents| parents.clear());
        if self.node.admission.is_needed() {
            self.branch_set.release_admission();
        }
        self.node.active.end(self.id);
        self.is_released.store(true, Ordering::Relaxed);
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        if *self.is_released.get_mut() {
            return;
        }
        self.rollback();
        // Unregister the transaction even if `commit` was cancelled midway.
        self.node.active.end(self.id);
    }
}
