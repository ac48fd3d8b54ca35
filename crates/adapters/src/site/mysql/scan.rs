//! Reads a replica: one row by key, or an index range as Arrow batches.
//!
//! A connection returns one result at a time, so a result must not stay partially read while another operation waits.
//! Large scans are therefore read in pages. Each page is a separate statement that starts after the previous page's
//! last row, ordered by the scanned index and then the key. The next page is prefetched while the current one is
//! consumed. If the next statement would see another snapshot or later writes, the rest of the scan is buffered at
//! once, up to [`MAX_BUFFERED_BYTES`] bytes.
//!
//! Under `Serializable`, every read runs twice: in the transaction's snapshot, and with locks, which returns the latest
//! rows and prevents changes to them.
//!
//! Invariant: a scan sees one snapshot, and none of the writes that the transaction makes after the scan starts.

use super::branch::{BranchInner, OpenScan, ScanMode};
use super::layout::Layout;
use super::read_set::{key_hash, row_hash};
use super::site_connection::SiteConnection;
use super::values::{Params, column_u64, decode, decode_row};
use crate::site::columns::{self, Batch};
use crate::site::predicate::{Condition, has_more_digits};
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{KeyRange, ScanRequest};
use atoll_ports::task::{self, Task};
use atoll_ports::work::{fork, send_request};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// The number of rows in the first page. Later pages are sized from the average row size.
const FIRST_PAGE_ROWS: usize = 1000;
const MAX_PAGE_ROWS: usize = 65_536;

/// The target size of a page in bytes.
pub(super) const PAGE_BYTES: usize = 4 << 20;

/// The maximum number of bytes that a scan buffers at once.
pub(super) const MAX_BUFFERED_BYTES: usize = 256 << 20;

/// Returns the row with the given key.
pub(super) async fn get(inner: &Arc<BranchInner>, layout: &Layout, key: &[Value]) -> Result<Option<Row>> {
    if key.len() != layout.key.len() || key.iter().any(Value::is_null) {
        return Ok(None);
    }
    // No row can have a key with more digits than its column, and the server would look up a rounded value.
    if layout.key.iter().zip(key).any(|(position, value)| has_more_digits(layout.ty(*position), value)) {
        return Ok(None);
    }
    let (conn, scan_mode) = inner.transaction_for_read(&[layout]).await?;
    let sql =
        format!("SELECT {} FROM {} WHERE {}", layout.columns, layout.relation, layout.equality_condition(&layout.key));
    let params = || layout.operands(layout.key.iter().map(|position| layout.ty(*position)).zip(key));
    let rows = inner.record_failure(conn.query(&sql, params()?).await)?;
    if inner.locks_reads() {
        let locked =
            inner.record_failure(conn.query(&format!("{sql} {}", conn.flavor.share_lock_clause()), params()?).await)?;
        inner.record_failure(check_reads_match(rows.first().map(raw_values), locked.first().map(raw_values)))?;
    }
    let row = rows.into_iter().next().map(|row| decode_row(row, layout.types())).transpose();
    let row = inner.record_failure(row)?;
    if scan_mode == ScanMode::SingleStatement {
        inner.read_set.lock().record_read(key_hash(layout.fragment, key), row.as_ref().map(row_hash));
    }
    Ok(row)
}

/// Returns the undecoded values of a row.
fn raw_values(row: &mysql_async::Row) -> Vec<Option<&mysql_async::Value>> {
    (0..row.len()).map(|position| row.as_ref(position)).collect()
}

/// Fails with a serialization error if the snapshot read and the locking read differ.
pub(super) fn check_reads_match<T: PartialEq>(snapshot_read: T, locked: T) -> Result<()> {
    if snapshot_read == locked { Ok(()) } else { Err(Error::concurrent_update()) }
}

/// Streams the rows of a range.
pub(super) fn scan(inner: Arc<BranchInner>, layout: Arc<Layout>, request: ScanRequest) -> Result<BatchStream> {
    let plan = Plan::new(layout, request)?;
    // A separate task reads the response even if the caller is cancelled, so that none remains on the connection.
    let opening = async move { task::spawn_unboxed(fork(open(inner, plan))).result().await };
    Ok(stream::once(opening).try_flatten().inspect_ok(columns::count_rows).boxed())
}

/// The rows and columns that a scan fetches, and its output schema.
struct Plan {
    layout: Arc<Layout>,
    request: ScanRequest,
    types: Vec<SqlType>,
    schema: SchemaRef,
    /// The index columns followed by the remaining key columns, which makes the order total.
    sort_columns: Vec<usize>,
}

/// The columns that a statement fetches, and the positions of the output, sort and key columns among them.
struct Projection {
    fetched: Vec<usize>,
    output_offsets: Vec<usize>,
    sort_offsets: Vec<usize>,
    key_offsets: Vec<usize>,
}

