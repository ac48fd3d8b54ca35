//! Detects that the store has lost a vote or entries that this replica acknowledged.
//!
//! They are in the store's journal. After a power failure, its damaged end cannot be told from a torn write, and is
//! truncated. The file `consensus.end` therefore repeats the vote and the ID of the last entry. A vote waits until that
//! file is flushed. For entries it is flushed in the background, so that a commit waits for only one flush. A store
//! that is behind the file is stale, and its node [rejoins](crate::marks).
//!
//! Invariant: the record is never ahead of an intact store. It is raised after the store's flush and before the
//! acknowledgement, and durably lowered before entries are removed.

use super::entry::LogId;
use super::record;
use atoll_model::Result;
use atoll_storage::{EndRecord, Store};
use openraft::Vote;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The name of the file in the data directory.
const FILE: &str = "consensus.end";

/// The minimum interval between flushes in the background.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// How far a replica has durably advanced.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) vote: Option<Vote<u64>>,
    pub(super) last: Option<LogId>,
}

#[derive(Clone)]
pub(super) struct RecordedEnd {
    writer: Arc<Mutex<EndRecord>>,
    /// A second handle, so that writes do not wait for a flush in the background.
    flusher: Arc<Mutex<EndRecord>>,
    needs_flush: Arc<Notify>,
}

impl RecordedEnd {
    pub(super) fn new(store: &Store) -> RecordedEnd {
        let handle = || Arc::new(Mutex::new(store.end_record(FILE)));
        RecordedEnd { writer: handle(), flusher: handle(), needs_flush: Arc::default() }
    }

    /// Returns true if the replica has had a later vote or log than `stored`.
    pub(super) fn is_ahead_of(&self, stored: End) -> bool {
        let contents = self.writer.lock().read();
        let recorded = contents.and_then(|contents| record::decode::<End>(FILE, &contents).ok());
        recorded.is_some_and(|recorded| recorded.vote > stored.vote || recorded.last > stored.last)
    }

    /// Replaces the record, which becomes durable soon.
    pub(super) async fn write(&self, end: End) {
        access(&self.writer, move |file| file.write(&record::encode(&end)?)).await;
        self.needs_flush.notify_one();
    }

    /// Durably replaces the record.
    pub(super) async fn write_durably(&self, end: End) {
        access(&self.writer, move |file| file.write_durably(&record::encode(&end)?)).await;
    }

    /// Flushes the record after writes. Never returns.
    pub(super) async fn keep_flushing(self) {
        loop {
            self.needs_flush.notified().await;
            access(&self.flusher, EndRecord::flush).await;
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }
}

/// Uses the file on a blocking thread. Raft also works without the record, so an error is only logged.
async fn access(file: &Arc<Mutex<EndRecord>>, work: impl FnOnce(&mut EndRecord) -> Result<()> + Send + 'static) {
    let file = file.clone();
    let result = tokio::task::spawn_blocking(move || work(&mut file.lock())).await;
    // A panic has been reported, and a cancellation means that the process is ending.
    if let Ok(Err(error)) = result {
        tracing::debug!(%error, "could not record the end of the cluster's log");
    }
}
