//! Reads the batches that a member applies in one transaction.
//!
//! Invariant: a purge, or a transaction with parts, shares its step with no other batch.
//! Test: `prepared_parts_and_purges_are_applied_in_order`.

use super::{Member, mismatch_error};
use atoll_model::{FragmentId, Result};
use atoll_ports::group::{Applied, LogEntry, LoggedCommit, Pieces, TRANSFER_BYTES};
use atoll_ports::scheduler;
use atoll_ports::site::PreparedName;
use bytes::Bytes;
use std::collections::HashMap;
use std::time::Instant;

/// The size of a step while short work is running. The commits of the groups that this node leads wait for it.
const SMALL_STEP_BYTES: usize = 256 << 10;

/// The effect of consecutive batches.
#[derive(Default)]
pub(super) struct Step {
    pub(super) commits: Vec<(LoggedCommit, Pieces)>,
    pub(super) purge: Option<FragmentId>,
    /// The position after the step.
    pub(super) end: Applied,
}

impl Step {
    /// Reads at least the batch `first`. Blocks the calling thread.
    pub(super) fn read(member: &Member, first: u64, last: u64) -> Result<Step> {
        let mut reader = Reader { member, prepared: HashMap::new(), earlier_bytes: 0 };
        let max_bytes = if scheduler::has_short_work(Instant::now()) { SMALL_STEP_BYTES } else { TRANSFER_BYTES };
        let batches = member.read_up_to(first, last, max_bytes)?;
        let mut step = reader.decode(first, &batches[0])?;
        if step.must_be_alone() {
            return Ok(step);
        }
        for (batch, index) in batches.iter().zip(first..).skip(1) {
            let next = reader.decode(index, batch)?;
            if next.must_be_alone() || reader.earlier_bytes > TRANSFER_BYTES {
                break;
            }
            step.commits.extend(next.commits);
            step.end = next.end;
        }
        Ok(step)
    }

    fn must_be_alone(&self) -> bool {
        self.purge.is_some() || self.commits.iter().any(|(_, pieces)| !pieces.parts.is_empty())
    }
}

struct Reader<'a> {
    member: &'a Member,
    /// The prepare entries that have been read, by batch and name.
    prepared: HashMap<(u64, PreparedName), Pieces>,
    /// The size of the earlier batches that were read for their prepare entries.
    earlier_bytes: usize,
}

impl Reader<'_> {
    fn decode(&mut self, index: u64, batch: &Bytes) -> Result<Step> {
        let (header, entries) = LogEntry::decode_batch(batch)?;
        let end = Applied { index, epoch: header.epoch, checkpoint: header.checkpoint };
        let mut step = Step { end, ..Step::default() };
        let is_single = entries.len() == 1;
        for entry in entries {
            match entry {
                LogEntry::Commit(commit, pieces) => step.commits.push((commit, pieces)),
                LogEntry::Prepare { name, pieces, .. } => drop(self.prepared.insert((index, name), pieces)),
                LogEntry::CommitPrepared { name, prepared_in, commit } => {
                    step.commits.push((commit, self.take_prepared(prepared_in, name)?));
                }
                LogEntry::Abort(_) | LogEntry::Outcomes(_) => {}
                LogEntry::Purge(fragment) if is_single => step.purge = Some(fragment),
                LogEntry::Purge(_) => return Err(mismatch_error(&format!("batch {index} has more than a purge"))),
            }
        }
        Ok(step)
    }

    fn take_prepared(&mut self, index: u64, name: PreparedName) -> Result<Pieces> {
        let key = (index, name);
        if let Some(pieces) = self.prepared.remove(&key) {
            return Ok(pieces);
        }
        let batches = self.member.read(index, index)?;
        self.earlier_bytes += batches[0].len();
        for entry in LogEntry::decode_batch(&batches[0])?.1 {
            if let LogEntry::Prepare { name, pieces, .. } = entry {
                self.prepared.insert((index, name), pieces);
            }
        }
        let missing = || mismatch_error(&format!("batch {index} does not prepare {}", key.1.as_str()));
        self.prepared.remove(&key).ok_or_else(missing)
    }
}
