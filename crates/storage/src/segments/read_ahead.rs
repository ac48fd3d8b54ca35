//! Runs a scan on a thread of its own, so that a build reads rows and encodes them at the same time.
//!
//! Invariant: the consumer gets the entries of the scan in order, up to its end or its first error.

use crate::kv::{Slice, StoredValue};
use atoll_model::{Error, ErrorKind, Result};
use atoll_scheduler::BulkThread;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

/// The limits of a batch. Besides the two that the threads work on, one batch can wait.
const BATCH_ENTRIES: usize = 2048;
const BATCH_BYTES: usize = 256 << 10;

type Entry = Result<(Slice, StoredValue)>;

/// Passes the entries of `scan` to `consume`, which may stop early. A panic of the scan is resumed here, so a result
/// that was computed from only some of the entries is never returned.
///
/// # Errors
/// The error of `consume`, or `Internal` if no thread can be started.
pub(super) fn read_ahead<T>(
    scan: impl Iterator<Item = Entry> + Send,
    consume: impl FnOnce(&mut dyn Iterator<Item = Entry>) -> Result<T>,
) -> Result<T> {
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(1);
        thread::Builder::new()
            .name("atoll-read".into())
            .spawn_scoped(scope, move || send_batches(scan, &sender))
            .map_err(|error| Error::new(ErrorKind::Io, format!("could not start a thread: {error}")))?;
        // The reader ends once the receiver is dropped, which must precede the end of the scope.
        let mut entries = receiver.into_iter().flatten();
        consume(&mut entries)
    })
}

fn send_batches(scan: impl Iterator<Item = Entry>, sender: &SyncSender<Vec<Entry>>) {
    let mut batch = Vec::new();
    let mut bytes = 0;
    let _thread = BulkThread::enter();
    for entry in scan {
        atoll_scheduler::step();
        let Ok((key, value)) = &entry else {
            batch.push(entry);
            break;
        };
        bytes += key.len() + value.payload().len();
        batch.push(entry);
        if batch.len() == BATCH_ENTRIES || bytes >= BATCH_BYTES {
            let next = Vec::with_capacity(batch.len());
            if sender.send(std::mem::replace(&mut batch, next)).is_err() {
                return;
            }
            bytes = 0;
        }
    }
    // The consumer may have stopped.
    let _ = sender.send(batch);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    fn entry(number: usize) -> Entry {
        Ok((Slice::new(&number.to_be_bytes()), StoredValue::uncommitted(Slice::new(b"row"))))
    }

    #[test]
    fn consumer_gets_entries_in_order_and_may_stop() -> Result<()> {
        let count = 3 * BATCH_ENTRIES + 1;
        let keys: Vec<Slice> =
            read_ahead((0..count).map(entry), |entries| entries.map(|own| own.map(|(key, _)| key)).collect())?;
        assert!(keys.iter().map(|key| key.to_vec()).eq((0..count).map(|number| number.to_be_bytes().to_vec())));
        assert_eq!(read_ahead((0..usize::MAX).map(entry), |entries| Ok(entries.take(5).count()))?, 5);
        Ok(())
    }

    #[test]
    fn failed_scan_does_not_look_complete() -> Result<()> {
        let _tolerance = atoll_defects::tolerate();
        let failing = (0..10).map(|number| if number == 2 { Err(Error::internal("damaged")) } else { entry(number) });
        let outcomes: Vec<bool> = read_ahead(failing, |entries| Ok(entries.map(|own| own.is_ok()).collect()))?;
        assert_eq!(outcomes, [true, true, false]);

        let panicking = (0..10).inspect(|number| assert!(*number < 2)).map(entry);
        assert!(catch_unwind(AssertUnwindSafe(|| read_ahead(panicking, |entries| Ok(entries.count())))).is_err());
        Ok(())
    }
}
