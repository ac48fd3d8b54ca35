//! Online repartitioning: splits, merges and salts fragments while their tables are in use, on request or based on
//! load and size.
//!
//! The catalog records which *target fragments* will replace which *source fragments* (`Table::repartitioning`). Every
//! writer also writes to the targets (`transaction/write/repartition.rs`).
//!
//! - [`service`] receives statements and starts the tasks.
//! - [`execute`] starts a repartition.
//! - [`backfill`] runs one task per repartition on the cluster coordinator. The task copies the existing rows to the
//!   targets, and then switches to them. [`checkpoint`] stores its progress, and [`slice_keys`] sorts its rows.
//! - [`layout`] starts and cancels changes of a table's layout. [`converge`] runs those that keep the fragments.
//! - `meter` counts, on every node, the operations of its transactions on each fragment.
//! - [`load`] sums those counts over all nodes.
//! - [`policy`] decides which fragments to split or merge, without I/O.
//! - [`hot`] executes those decisions.
//! - [`growth`] splits the fragments that have become too large, in the order that [`growth_policy`] chooses.
//! - [`spread`] spreads the tables that are large or busy, and those related to them. [`spread_plan`] chooses their
//!   shard keys, and [`drain`] finds a gap between their writers.
//! - [`saturation`] decides what would relieve a busy node. [`relocation`] moves a database off it.
//!
//! Invariants:
//!
//! - Every started repartition is recorded in the catalog, so it resumes after a crash.
//! - Targets that are filled while writes continue serve only after the sum of their digests has matched that of the
//!   sources.
//! - A repartition that cannot be completed is aborted, and leaves the table unchanged.

mod backfill;
mod checkpoint;
mod converge;
mod drain;
mod growth;
mod growth_policy;
mod hot;
mod layout;
mod load;
mod service;

mod execute;
mod policy;
mod relocation;
mod saturation;
mod sizes;
mod slice_keys;
mod spread;
mod spread_plan;

pub(crate) use load::cpu_counters;

use super::replicas::ReplicaManager;
use crate::shared::context::NodeContext;
use atoll_model::{Error, ErrorKind, FragmentId, RelationId, Table};
use atoll_ports::cluster::{MoveInfo, SiteInfo as _};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// Number of finished repartitions retained for `atoll.moves`.
const MAX_FINISHED_REPARTITIONS: usize = 100;

/// Identifies a repartition or replica change. See [`Table::change_id`].
type RepartitionId = FragmentId;

/// Runs the tasks that split and merge fragments, and tracks their progress.
pub(crate) struct SplitManager {
    node: Arc<NodeContext>,
    replicas: Arc<ReplicaManager>,
    /// The layout change that was last asked to release its table locks.
    interrupted: watch::Sender<Option<RepartitionId>>,
    /// The coordinator's epoch in which the tasks of `in_progress` were started.
    task_epoch: Mutex<u64>,
    /// Repartitions that have a task on this node.
    in_progress: Mutex<BTreeMap<RepartitionId, MoveInfo>>,
    /// The most recently finished repartitions, each with its error if it failed.
    finished: Mutex<VecDeque<(RepartitionId, MoveInfo, Option<Error>)>>,
    /// The unspread tables that exceeded `split_threshold` when [`growth`] last measured, and that have room to spread.
    outgrown_tables: Mutex<BTreeSet<RelationId>>,
    /// The error that [`growth`] reports while clients keep such a table, or a related one, from starting to spread.
    delayed_spreading: Mutex<Option<Error>>,
    /// The changes with a brief drain whose switch waits for clients, each with the error that [`growth`] reports.
    delayed_switches: Mutex<BTreeMap<RepartitionId, Error>>,
    /// Notified when the catalog changes.
    changed: Arc<Notify>,
}

impl SplitManager {
    pub(crate) fn new(node: Arc<NodeContext>, replicas: Arc<ReplicaManager>) -> Arc<Self> {
        Arc::new(SplitManager {
            node,
            replicas,
            interrupted: watch::Sender::new(None),
            task_epoch: Mutex::default(),
            in_progress: Mutex::default(),
            finished: Mutex::default(),
            outgrown_tables: Mutex::default(),
            delayed_spreading: Mutex::default(),
            delayed_switches: Mutex::default(),
            changed: Arc::default(),
        })
    }

    /// Returns the rows of `atoll.moves`.
    pub(crate) fn moves(&self) -> Vec<MoveInfo> {
        let mut all: Vec<MoveInfo> = self.finished.lock().iter().map(|(_, info, _)| info.clone()).collect();
        all.extend(self.in_progress.lock().values().cloned());
        all
    }

    /// Returns the error that caused this node to abort a repartition. The abort may not be committed yet.
    pub(crate) fn abort_error(&self, repartition: RepartitionId) -> Option<Error> {
        self.finished.lock().iter().find(|(finished, ..)| *finished == repartition)?.2.clone()
    }

    /// Makes a layout change that blocks writers roll back and try again, so that it can be cancelled in between.
    pub(crate) fn interrupt(&self, change: RepartitionId) {
        self.interrupted.send_replace(Some(change));
    }

    fn update_progress(&self, id: RepartitionId, change: impl FnOnce(&mut MoveInfo)) {
        if let Some(info) = self.in_progress.lock().get_mut(&id) {
            change(info);
        }
    }

    /// Adds rows of `table` to the progress of its repartition.
    fn count_copied_rows(&self, id: RepartitionId, table: RelationId, rows: usize) {
        let source_rows = |table: &Arc<Table>| {
            let sources = table.repartitioning.in_progress.iter().flat_map(|repartition| &repartition.sources);
            sources.map(|source| self.node.sites.statistics(table, *source).rows).sum::<u64>()
        };
        let estimated: u64 =
            self.node.catalog.latest().placement().changing_tables(table).iter().map(source_rows).sum();
        self.update_progress(id, |info| {
            info.rows += rows as u64;
            (info.rows_written, info.rows_estimated) = (info.rows, estimated.max(info.rows));
        });
    }

    fn record_outcome(&self, repartition: RepartitionId, state: &'static str, error: Option<Error>) {
        let Some(info) = self.in_progress.lock().get(&repartition).cloned() else { return };
        let last_error = error.as_ref().map(|error| error.message().to_owned());
        let mut finished = self.finished.lock();
        finished.retain(|(id, ..)| *id != repartition);
        finished.push_back((repartition, MoveInfo { state: state.into(), last_error, ..info }, error));
        if finished.len() > MAX_FINISHED_REPARTITIONS {
            finished.pop_front();
        }
    }
}

/// Returns the transient error of a step whose change has been aborted or interrupted.
fn ended_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "the change of the table's fragments was interrupted")
}
