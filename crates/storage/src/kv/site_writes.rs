//! A transaction's uncommitted writes at one site.

use std::io;
use std::sync::Arc;

use atoll_model::{Error, Result};
use fjall::Slice;

use super::keys::KeySpan;
use super::load::BulkLoadBuffer;
use super::sorted::SortedMap;
use super::space::Space;
use crate::error::io_error;

/// The writes to one site.
#[derive(Clone)]
pub(crate) struct SiteWriteSet {
    pub(crate) space: Arc<Space>,
    /// Maps each key to its new payload, or to `None` for a delete.
    pub(crate) map: Arc<SortedMap>,
    /// True if no key in `map` has a committed version, so that deleting the keys undoes the writes.
    pub(crate) fresh: bool,
    /// The bulk-load buffer, which holds additional new keys. An entry in `map` takes precedence.
    pub(crate) bulk_load: BulkLoadBuffer,
    /// The number of new keys that `map` has received since the last savepoint.
    pub(crate) new_keys: usize,
    /// Once an ingestion has taken `map`, the later writes. They are in `map` too.
    pub(crate) after_ingestion: Option<Arc<SortedMap>>,
}

impl SiteWriteSet {
    pub(super) fn is_empty(&self) -> bool {
        self.map.is_empty() && self.bulk_load.is_empty()
    }

    /// Returns the written keys of a span in order, or `None` if there are more than `limit` or they cannot be read.
    pub(crate) fn keys_in(&self, span: &KeySpan, limit: usize) -> Option<Vec<Slice>> {
        let (lower, upper) = span.bounds();
        let writes = self.bulk_load.range(self.map.clone(), lower, upper, false).take(limit + 1);
        writes.map(|write| Some(write.ok()?.0)).collect::<Option<Vec<_>>>().filter(|keys| keys.len() <= limit)
    }

    /// Iterates over the keys that have not been spilled, in no particular order.
    pub(crate) fn buffered_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.map.iter().map(|(key, _)| key).chain(self.bulk_load.buffered_keys())
    }

    /// Returns the transaction's write of a key: `None` if there is none, and `Some(None)` for a delete.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Option<Slice>>> {
        match self.map.get(key) {
            Some(payload) => Ok(Some(payload.map(Slice::new))),
            None => Ok(self.bulk_load.get(key).map_err(|error| spill_read_error(&self.space, &error))?.map(Some)),
        }
    }

    /// Returns the writes that the commit passes through the journal.
    pub(crate) fn journaled(&self) -> &SortedMap {
        self.after_ingestion.as_ref().unwrap_or(&self.map)
    }

    /// Returns true if some keys are known to have no committed version.
    pub(crate) fn is_load(&self) -> bool {
        self.fresh || !self.bulk_load.is_empty()
    }

    /// Returns true if the map deletes a key. This reads all of it.
    pub(crate) fn has_deletes(&self) -> bool {
        self.map.iter().any(|(_, payload)| payload.is_none())
    }

    /// Returns true if some keys may have a committed version.
    pub(crate) fn has_changes(&self) -> bool {
        !self.fresh && !self.map.is_empty()
    }
}

/// Builds the error for a spill file that cannot be read.
pub(crate) fn spill_read_error(space: &Space, error: &io::Error) -> Error {
    io_error("reading a temporary file for", space.keyspace.path(), error)
}
