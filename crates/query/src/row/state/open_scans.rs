//! Hides the writes of nested statements from the scans of the statement that encloses them.
//!
//! Invariant: an open scan is read to its end before such a write. A later scan replaces the written rows with their
//! original versions.

use crate::row::scan::{self, TableScan};
use crate::row::tables::stored_table::StoredTable;
use crate::row_id;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, Domain, Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, Rows, SpillMap, SpillSpace, Spool};
use atoll_sql::eval::{RowId, ScanRequest, StoredRow, TableRows};
use atoll_sql::types::{Datum, ExactFormat};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// The most rows, and their size, that a detached scan returns at a time.
const MAX_BATCH_ROWS: usize = 1024;
const MAX_BATCH_BYTES: usize = 1 << 20;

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
    Detached(Result<spool::IntoIter<StoredRows>>),
}

impl ScanState {
    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        match self {
            ScanState::Open(rows) => rows.next_rows().await,
            ScanState::Detached(Ok(rows)) => next_batch(rows),
            ScanState::Detached(Err(error)) => Err(error.clone()),
        }
    }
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

    /// Reads the remaining rows of all scans, or only those of the batch executor.
    pub(crate) async fn detach(&self, all: bool, space: &dyn SpillSpace) -> Result<()> {
        let scans: Vec<Arc<SharedScan>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for scan in scans {
            let mut state = scan.state.lock().await;
            if let ScanState::Open(rows) = &mut *state
                && (all || scan.is_batch)
            {
                *state = ScanState::Detached(read_to_end(&mut **rows, space).await);
            }
            if let ScanState::Detached(Err(error)) = &*state {
                return Err(error.clone());
            }
        }
        Ok(())
    }
}

/// A scan whose first call reads all rows, so that the session's later statements cannot affect it.
pub(crate) struct EagerScan {
    state: ScanState,
    sorted_prefix: usize,
    exact_path: Option<usize>,
    space: Arc<dyn SpillSpace>,
}

impl EagerScan {
    pub(crate) fn new(rows: Box<dyn TableRows>, space: Arc<dyn SpillSpace>) -> Self {
        let sorted_prefix = rows.sorted_prefix();
        let exact_path = rows.exact_path();
        EagerScan { state: ScanState::Open(rows), sorted_prefix, exact_path, space }
    }
}

#[dyn_async]
impl TableRows for EagerScan {
    fn sorted_prefix(&self) -> usize {
        self.sorted_prefix
    }

    fn exact_path(&self) -> Option<usize> {
        self.exact_path
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        if let ScanState::Open(rows) = &mut self.state {
            let all = read_to_end(&mut **rows, &*self.space).await;
            self.state = ScanState::Detached(all);
        }
        self.state.next_rows().await
    }
}

async fn read_to_end(scan: &mut dyn TableRows, space: &dyn SpillSpace) -> Result<spool::IntoIter<StoredRows>> {
    let mut all = Spool::<StoredRows>::default();
    loop {
        let rows = scan.next_rows().await?;
        if rows.is_empty() {
            return Ok(all.into_iter());
        }
        rows.into_iter().try_for_each(|row| all.push(row, space))?;
        tokio::task::coop::consume_budget().await;
    }
}

fn next_batch(rows: &mut spool::IntoIter<StoredRows>) -> Result<Vec<StoredRow>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MAX_BATCH_ROWS
        && bytes < MAX_BATCH_BYTES
        && let Some(row) = rows.next().transpose()?
    {
        bytes += StoredRows::size(&row);
        batch.push(row);
    }
    Ok(batch)
}

#[derive(Clone, Default)]
struct StoredRows(ExactFormat);

impl Codec for StoredRows {
    type Item = StoredRow;

    fn size(row: &StoredRow) -> usize {
        let id_bytes = row.id.as_ref().map_or(0, |id| id.len());
        size_of::<StoredRow>() + id_bytes + row.values.iter().map(Datum::memory_size).sum::<usize>()
    }

