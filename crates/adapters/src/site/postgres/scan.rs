//! Reads a replica: one row by key, or an index range as Arrow batches.
//!
//! Invariant: a result never stays partially read on the connection, where one slow consumer would block every other
//! statement of the transaction. Large scans therefore use a cursor. A separate task reads each page completely and
//! prefetches the next one while the current one is consumed. A scan holds at most two pages of about [`PAGE_BYTES`]
//! bytes in memory.

use super::adopt;
use super::branch::{BranchInner, check_types, decode_row};
use super::connection::SiteConnection;
use super::layout::Layout;
use super::predicate::{parameters, with_pg_types};
use super::query::{CollatedStatement, Statement};
use super::values::{Param, Raw};
use crate::site::columns::{self, Batch};
use crate::site::predicate::Condition;
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use atoll_model::{Error, Result, Row, SqlType, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::ScanRequest;
use atoll_ports::task::{Task, TaskError};
use atoll_ports::work::{self, Position};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_postgres::{Column, RowStream};

/// The largest LIMIT for which a scan runs without a cursor.
const MAX_ROWS_WITHOUT_CURSOR: usize = 1000;

/// The number of rows in the first page. Later pages are sized from the average row size.
const FIRST_PAGE_ROWS: usize = 1000;
const MAX_PAGE_ROWS: usize = 65_536;

/// The target size of a page in bytes.
const PAGE_BYTES: usize = 4 << 20;

/// Returns the row with the given key.
pub(super) async fn get(inner: &Arc<BranchInner>, layout: &Layout, key: &[Value]) -> Result<Option<Row>> {
    if key.len() != layout.key.len() || key.iter().any(Value::is_null) {
        return Ok(None);
    }
    if let Some(row) = inner.last_write.read(layout, key) {
        return Ok(Some(row));
    }
    let conn = inner.transaction_for_untracked_read().await?;
    let sql = format!("SELECT {} FROM {} WHERE {}", layout.columns, layout.relation, layout.key_condition);
    let parameters: Vec<Param<'_>> =
        layout.key.iter().zip(key).map(|(position, v)| Param(layout.ty(*position), v)).collect();
    let rows = inner.record_table_failure(layout, conn.query(&sql, &with_pg_types(&parameters)).await)?;
    rows.first().map(|row| decode_row(layout, row, 0)).transpose()
}

/// Streams the rows of a range.
pub(super) fn scan(inner: Arc<BranchInner>, layout: Arc<Layout>, request: ScanRequest) -> Result<BatchStream> {
    let plan = Plan::new(layout, &request)?;
    Ok(stream::once(async move { open(inner, plan).await }).try_flatten().inspect_ok(columns::count_rows).boxed())
}

/// Streams the result of a pushed-down query.
pub(super) fn query(inner: Arc<BranchInner>, query: &SiteQuery, statement: Statement) -> BatchStream {
    let outputs = query.outputs.iter();
    let mut plan = Plan {
        names: outputs.clone().map(|output| output.name.clone()).collect(),
        types: outputs.clone().map(|output| output.ty.clone()).collect(),
        schema: columns::schema(outputs.map(|output| (output.name.as_str(), &output.ty, output.nullable))),
        values: vec![],
        batch_size: query.batch_size.max(1),
        limit: query.limit.and_then(|n| usize::try_from(n).ok()),
        layout: statement.first_layout,
        sql: statement.sql,
    };
    let open_stream = async move {
        if let Some(CollatedStatement { sources, sql }) = statement.collated
            && adopt::have_different_collations(&inner, &sources).await?
        {
            plan.sql = sql;
        }
        open(inner, plan).await
    };
    stream::once(open_stream).try_flatten().inspect_ok(columns::count_rows).boxed()
}

/// The statement that a scan runs, and its output schema.
struct Plan {
    layout: Arc<Layout>,
    /// The column names. If there are none, the statement returns only a row count.
    names: Vec<String>,
    types: Vec<SqlType>,
    schema: SchemaRef,
    sql: String,
    values: Vec<(SqlType, Value)>,
    batch_size: usize,
    limit: Option<usize>,
}

impl Plan {
    fn new(layout: Arc<Layout>, request: &ScanRequest) -> Result<Self> {
        let order = layout.index_positions(request.index)?;
        let (condition, values) = Condition::for_range(&*layout, &order, &request.range);
        let limit = request.limit.map(|n| format!(" LIMIT {n}")).unwrap_or_default();
        let sql = if request.columns.is_empty() {
            // Only the row count is needed.
            match request.limit {
                None => format!("SELECT count(*) FROM {}{condition}", layout.relation),
                Some(_) => format!("SELECT count(*) FROM (SELECT FROM {}{condition}{limit}) t", layout.relation),
            }
        } else {
            let direction = if request.reverse { " DESC" } else { "" };
            let order: Vec<String> =
                order.iter().map(|position| format!("{}{direction}", layout.ordered(*position))).collect();
            format!(
                "SELECT {} FROM {}{condition} ORDER BY {}{limit}",
                layout.column_list(&request.columns),
                layout.relation,
                order.join(", ")
            )
        };
        Ok(Plan {
            names: request.columns.iter().map(|position| layout.table.columns[*position].name.clone()).collect(),
            types: request.columns.iter().map(|position| layout.ty(*position).clone()).collect(),
            schema: columns::table_schema(&layout.table, &request.columns),
            batch_size: request.batch_size.max(1),
            limit: request.limit,
            layout,
            sql,
            values,
        })
    }
}

impl Plan {
    fn check_types(&self, columns: &[Column]) -> Result<()> {
        let expected = self.names.iter().map(String::as_str).zip(&self.types);
        check_types(&self.layout.table.name, expected, columns)
    }
}

async fn open(inner: Arc<BranchInner>, plan: Plan) -> Result<BatchStream> {
    let conn = inner.transaction_for_read().await?;
    if plan.names.is_empty() {
        return stream_row_count(&inner, &conn, plan).await;
    }
    if plan.limit.is_some_and(|n| n <= MAX_ROWS_WITHOUT_CURSOR) {
        let params = parameters(&plan.values);
        let rows = inner.record_table_failure(&plan.layout, conn.query(&plan.sql, &with_pg_types(&params)).await)?;
        let batches = rows.chunks(plan.batch_size).map(|rows| build_batch(&plan, rows)).collect::<Vec<_>>();
        return Ok(stream::iter(batches).boxed());
    }
    let cursor = Cursor::open(inner, conn, plan);
    Ok(stream::try_unfold(cursor, |mut cursor| async move { Ok(cursor.next().await?.map(|batch| (batch, cursor))) })
        .boxed())
}

fn build_batch(plan: &Plan, rows: &[tokio_postgres::Row]) -> Result<RecordBatch> {
    let mut batch = Batch::new(plan.schema.clone(), &plan.types);
    for row in rows {
        plan.check_types(row.columns())?;
        batch.push((0..plan.types.len()).map(|position| raw_value(row, position)))?;
    }
    batch.finish()
}

async fn stream_row_count(inner: &BranchInner, conn: &SiteConnection, plan: Plan) -> Result<BatchStream> {
    let params = parameters(&plan.values);
    let rows = inner.record_table_failure(&plan.layout, conn.query(&plan.sql, &with_pg_types(&params)).await)?;
    let count: i64 = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default();
    let rows = usize::try_from(count).unwrap_or_default();
    Ok(stream::iter(columns::zero_column_batches(plan.schema, rows, plan.batch_size)).boxed())
}

/// A cursor at the site, and the page that is being fetched.
struct Cursor {
    inner: Arc<BranchInner>,
    conn: Arc<SiteConnection>,
    plan: Arc<Plan>,
    name: String,
    /// The number of savepoint rollbacks when the cursor was opened, for [`BranchInner::close_cursor`].
    savepoint_rollbacks: u64,
    ready: VecDeque<RecordBatch>,
    prefetch: Option<Task<Result<Page>>>,
    /// The position of the response to `prefetch`.
    answered: Position,
    requested_rows: usize,
}

/// The rows that one FETCH returned.
struct Page {
    batches: VecDeque<RecordBatch>,
    rows: usize,
    bytes: usize,
}

impl Cursor {
    fn open(inner: Arc<BranchInner>, conn: Arc<SiteConnection>, plan: Plan) -> Self {
        static NEXT_CURSOR_ID: AtomicU64 = AtomicU64::new(0);
        let name = format!("atoll_{}", NEXT_CURSOR_ID.fetch_add(1, Ordering::Relaxed));
        let plan = Arc::new(plan);
        let prefetch = conn.prefetch(declare_and_fetch(conn.clone(), plan.clone(), name.clone()));
        let savepoint_rollbacks = inner.savepoint_rollbacks();
        Cursor {
            inner,
            conn,
            plan,
            name,
            savepoint_rollbacks,
            ready: VecDeque::new(),
            prefetch: Some(prefetch),
            answered: work::send_request(),
            requested_rows: FIRST_PAGE_ROWS,
        }
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            let Some(prefetch) = self.prefetch.take() else { return Ok(None) };
            let fetched = prefetch.await.map_err(TaskError::into_error)?;
            self.answered.reach();
            let page = self.inner.record_table_failure(&self.plan.layout, fetched)?;
            if page.rows == self.requested_rows {
                let size = (page.bytes / page.rows).max(1);
                self.requested_rows = (PAGE_BYTES / size).clamp(1, MAX_PAGE_ROWS);
                let conn = self.conn.clone();
                let plan = self.plan.clone();
                let name = self.name.clone();
                let count = self.requested_rows;
                self.prefetch = Some(self.conn.prefetch(async move { fetch(&conn, &plan, &name, count).await }));
                self.answered = work::send_request();
            } else {
                self.inner.close_cursor(&self.conn, &self.name, self.savepoint_rollbacks);
            }
            self.ready = page.batches;
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        if self.prefetch.is_some() {
            // The fetching task still reads its page to the end, which frees the connection.
            self.inner.close_cursor(&self.conn, &self.name, self.savepoint_rollbacks);
        }
    }
}

/// Declares the cursor and fetches the first page in one round trip.
async fn declare_and_fetch(conn: Arc<SiteConnection>, plan: Arc<Plan>, name: String) -> Result<Page> {
    let params = parameters(&plan.values);
    let typed = with_pg_types(&params);
    let sql = format!("DECLARE {name} NO SCROLL CURSOR FOR {}", plan.sql);
    let declaring = conn.await_response(conn.client().execute_typed(&sql, &typed));
    // The order matters, because each request is sent when it is first polled.
    let (declared, fetched) = future::join(declaring, fetch(&conn, &plan, &name, FIRST_PAGE_ROWS)).await;
    declared?.map_err(|e| conn.handle_error(&e))?;
    fetched
}

async fn fetch(conn: &SiteConnection, plan: &Plan, name: &str, count: usize) -> Result<Page> {
    let sql = format!("FETCH FORWARD {count} FROM {name}");
    let no_parameters: [(&(dyn tokio_postgres::types::ToSql + Sync), tokio_postgres::types::Type); 0] = [];
    conn.await_response(async {
        let rows = conn.client().query_typed_raw(&sql, no_parameters).await.map_err(|e| conn.handle_error(&e))?;
        read_page(conn, plan, rows).await
    })
    .await?
}

async fn read_page(conn: &SiteConnection, plan: &Plan, rows: RowStream) -> Result<Page> {
    let mut rows = std::pin::pin!(rows);
    let mut page = Page { batches: VecDeque::new(), rows: 0, bytes: 0 };
    let mut batch = Batch::new(plan.schema.clone(), &plan.types);
    // Read the result to its end even if a value cannot be decoded.
    let mut decode_error = None;
    while let Some(row) = rows.next().await {
        let row = row.map_err(|e| conn.handle_error(&e))?;
        if decode_error.is_some() {
            continue;
        }
        if page.rows == 0
            && let Err(error) = plan.check_types(row.columns())
        {
            decode_error = Some(error);
            continue;
        }
        if let Err(error) = batch.push((0..plan.types.len()).map(|position| raw_value(&row, position))) {
            decode_error = Some(error);
            continue;
        }
        page.rows += 1;
        page.bytes += row.raw_size_bytes();
        if batch.rows() == plan.batch_size {
            let full = std::mem::replace(&mut batch, Batch::new(plan.schema.clone(), &plan.types));
            page.batches.push_back(full.finish()?);
        }
    }
    if let Some(error) = decode_error {
        return Err(error.table(&plan.layout.table.name));
    }
    if batch.rows() > 0 {
        page.batches.push_back(batch.finish()?);
    }
    Ok(page)
}

fn raw_value(row: &tokio_postgres::Row, position: usize) -> Result<Option<&[u8]>> {
    let value = row
        .try_get::<_, Raw<'_>>(position)
        .map_err(|e| Error::internal(format!("could not decode row from site: {e}")))?;
    Ok(value.0)
}
