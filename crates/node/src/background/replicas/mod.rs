//! Online backfill of replicas: the targets of fragment moves, and replicas that were marked stale while their site was
//! down.
//!
//! The catalog lists these replicas (`Fragment::joining`, `Fragment::stale_replicas`), and every writer also writes to
//! the joining ones (`transaction/write/backfill.rs`). This module supplies the rows that existed before. One task per
//! replica scans the fragment in chunks, with one transaction per chunk or slice of chunks ([`chunk`]). The task
//! copies, verifies, and then promotes the replica in the catalog ([`backfill`]). [`compare`] and [`checkpoint`]
//! contain the logic that needs no I/O. [`stale`] marks replicas stale when their site is down, and starts their
//! catch-up when it returns.
//!
//! Invariants:
//!
//! - Every backfill is recorded in the catalog, so it resumes after a crash.
//! - A replica serves only after a full verification pass has found no difference.
//! - At most one task backfills a replica at a time.

mod backfill;
mod checkpoint;
mod chunk;
mod compare;
mod leaderless;
mod lost_region;
mod moves;
mod recreate;
mod repair;
mod stale;
mod tasks;

pub(crate) use stale::{apply_replica_change, commit_replica_change, mark_damaged_site_stale, mark_replicas_stale};

pub(crate) use moves::{backfill_error, cancel_move, is_blocked, list_moves, move_fragment};

pub(crate) use repair::{repair, report_lost_site};
pub(crate) use tasks::run;

use crate::shared::context::NodeContext;
use atoll_model::{Error, FragmentId, SiteId};
use atoll_ports::cluster::MoveInfo;
use checkpoint::BackfillCheckpoint;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for new work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of finished moves retained for `atoll.moves`.
const MAX_FINISHED_MOVES: usize = 100;

/// Identifies a replica by fragment and site.
pub(crate) type ReplicaKey = (FragmentId, SiteId);

/// Runs the backfill tasks and tracks their progress.
pub(crate) struct ReplicaManager {
    node: Arc<NodeContext>,
    /// The replicas that have a task. Replicas that move together are represented by the first one.
    tasks: Mutex<BTreeSet<ReplicaKey>>,
    /// The coordinator's epoch to which `tasks` belong.
    task_epoch: Mutex<Option<u64>>,
    /// The progress of each backfill.
    backfill_status: Mutex<BTreeMap<ReplicaKey, BackfillStatus>>,
    /// The most recently finished moves.
    finished_moves: Mutex<VecDeque<MoveInfo>>,
}

/// The status of one backfill.
#[derive(Clone)]
struct BackfillStatus {
    checkpoint: BackfillCheckpoint,
    error: Option<Error>,
    /// True if the backfill has failed and will not be retried.
    failed: bool,
}

impl ReplicaManager {
    pub(crate) fn new(node: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(ReplicaManager {
            node,
            tasks: Mutex::default(),
            task_epoch: Mutex::default(),
            backfill_status: Mutex::default(),
            finished_moves: Mutex::default(),
        })
    }

    /// Returns the number of rows that a backfill has written, and the last error that delayed or ended it.
    pub(crate) fn progress(&self, replica: ReplicaKey) -> (u64, Option<Error>) {
        self.backfill_status(replica).map_or((0, None), |status| (status.checkpoint.written, status.error))
    }

    fn backfill_status(&self, replica: ReplicaKey) -> Option<BackfillStatus> {
        self.backfill_status.lock().get(&replica).cloned()
    }
}