impl Plan {
    fn new(layout: Arc<Layout>, request: ScanRequest) -> Result<Self> {
        let mut sort_columns = layout.index_positions(request.index)?;
        let rest: Vec<usize> = layout.key.iter().copied().filter(|position| !sort_columns.contains(position)).collect();
        sort_columns.extend(rest);
        Ok(Plan {
            types: request.columns.iter().map(|position| layout.ty(*position).clone()).collect(),
            schema: columns::table_schema(&layout.table, &request.columns),
            request,
            layout,
            sort_columns,
        })
    }

    fn batch(&self) -> Batch {
        Batch::new(self.schema.clone(), &self.types)
    }

    /// Chooses the columns to fetch. If `all_columns` is true, fetches every column, as recording rows in the read set
    /// requires.
    fn projection(&self, all_columns: bool) -> Projection {
        let mut fetched =
            if all_columns { (0..self.layout.table.columns.len()).collect() } else { self.request.columns.clone() };
        for position in &self.sort_columns {
            if !fetched.contains(position) {
                fetched.push(*position);
            }
        }
        // `fetched` now contains every required column.
        let offsets = |positions: &[usize]| -> Vec<usize> {
            positions.iter().filter_map(|position| fetched.iter().position(|f| f == position)).collect()
        };
        Projection {
            output_offsets: offsets(&self.request.columns),
            sort_offsets: offsets(&self.sort_columns),
            key_offsets: offsets(&self.layout.key),
            fetched,
        }
    }

    /// Returns the part of the range that follows the row `last`.
    fn range(&self, last: Option<&Vec<Value>>) -> KeyRange {
        let mut range = self.request.range.clone();
        if let Some(last) = last {
            let bound = Bound::Excluded(last.clone());
            if self.request.reverse { range.upper = bound } else { range.lower = bound }
        }
        range
    }

    fn sql(&self, projection: &Projection, request: &FetchRequest<'_>, clause: &str) -> Result<(String, Params)> {
        let layout = &*self.layout;
        let (condition, values) = Condition::for_range(layout, &self.sort_columns, &self.range(request.start_after));
        let direction = if self.request.reverse { " DESC" } else { "" };
        let order_by = self.sort_columns.iter().map(|position| {
            let column = layout.column(*position);
            // Atoll sorts NULLs last, but the server sorts them first.
            let nullable = !layout.table.columns[*position].not_null && !layout.key.contains(position);
            let nulls = if nullable { format!("{column} IS NULL{direction}, ") } else { String::new() };
            format!("{nulls}{column}{direction}")
        });
        let sql = format!(
            "SELECT {} FROM {}{condition} ORDER BY {}{}",
            layout.column_list(&projection.fetched),
            layout.relation,
            order_by.collect::<Vec<_>>().join(", "),
            request.limit.map(|n| format!(" LIMIT {n}")).unwrap_or_default()
        );
        Ok((format!("{sql} {clause}"), layout.operands(values.iter().map(|(ty, value)| (ty, value)))?))
    }

    fn count_sql(&self, clause: &str) -> Result<(String, Params)> {
        let relation = &self.layout.relation;
        let (condition, values) = Condition::for_range(&*self.layout, &self.sort_columns, &self.request.range);
        let sql = match self.request.limit {
            None => format!("SELECT COUNT(*) FROM {relation}{condition} {clause}"),
            Some(n) => format!("SELECT COUNT(*) FROM (SELECT 1 FROM {relation}{condition} LIMIT {n} {clause}) t"),
        };
        Ok((sql, self.layout.operands(values.iter().map(|(ty, value)| (ty, value)))?))
    }
}

async fn open(inner: Arc<BranchInner>, plan: Plan) -> Result<BatchStream> {
    let (conn, scan_mode) = inner.transaction_for_read(&[&plan.layout]).await?;
    if plan.request.columns.is_empty() {
        return stream_row_count(&inner, &conn, plan).await;
    }
    let progress = Progress {
        ready: VecDeque::new(),
        last_sort_key: None,
        next_page_rows: plan.request.limit.unwrap_or(usize::MAX).min(FIRST_PAGE_ROWS),
        remaining: plan.request.limit,
        is_done: plan.request.limit == Some(0),
        prefetch: None,
    };
    let cursor = Arc::new(Cursor { inner, conn, plan: Arc::new(plan), progress: tokio::sync::Mutex::new(progress) });
    match scan_mode {
        ScanMode::SingleStatement => cursor.read_in_one_statement().await?,
        ScanMode::PagedUntilWrite => cursor.inner.register_scan(Arc::<Cursor>::downgrade(&cursor)),
        ScanMode::Paged => {}
    }
    Ok(stream::try_unfold(cursor, |cursor| async move { Ok(cursor.next().await?.map(|batch| (batch, cursor))) })
        .boxed())
}

