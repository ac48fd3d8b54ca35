//! The cache of encoded chunks, shared by all segments of a store.
//!
//! Invariant: an entry is never stale, because segments are immutable and their IDs are not reused. A chunk displaces
//! others only if it is used more often, so repeated scans that exceed the capacity keep a part of their data cached.

use super::chunk::Chunk;
use atoll_model::Result;
use atoll_model::memory::BUDGET;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The approximate memory of an entry apart from its chunk, in bytes.
const ENTRY_BYTES: usize = 256;

/// The ID of a segment and the offset of a chunk in its file.
type ChunkKey = (u64, u64);

/// A bounded cache of verified and decompressed column chunks.
pub struct ColumnCache {
    chunks: moka::sync::Cache<ChunkKey, Arc<Chunk>>,
    next_segment: AtomicU64,
    /// The bytes that may be added until the process is measured again. A scan can fill the cache faster than that.
    room: AtomicI64,
}

impl ColumnCache {
    /// Creates a cache of at most `capacity` bytes. A capacity of 0 disables caching.
    pub fn new(capacity: u64) -> Arc<Self> {
        let chunks = moka::sync::Cache::builder()
            .max_capacity(capacity)
            .weigher(|_, chunk: &Arc<Chunk>| u32::try_from(chunk.memory_bytes + ENTRY_BYTES).unwrap_or(u32::MAX))
            .build();
        Arc::new(ColumnCache { chunks, next_segment: AtomicU64::new(0), room: AtomicI64::new(i64::MAX) })
    }

    /// Returns the memory of the cached chunks in bytes.
    pub fn bytes(&self) -> u64 {
        self.chunks.run_pending_tasks();
        self.chunks.weighted_size()
    }

    /// Lets the cache grow by `room` bytes, or evicts that many if they are negative. Also evicts whatever does not fit
    /// into the node's unreserved memory.
    pub(crate) fn set_room(&self, room: i64) {
        self.room.store(room, Ordering::Relaxed);
        let bytes = room.min(0).unsigned_abs();
        let mut excess = bytes.max(self.chunks.weighted_size().saturating_sub(BUDGET.available() as u64));
        if excess == 0 {
            return;
        }
        for (key, chunk) in &self.chunks {
            self.evict(*key);
            excess = excess.saturating_sub(chunk.memory_bytes as u64);
            if excess == 0 {
                break;
            }
        }
        self.chunks.run_pending_tasks();
    }

    pub(super) fn new_segment_id(&self) -> u64 {
        self.next_segment.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn get_or_load(&self, key: ChunkKey, load: impl FnOnce() -> Result<Chunk>) -> Result<Arc<Chunk>> {
        if let Some(chunk) = self.chunks.get(&key) {
            return Ok(chunk);
        }
        let chunk = Arc::new(load()?);
        let take = |room: i64| Some(room.saturating_sub_unsigned(chunk.memory_bytes as u64)).filter(|rest| *rest >= 0);
        if self.chunks.weighted_size() < BUDGET.available() as u64
            && self.room.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
        {
            self.chunks.insert(key, chunk.clone());
        }
        Ok(chunk)
    }

    pub(super) fn evict(&self, key: ChunkKey) {
        self.chunks.invalidate(&key);
    }
}
