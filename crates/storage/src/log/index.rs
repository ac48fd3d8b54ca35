//! The in-memory index of the node log: the state of each member's log, and the location of each batch.
//!
//! Invariant: the writer and recovery both change the logs only through [`LogIndex::apply`], so a reopened log equals
//! the one that was closed. Test: `random_changes_match_a_model`.

use super::format::{FRAME_HEADER_BYTES, Frame, LogId, Record, StoredLog};
use std::collections::BTreeMap;

/// An upper bound on the size of a batch's record, without the batch.
const MAX_RECORD_BYTES: u64 = 40;

/// The location of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location {
    pub(super) file: u64,
    pub(super) offset: u64,
    pub(super) length: usize,
    pub(super) checksum: u32,
}

impl Location {
    /// Returns the space that the batch needs in a frame.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.length as u64 + MAX_RECORD_BYTES
    }
}

/// The bytes in one or more files.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) total: u64,
    /// The bytes of the batches that are still in a log.
    pub(super) live: u64,
}

#[derive(Default)]
struct IndexedLog {
    state: StoredLog,
    batches: BTreeMap<u64, Location>,
}

/// The index. A file is identified by the number of its first frame.
#[derive(Default)]
pub(super) struct LogIndex {
    logs: BTreeMap<LogId, IndexedLog>,
    files: BTreeMap<u64, Usage>,
}

impl LogIndex {
    /// Applies the payload of the frame at `offset` in `file`. Returns `None` if it is malformed.
    pub(super) fn apply(&mut self, file: u64, offset: u64, mut payload: &[u8]) -> Option<()> {
        let end = offset + (FRAME_HEADER_BYTES + payload.len()) as u64;
        self.files.entry(file).or_default().total = end;
        while !payload.is_empty() {
            let (record, rest) = postcard::take_from_bytes::<Record>(payload).ok()?;
            payload = match record {
                Record::State(id, state) => {
                    self.set_state(id, state)?;
                    rest
                }
                Record::Batch { id, index, length, checksum } => {
                    let after_batch = rest.get(length..)?;
                    self.insert(id, index, Location { file, offset: end - rest.len() as u64, length, checksum })?;
                    after_batch
                }
            };
        }
        Some(())
    }

    fn set_state(&mut self, id: LogId, state: Option<StoredLog>) -> Option<()> {
        let mut dropped = self.logs.remove(&id).unwrap_or_default().batches;
        if let Some(state) = state {
            let end = state.last.checked_add(1).filter(|end| state.trimmed < *end)?;
            let mut batches = dropped.split_off(&(state.trimmed + 1));
            dropped.extend(batches.split_off(&end));
            self.logs.insert(id, IndexedLog { state, batches });
        }
        dropped.values().try_for_each(|location| self.release(location))
    }

    fn insert(&mut self, id: LogId, index: u64, location: Location) -> Option<()> {
        let log = self.logs.get_mut(&id).filter(|log| log.state.trimmed < index && index - 1 <= log.state.last)?;
        log.state.last = log.state.last.max(index);
        let previous = log.batches.insert(index, location);
        self.files.get_mut(&location.file)?.live += location.stored_bytes();
        previous.iter().try_for_each(|previous| self.release(previous))
    }

    fn release(&mut self, location: &Location) -> Option<()> {
        self.files.get_mut(&location.file)?.live -= location.stored_bytes();
        Some(())
    }

    pub(super) fn state(&self, id: LogId) -> Option<StoredLog> {
        self.logs.get(&id).map(|log| log.state.clone())
    }

    /// Returns each log with its last batch.
    pub(super) fn last_batches(&self) -> impl Iterator<Item = (LogId, u64)> {
        self.logs.iter().map(|(id, log)| (*id, log.state.last))
    }

    /// Returns the first frame for a new file. It has all states, so only batches keep an older file in use.
    pub(super) fn first_frame(&self) -> Frame {
        let mut frame = Frame::new();
        for (id, log) in &self.logs {
            frame.push_state(*id, Some(log.state.clone()));
        }
        frame
    }

    /// Returns true if every log has all batches that its state lists.
    pub(super) fn is_complete(&self) -> bool {
        self.logs.values().all(|log| log.batches.len() as u64 == log.state.last - log.state.trimmed)
    }

    /// See [`NodeLog::read`](super::NodeLog::read).
    pub(super) fn locate(&self, id: LogId, first: u64, last: u64, max_bytes: usize) -> Vec<Location> {
        let Some(log) = self.logs.get(&id).filter(|log| log.state.trimmed < first && first <= last) else {
            return vec![];
        };
        log.batches.range(first..=last).map(|(_, location)| *location).take_while(byte_limit(max_bytes)).collect()
    }

    /// Returns about `max_bytes` of the batches in a file, with their logs and indexes.
    pub(super) fn batches_in(&self, file: u64, max_bytes: usize) -> (Vec<(LogId, u64)>, Vec<Location>) {
        let mut fits = byte_limit(max_bytes);
        self.logs
            .iter()
            .flat_map(|(id, log)| log.batches.iter().map(move |(index, location)| ((*id, *index), *location)))
            .filter(|(_, location)| location.file == file)
            .take_while(|(_, location)| fits(location))
            .unzip()
    }

    /// Returns the oldest file, unless it is still being written.
    pub(super) fn oldest_file(&self) -> Option<(u64, Usage)> {
        self.files.first_key_value().filter(|_| self.files.len() > 1).map(|(file, usage)| (*file, *usage))
    }

    /// Returns the number and the length of each file.
    pub(super) fn files(&self) -> Vec<(u64, u64)> {
        self.files.iter().map(|(file, usage)| (*file, usage.total)).collect()
    }

    pub(super) fn has_file(&self, file: u64) -> bool {
        self.files.contains_key(&file)
    }

    pub(super) fn remove_file(&mut self, file: u64) {
        self.files.remove(&file);
    }

    pub(super) fn usage(&self) -> Usage {
        let add = |sum: Usage, file: &Usage| Usage { total: sum.total + file.total, live: sum.live + file.live };
        self.files.values().fold(Usage::default(), add)
    }
}

/// Returns a predicate that accepts at least one batch, and further ones until they reach `max_bytes`.
fn byte_limit(max_bytes: usize) -> impl FnMut(&Location) -> bool {
    let mut bytes = 0;
    move |location: &Location| {
        let fits = bytes == 0 || bytes < max_bytes as u64;
        bytes += location.stored_bytes();
        fits
    }
}
