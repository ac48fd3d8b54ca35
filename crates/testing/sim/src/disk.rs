//! A simulated disk that stores named records. A crash may lose the records that were not synced.
//!
//! Records are written atomically: a torn record would fail its checksum and count as unwritten. When a sync
//! *completes*, the writes made before it *started* are durable. In a crash, each unsynced write independently survives
//! or is lost at random. A write covered by a failed sync may be lost even after a later sync succeeds, unless it is
//! rewritten. This models the Linux page cache (Rebello et al., *Can Applications Recover from fsync Failures?*, USENIX
//! ATC 2020).

use crate::Rng;
use std::collections::BTreeMap;

/// A simulated disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    durable: BTreeMap<String, Vec<u8>>,
    /// The writes that are not durable yet, oldest first.
    unsynced: Vec<Write>,
    write_count: u64,
}

#[derive(Clone, Debug)]
struct Write {
    number: u64,
    name: String,
    bytes: Vec<u8>,
    /// True if a sync that covered this write failed.
    sync_failed: bool,
}

impl Disk {
    /// Returns the last record written under `name`, whether or not it is durable. After a crash, only the surviving
    /// records are visible.
    pub fn read(&self, name: &str) -> Option<&[u8]> {
        let unsynced = self.unsynced.iter().rev().find(|write| write.name == name).map(|write| &write.bytes);
        unsynced.or_else(|| self.durable.get(name)).map(Vec::as_slice)
    }

    pub(crate) fn write(&mut self, name: String, bytes: Vec<u8>) {
        self.write_count += 1;
        self.unsynced.push(Write { number: self.write_count, name, bytes, sync_failed: false });
    }

    /// Returns the number of the last write, which a sync that starts now would cover.
    pub(crate) fn last_write(&self) -> u64 {
        self.write_count
    }

    /// Returns true if a crash could lose a write.
    pub(crate) fn has_unsynced(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Completes a sync of all writes up to and including write number `last_write`.
    pub(crate) fn complete_sync(&mut self, last_write: u64) {
        for write in std::mem::take(&mut self.unsynced) {
            if write.number > last_write || write.sync_failed {
                self.unsynced.push(write);
            } else {
                // This write supersedes older ones with the same name.
                self.unsynced.retain(|older| older.name != write.name);
                self.durable.insert(write.name, write.bytes);
            }
        }
    }

    /// Fails a sync of all writes up to and including write number `last_write`.
    pub(crate) fn fail_sync(&mut self, last_write: u64) {
        self.unsynced.iter_mut().filter(|write| write.number <= last_write).for_each(|write| write.sync_failed = true);
    }

    /// Simulates a power failure.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        for write in std::mem::take(&mut self.unsynced) {
            if rng.chance(500) {
                self.durable.insert(write.name, write.bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn write(disk: &mut Disk, name: &str, value: u8) {
        disk.write(name.into(), vec![value]);
    }

    /// Returns the values that a record can have after a crash.
    fn after_crashes(disk: &Disk, name: &str) -> BTreeSet<Option<u8>> {
        let crash = |seed| {
            let mut disk = disk.clone();
            disk.crash(&mut Rng::new(seed));
            disk.read(name).map(|bytes| bytes[0])
        };
        (0..100).map(crash).collect()
    }

    #[test]
    fn crash_may_lose_unsynced_writes() {
        let mut disk = Disk::default();
        write(&mut disk, "a", 1);
        assert_eq!(disk.read("a"), Some(&[1][..]), "an unsynced write should be readable");
        assert_eq!(after_crashes(&disk, "a"), [None, Some(1)].into());
        disk.complete_sync(disk.last_write());
        assert_eq!(after_crashes(&disk, "a"), [Some(1)].into());
        write(&mut disk, "a", 2);
        write(&mut disk, "a", 3);
        assert_eq!(after_crashes(&disk, "a"), [Some(1), Some(2), Some(3)].into());
    }

    #[test]
    fn sync_covers_only_writes_made_before_it_started() {
        let mut disk = Disk::default();
        write(&mut disk, "a", 1);
        let last_write = disk.last_write();
        write(&mut disk, "a", 2);
        disk.complete_sync(last_write);
        assert_eq!(after_crashes(&disk, "a"), [Some(1), Some(2)].into());
    }

    #[test]
    fn write_covered_by_failed_sync_must_be_rewritten() {
        let mut disk = Disk::default();
        write(&mut disk, "a", 1);
        disk.fail_sync(disk.last_write());
        disk.complete_sync(disk.last_write());
        assert_eq!(after_crashes(&disk, "a"), [None, Some(1)].into());
        write(&mut disk, "a", 2);
        disk.complete_sync(disk.last_write());
        assert_eq!(after_crashes(&disk, "a"), [Some(2)].into(), "the write from the failed sync should not reappear");
    }
}