async fn stream_row_count(inner: &BranchInner, conn: &SiteConnection, plan: Plan) -> Result<BatchStream> {
    let rows = inner.record_failure(count_rows(conn, &plan, "").await)?;
    if inner.locks_reads() {
        let locked = inner.record_failure(count_rows(conn, &plan, conn.flavor.share_lock_clause()).await)?;
        inner.record_failure(check_reads_match(rows, locked))?;
    }
    let batches = columns::zero_column_batches(plan.schema, rows, plan.request.batch_size.max(1));
    Ok(stream::iter(batches).boxed())
}

async fn count_rows(conn: &SiteConnection, plan: &Plan, clause: &str) -> Result<usize> {
    let (sql, params) = plan.count_sql(clause)?;
    let rows = conn.query(&sql, params).await?;
    Ok(rows.first().map_or(0, |row| usize::try_from(column_u64(row, 0)).unwrap_or_default()))
}

/// A paged scan.
pub(super) struct Cursor {
    inner: Arc<BranchInner>,
    conn: Arc<SiteConnection>,
    plan: Arc<Plan>,
    progress: tokio::sync::Mutex<Progress>,
}

/// The position and buffered batches of a scan.
struct Progress {
    ready: VecDeque<RecordBatch>,
    /// The sort key of the last row read.
    last_sort_key: Option<Vec<Value>>,
    /// The number of rows to request for the next page.
    next_page_rows: usize,
    /// The number of rows that the limit still allows.
    remaining: Option<usize>,
    is_done: bool,
    prefetch: Option<Task<Result<Page>>>,
}

/// The rows that one statement returned.
struct Page {
    batches: VecDeque<RecordBatch>,
    rows: usize,
    bytes: usize,
    last_sort_key: Option<Vec<Value>>,
}

impl Cursor {
    async fn next(&self) -> Result<Option<RecordBatch>> {
        let mut progress = self.progress.lock().await;
        loop {
            if let Some(batch) = progress.ready.pop_front() {
                return Ok(Some(batch));
            }
            if progress.is_done {
                return Ok(None);
            }
            let page = self.next_page(&mut progress).await?;
            progress.add_page(page);
            if !progress.is_done {
                progress.prefetch = Some(task::spawn_unboxed(self.fetch(&progress)));
            }
        }
    }

    /// Waits for the next page, and starts fetching it unless it is being prefetched.
    async fn next_page(&self, progress: &mut Progress) -> Result<Page> {
        // A page counts when it is needed, whether or not it was prefetched.
        send_request().reach();
        let pending = progress.prefetch.take().unwrap_or_else(|| task::spawn_unboxed(self.fetch(progress)));
        self.inner.record_failure(pending.await.map_err(task::TaskError::into_error)?)
    }

    fn fetch(&self, progress: &Progress) -> impl Future<Output = Result<Page>> + Send + use<> {
        let conn = self.conn.clone();
        let plan = self.plan.clone();
        let last = progress.last_sort_key.clone();
        let page_rows = progress.next_page_rows;
        let lock_rows = self.inner.locks_reads();
        async move {
            let request =
                FetchRequest { start_after: last.as_ref(), limit: Some(page_rows), max_bytes: usize::MAX, lock_rows };
            fetch(&conn, &plan, &request, &mut |_, _| {}).await
        }
    }

    /// Reads all rows in one statement and records them in the statement's read set.
    async fn read_in_one_statement(&self) -> Result<()> {
        let mut progress = self.progress.lock().await;
        if progress.is_done {
            return Ok(());
        }
        let fragment = self.plan.layout.fragment;
        let width = self.plan.layout.table.columns.len();
        let mut record_row = |key: &[Value], row: &[Value]| {
            let hash = row_hash(&row[..width].to_vec());
            self.inner.read_set.lock().record_read(key_hash(fragment, key), Some(hash));
        };
        let request = FetchRequest {
            start_after: None,
            limit: progress.remaining,
            max_bytes: MAX_BUFFERED_BYTES,
            lock_rows: false,
        };
        let page = fetch(&self.conn, &self.plan, &request, &mut record_row).await;
        let page = self.inner.record_failure(page)?;
        progress.add_page(page);
        progress.is_done = true;
        Ok(())
    }
}

impl Progress {
    fn add_page(&mut self, page: Page) {
        self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(page.rows));
        self.is_done = page.rows < self.next_page_rows || self.remaining == Some(0);
        if let Some(size) = page.bytes.checked_div(page.rows) {
            self.next_page_rows =
                (PAGE_BYTES / size.max(1)).clamp(1, MAX_PAGE_ROWS).min(self.remaining.unwrap_or(usize::MAX));
        }
        self.last_sort_key = page.last_sort_key.or(self.last_sort_key.take());
        self.ready.extend(page.batches);
    }
}

