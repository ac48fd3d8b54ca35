//! A scan that is restricted to one primary key, as on the inner side of most joins. It needs no key ranges.
//!
//! Invariant: a lookup returns the same row as a [`TableScan`](crate::row::scan::TableScan) would.

use super::row_source::{RowSource, ScanContext};
use crate::row::tables::stored_table::StoredTable;
use crate::{datums, row_id, schema};
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Result, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::counters::Subject;
use atoll_sql::algebra::{Access, IndexKind, ROW_ADDRESS};
use atoll_sql::eval::{Restriction, ScanRequest, StoredRow, TableRows};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const MAX_COUNTED_TABLES: usize = 16;

/// The tables in which a statement looks up keys. They count its lookups, so a join takes no lock for each row.
#[derive(Default)]
pub(crate) struct LookupTables(Vec<Arc<CountedTable>>);

impl LookupTables {
    fn get(&mut self, cx: &dyn ScanContext, stored: &Arc<StoredTable>) -> Arc<CountedTable> {
        if let Some(table) = self.0.iter().find(|table| Arc::ptr_eq(&table.stored, stored)) {
            return table.clone();
        }
        let hits = AtomicU64::new(0);
        let misses = AtomicU64::new(0);
        let table = Arc::new(CountedTable { stored: stored.clone(), owner: cx.source(), hits, misses });
        self.0.truncate(MAX_COUNTED_TABLES - 1);
        self.0.push(table.clone());
        table
    }
}

/// Adds its counts to those of `owner` when it is dropped.
struct CountedTable {
    stored: Arc<StoredTable>,
    owner: RowSource,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Drop for CountedTable {
    fn drop(&mut self) {
        let hits = *self.hits.get_mut();
        let misses = *self.misses.get_mut();
        self.owner.txn.counters().add_scans(Subject::Index(self.stored.table.id, None), hits + misses, hits);
    }
}

pub(crate) struct KeyLookup {
    source: RowSource,
    table: Arc<CountedTable>,
    fragment: FragmentRef,
    /// `None` once the row has been read.
    key: Option<Vec<Value>>,
    columns: Vec<usize>,
    /// The positions whose contents are needed.
    needed: ColumnMask,
    /// The positions of the columns, and of the key if it identifies the row.
    projection: ColumnMask,
    identifies_rows: bool,
    exact_path: Option<usize>,
}

impl KeyLookup {
    /// Starts a lookup, if the first path searches the primary key, and the request determines a key and its fragment.
    pub(crate) fn start(
        cx: &dyn ScanContext,
        table: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
        tables: &mut LookupTables,
    ) -> Option<Self> {
        let Access::Index(read) = request.paths.first()?.access else { return None };
        let is_by_key = request.table.indexes[read.index].kind == IndexKind::Rows && read.equalities == table.key.len();
        let has_address = request.restrictions.iter().any(|(index, _)| *index == ROW_ADDRESS);
        if !is_by_key || has_address || !table.is_placed_by_key() {
            return None;
        }
        let key = requested_key(table, request)?;
        let fragment = table.fragment(table.fragments_of(&key).next()?);
        // On another server, a lock reports a concurrent change only for a row that was scanned.
        if request.identifies_rows && (cx.is_external(&table.table) || cx.is_remote(&fragment)) {
            return None;
        }
        cx.announce(&fragment);
        let columns = request.columns.to_vec();
        let is_on_key =
            |(index, _): &&(usize, Restriction)| table.visible.get(*index).is_some_and(|own| table.key.contains(own));
        let exact_path = (request.restrictions.iter().filter(is_on_key).count() == key.len()).then_some(0);
        let identifying = table.key.iter().copied().filter(|_| request.identifies_rows);
        let projection = ColumnMask::of(columns.iter().map(|index| table.visible[*index]).chain(identifying));
        Some(KeyLookup {
            source: cx.source(),
            table: tables.get(cx, table),
            fragment,
            key: Some(key),
            columns,
            needed: table.needed_positions(request.needed),
            projection,
            identifies_rows: request.identifies_rows,
            exact_path,
        })
    }
}

/// Returns the primary key, if the restrictions give each of its columns one value.
fn requested_key(table: &StoredTable, request: &ScanRequest<'_>) -> Option<Vec<Value>> {
    let value_at = |position: &usize| {
        let ty = &Some(&table.table.columns[*position]).filter(|column| schema::is_searchable(column))?.ty;
        request.restrictions.iter().find_map(|(index, restriction)| match restriction {
            Restriction::OneOf(values) if table.visible.get(*index) == Some(position) && values.len() == 1 => {
                datums::equal_stored(&values[0], ty)
            }
            _ => None,
        })
    };
    table.key.iter().map(value_at).collect()
}

#[dyn_async]
impl TableRows for KeyLookup {
    fn sorted_prefix(&self) -> usize {
        usize::MAX
    }

    fn exact_path(&self) -> Option<usize> {
        self.exact_path
    }

    fn is_finished(&self) -> bool {
        self.key.is_none()
    }

    fn end_run(&mut self) -> bool {
        self.key = None;
        true
    }

    fn rebind(&mut self, request: &ScanRequest<'_>) -> bool {
        let stored = &self.table.stored;
        let is_in_same_fragment = |key: &Vec<Value>| stored.fragments_of(key).next() == Some(self.fragment.position);
        self.key = requested_key(stored, request).filter(is_in_same_fragment);
        self.key.is_some()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let Some(key) = self.key.take() else { return Ok(Vec::new()) };
        let Some(row) = self.source.get(&self.fragment, &key, self.needed, self.projection).await? else {
            self.table.misses.fetch_add(1, Ordering::Relaxed);
            return Ok(Vec::new());
        };
        self.table.hits.fetch_add(1, Ordering::Relaxed);
        let stored = &self.table.stored;
        let id = if self.identifies_rows {
            Some(row_id::encode(self.fragment.position, &stored.table.key_of(&row))?)
        } else {
            None
        };
        Ok(vec![StoredRow { id, values: stored.project(row, self.columns.iter().copied())? }])
    }
}
