//! Does the long work of a large prepare before the committer sees it. The prepare and its commit then take a few syncs
//! each, and a transaction that the disk cannot hold fails before it votes.
//!
//! Invariant: the writes and locks do not change once their [file](crate::kv::record_file) is begun.
//! Test: `crash_at_any_step_leaves_all_or_nothing`.

use super::Txn;
use crate::kv::record;
use crate::kv::record_file::RecordFile;
use atoll_model::{Error, ErrorKind, Result, probes};
use std::thread;
use tokio::sync::oneshot;

/// The memory of a transaction's writes and locks from which its record gets a file.
const MIN_FILE_BYTES: usize = 4 << 20;

impl Txn {
    pub(super) fn needs_record_file(&self) -> bool {
        let min_bytes = probes::threshold("store: bytes of a prepare record with a file", 1 << 10, MIN_FILE_BYTES);
        let lock_bytes = self.locks.bytes();
        let has_spilled_locks = self.locks.spilled() > 0;
        let state = self.state.lock();
        // Releases that cannot undo ingested changes do not know these files either.
        self.shared.write_limits.allows_ingested_changes()
            && (has_spilled_locks || state.writes.spilled() > 0 || state.writes.bytes() + lock_bytes >= min_bytes)
    }

    /// Builds the SSTables, and writes the file of the record. Dropping the future stops the latter.
    pub(super) async fn write_record_file(&self) -> Result<()> {
        self.build().await?;
        let receiver = self.start_record_file()?;
        let file = receiver.await.map_err(|_| Error::panicked("could not write the record of a transaction"))??;
        let mut state = self.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        state.writes.record_file = Some(Box::new(file));
        Ok(())
    }

    fn start_record_file(&self) -> Result<oneshot::Receiver<Result<RecordFile>>> {
        let mut state = self.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        state.is_sealed = true;
        let writes = state.writes.frozen();
        drop(state);
        self.locks.seal();
        let shared = self.shared.clone();
        let locks = self.locks.clone();
        let (sender, receiver) = oneshot::channel::<Result<RecordFile>>();
        let write = move || {
            let file = record::write_file(&shared, &writes, &locks, &|| sender.is_closed());
            // The caller may close the store as soon as it has the result.
            drop((writes, locks, shared));
            let _ = sender.send(file);
        };
        thread::Builder::new().name("atoll-prepare".into()).spawn(write).map_err(|error| {
            Error::new(ErrorKind::Io, format!("could not start a thread to prepare a transaction: {error}"))
        })?;
        Ok(receiver)
    }
}
