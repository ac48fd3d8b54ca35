//! The limits and sizes of a store. Every structure that can grow is bounded here.

use std::time::Duration;

/// The options for opening a [`super::Store`].
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of the block, row and range caches shared by all sites, in bytes. They fill as data is read.
    pub cache_bytes: u64,
    /// The size in bytes at which a site's memtable is flushed to an SSTable.
    pub memtable_bytes: u64,
    /// The total journal size in bytes above which lagging sites are flushed so that the oldest journal can be deleted.
    /// At least 64 MiB. The size grows in files of 64 MB, and all of them are read again after a crash.
    pub journal_bytes: u64,
    /// The number of flush and compaction threads. The first only flushes, and spins while a compaction waits for one of
    /// the others, so even a small machine needs several.
    pub workers: usize,
    /// The most memory with which one transaction buffers its writes, in bytes. The others spill to disk.
    pub transaction_bytes: usize,
    /// The memory limit for the writes and locks of all prepared transactions, in bytes. Further prepares fail above
    /// it.
    pub prepared_bytes: usize,
    /// The minimum number of keys that a transaction must write to one site for them to be ingested as SSTables.
    /// For fewer keys, the two extra syncs and the SSTable cost more than they save.
    pub bulk_keys: usize,
    /// The maximum size of the writes in one commit round, in bytes. Further commits wait for the next round.
    pub group_bytes: usize,
    /// The free disk space in bytes below which commits fail with a determinate error, to avoid filling the disk.
    pub disk_reserve: u64,
    /// The maximum time for which a commit with `synchronous_commit = off` may remain unsynced.
    pub sync_interval: Duration,
    /// The size limit of the undo log in bytes, until [`Store::retain`](super::Store::retain) sets another.
    pub undo_bytes: u64,
    /// The time for which undo records are kept regardless of the horizon, which may not reflect a new snapshot yet.
    pub min_undo_age: Duration,
    /// The sizes and thresholds of column segments.
    pub segments: SegmentOptions,
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            cache_bytes: 128 << 20,
            memtable_bytes: 32 << 20,
            journal_bytes: 120 << 20,
            workers: 4,
            transaction_bytes: 512 << 20,
            prepared_bytes: 1 << 30,
            bulk_keys: 20_000,
            group_bytes: 64 << 20,
            disk_reserve: 128 << 20,
            sync_interval: Duration::from_millis(200),
            undo_bytes: 8 << 30,
            min_undo_age: Duration::from_secs(10),
            segments: SegmentOptions::default(),
        }
    }
}

/// The sizes and thresholds of column segments.
#[derive(Clone, Copy, Debug)]
pub struct SegmentOptions {
    /// The maximum number of rows in a block.
    pub block_rows: usize,
    /// The maximum number of rows in a segment.
    pub segment_rows: usize,
    /// The minimum number of new or changed rows for which a segment is built.
    pub min_rows: usize,
    /// The minimum number of rows that scans must read without a current segment, or that a load must write, before
    /// segments are built automatically.
    pub scanned_rows: u64,
    /// The most bytes of rows for which a load or `ANALYZE` builds segments, unless scans have read those rows.
    pub unscanned_bytes: u64,
    /// The delay before an automatic build.
    pub build_delay: Duration,
    /// The memory limit for the logs of the keys that changed since their segments were built, in bytes.
    pub log_bytes: usize,
    /// The number of segments for whose files the start waits. The others are opened in the background.
    pub opened_at_start: usize,
}

impl SegmentOptions {
    /// Returns options for tests, with which even tables of a few rows get segments after their first scan.
    pub fn tiny() -> Self {
        SegmentOptions {
            block_rows: 4,
            segment_rows: 64,
            min_rows: 2,
            scanned_rows: 1,
            build_delay: Duration::ZERO,
            ..SegmentOptions::default()
        }
    }
}

impl Default for SegmentOptions {
    fn default() -> Self {
        SegmentOptions {
            block_rows: 8192,
            segment_rows: 131_072,
            min_rows: 256,
            scanned_rows: 20_000,
            unscanned_bytes: 2 << 30,
            build_delay: Duration::from_millis(500),
            log_bytes: 128 << 20,
            opened_at_start: 256,
        }
    }
}
