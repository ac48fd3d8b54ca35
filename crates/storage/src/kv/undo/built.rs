//! The undo records of a large commit, which its [build](crate::kv::ingest) writes beforehand as SSTables.
//!
//! They form a generation of their own, whose number is the build's stamp. The commit's time is not known yet, so the
//! records have one after all others. The generation has the real time, and only earlier reads search it.
//!
//! The records cover every key that the build changes, whether or not its fragment has versions. Recovery also
//! [restores](crate::kv::bulk) the previous values from them.
//!
//! Invariant: in the list, such a generation follows those with earlier commits of its keys, and precedes the one that
//! gets the later ones. It is never the newest, whose stored time is only a bound.
//! Test: `built_changes_are_undone_for_earlier_times`.

use super::format;
use super::previous::scan_previous;
use crate::kv::keys::MAX_KEY;
use crate::kv::snapshots::Published;
use crate::kv::space::Space;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use fjall::{Keyspace, Readable as _, Slice};
use std::io;
use std::sync::Arc;

/// The time in the keys of the records. Scans use [`CommitTime::MAX`] as a bound that no record has.
const RECORD_TIME: CommitTime = CommitTime::at(u64::MAX);

/// Returns the key and the value of a record for each of at most [`scan_keys`](super::scan_keys) ascending keys. An
/// item is an error if the key is too long for a record, or its value is unreadable.
pub(crate) fn build_records<'a>(
    generation: u64,
    space: &'a Arc<Space>,
    before: &'a Arc<Published>,
    keys: &'a [Slice],
) -> impl Iterator<Item = Result<(Slice, Slice)>> {
    let run: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let mut scanned = scan_previous(space, before, &run).into_iter();
    run.into_iter().map(move |key| -> Result<(Slice, Slice)> {
        let previous = match scanned.next() {
            Some(previous) => previous,
            // These keys would only evict others from the row cache.
            None => before.snapshot.get(&space.keyspace, key).map_err(|error| space.read_error(&error))?,
        };
        let record_key = format::record_key(generation, space, key, RECORD_TIME);
        if record_key.len() > MAX_KEY {
            let message = format!("key of {} bytes is too long to be changed in a large transaction", key.len());
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        Ok((Slice::from(record_key), previous.unwrap_or_else(|| Slice::new(&[]))))
    })
}

/// What a key was before a commit.
pub(crate) struct Previous {
    pub(crate) space: String,
    pub(crate) key: Slice,
    /// The stored value, if the key had one.
    pub(crate) value: Option<Slice>,
}

/// Reads the records of a generation that [`build_records`] has made.
pub(crate) fn read_records(undo: &Keyspace, generation: u64) -> impl Iterator<Item = fjall::Result<Previous>> {
    undo.prefix(format::record_prefix(generation)).map(|entry| -> fjall::Result<Previous> {
        let (record_key, value) = entry.into_inner()?;
        let (space, key) =
            format::parse_record_key(&record_key).ok_or_else(|| io::Error::other("invalid undo record"))?;
        Ok(Previous { space: space.to_owned(), key, value: (!value.is_empty()).then_some(value) })
    })
}