    fn encode(&mut self, row: &StoredRow, out: &mut Vec<u8>) -> Result<()> {
        self.0.encode(&row.values, out);
        spool::encode(&row.id.as_deref(), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<StoredRow> {
        let values = self.0.decode(&mut bytes)?;
        let id: Option<&[u8]> = spool::decode(&mut bytes)?;
        Ok(StoredRow { id: id.map(RowId::from), values })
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
        self.0.state.lock().await.next_rows().await
    }
}

/// The rows of one table that have been written while a statement waited.
#[derive(Clone, Default)]
pub(crate) struct OriginalRows {
    /// The key of each row, with its index in `rows`.
    keys: SpillMap<RowId, Indexes>,
    /// The first version of each of these rows, unless it is new.
    rows: Spool<Rows>,
}

impl OriginalRows {
    pub(crate) fn record<'c>(
        &mut self,
        table: &Table,
        changes: impl Iterator<Item = &'c RowChange>,
        space: &dyn SpillSpace,
    ) -> Result<()> {
        let mut new_rows = Vec::new();
        for change in changes {
            if let RowChange::Update { old, .. } | RowChange::Delete(old) = change {
                let key = encode(&table.key_of(old))?;
                if self.keys.get(&key)?.is_none() {
                    self.rows.push(old.clone(), space)?;
                    self.keys.insert(key, Some(self.rows.len() - 1), space)?;
                }
            }
            if let RowChange::Update { new, .. } | RowChange::Insert(new) = change {
                new_rows.push(new);
            }
        }
        // A row can take the key of a later one.
        for row in new_rows {
            let key = encode(&table.key_of(row))?;
            if self.keys.get(&key)?.is_none() {
                self.keys.insert(key, None, space)?;
            }
        }
        Ok(())
    }

    /// Returns true if the row with this ID has been written.
    pub async fn contains(&self, id: &RowId, table: &Arc<Table>, txn: &dyn Transaction) -> Result<bool> {
        let (_, key) = row_id::locate(id, table, txn).await?;
        Ok(self.keys.get(&encode(&key)?)?.is_some())
    }

    /// Corrects a scan, which must identify its rows.
    pub fn restore(
        self: Arc<Self>,
        scan: TableScan,
        txn: &Arc<dyn Transaction>,
        table: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
    ) -> Result<Box<dyn TableRows>> {
        let domains = scan::domains(table, &request.restrictions);
        let missing = match only_key(&table.table, &domains) {
            Some(key) => self.keys.get(&key)?.flatten().map_or(0..0, |index| index..index + 1),
            None => 0..self.rows.len(),
        };
        let mut filters = Vec::new();
        for (column, domain) in domains {
            if let (Domain::Values(values), Some(position)) = (domain, table.table.position(column)) {
                filters.push((position, values));
            }
        }
        let columns = request.columns.to_vec();
        let table = table.clone();
        Ok(Box::new(RestoringScan { scan, txn: txn.clone(), table, originals: self, missing, filters, columns }))
    }
}

#[derive(Clone, Default)]
struct Indexes;

impl Codec for Indexes {
    type Item = Option<usize>;

    fn size(_: &Option<usize>) -> usize {
        size_of::<Option<usize>>()
    }

    fn encode(&mut self, index: &Option<usize>, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(index, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Option<usize>> {
        spool::decode(&mut bytes)
    }
}

/// Returns the key of a lookup, if every equal key has the same encoding.
fn only_key(table: &Table, domains: &[(ColumnId, Domain)]) -> Option<(u32, RowId)> {
    let value = |column: &ColumnId| {
        let (_, Domain::Values(values)) = domains.iter().find(|(own, _)| own == column)? else { return None };
        let [value @ (Value::Int4(_) | Value::Int8(_) | Value::Text(_))] = &values[..] else {
            return None;
        };
        Some(value.clone())
    };
    encode(&table.key.iter().map(value).collect::<Option<Vec<_>>>()?).ok()
}

fn encode(key: &[Value]) -> Result<(u32, RowId)> {
    Ok((0, row_id::encode(0, key)?))
}

struct RestoringScan {
    scan: TableScan,
    txn: Arc<dyn Transaction>,
    table: Arc<StoredTable>,
    originals: Arc<OriginalRows>,
    /// The indexes of the original rows that have yet to be returned.
    missing: Range<usize>,
    /// The positions in which those rows must have one of some values.
    filters: Vec<(usize, Vec<Value>)>,
    columns: Vec<usize>,
}

impl RestoringScan {
    /// Returns those of the next original rows that pass the filters.
    fn next_originals(&mut self) -> Result<Vec<Row>> {
        let filters = &self.filters;
        let passes = |row: &Row| filters.iter().all(|(at, values)| values.iter().any(|value| value.matches(&row[*at])));
        let all = &self.originals.rows;
        let in_memory = all.head().get(self.missing.start..).unwrap_or_default();
        if !in_memory.is_empty() {
            let count = in_memory.len().min(self.missing.len()).min(MAX_BATCH_ROWS);
            self.missing.start += count;
            return Ok(in_memory[..count].iter().filter(|row| passes(row)).cloned().collect());
        }
        let mut rows = all.read_from(self.missing.start)?;
        rows.truncate(self.missing.len());
        self.missing.start += rows.len();
        rows.retain(passes);
        Ok(rows)
    }
}

#[dyn_async]
impl TableRows for RestoringScan {
    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let table = &self.table.table.clone();
        let fragments = self.table.reduce(&[]);
        let mut rows = Vec::new();
        while rows.is_empty() && !self.missing.is_empty() {
            for row in self.next_originals()? {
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
