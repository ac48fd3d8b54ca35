//! A transaction's uncommitted writes at one site.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use atoll_model::{Error, Result};
use fjall::Slice;

use super::keys::KeySpan;
use super::layers::{Contents, Layers, Merge, Overwrite};
use super::sorted::SortedMap;
use super::space::Space;
use super::spill::Spill;
use crate::error::io_error;

/// The writes to one site.
#[derive(Clone)]
pub(crate) struct SiteWriteSet {
    pub(crate) space: Arc<Space>,
    /// Maps each key to its new payload, or to `None` for a delete.
    pub(crate) map: Arc<SortedMap>,
    pub(super) map_contents: Contents,
    /// The savepoint level of the first write in `map`. Writes at higher levels are logged.
    pub(super) map_level: u32,
    /// The memory of that log.
    pub(super) log_bytes: usize,
    /// The other writes of a large transaction. An entry in `map` takes precedence.
    pub(crate) layers: Layers,
    /// The number of new keys that `map` has received since the last savepoint.
    pub(crate) new_keys: usize,
    /// Once an ingestion has taken `map`, the later writes. They are in `map` too.
    pub(crate) after_ingestion: Option<Arc<SortedMap>>,
}

impl SiteWriteSet {
    pub(super) fn new(space: Arc<Space>) -> SiteWriteSet {
        SiteWriteSet {
            space,
            map: Arc::default(),
            map_contents: Contents::default(),
            map_level: 0,
            log_bytes: 0,
            layers: Layers::default(),
            new_keys: 0,
            after_ingestion: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.map.is_empty() && self.layers.is_empty()
    }

    /// Returns true if `map` has only new keys. Such a key has no committed version, unless a layer deletes it.
    pub(crate) fn is_fresh(&self) -> bool {
        !self.map_contents.has_changes
    }

    /// Returns the memory of the map and its log.
    pub(super) fn unsealed_bytes(&self) -> usize {
        self.map.bytes() + self.log_bytes
    }

    /// Turns the map into a layer. `log` has its logged writes.
    pub(super) fn seal(&mut self, log: Vec<Overwrite>) {
        let (map, contents) = self.take_map();
        self.layers.seal(map, contents, self.map_level, log);
    }

    /// Empties the map, whose log the caller discards.
    pub(super) fn take_map(&mut self) -> (Arc<SortedMap>, Contents) {
        self.log_bytes = 0;
        (std::mem::take(&mut self.map), std::mem::take(&mut self.map_contents))
    }

    /// Merges the writes in a range.
    pub(crate) fn range(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Merge {
        self.layers.range((&self.map, self.map_contents), lower, upper, reverse)
    }

    /// Like [`SiteWriteSet::range`], but reads no layer without changes.
    pub(super) fn changes(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> Merge {
        self.layers.with_changes().range((&self.map, self.map_contents), lower, upper, false)
    }

    /// Returns the written keys of a span in order, or `None` if there are more than `limit` or they cannot be read.
    pub(crate) fn keys_in(&self, span: &KeySpan, limit: usize) -> Option<Vec<Slice>> {
        let (lower, upper) = span.bounds();
        let mut merge = self.range(lower, upper, false);
        let mut keys = Vec::new();
        while merge.advance().ok()? {
            if keys.len() == limit {
                return None;
            }
            keys.push(Slice::new(merge.key()));
        }
        Some(keys)
    }

    /// Iterates over the keys that have not been spilled, in no particular order.
    pub(crate) fn buffered_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.map.iter().map(|(key, _)| key).chain(self.layers.buffered_keys())
    }

    /// Returns inclusive ranges that contain all spilled keys, usually one for each spill, fragment and index.
    pub(crate) fn spilled_bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.layers.spills().flat_map(Spill::bounds)
    }

    /// Returns the transaction's write of a key: `None` if there is none, and `Some(None)` for a delete.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Option<Slice>>> {
        match self.map.get(key) {
            Some(payload) => Ok(Some(payload.map(Slice::new))),
            None => self.layers.get(key).map_err(|error| spill_read_error(&self.space, &error)),
        }
    }

    /// Returns the writes that the commit passes through the journal.
    pub(crate) fn journaled(&self) -> &SortedMap {
        self.after_ingestion.as_ref().unwrap_or(&self.map)
    }

    /// Returns true if some keys may lack undo records, because they have no committed version.
    pub(crate) fn is_load(&self) -> bool {
        self.is_fresh() || !self.layers.is_empty()
    }

    /// Returns what the map and the layers may include.
    pub(crate) fn contents(&self) -> Contents {
        self.map_contents.union(self.layers.contents())
    }

    /// Returns true if some keys may have a committed version.
    pub(crate) fn has_changes(&self) -> bool {
        self.contents().has_changes
    }
}

/// Builds the error for a spill file that cannot be read.
pub(crate) fn spill_read_error(space: &Space, error: &io::Error) -> Error {
    io_error("reading a temporary file for", space.keyspace.path(), error)
}
