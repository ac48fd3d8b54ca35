//! Copies the encoded keys of an embedded donor to a blank member, so that the copy can resume after any interruption.
//!
//! The donor holds no snapshot between two pieces. Each piece shows its keys as of some moment after the *start*, the
//! donor's position when the transfer began. The pieces do not agree with each other, but log entries overwrite keys
//! without reading them. Applying the log from the start therefore gives each key its last value, whichever value was
//! copied. It follows that another donor, and another driver, can continue the transfer.
//!
//! 1. The member stores the donor's definitions and sizes. It gets no commit markers, because it repeats all entries.
//! 2. It ingests the keys in *slices* of many pieces, each with a [`Checkpoint`].
//! 3. It stores the batches from the start up to the last one that a piece may include, and becomes a learner.
//!
//! Invariants:
//! - The member stays blank until its log makes its rows consistent. Test: `rebuild_resumes_while_rows_change`.
//! - A transfer resumes only in a log that has all entries from its start to its last piece.
//!   Test: `checkpoint_is_valid_only_in_the_log_that_it_was_copied_from`.

use super::copied_rows::CopiedRows;
use super::donor::{check_donor, pause_after};
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry;
use crate::sites::groups::log::log_store::LogStore as _;
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::log_reader::read_batches;
use crate::sites::groups::replication::member::Member;
use atoll_model::{Error, Result, probes};
use atoll_ports::group::{Applied, Blob, CopiedPiece, CopyRange, FragmentOutline, LogCommand};
use atoll_ports::progress::Progress;
use atoll_ports::scheduler;
use atoll_ports::task::delay_point;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Epoch, History, Index};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The size of a slice. Each ingestion flushes the memtable that the site's other members use.
const SLICE_BYTES: u64 = 64 << 20;
/// The time after which a slow transfer ends a slice anyway.
const SLICE_DURATION: Duration = Duration::from_secs(2);
/// Time that another donor has to reach the start of an interrupted transfer.
const DONOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of a transfer, which the member stores with the keys.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    start: Applied,
    /// A position in the log at or after every entry that the copied keys include.
    end: Position,
    /// The epoch of the driver that has stored the checkpoint.
    epoch: Epoch,
    /// The keys that remain, if any.
    rest: Option<CopyRange>,
    copied_bytes: u64,
}

impl Checkpoint {
    /// Returns true if a log with this history, and with the batches after `trimmed` up to `last`, completes the keys.
    fn is_completed_by(&self, history: &History, trimmed: Index, last: Index) -> bool {
        let has_start = trimmed <= self.start.checkpoint && history.epoch_of(self.start.checkpoint + 1).is_some();
        // Two logs with the same batch are equal up to it.
        has_start && self.end.index <= last && history.epoch_of(self.end.index) == Some(self.end.epoch)
    }
}

/// One attempt to rebuild a member from a donor.
pub(super) struct Transfer<'a> {
    pub(super) driver: &'a Driver,
    pub(super) history: &'a History,
    pub(super) donor: &'a Member,
    pub(super) from: &'a NodeLog,
    pub(super) to: &'a NodeLog,
}

