//! Point reads outside a transaction. Concurrent reads are batched into one statement that fetches only the requested
//! columns. A batch has the reads of all event loops, because a statement costs more than waking a thread.
//!
//! Invariant: a row is read in a snapshot taken after it was requested, so the result is one that a separate
//! transaction could have returned. Only single-column keys whose equality is bytewise are batched.

use super::branch::decode_columns;
use super::connection::SiteConnection;
use super::layout::{Layout, PointReaders, Reader};
use super::predicate::with_pg_types;
use super::shared::SharedSite;
use super::values::Param;
use crate::site::batcher::Batcher;
use crate::site::expected_callers::ExpectedCallers;
use atoll_model::{Result, Row, SqlType, Value, effort};
use std::sync::{Arc, LazyLock, OnceLock};

/// The maximum number of column sets with their own reader. Requests for other sets fetch all columns.
const MAX_READERS: usize = 16;

/// Tracks the callers that are expected to send another read soon. Shared by all PostgreSQL sites.
static EXPECTED_CALLERS: LazyLock<Arc<ExpectedCallers>> = LazyLock::new(Arc::default);

impl PointReaders {
    /// Returns the reader for the requested columns, or the one for all columns if there are too many readers.
    fn reader(&self, layout: &Layout, requested_columns: &[usize]) -> Arc<Reader> {
        let is_full = {
            let readers = self.by_columns.read();
            if let Some(reader) = readers.get(requested_columns) {
                return reader.clone();
            }
            readers.len() >= MAX_READERS
        };
        if is_full {
            let new_all_columns_reader =
                || Arc::new(Reader::new(layout, &(0..layout.table.columns.len()).collect::<Vec<_>>()));
            return self.all_columns.get_or_init(new_all_columns_reader).clone();
        }
        let new_reader = || Arc::new(Reader::new(layout, requested_columns));
        self.by_columns.write().entry(requested_columns.into()).or_insert_with(new_reader).clone()
    }
}

impl Reader {
    fn new(layout: &Layout, requested_columns: &[usize]) -> Self {
        let mut columns = [requested_columns, &layout.key].concat();
        columns.sort_unstable();
        columns.dedup();
        Reader {
            batcher: Batcher::with_expected_callers(Arc::clone(&EXPECTED_CALLERS)),
            columns,
            single_key_sql: OnceLock::new(),
            batch_sql: Default::default(),
        }
    }

    /// Returns the SELECT statement for a condition.
    fn statement(&self, layout: &Layout, condition: &str) -> String {
        format!("SELECT {} FROM {} WHERE {condition}", layout.column_list(&self.columns), layout.relation)
    }
}

/// Returns the row with the given key. Columns that are neither requested nor part of the key are NULL.
pub(super) async fn read(
    site: &SharedSite,
    layout: &Layout,
    key: &[Value],
    requested_columns: &[usize],
) -> Result<Option<Row>> {
    if key.len() != layout.key.len() || key.iter().any(Value::is_null) {
        return Ok(None);
    }
    let reader = &*layout.point_readers.reader(layout, requested_columns);
    match key {
        [only] if is_batchable(layout) => {
            reader.batcher.submit(only.clone(), |keys| read_batch(site, layout, reader, keys)).await
        }
        _ => read_one(site, layout, reader, key).await,
    }
}

fn is_batchable(layout: &Layout) -> bool {
    layout.key.iter().all(|position| match layout.ty(*position) {
        SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Uuid => true,
        // An adopted table's collation may treat different strings as equal.
        SqlType::Text | SqlType::Varchar(_) => !layout.adopted,
        _ => false,
    })
}

async fn read_one(site: &SharedSite, layout: &Layout, reader: &Reader, key: &[Value]) -> Result<Option<Row>> {
    let sql = reader.single_key_sql.get_or_init(|| reader.statement(layout, &layout.key_condition));
    let parameters: Vec<Param<'_>> =
        layout.key.iter().zip(key).map(|(position, v)| Param(layout.ty(*position), v)).collect();
    Ok(run_select(site, layout, reader, sql, &parameters).await?.pop())
}

async fn read_batch(site: &SharedSite, layout: &Layout, reader: &Reader, keys: Vec<Value>) -> Vec<Result<Option<Row>>> {
    if let [only] = keys.as_slice() {
        return vec![read_one(site, layout, reader, std::slice::from_ref(only)).await];
    }
    match fetch_by_keys(site, layout, reader, &keys).await {
        Ok(rows) => keys.iter().map(|key| Ok(find_row(&rows, layout.key[0], key))).collect(),
        Err(error) => keys.iter().map(|_| Err(error.clone())).collect(),
    }
}

/// Fetches the existing rows for two or more keys, in any order.
async fn fetch_by_keys(site: &SharedSite, layout: &Layout, reader: &Reader, keys: &[Value]) -> Result<Vec<Row>> {
    let position = layout.key[0];
    let size = keys.len().next_power_of_two();
    let sql = reader.batch_sql[size.trailing_zeros() as usize - 1].get_or_init(|| {
        let list = (1..=size).map(|n| format!("${n}")).collect::<Vec<_>>().join(", ");
        reader.statement(layout, &format!("{} IN ({list})", layout.column(position)))
    });
    // Pad the list by repeating the last key.
    let padded = keys.iter().chain(std::iter::repeat(&keys[keys.len() - 1])).take(size);
    let parameters: Vec<Param<'_>> = padded.map(|key| Param(layout.ty(position), key)).collect();
    run_select(site, layout, reader, sql, &parameters).await
}

async fn run_select(
    site: &SharedSite,
    layout: &Layout,
    reader: &Reader,
    sql: &str,
    parameters: &[Param<'_>],
) -> Result<Vec<Row>> {
    let conn = SiteConnection::for_reads(&site.pool).await?;
    let rows = conn.query(sql, &with_pg_types(parameters)).await?;
    effort::add_rows_read(rows.len() as u64);
    rows.iter().map(|row| decode_columns(layout, row, 0, reader.columns.iter().copied())).collect()
}

fn find_row(rows: &[Row], position: usize, key: &Value) -> Option<Row> {
    rows.iter().find(|row| row[position].matches(key)).cloned()
}
