//! Brings the definitions of a standby to those of its primary, within a transaction that applies the log.
//!
//! Most changes keep the stored fragments. The primary does not log the rows that a change of layout moves, so the rows
//! of any other fragment pass through a temporary file to the fragments that replace it.
//!
//! Invariant: a logged table keeps exactly the rows that are not among the [`RemovedRows`].

pub use atoll_model::RemovedRows;

use crate::blocking;
use crate::restore::spool::{codec_error, file_error};
use atoll_model::{
    Catalog, CatalogCommand, ColumnMask, Error, ErrorKind, Follow, Result, Row, RowPlacement, SiteMapping, Table,
};
use atoll_ports::change_log::LoggedRows;
use atoll_ports::cluster::{FragmentRef, Transaction, WriteMode};
use atoll_ports::rows::value_at;
use atoll_ports::site::{KeyRange, RowChange, RowChunk, ScanRequest};
use futures::TryStreamExt as _;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;
use std::sync::Arc;

/// Maximum number of rows that are read and written at a time.
const CHUNK_ROWS: usize = 1024;

/// Gives the standby the definitions of `next`, a catalog of the primary, and removes the rows of `removed`. The
/// transaction holds the catalog lock afterwards.
///
/// # Errors
/// Those of [`Follow::new`], and any error from the sites. The caller must then roll back.
pub async fn reconcile(
    txn: &dyn Transaction,
    next: &Catalog,
    removed: &RemovedRows,
    sites: &SiteMapping,
    spill_dir: &Path,
) -> Result<()> {
    txn.lock_definitions(&[]).await?;
    let own = txn.catalog();
    let command = CatalogCommand::Follow(Arc::new(Follow::new(next, &own, sites, removed)?));
    let displaced = removed.displaced(&own, &own.apply(&command)?);
    if displaced.is_empty() {
        return txn.apply(command).await;
    }
    let tables: Vec<Arc<Table>> = displaced.iter().map(|(table, _)| table.clone()).collect();
    txn.lock_definitions(&tables).await?;
    let directory = spill_dir.to_owned();
    let mut file = blocking(move || tempfile::tempfile_in(directory).map_err(file_error)).await?;
    let mut chunk_counts = Vec::with_capacity(displaced.len());
    for (table, positions) in &displaced {
        check_key(table, next)?;
        let count;
        (file, count) = save_rows(txn, table, positions, removed, file).await?;
        chunk_counts.push(count);
    }
    txn.apply(command).await?;
    file.rewind().map_err(file_error)?;
    let catalog = txn.catalog();
    for (old, count) in tables.iter().zip(chunk_counts) {
        let table = catalog.tables().get(&old.id).ok_or_else(|| Error::internal("a followed table is missing"))?;
        txn.begin_statement().await?;
        for _ in 0..count {
            let rows;
            (file, rows) = blocking(move || read_chunk(&mut file).map(|rows| (file, rows))).await?;
            load_rows(txn, old, table, rows).await?;
        }
    }
    Ok(())
}

/// Checks that the rows of a table have the key that it has in `next`.
fn check_key(table: &Table, next: &Catalog) -> Result<()> {
    if next.tables().get(&table.id).is_none_or(|new| new.key == table.key) {
        return Ok(());
    }
    let message = format!("the change log lacks the rewrite of table \"{}\"", table.name);
    Err(Error::new(ErrorKind::DataCorrupted, message))
}

/// Appends the rows that remain of some fragments to a file. Also returns the number of chunks.
async fn save_rows(
    txn: &dyn Transaction,
    table: &Arc<Table>,
    positions: &[usize],
    removed: &RemovedRows,
    mut file: File,
) -> Result<(File, u64)> {
    let mut count = 0;
    for position in positions {
        let fragment = FragmentRef { table: table.clone(), position: *position };
        let request = ScanRequest {
            columns: (0..table.columns.len()).collect(),
            index: None,
            range: KeyRange::ALL,
            reverse: false,
            limit: None,
            batch_size: CHUNK_ROWS,
        };
        let mut chunks = txn.scan_rows(&fragment, request, ColumnMask::ALL)?;
        while let Some(chunk) = chunks.try_next().await? {
            let mut rows = decode(table, chunk)?;
            rows.retain(|row| !removed.contains(table, row));
            if !rows.is_empty() {
                file = blocking(move || write_chunk(&mut file, &rows).map(|()| file)).await?;
                count += 1;
            }
        }
    }
    Ok((file, count))
}

fn decode(table: &Table, chunk: RowChunk) -> Result<Vec<Row>> {
    let batch = match chunk {
        RowChunk::Decoded { rows, .. } => return Ok(rows),
        RowChunk::Batch(batch) => batch,
    };
    let row = |index: usize| -> Result<Row> {
        batch.columns().iter().zip(&table.columns).map(|(array, column)| value_at(array, index, &column.ty)).collect()
    };
    (0..batch.num_rows()).map(row).collect()
}

/// Inserts rows that have the columns of `old`.
async fn load_rows(txn: &dyn Transaction, old: &Table, table: &Arc<Table>, rows: Vec<Row>) -> Result<()> {
    let columns = old.columns.iter().map(|column| column.id).collect();
    let changes = rows.into_iter().map(RowChange::Insert).collect();
    let mut placed: BTreeMap<usize, Vec<RowChange>> = BTreeMap::new();
    for change in (LoggedRows { columns, is_copy: true, changes }).into_changes(table) {
        let RowChange::Insert(row) = &change else { continue };
        let position = match table.place(row) {
            RowPlacement::Fragment(position) => position,
            RowPlacement::WithParent | RowPlacement::Nowhere => txn.place(table, row).await?,
        };
        placed.entry(position).or_default().push(change);
    }
    for (position, changes) in placed {
        txn.write(table, changes, WriteMode::Load(position)).await?;
    }
    Ok(())
}

fn write_chunk(file: &mut File, rows: &[Row]) -> Result<()> {
    let bytes = postcard::to_vec(rows).map_err(codec_error)?;
    file.write_all(&(bytes.len() as u64).to_le_bytes()).and_then(|()| file.write_all(&bytes)).map_err(file_error)
}

fn read_chunk(file: &mut File) -> Result<Vec<Row>> {
    let mut length = [0; 8];
    file.read_exact(&mut length).map_err(file_error)?;
    let mut bytes = vec![0; u64::from_le_bytes(length) as usize];
    file.read_exact(&mut bytes).map_err(file_error)?;
    postcard::from_bytes(&bytes).map_err(codec_error)
}
