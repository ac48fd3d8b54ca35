//! Hides the writes of nested statements from the scans of the statement that encloses them.
//!
//! Invariant: an open scan is read into memory before such a write. A later scan replaces the written rows with their
//! original versions.

use crate::row::buffers::usage::Usage;
use crate::row::scan::{self, TableScan};
use crate::row::tables::stored_table::StoredTable;
use crate::row_id;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, Domain, Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::RowChange;
use atoll_sql::eval::{RowId, ScanRequest, StoredRow, TableRows};
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::collections::hash_map::{Entry, HashMap};
use std::sync::{Arc, Weak};

/// The scans that a statement has started and not dropped.
#[derive(Default)]
pub(crate) struct OpenScans(Mutex<Vec<Weak<SharedScan>>>);

struct SharedScan {
    state: tokio::sync::Mutex<ScanState>,
    sorted_prefix: usize,
    exact_path: Option<usize>,
    /// True for a part of the batch executor, which can occupy the connection to a site.
    is_batch: bool,
}

enum ScanState {
    Open(Box<dyn TableRows>),
    /// The remaining rows, or the error that reading them has raised.
    Detached(Result<Vec<StoredRow>>),
}

impl OpenScans {
    /// Returns a handle to a scan that [`OpenScans::detach`] can reach.
    pub fn register(&self, rows: Box<dyn TableRows>, is_batch: bool) -> Box<dyn TableRows> {
        let sorted_prefix = rows.sorted_prefix();
        let exact_path = rows.exact_path();
        let scan = Arc::new(SharedScan { state: ScanState::Open(rows).into(), sorted_prefix, exact_path, is_batch });
        let mut scans = self.0.lock();
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&scan));
        Box::new(ScanHandle(scan))
    }

    /// Reads the remaining rows of all scans into memory, or only those of the batch executor.
    pub(crate) async fn detach(&self, all: bool) -> Result<()> {
        let scans: Vec<Arc<SharedScan>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for scan in scans {
            let mut state = scan.state.lock().await;
            if let ScanState::Open(rows) = &mut *state
                && (all || scan.is_batch)
            {
                *state = ScanState::Detached(read_to_end(&mut **rows).await);
            }
            if let ScanState::Detached(Err(error)) = &*state {
                return Err(error.clone());
            }
        }
        Ok(())
    }
}

async fn read_to_end(scan: &mut dyn TableRows) -> Result<Vec<StoredRow>> {
    let mut all = Vec::new();
    let mut usage = Usage::default();
    loop {
        let rows = scan.next_rows().await?;
        if rows.is_empty() {
            return Ok(all);
        }
        rows.iter().try_for_each(|row| usage.add_bytes(row.values.iter().map(Datum::memory_size).sum()))?;
        all.extend(rows);
        tokio::task::coop::consume_budget().await;
    }
}

struct ScanHandle(Arc<SharedScan>);

#[dyn_async]
impl TableRows for ScanHandle {
    fn sorted_prefix(&self) -> usize {
        self.0.sorted_prefix
    }

    fn exact_path(&self) -> Option<usize> {
        self.0.exact_path
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        match &mut *self.0.state.lock().await {
            ScanState::Open(rows) => rows.next_rows().await,
            ScanState::Detached(rows) => std::mem::replace(rows, Ok(Vec::new())),
        }
    }
}

/// The rows of one table that have been written while a statement waited.
#[derive(Clone, Default)]
pub(crate) struct OriginalRows {
    /// The key of each row, with its index in `rows`.
    keys: HashMap<RowId, Option<usize>>,
    /// The first version of each of these rows, unless it is new.
    rows: Vec<Row>,
    usage: Usage,
}

