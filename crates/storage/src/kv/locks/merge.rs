//! Merges the layers of a [set](super::set) in key order, and drops the locks that rollbacks have undone.

use super::grants::Grants;
use super::run::Run;
use super::savepoints::UndoneLevels;
use crate::kv::sorted::{Cursor, SortedMap};
use fjall::Slice;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

type Entries = Box<dyn Iterator<Item = io::Result<(Slice, Slice)>> + Send>;

struct Source {
    entries: Entries,
    /// The next entry. `None` if it has not been read yet.
    head: Option<(Slice, Slice)>,
}

/// Yields each key that is still locked, with all its grants.
pub(super) struct Merge {
    sources: Vec<Source>,
    undone: UndoneLevels,
}

impl Merge {
    /// The layers must have been immutable when `undone` was copied. A lock that was granted after a later rollback
    /// could otherwise be dropped in favor of an undone one.
    pub(super) fn new(maps: Vec<Arc<SortedMap>>, runs: Vec<Arc<Run>>, undone: UndoneLevels) -> Merge {
        let in_memory = maps.into_iter().map(|map| -> Entries {
            let entries = Cursor::new(map, Bound::Unbounded, Bound::Unbounded);
            Box::new(entries.filter_map(|(key, payload)| Some(Ok((key, payload?)))))
        });
        let on_disk = runs.into_iter().map(|run| -> Entries { Box::new(run.entries()) });
        let sources = in_memory.chain(on_disk).map(|entries| Source { entries, head: None }).collect();
        Merge { sources, undone }
    }

    fn next_key(&mut self) -> io::Result<Option<(Slice, Grants)>> {
        for source in self.sources.iter_mut().filter(|source| source.head.is_none()) {
            source.head = source.entries.next().transpose()?;
        }
        self.sources.retain(|source| source.head.is_some());
        let keys = self.sources.iter().filter_map(|source| source.head.as_ref()).map(|(key, _)| key);
        let Some(least) = keys.min().cloned() else { return Ok(None) };
        let mut grants = Grants::default();
        for source in &mut self.sources {
            if let Some((_, payload)) = source.head.take_if(|(key, _)| key[..] == least[..]) {
                grants.add_encoded(&payload, &self.undone);
            }
        }
        Ok(Some((least, grants)))
    }
}

impl Iterator for Merge {
    type Item = io::Result<(Slice, Grants)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.next_key() {
                Ok(Some((_, grants))) if grants.strongest().is_none() => {}
                next => return next.transpose(),
            }
        }
    }
}