/// The parameters of one fetch.
struct FetchRequest<'a> {
    /// The sort key after which to start.
    start_after: Option<&'a Vec<Value>>,
    limit: Option<usize>,
    /// The maximum number of bytes, or `usize::MAX` for a page. A fetch with a byte limit (a bounded fetch) reads all
    /// remaining rows of its scan.
    max_bytes: usize,
    /// True if the rows must be locked.
    lock_rows: bool,
}

/// Fetches rows. If the request has a byte limit, `on_row` is called with the key and all columns of each row.
async fn fetch(
    conn: &SiteConnection,
    plan: &Plan,
    request: &FetchRequest<'_>,
    on_row: &mut (dyn FnMut(&[Value], &[Value]) + Send),
) -> Result<Page> {
    let page = fetch_with_clause(conn, plan, request, "", on_row).await?;
    if request.lock_rows {
        let locked = fetch_with_clause(conn, plan, request, conn.flavor.share_lock_clause(), &mut |_, _| {}).await?;
        check_reads_match((&page.batches, &page.last_sort_key), (&locked.batches, &locked.last_sort_key))?;
    }
    Ok(page)
}

async fn fetch_with_clause(
    conn: &SiteConnection,
    plan: &Plan,
    request: &FetchRequest<'_>,
    clause: &str,
    on_row: &mut (dyn FnMut(&[Value], &[Value]) + Send),
) -> Result<Page> {
    let max_bytes = request.max_bytes;
    let projection = plan.projection(max_bytes < usize::MAX);
    let (sql, params) = plan.sql(&projection, request, clause)?;
    let types: Vec<&SqlType> = projection.fetched.iter().map(|position| plan.layout.ty(*position)).collect();
    let batch_size = plan.request.batch_size.max(1);
    let mut page = Page { batches: VecDeque::new(), rows: 0, bytes: 0, last_sort_key: None };
    let mut batch = plan.batch();
    let pick =
        |row: &[Value], offsets: &[usize]| offsets.iter().map(|position| row[*position].clone()).collect::<Vec<_>>();
    conn.for_each_row(&sql, params, &mut |wire| {
        let row = wire.unwrap().into_iter().zip(&types).map(|(wire, ty)| decode(ty, wire)).collect::<Result<Row>>()?;
        page.rows += 1;
        page.bytes += projection.output_offsets.iter().map(|position| row[*position].size()).sum::<usize>();
        if page.bytes > max_bytes {
            return Err(buffer_limit_error(plan));
        }
        batch.push_values(projection.output_offsets.iter().map(|position| &row[*position]))?;
        if batch.rows() == batch_size {
            page.batches.push_back(std::mem::replace(&mut batch, plan.batch()).finish()?);
        }
        if max_bytes < usize::MAX {
            on_row(&pick(&row, &projection.key_offsets), &row);
        }
        page.last_sort_key = Some(pick(&row, &projection.sort_offsets));
        Ok(())
    })
    .await
    .map_err(|e| if e.table_name().is_none() { e.table(&plan.layout.table.name) } else { e })?;
    if batch.rows() > 0 {
        page.batches.push_back(batch.finish()?);
    }
    Ok(page)
}

fn buffer_limit_error(plan: &Plan) -> Error {
    Error::new(
        ErrorKind::OutOfMemory,
        format!("cannot buffer more than {} MiB of table \"{}\"", MAX_BUFFERED_BYTES >> 20, plan.layout.table.name),
    )
    .detail("In a transaction that writes, a scan of a MySQL site must be buffered in memory.")
    .hint("Read the rows before the first write, use ISOLATION LEVEL REPEATABLE READ, or use a separate transaction.")
}

#[dyn_async]
impl OpenScan for Cursor {
    /// Buffers all remaining rows. Called before a write.
    async fn buffer_remaining_rows(&self) -> Result<()> {
        let mut progress = self.progress.lock().await;
        if progress.prefetch.is_some() {
            let page = self.next_page(&mut progress).await?;
            progress.add_page(page);
        }
        if progress.is_done {
            return Ok(());
        }
        let last = progress.last_sort_key.clone();
        let remaining = progress.remaining;
        let lock_rows = self.inner.locks_reads();
        let request =
            FetchRequest { start_after: last.as_ref(), limit: remaining, max_bytes: MAX_BUFFERED_BYTES, lock_rows };
        let rest = fetch(&self.conn, &self.plan, &request, &mut |_, _| {}).await;
        let rest = self.inner.record_failure(rest)?;
        progress.add_page(rest);
        progress.is_done = true;
        Ok(())
    }
}
