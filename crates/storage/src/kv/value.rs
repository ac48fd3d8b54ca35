//! The values that reads return.
//!
//! Invariant: a committed value starts with its timestamp. A transaction's own write has none.
//! Test: `only_a_committed_value_has_a_timestamp`.

use atoll_model::{Error, ErrorKind, Result};
use fjall::Slice;
use std::hint::black_box;

use super::space::Space;

const CACHE_LINE_BYTES: usize = 64;

/// A value read from the store.
#[derive(Clone, Debug)]
pub struct StoredValue {
    bytes: Slice,
    /// The offset of the payload: after the commit timestamp, or 0 for the transaction's own writes.
    start: usize,
}

impl StoredValue {
    /// Wraps a value from the LSM engine, which consists of a timestamp and a payload.
    pub(crate) fn committed(bytes: Slice, space: &Space) -> Result<StoredValue> {
        if bytes.len() < 8 {
            return Err(Error::new(
                ErrorKind::DataCorrupted,
                format!("stored value has no timestamp in {}", space.keyspace.path().display()),
            ));
        }
        Ok(StoredValue { bytes, start: 8 })
    }

    pub(crate) fn uncommitted(bytes: Slice) -> StoredValue {
        StoredValue { bytes, start: 0 }
    }

    /// Returns the stored form, with the timestamp.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the payload.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Returns the timestamp of the commit that wrote the value, or `None` for the transaction's own write. A value
    /// of a large commit may have an earlier timestamp, which no other commit has.
    pub fn timestamp(&self) -> Option<u64> {
        let head = self.bytes.get(..self.start)?;
        head.try_into().ok().map(u64::from_le_bytes)
    }
}

/// Returns the stored form of a payload, prefixed with its commit timestamp.
pub(crate) fn stamped(timestamp: u64, payload: &[u8], scratch: &mut Vec<u8>) -> Slice {
    scratch.clear();
    scratch.extend_from_slice(&timestamp.to_le_bytes());
    scratch.extend_from_slice(payload);
    Slice::new(scratch)
}

/// Loads the start of a value into the processor's caches. The waits of consecutive calls overlap.
#[inline]
pub(super) fn prefetch_value(value: &[u8]) {
    black_box((value.first().copied(), value.get(CACHE_LINE_BYTES).copied()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn only_a_committed_value_has_a_timestamp() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let store = Store::open(dir.path(), StoreOptions::default())?;
        let space = store.space("s")?;
        let writer = store.begin(TxnOptions::default());
        writer.put(&space, b"key", b"a long payload")?;
        let own = writer.get(&space, b"key")?.expect("the key was written");
        let timestamp = writer.commit().await?;
        let committed = store.begin(TxnOptions::default()).get(&space, b"key")?.expect("the key was committed");
        assert_eq!((own.timestamp(), committed.timestamp()), (None, Some(timestamp)));
        assert_eq!(own.payload(), committed.payload());
        Ok(())
    }
}
