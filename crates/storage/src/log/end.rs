//! Decides whether the node log may have lost acknowledged frames at its end.
//!
//! A torn write looks like damage to the last frame, and a zeroed frame looks like preallocated space. Two things tell
//! a complete log from these:
//!
//! - An *end marker* follows each frame. It shares the frame's write and flush, so it survives a power failure.
//! - The file `wal.end` names the next frame. It is an [`EndRecord`], so it also reveals a missing or outdated file.
//!
//! Unless both agree with the frames, every member's log becomes [`Unsure`]. These marks are also kept in `wal.end`,
//! which release 0.4.0 ignores.
//!
//! Invariant: a mark is durable before the evidence is truncated, and stays until its log is confirmed or removed.
//! Test: `lost_tail_leaves_logs_unsure_until_they_are_confirmed`.

use super::format::{LogId, Tail};
use super::index::LogIndex;
use crate::end_record::EndRecord;
use atoll_model::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The mark of a log that may have lost its latest writes, although they were acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Unsure {
    /// The last batch that the log is known to have lost, or 0.
    pub last_lost: u64,
}

pub(super) type Marks = BTreeMap<LogId, Unsure>;

/// The contents of `wal.end`.
#[derive(Serialize, Deserialize)]
pub(super) struct RecordedEnd {
    /// All earlier frames were durable.
    pub(super) next_frame: u64,
    /// The last batch of each log after those frames.
    last_batches: Vec<(LogId, u64)>,
    marks: Marks,
}

impl RecordedEnd {
    pub(super) fn new(next_frame: u64, index: &LogIndex, marks: Marks) -> RecordedEnd {
        RecordedEnd { next_frame, last_batches: index.last_batches().collect(), marks }
    }

    pub(super) fn read(dir: &Path) -> Option<RecordedEnd> {
        postcard::from_bytes(&record(dir).read()?).ok()
    }

    pub(super) fn write(&self, record: &mut EndRecord, is_durable: bool) -> Result<()> {
        let contents = postcard::to_vec(self).expect("the record has only integers");
        if is_durable { record.write_durably(&contents) } else { record.write(&contents) }
    }
}

/// Returns the record of the log in `dir`. It is outside that directory, so that they are not restored together.
pub(super) fn record(dir: &Path) -> EndRecord {
    EndRecord::new(dir.with_extension("end"))
}

/// Returns true if a log that ends before `next_frame` has all frames that were acknowledged.
pub(super) fn is_complete(next_frame: u64, tail: Tail, recorded: Option<&RecordedEnd>) -> bool {
    match recorded {
        Some(recorded) => recorded.next_frame <= next_frame && matches!(tail, Tail::Marker | Tail::EmptyFrame),
        // Release 0.4.0 has no record, and marks the end only while it is idle. Any other log has lost its marks.
        None => matches!(tail, Tail::EmptyFrame | Tail::Zeros),
    }
}

/// Returns the marks of the recovered logs: the recorded ones, and one for each log unless the end `is_complete`.
pub(super) fn marks(index: &LogIndex, next_frame: u64, is_complete: bool, recorded: Option<&RecordedEnd>) -> Marks {
    let mut marks = recorded.map(|recorded| recorded.marks.clone()).unwrap_or_default();
    marks.retain(|id, _| index.state(*id).is_some());
    if is_complete {
        return marks;
    }
    let later = recorded.filter(|recorded| recorded.next_frame > next_frame);
    let reached: BTreeMap<LogId, u64> = later.iter().flat_map(|later| later.last_batches.iter().copied()).collect();
    for (id, last) in index.last_batches() {
        let lost = reached.get(&id).copied().filter(|reached| *reached > last);
        let mark = marks.entry(id).or_default();
        mark.last_lost = mark.last_lost.max(lost.unwrap_or(0));
    }
    marks
}
