//! Stores the list of generations and their events, and restores them when the store opens.
//!
//! Invariant: the stored list has every generation above the stored horizon, with an upper bound of its times.
//! Test: `reads_at_past_times_match_the_model`.

use super::generations::{Event, Generation, Generations};
use super::{UndoLog, format};
use crate::kv::error::lsm_error;
use crate::kv::space::Space;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use fjall::{Keyspace, OwnedWriteBatch};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The metadata key of the [`SavedList`].
const LIST_KEY: &[u8] = b"undo";

/// The metadata key of a copy of the clock lease, followed by [`Generations::start`]. A release without an undo log
/// advances the lease, but not the copy.
const START_KEY: &[u8] = b"undo-start";

/// How far the stored bound of the newest generation is ahead, so that most rounds need not write the list.
const LEAD_MICROS: u64 = 100_000;

#[derive(Serialize, Deserialize)]
struct SavedList {
    has_local_times: bool,
    horizon: CommitTime,
    /// The number, the upper bound of the times and the size of each generation.
    generations: Vec<(u64, CommitTime, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedEvent<'a> {
    pub(super) space: &'a str,
    pub(super) fragment: u32,
    pub(super) time: CommitTime,
    pub(super) event: Event,
}

pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| io::Error::other(error.to_string()))
}

impl Generations {
    pub(super) fn needs_saving(&self) -> bool {
        self.list.back().is_some_and(|newest| newest.latest > self.saved_through)
    }

    pub(super) fn save(&mut self, batch: &mut OwnedWriteBatch, metadata: &Keyspace) -> io::Result<()> {
        let mut generations: Vec<_> = self.list.iter().map(|own| (own.number, own.latest, own.bytes)).collect();
        if let Some((_, latest, _)) = generations.last_mut() {
            *latest = CommitTime::at(latest.micros.saturating_add(LEAD_MICROS));
            self.saved_through = *latest;
        }
        let list = SavedList { has_local_times: self.has_local_times, horizon: self.horizon, generations };
        batch.insert(metadata, LIST_KEY, encode(&list)?);
        Ok(())
    }
}

impl UndoLog {
    /// Records that the log covers the commits under a new clock lease.
    pub(crate) fn save_start(&self, batch: &mut OwnedWriteBatch, metadata: &Keyspace, lease: u64) {
        let start = self.generations.read().start;
        batch.insert(metadata, START_KEY, [lease.to_le_bytes(), start.to_le_bytes()].concat());
    }
}

/// Restores the generations, given the stored clock lease. Call it before the committer starts.
pub(crate) fn restore(
    undo: &UndoLog,
    metadata: &Keyspace,
    dir: &Path,
    lease: u64,
    open_space: impl Fn(&str) -> Result<Arc<Space>>,
) -> Result<()> {
    let failed = |error: fjall::Error| lsm_error("reading the undo log in", dir, &error);
    let damaged = |_| Error::new(ErrorKind::DataCorrupted, format!("the undo log in {} is damaged", dir.display()));
    let restored = &mut *undo.generations.write();
    let start = metadata.get(START_KEY).map_err(failed)?;
    let start = start.and_then(|bytes| <[u8; 8]>::try_from(bytes.strip_prefix(&lease.to_le_bytes())?).ok());
    restored.start = start.map_or(lease, u64::from_le_bytes);
    let Some(list) = metadata.get(LIST_KEY).map_err(failed)? else { return Ok(()) };
    let SavedList { has_local_times, horizon, generations } = postcard::from_bytes(&list).map_err(damaged)?;
    restored.has_local_times = has_local_times;
    (restored.horizon, restored.latest) = (horizon, horizon);
    for (number, latest, bytes) in generations {
        let mut generation = Generation::restored(number, latest, bytes);
        for entry in undo.keyspace.prefix(format::event_prefix(number)) {
            let (_, value) = entry.into_inner().map_err(failed)?;
            let SavedEvent { space, fragment, time, event } = postcard::from_bytes(&value).map_err(damaged)?;
            generation.events.entry((open_space(space)?.index, fragment)).or_default().push((time, event));
        }
        restored.bytes += bytes;
        restored.latest = restored.latest.max(latest);
        restored.list.push_back(generation);
    }
    (restored.unlisted, restored.saved_through) = (restored.latest, restored.latest);
    Ok(())
}
