//! Serves the steps of an index build.
//!
//! Invariant: a build whose step has failed or was cancelled cannot be continued, so it omits no row.

use super::EmbeddedBranch;
use super::backpressure::wait_for_compaction;
use super::running_build::{RunningBuild, Work};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, IndexId, Result, probes};
use atoll_ports::site::{IndexStep, IndexStepResult, IndexSteps, Replica};
use atoll_storage::rows::{EntrySort, IndexBuild, ScannedRows};
use atoll_storage::{Space, TxnOptions};
use std::time::Duration;

/// The number of rows that one step reads.
const STEP_ROWS: usize = 1 << 16;

/// The size of a batch of sorted entries.
const BATCH_BYTES: usize = 1 << 20;

/// The interval at which a merge checks whether compaction has caught up, and the most checks.
const ROOM_INTERVAL: Duration = Duration::from_millis(20);
const MAX_ROOM_CHECKS: usize = 500;

#[dyn_async]
impl IndexSteps for EmbeddedBranch {
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        let result = self.perform_index_step(replica, index, step).await;
        self.record_failure(result.as_ref().map(|_| ()).map_err(Error::clone))?;
        result
    }
}

impl EmbeddedBranch {
    async fn perform_index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        let (space, codec) = self.space_and_codec(replica)?;
        let context = self.fragment_context(&space, replica, self.lock_wait());
        let target = (replica.site, replica.fragment, index);
        let earlier = self.index_build.lock().take();
        let mut work = match step {
            IndexStep::Merge { entries, waits } => {
                // The commit of a few entries uses the journal.
                if !context.txn.has_locks() && entries.0.len() >= BATCH_BYTES {
                    wait_for_room(&space).await;
                }
                let merged = codec.merge_entries(context, index.0, &entries.0, *waits).await?;
                let rows = merged.entries as u64;
                return Ok(IndexStepResult { rows, is_last: false, entries: merged.skipped.into() });
            }
            IndexStep::Write { is_first: true } => Work::Write(Box::new(IndexBuild::new(&codec, context, index.0)?)),
            IndexStep::Sort { is_first: true } => {
                let scratch = self.engine.storage.store.begin(TxnOptions::default());
                Work::Sort(Box::new(EntrySort::new(&codec, context, index.0, scratch)?))
            }
            _ => earlier.filter(|build| build.target == target).ok_or_else(lost_build_error)?.work,
        };
        let max_rows = probes::threshold("index build: rows of a step", 1, STEP_ROWS);
        let result = match (&mut work, step) {
            (Work::Write(build), IndexStep::Write { .. }) => scanned(build.advance(&codec, context, max_rows).await?),
            (Work::Sort(sort), IndexStep::Sort { .. }) => scanned(sort.advance(&codec, max_rows).await?),
            (Work::Sort(sort), IndexStep::Read) => {
                let bytes = probes::threshold("index build: bytes of a batch", 1, BATCH_BYTES);
                let batch = sort.read(&codec, bytes).await?;
                IndexStepResult { rows: 0, is_last: batch.len() < bytes, entries: batch.into() }
            }
            _ => return Err(Error::internal("the steps of an index build are out of order")),
        };
        if !result.is_last || matches!(step, IndexStep::Sort { .. }) {
            *self.index_build.lock() = Some(Box::new(RunningBuild { target, work }));
        }
        Ok(result)
    }
}

/// Waits while compaction is behind. The commit would otherwise do that, and keep the writers of its entries waiting.
async fn wait_for_room(space: &Space) {
    for _ in (0..MAX_ROOM_CHECKS).take_while(|_| space.is_crowded()) {
        wait_for_compaction(ROOM_INTERVAL).await;
    }
}

fn scanned(ScannedRows { rows, is_last }: ScannedRows) -> IndexStepResult {
    IndexStepResult { rows: rows as u64, is_last, ..IndexStepResult::default() }
}

/// A branch that has neither locked nor written can move to the next leader of its group.
fn lost_build_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "the replica that was building the index has changed")
        .hint("Retry the statement.")
}
