//! Locks the rows of a large statement. They are often adjacent, so one scan reads them much faster than lookups do.
//!
//! Invariant: the results are those of [`TableCodec::lock_rows`]. Test: `batch_of_locks_finds_what_single_locks_do`.

use super::codec::TableCodec;
use super::context::WriteContext;
use super::write::{KEY_PREFIX_LEN, RowLockResult};
use crate::kv::{Isolation, LockMode};
use atoll_model::{ColumnMask, Result, Value, probes};

/// The number of rows from which all are locked before any is read.
const MIN_BATCH_ROWS: usize = 64;

impl TableCodec {
    /// Like [`TableCodec::lock_rows`], but faster for many ascending keys.
    ///
    /// # Errors
    /// As [`TableCodec::lock_rows`].
    pub async fn lock_batch(
        &self,
        context: WriteContext<'_>,
        keys: &[Vec<Value>],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<RowLockResult>> {
        let WriteContext { txn, space, fragment, wait } = context;
        // At the other levels, a changed row must fail the statement before it waits for the next one.
        if keys.len() < probes::threshold("rows: rows that are locked before they are read", 2, MIN_BATCH_ROWS)
            || txn.options().isolation != Isolation::ReadCommitted
        {
            return self.lock_rows(context, keys, mode, needed).await;
        }
        let mut locked_keys = Vec::with_capacity(keys.len());
        for values in keys {
            let key = self.row_key(fragment, values)?;
            let is_locked = txn.lock(self.lock_namespace(0), &key[KEY_PREFIX_LEN..], mode, wait).await?;
            locked_keys.push(is_locked.then_some(key));
        }
        // Leaderless rows are never read at a past time.
        let mut reads = txn.locked_reads(space, self.table.leaderless().is_none().then_some(fragment))?;
        let mut results = Vec::with_capacity(keys.len());
        for key in locked_keys {
            let Some(key) = key else {
                results.push(RowLockResult { locked: false, row: None, changed: false });
                continue;
            };
            let (latest, changed) = reads.read(&key)?;
            let row = self.read_row(latest, needed, || reads.view().clone())?;
            results.push(RowLockResult { locked: true, row, changed });
        }
        Ok(results)
    }
}
