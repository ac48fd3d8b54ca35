//! Compares the entries of a global index with the rows of its table, by their digests.

use crate::rows;
use crate::transaction::Txn;
use atoll_model::{EntryTable, Result, SqlType, Table};
use atoll_ports::cluster::{FragmentRef, RowReads as _};
use atoll_ports::digest::{Digest, write_canonical};
use atoll_ports::progress::Progress;
use atoll_ports::scheduler;
use atoll_ports::site::{KeyRange, ScanRequest};
use futures::TryStreamExt as _;
use std::sync::Arc;

const SCAN_BATCH_ROWS: usize = 4096;

/// Describes how the entries differ from the rows, if they do, and counts both. `txn` must read one snapshot.
pub(crate) async fn difference(txn: &Txn, entries: &EntryTable, progress: &Progress) -> Result<Option<String>> {
    let located = entries.stored.fragmentation_positions();
    let all_columns: Vec<usize> = (0..entries.stored.columns.len()).collect();
    let expected = digest(txn, &entries.indexed, entries.positions(), &located, progress).await?;
    let stored = digest(txn, &entries.stored, &all_columns, &located, progress).await?;
    if stored == expected {
        return Ok(None);
    }
    Ok(Some(if stored.rows == expected.rows {
        "the global index has entries that differ from their rows".to_owned()
    } else {
        format!("the global index has {} entries for {} rows", stored.rows, expected.rows)
    }))
}

/// Returns the digest of some columns of a table. It omits the rows in which those at the offsets `located` have a
/// NULL.
async fn digest(
    txn: &Txn,
    table: &Arc<Table>,
    columns: &[usize],
    located: &[usize],
    progress: &Progress,
) -> Result<Digest> {
    let types: Vec<&SqlType> = columns.iter().map(|position| &table.columns[*position].ty).collect();
    let mut digest = Digest::default();
    let mut canonical = vec![];
    for position in 0..table.fragments.len() {
        let request = ScanRequest {
            columns: columns.to_vec(),
            index: None,
            range: KeyRange::ALL,
            reverse: false,
            limit: None,
            batch_size: SCAN_BATCH_ROWS,
        };
        let (_, batches) = txn.scan(&FragmentRef { table: table.clone(), position }, request)?;
        let mut batches = scheduler::paced(batches);
        while let Some(batch) = batches.try_next().await? {
            for row in rows::from_batch(&batch, &types)? {
                if located.iter().all(|offset| !row[*offset].is_null()) {
                    canonical.clear();
                    write_canonical(types.iter().copied().zip(&row), &mut canonical);
                    digest.add(&canonical);
                }
            }
            progress.add_rows(batch.num_rows() as u64);
        }
    }
    Ok(digest)
}
