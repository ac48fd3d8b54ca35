//! The savepoints of a write set.
//!
//! Invariant: `rollback_to` restores the state at the time that the savepoint was created. A write is logged only if
//! its map has entries from before the last savepoint, so other transactions and large statements pay nothing for it.
//! Tests: `model::behaves_as_a_map`, `spilled_changes_match_the_model`.

use super::WriteSet;
use super::log::LoggedWrite;
use crate::kv::layers::Overwrite;
use fjall::Slice;
use std::sync::Arc;

impl WriteSet {
    /// Creates a savepoint. Returns the previous one if nothing has been written since.
    pub(crate) fn savepoint(&mut self) -> u64 {
        if std::mem::take(&mut self.is_written) || self.savepoints.is_empty() {
            for part in &mut self.parts {
                part.layers.freeze();
                // Otherwise each savepoint would start another small layer.
                part.new_keys = 0;
            }
            self.savepoints.push((self.level, self.deltas.clone()));
            self.level = self.level.strict_add(1);
        }
        u64::from(self.level - 1)
    }

    /// Frees the savepoints after `savepoint`. Their writes keep their levels.
    pub(crate) fn release_after(&mut self, savepoint: u64) {
        let kept = self.savepoints.partition_point(|(level, _)| u64::from(*level) <= savepoint);
        self.is_written |= kept < self.savepoints.len();
        self.savepoints.truncate(kept);
    }

    /// Rolls back to a savepoint, which remains valid. An unknown savepoint is ignored.
    pub(crate) fn rollback_to(&mut self, savepoint: u64) {
        let Ok(index) = self.savepoints.binary_search_by_key(&savepoint, |(level, _)| u64::from(*level)) else {
            return;
        };
        let (level, deltas) = self.savepoints[index].clone();
        self.savepoints.truncate(index + 1);
        self.level = level + 1;
        self.deltas = deltas;
        self.is_written = false;
        self.discard_ingestion();
        // Other transactions may insert the keys whose locks are released.
        self.versioning.inserted.clear();
        while let Some(logged) = self.log.pop_if(|logged| logged.write.level > level) {
            let part = &mut self.parts[logged.part_index];
            part.log_bytes -= logged.bytes();
            let map = Arc::make_mut(&mut part.map);
            match &logged.write.before {
                Some(before) => map.set(&logged.write.key, before.as_deref()),
                None => map.remove(&logged.write.key),
            }
        }
        self.spiller.rollback_to(level);
        for part in &mut self.parts {
            part.new_keys = 0;
            part.layers.rollback_to(level);
            if part.map_level > level {
                part.take_map();
            }
        }
        self.memory.reset(self.bytes());
    }

    /// Prepares the rollback of a write to a site's map, before it happens.
    #[inline]
    pub(super) fn log_write(&mut self, part_index: usize, key: &[u8]) {
        let level = self.level;
        let part = &mut self.parts[part_index];
        if part.map.is_empty() {
            part.map_level = level;
        } else if part.map_level < level {
            let before = part.map.get(key).map(|payload| payload.map(Slice::new));
            let logged = LoggedWrite { part_index, write: Overwrite { key: Slice::new(key), level, before } };
            part.log_bytes += logged.bytes();
            self.log.push(logged);
        }
    }

    /// Turns the map of a site into a layer, which takes over its logged writes.
    pub(super) fn seal(&mut self, part_index: usize) {
        let logged = self.log.extract_if(.., |logged| logged.part_index == part_index);
        let log: Vec<Overwrite> = logged.map(|logged| logged.write).collect();
        self.log.shrink_to_fit();
        self.parts[part_index].seal(log);
    }
}
