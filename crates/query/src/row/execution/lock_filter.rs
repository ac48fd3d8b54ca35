//! Keeps a cursor from locking rows that its own transaction has changed since the cursor was opened.

use crate::row::RowTracker;
use crate::row::output::{Chunk, ChunkSink};
use atoll_model::{RelationId, Result};
use std::sync::Arc;

/// Decides which rows the query's backend locks.
pub(crate) struct LockFilter {
    pub(crate) tracker: Arc<RowTracker>,
    /// Present until the first lock.
    pub(crate) sink: Option<ChunkSink>,
}

impl LockFilter {
    /// Returns true if a row is omitted. The first call pauses the query, so that starting it locks nothing.
    pub(crate) async fn skips(&mut self, table: RelationId, id: &[u8]) -> Result<bool> {
        if let Some(sink) = self.sink.take() {
            sink.send(Chunk::default()).await;
        }
        self.tracker.is_changed(table, id)
    }
}