impl Transfer<'_> {
    /// Returns the checkpoint of an interrupted transfer, if this one can continue it. The member must be blank.
    pub(super) async fn find_checkpoint(&self) -> Result<Option<Checkpoint>> {
        let driver = self.driver;
        let Some(stored) = self.to.copy_checkpoint(driver.epoch).await? else { return Ok(None) };
        // Starting anew is always correct.
        let Ok(checkpoint) = entry::decode::<Checkpoint>(&stored.0) else { return Ok(None) };
        let is_completed = |state: &DriverState| {
            let progress = state.log.progress(self.donor.id());
            progress.is_some_and(|donor| checkpoint.is_completed_by(self.history, donor.trimmed, state.log.last()))
        };
        if driver.rollbacks.precedes_loss(checkpoint.epoch) || !driver.with_state(is_completed) {
            probes::rare("groups: the log no longer completes an interrupted rebuild");
            return Ok(None);
        }
        // Without a quorum, a donor cannot apply anything until this rebuild has ended.
        match timeout(DONOR_TIMEOUT, driver.wait_for_apply(self.donor.id(), checkpoint.start.index)).await {
            Ok(applied) => applied.map(|()| Some(checkpoint)),
            Err(_) => Ok(None),
        }
    }

    /// Makes the member a learner. Without a checkpoint, it must be empty.
    pub(super) async fn run(&self, resumed: Option<Checkpoint>, progress: &Progress) -> Result<()> {
        let (start, fragments) = check_donor(self.driver, self.donor, self.from.outline(self.driver.epoch).await)?;
        let first = resumed.as_ref().and_then(|checkpoint| checkpoint.rest.as_ref()?.fragments.first().copied());
        let mut rows = CopiedRows::start(progress, &fragments, first);
        let mut checkpoint = match resumed {
            Some(checkpoint) => {
                probes::rare("groups: a rebuild resumes");
                tracing::info!(group = self.driver.name(), copied = checkpoint.copied_bytes, "resuming a rebuild");
                checkpoint
            }
            None => self.begin(start, fragments).await?,
        };
        while checkpoint.rest.is_some() {
            self.copy_slice(&mut checkpoint, &mut rows).await?;
            delay_point("groups: after a slice of a rebuild").await;
        }
        progress.set_phase("copying the log");
        self.copy_log(&checkpoint).await?;
        delay_point("groups: before a rebuild is finished").await;
        self.to.finish_transfer(self.driver.epoch, self.history.clone()).await
    }

    async fn begin(&self, start: Applied, fragments: Vec<FragmentOutline>) -> Result<Checkpoint> {
        let epoch = self.driver.epoch;
        delay_point("groups: after the snapshot of a donor").await;
        let ids = fragments.iter().map(|fragment| fragment.id).collect();
        let rest = Some(CopyRange { fragments: ids, next_key: Blob::default() });
        let first = Checkpoint { start, end: self.commit_bound(), epoch, rest, copied_bytes: 0 };
        let checkpoint = entry::encode(&first)?.into();
        self.to.execute(epoch, LogCommand::BeginCopy { fragments, checkpoint }).await?;
        Ok(first)
    }

    /// Copies the next slice, and advances the checkpoint. After an error, only the member's checkpoint is valid.
    async fn copy_slice(&self, checkpoint: &mut Checkpoint, rows: &mut CopiedRows) -> Result<()> {
        let epoch = self.driver.epoch;
        let full_at = checkpoint.copied_bytes + probes::threshold("groups: bytes of a slice", 1, SLICE_BYTES);
        let deadline = Instant::now() + SLICE_DURATION;
        while let Some(range) = checkpoint.rest.take() {
            let started_at = Instant::now();
            let copied = check_donor(self.driver, self.donor, self.from.copy(epoch, range).await)?;
            let CopiedPiece { piece, applied, rest } = copied;
            if applied < checkpoint.start.index {
                return Err(Error::member_outage(&self.donor.name, "has lost rows while it was being copied"));
            }
            let bytes = piece.0.len();
            self.to.execute(epoch, LogCommand::Stage(piece)).await?;
            rows.add_piece(bytes as u64, rest.as_ref());
            checkpoint.rest = rest;
            checkpoint.copied_bytes += bytes as u64;
            pause_after(self.driver, started_at.elapsed(), bytes).await;
            if checkpoint.copied_bytes >= full_at || Instant::now() >= deadline {
                break;
            }
            delay_point("groups: after a piece of a rebuild").await;
        }
        checkpoint.end = self.commit_bound();
        checkpoint.epoch = epoch;
        let command = LogCommand::SaveCopy(entry::encode(&*checkpoint)?.into());
        let started_at = Instant::now();
        self.to.execute(epoch, command).await?;
        scheduler::pace(started_at.elapsed()).await;
        Ok(())
    }

    /// Gives the member the batches that complete its keys. It applies none yet, so this can be repeated.
    async fn copy_log(&self, checkpoint: &Checkpoint) -> Result<()> {
        let epoch = self.driver.epoch;
        self.to.begin_log(epoch, checkpoint.start).await?;
        let mut stored = checkpoint.start.checkpoint;
        while stored < checkpoint.end.index {
            let batches = read_batches(self.driver, stored + 1, checkpoint.end.index).await?;
            self.to.append(epoch, &batches, 0).await?;
            stored += batches.len() as Index;
            delay_point("groups: after an append to a blank member").await;
        }
        Ok(())
    }

    /// Returns a position that covers what the donor has applied so far, and what it has committed as the leader.
    fn commit_bound(&self) -> Position {
        self.driver.with_state(|state| state.log.commit_bound()).expect("a rebuild follows the adoption of a log")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_valid_only_in_the_log_that_it_was_copied_from() {
        let start = Applied { index: 12, epoch: 5, checkpoint: 10 };
        let end = Position { epoch: 5, index: 20 };
        let checkpoint = Checkpoint { start, end, epoch: 5, rest: None, copied_bytes: 0 };
        let own = History::default().continued(0, 0, 5);
        for (history, trimmed, last, is_valid) in [
            (own.clone(), 10, 20, true),
            (own.continued(10, 25, 6), 10, 30, true),
            // The log is trimmed beyond the start, is too short, or has other batches at the end.
            (own.clone(), 11, 20, false),
            (own.clone(), 10, 19, false),
            (own.continued(10, 19, 6), 10, 30, false),
        ] {
            assert_eq!(checkpoint.is_completed_by(&history, trimmed, last), is_valid, "{history:?} {trimmed} {last}");
        }
    }
}
