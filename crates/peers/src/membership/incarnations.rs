//! Numbers this node's incarnations and counts those that ended without leaving the cluster.
//!
//! Invariant: an incarnation number is durable before it is used, so it is never reused.

use crate::records::Records;
use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_storage::Store;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The name of the record in the store.
const INCARNATION_RECORD: &str = "run";

/// The node's own record of one incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IncarnationRecord {
    /// The incarnation number, which increases with each start. A new data directory starts at the Unix time in
    /// seconds, because peers may have recorded incarnations from an earlier directory of this node as having left.
    pub number: u32,
    /// The number of earlier incarnations that ended without leaving the cluster.
    pub crashes: u32,
    left_cleanly: bool,
}

impl IncarnationRecord {
    /// Starts the next incarnation of the node that owns `store`. Its number is above `last_recorded`, the last
    /// incarnation recorded by the cluster, which a store restored from a backup may not have.
    ///
    /// # Errors
    /// Returns the store's errors, and `ProgramLimit` if the 32-bit incarnation numbers are exhausted.
    pub async fn begin(store: &Arc<Store>, last_recorded: Option<u32>) -> Result<IncarnationRecord> {
        let records = Records::open(store)?;
        let mut record = match records.read::<IncarnationRecord>(INCARNATION_RECORD)? {
            None => IncarnationRecord { number: initial_number(), crashes: 0, left_cleanly: false },
            Some(last) => IncarnationRecord {
                number: last.number.checked_add(1).ok_or_else(exhausted)?,
                crashes: last.crashes.saturating_add(u32::from(!last.left_cleanly)),
                left_cleanly: false,
            },
        };
        record.number = record.number.max(last_recorded.unwrap_or(0).checked_add(1).ok_or_else(exhausted)?);
        records.write(INCARNATION_RECORD, &record).await?;
        Ok(record)
    }

    /// Records that this incarnation left the cluster cleanly, so that it does not count as a crash.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn end(self, store: &Arc<Store>) -> Result<()> {
        Records::open(store)?.write(INCARNATION_RECORD, &IncarnationRecord { left_cleanly: true, ..self }).await
    }
}

/// Returns an initial number that exceeds the incarnations of any earlier data directory. This works until 2106.
fn initial_number() -> u32 {
    u32::try_from(clock::since_epoch().as_secs()).unwrap_or(u32::MAX / 2).max(1)
}

fn exhausted() -> Error {
    Error::new(ErrorKind::ProgramLimit, "incarnation numbers of this node are exhausted")
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_storage::StoreOptions;

    #[tokio::test]
    async fn counts_incarnations_and_crashes() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let mut records = vec![];
        for leaves in [false, false, true, false] {
            let store = Arc::new(Store::open(dir.path(), StoreOptions::default())?);
            let record = IncarnationRecord::begin(&store, None).await?;
            records.push((record.number, record.crashes));
            if leaves {
                record.end(&store).await?;
            }
        }
        let first = records[0].0;
        assert!(first > 1_000_000_000, "the first number {first} could collide with an earlier data directory");
        assert_eq!(records, [(first, 0), (first + 1, 1), (first + 2, 2), (first + 3, 2)]);
        Ok(())
    }
}