impl OriginalRows {
    pub(crate) fn record<'c>(&mut self, table: &Table, changes: impl Iterator<Item = &'c RowChange>) -> Result<()> {
        let mut new_rows = Vec::new();
        for change in changes {
            if let RowChange::Update { old, .. } | RowChange::Delete(old) = change
                && let Entry::Vacant(entry) = self.keys.entry(encode(&table.key_of(old))?)
            {
                self.usage.add(old)?;
                entry.insert(Some(self.rows.len()));
                self.rows.push(old.clone());
            }
            if let RowChange::Update { new, .. } | RowChange::Insert(new) = change {
                new_rows.push(new);
            }
        }
        // A row can take the key of a later one.
        for key in new_rows.into_iter().map(|row| table.key_of(row)) {
            if let Entry::Vacant(entry) = self.keys.entry(encode(&key)?) {
                entry.insert(None);
                self.usage.add(&key)?;
            }
        }
        Ok(())
    }

    /// Returns true if the row with this ID has been written.
    pub async fn contains(&self, id: &RowId, table: &Arc<Table>, txn: &dyn Transaction) -> Result<bool> {
        Ok(self.keys.contains_key(&encode(&row_id::locate(id, table, txn).await?.1)?))
    }

    /// Corrects a scan, which must identify its rows.
    pub fn restore(
        self: Arc<Self>,
        scan: TableScan,
        txn: &Arc<dyn Transaction>,
        table: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
    ) -> Box<dyn TableRows> {
        let domains = scan::domains(table, &request.restrictions);
        let mut missing: Vec<&Row> = match only_key(&table.table, &domains) {
            Some(key) => self.keys.get(&key).into_iter().flatten().map(|index| &self.rows[*index]).collect(),
            None => self.rows.iter().collect(),
        };
        for (column, domain) in domains {
            if let (Domain::Values(values), Some(position)) = (domain, table.table.position(column)) {
                missing.retain(|row| values.iter().any(|value| value.matches(&row[position])));
            }
        }
        let missing = missing.into_iter().cloned().collect();
        let columns = request.columns.to_vec();
        Box::new(RestoringScan { scan, txn: txn.clone(), table: table.clone(), originals: self, missing, columns })
    }
}

/// Returns the key of a lookup, if every equal key has the same encoding.
fn only_key(table: &Table, domains: &[(ColumnId, Domain)]) -> Option<RowId> {
    let value = |column: &ColumnId| {
        let (_, Domain::Values(values)) = domains.iter().find(|(own, _)| own == column)? else { return None };
        let [value @ (Value::Int4(_) | Value::Int8(_) | Value::Text(_))] = &values[..] else {
            return None;
        };
        Some(value.clone())
    };
    encode(&table.key.iter().map(value).collect::<Option<Vec<_>>>()?).ok()
}

fn encode(key: &[Value]) -> Result<RowId> {
    row_id::encode(0, key)
}

struct RestoringScan {
    scan: TableScan,
    txn: Arc<dyn Transaction>,
    table: Arc<StoredTable>,
    originals: Arc<OriginalRows>,
    /// The original rows that have yet to be returned.
    missing: Vec<Row>,
    columns: Vec<usize>,
}

#[dyn_async]
impl TableRows for RestoringScan {
    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let table = &self.table.table;
        let fragments = self.table.reduce(&[]);
        let mut rows = Vec::new();
        for row in std::mem::take(&mut self.missing) {
            let position = match self.txn.place(table, &row).await {
                // The parent of a co-located row may have been deleted too.
                Err(error) if error.kind() == ErrorKind::ForeignKeyViolation => 0,
                position => position?,
            };
            if fragments.contains(&position) {
                let id = Some(row_id::encode(position, &table.key_of(&row))?);
                rows.push(StoredRow { id, values: self.table.project(row, self.columns.iter().copied())? });
            }
        }
        while rows.is_empty() {
            let scanned = self.scan.next_rows().await?;
            if scanned.is_empty() {
                break;
            }
            for row in scanned {
                let id = row.id.as_ref().ok_or_else(|| Error::internal("a scanned row has no ID"))?;
                if !self.originals.contains(id, table, &*self.txn).await? {
                    rows.push(row);
                }
            }
        }
        Ok(rows)
    }
}
