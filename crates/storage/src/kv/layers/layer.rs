//! One layer of a write set: some writes in memory or in a spill, with their savepoint levels.

use super::versions;
use crate::kv::sorted::SortedMap;
use crate::kv::spill::Spill;
use crate::kv::unsorted::UnsortedMap;
use fjall::Slice;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

#[derive(Clone)]
pub(super) enum Data {
    /// Writes that all have the layer's level.
    Map(Arc<SortedMap>),
    Unsorted(Arc<UnsortedMap>),
    /// The payloads of these two are [records of versions](versions).
    Versions(Arc<SortedMap>),
    Spilled(Arc<Spill>),
}

/// What some writes may include. A rollback does not reset it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Contents {
    /// Writes of keys that may have a committed version.
    pub(crate) has_changes: bool,
    pub(crate) has_deletes: bool,
}

impl Contents {
    pub(crate) fn union(self, other: Contents) -> Contents {
        Contents {
            has_changes: self.has_changes || other.has_changes,
            has_deletes: self.has_deletes || other.has_deletes,
        }
    }
}

#[derive(Clone)]
pub(super) struct Layer {
    /// Increases from each layer to the next.
    pub(super) id: u64,
    pub(super) data: Data,
    pub(super) contents: Contents,
    /// The lowest level of its writes.
    pub(super) level: u32,
    /// The writes above this level have been rolled back.
    pub(super) max_level: u32,
    /// The number of merges that a spill has been through.
    pub(super) tier: u8,
}

impl Layer {
    pub(super) fn spill(&self) -> Option<&Spill> {
        match &self.data {
            Data::Spilled(spill) => Some(spill.as_ref()),
            _ => None,
        }
    }

    pub(super) fn map(&self) -> Option<&SortedMap> {
        match &self.data {
            Data::Map(map) | Data::Versions(map) => Some(map.as_ref()),
            _ => None,
        }
    }

    /// Returns the memory footprint in bytes.
    pub(super) fn bytes(&self) -> usize {
        match &self.data {
            Data::Map(map) | Data::Versions(map) => map.bytes(),
            Data::Unsorted(map) => map.bytes(),
            Data::Spilled(spill) => spill.bytes(),
        }
    }

    /// Returns the write of a key, whose payload is `None` for a delete.
    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Option<Slice>>> {
        let in_map = |map: &SortedMap| map.get(key).map(|payload| payload.map(Slice::new));
        Ok(match &self.data {
            Data::Map(map) => in_map(map),
            Data::Unsorted(map) => map.sorted(Bound::Included(key), Bound::Included(key)).and_then(|map| in_map(map)),
            Data::Versions(map) => map.get(key).flatten().and_then(|record| self.newest(record)),
            Data::Spilled(spill) => spill.get(key)?.and_then(|record| self.newest(&record)),
        })
    }

    fn newest(&self, record: &[u8]) -> Option<Option<Slice>> {
        versions::decode(record, self.max_level).next().map(|version| version.payload.map(Slice::new))
    }
}
