//! Reads a replica: one row by key, or an index range as Arrow batches.
//!
//! Invariant: a result never stays partially read on the connection, where one slow consumer would block every other
//! statement of the transaction. Large scans therefore use a cursor. A separate task reads each page completely and
//! prefetches the next one while the current one is consumed. A scan holds at most two pages of about [`PORTION`] bytes
//! in memory.

use super::adopt;
use super::branch::{Inner, decode_row};
use super::connection::Link;
use super::layout::Layout;
use super::predicate::{parameters, typed};
use super::query::{Mixed, Statement};
use super::types;
use super::values::{Param, Raw};
use crate::site::columns::{self, Batch};
use crate::site::predicate::Condition;
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::ScanRequest;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::JoinHandle;
use tokio_postgres::{Column, RowStream};

/// The largest LIMIT for which a scan runs without a cursor.
const SMALL: usize = 1000;

/// The number of rows in the first page. Later pages are sized from the average row size.
const FIRST_PORTION: usize = 1000;
const LAST_PORTION: usize = 65_536;

/// The target size of a page in bytes.
const PORTION: usize = 4 << 20;

/// Returns the row with the given key.
pub(super) async fn get(inner: &Arc<Inner>, layout: &Layout, key: &[Value]) -> Result<Option<Row>> {
    if key.len() != layout.key.len() || key.iter().any(Value::is_null) {
        return Ok(None);
    }
    if let Some(row) = inner.own.read(layout, key) {
        return Ok(Some(row));
    }
    let link = inner.reader_of_rows().await?;
    let sql = format!("SELECT {} FROM {} WHERE {}", layout.columns, layout.relation, layout.by_key);
    let parameters: Vec<Param<'_>> = layout.key.iter().zip(key).map(|(at, v)| Param(layout.ty(*at), v)).collect();
    let rows = inner.noting_failure_of(layout, link.query(&sql, &typed(&parameters)).await)?;
    rows.first().map(|row| decode_row(layout, row, 0)).transpose()
}

/// Streams the rows of a range.
pub(super) fn scan(inner: Arc<Inner>, layout: Arc<Layout>, request: ScanRequest) -> Result<BatchStream> {
    let plan = Plan::new(layout, &request)?;
    Ok(stream::once(async move { open(inner, plan).await }).try_flatten().boxed())
}

/// Streams the result of a pushed-down query.
pub(super) fn query(inner: Arc<Inner>, query: &SiteQuery, asked: Statement) -> BatchStream {
    let outputs = query.outputs.iter();
    let mut plan = Plan {
        names: outputs.clone().map(|output| output.name.clone()).collect(),
        types: outputs.clone().map(|output| output.ty.clone()).collect(),
        schema: columns::schema(outputs.map(|output| (output.name.as_str(), &output.ty, output.nullable))),
        values: vec![],
        batch_size: query.batch_size.max(1),
        limit: query.limit.and_then(|n| usize::try_from(n).ok()),
        layout: asked.first,
        sql: asked.sql,
    };
    let opened = async move {
        if let Some(Mixed { sources, sql }) = asked.mixed
            && adopt::have_different_collations(&inner, &sources).await?
        {
            plan.sql = sql;
        }
        open(inner, plan).await
    };
    stream::once(opened).try_flatten().boxed()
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
        let order = layout.order(request.index)?;
        let (condition, values) = Condition::of_range(&*layout, &order, &request.range);
        let limit = request.limit.map(|n| format!(" LIMIT {n}")).unwrap_or_default();
        let sql = if request.columns.is_empty() {
            // Only the row count is needed.
            match request.limit {
                None => format!("SELECT count(*) FROM {}{condition}", layout.relation),
                Some(_) => format!("SELECT count(*) FROM (SELECT FROM {}{condition}{limit}) t", layout.relation),
            }
        } else {
            let direction = if request.reverse { " DESC" } else { "" };
            let order: Vec<String> = order.iter().map(|at| format!("{}{direction}", layout.ordered(*at))).collect();
            format!(
                "SELECT {} FROM {}{condition} ORDER BY {}{limit}",
                layout.list(&request.columns),
                layout.relation,
                order.join(", ")
            )
        };
        Ok(Plan {
            names: request.columns.iter().map(|at| layout.table.columns[*at].name.clone()).collect(),
            types: request.columns.iter().map(|at| layout.ty(*at).clone()).collect(),
            schema: layout.arrow(&request.columns),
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

async fn open(inner: Arc<Inner>, plan: Plan) -> Result<BatchStream> {
    let (link, ask) = inner.reader().await?;
    if ask {
        inner.saw(&link).await?;
    }
    if plan.names.is_empty() {
        return count(&inner, &link, plan).await;
    }
    if plan.limit.is_some_and(|n| n <= SMALL) {
        let params = parameters(&plan.values);
        let rows = inner.noting_failure_of(&plan.layout, link.query(&plan.sql, &typed(&params)).await)?;
        let batches = rows.chunks(plan.batch_size).map(|rows| batch(&plan, rows)).collect::<Vec<_>>();
        return Ok(stream::iter(batches).boxed());
    }
    let cursor = Cursor::open(inner, link, plan);
    Ok(stream::try_unfold(cursor, |mut cursor| async move { Ok(cursor.next().await?.map(|batch| (batch, cursor))) })
        .boxed())
}

fn batch(plan: &Plan, rows: &[tokio_postgres::Row]) -> Result<RecordBatch> {
    let mut batch = Batch::new(plan.schema.clone(), &plan.types);
    for row in rows {
        plan.check_types(row.columns())?;
        batch.push((0..plan.types.len()).map(|at| raw(row, at)))?;
    }
    batch.finish()
}

async fn count(inner: &Inner, link: &Link, plan: Plan) -> Result<BatchStream> {
    let params = parameters(&plan.values);
    let rows = inner.noting_failure_of(&plan.layout, link.query(&plan.sql, &typed(&params)).await)?;
    let count: i64 = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default();
    let rows = usize::try_from(count).unwrap_or_default();
    Ok(stream::iter(columns::of_no_columns(plan.schema, rows, plan.batch_size)).boxed())
}

/// A cursor at the site, and the page that is being fetched.
struct Cursor {
    inner: Arc<Inner>,
    link: Arc<Link>,
    plan: Arc<Plan>,
    name: String,
    /// The number of savepoint rollbacks when the cursor was opened, for [`Inner::close_cursor`].
    returns: u64,
    ready: VecDeque<RecordBatch>,
    coming: Option<JoinHandle<Result<Portion>>>,
    asked: usize,
}

/// The rows that one FETCH returned.
struct Portion {
    batches: VecDeque<RecordBatch>,
    rows: usize,
    bytes: usize,
}

impl Cursor {
    fn open(inner: Arc<Inner>, link: Arc<Link>, plan: Plan) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = format!("atoll_{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let plan = Arc::new(plan);
        let coming = sent(first(link.clone(), plan.clone(), name.clone()));
        let returns = inner.returns();
        Cursor { inner, link, plan, name, returns, ready: VecDeque::new(), coming: Some(coming), asked: FIRST_PORTION }
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            let Some(coming) = self.coming.take() else { return Ok(None) };
            let fetched = coming.await.map_err(|e| Error::internal(format!("task for a site scan failed: {e}")))?;
            let portion = self.inner.noting_failure_of(&self.plan.layout, fetched)?;
            if portion.rows == self.asked {
                let size = (portion.bytes / portion.rows).max(1);
                self.asked = (PORTION / size).clamp(1, LAST_PORTION);
                let (link, plan, name) = (self.link.clone(), self.plan.clone(), self.name.clone());
                let count = self.asked;
                self.coming = Some(sent(async move { fetch(&link, &plan, &name, count).await }));
            } else {
                self.inner.close_cursor(&self.link, &self.name, self.returns);
            }
            self.ready = portion.batches;
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        if self.coming.is_some() {
            // The fetching task still reads its page to the end, which frees the connection.
            self.inner.close_cursor(&self.link, &self.name, self.returns);
        }
    }
}

/// Sends a request immediately, ahead of any later CLOSE or rollback to a savepoint, and spawns a task to read its
/// response.
fn sent(request: impl Future<Output = Result<Portion>> + Send + 'static) -> JoinHandle<Result<Portion>> {
    let mut request = request.boxed();
    match (&mut request).now_or_never() {
        Some(done) => tokio::spawn(future::ready(done)),
        None => tokio::spawn(request),
    }
}

/// Declares the cursor and fetches the first page in one round trip.
async fn first(link: Arc<Link>, plan: Arc<Plan>, name: String) -> Result<Portion> {
    let params = parameters(&plan.values);
    let typed = typed(&params);
    let sql = format!("DECLARE {name} NO SCROLL CURSOR FOR {}", plan.sql);
    let declaring = link.watched(link.client().execute_typed(&sql, &typed));
    // The order matters, because each request is sent when it is first polled.
    let (declared, fetched) = future::join(declaring, fetch(&link, &plan, &name, FIRST_PORTION)).await;
    declared?.map_err(|e| link.failed(&e))?;
    fetched
}

async fn fetch(link: &Link, plan: &Plan, name: &str, count: usize) -> Result<Portion> {
    let sql = format!("FETCH FORWARD {count} FROM {name}");
    let none: [(&(dyn tokio_postgres::types::ToSql + Sync), tokio_postgres::types::Type); 0] = [];
    link.watched(async {
        let rows = link.client().query_typed_raw(&sql, none).await.map_err(|e| link.failed(&e))?;
        read(link, plan, rows).await
    })
    .await?
}

async fn read(link: &Link, plan: &Plan, rows: RowStream) -> Result<Portion> {
    let mut rows = std::pin::pin!(rows);
    let mut portion = Portion { batches: VecDeque::new(), rows: 0, bytes: 0 };
    let mut batch = Batch::new(plan.schema.clone(), &plan.types);
    // Read the result to its end even if a value cannot be decoded.
    let mut wrong = None;
    while let Some(row) = rows.next().await {
        let row = row.map_err(|e| link.failed(&e))?;
        if wrong.is_some() {
            continue;
        }
        if portion.rows == 0
            && let Err(error) = plan.check_types(row.columns())
        {
            wrong = Some(error);
            continue;
        }
        if let Err(error) = batch.push((0..plan.types.len()).map(|at| raw(&row, at))) {
            wrong = Some(error);
            continue;
        }
        portion.rows += 1;
        portion.bytes += row.raw_size_bytes();
        if batch.rows() == plan.batch_size {
            let full = std::mem::replace(&mut batch, Batch::new(plan.schema.clone(), &plan.types));
            portion.batches.push_back(full.finish()?);
        }
    }
    if let Some(error) = wrong {
        return Err(error.table(&plan.layout.table.name));
    }
    if batch.rows() > 0 {
        portion.batches.push_back(batch.finish()?);
    }
    Ok(portion)
}

fn raw(row: &tokio_postgres::Row, at: usize) -> Result<Option<&[u8]>> {
    let value =
        row.try_get::<_, Raw<'_>>(at).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))?;
    Ok(value.0)
}

/// Checks that the result columns have the types in the table's definition.
pub(super) fn check_types<'a>(
    table: &str,
    expected: impl Iterator<Item = (&'a str, &'a SqlType)>,
    columns: &[Column],
) -> Result<()> {
    for ((name, ty), column) in expected.zip(columns) {
        let oid = column.type_().oid();
        let known = oid == ty.pg_oid() || types::of_site(oid, -1).is_some_and(|site| types::carries(&site, ty));
        if !known {
            return Err(Error::new(
                ErrorKind::DatatypeMismatch,
                format!(
                    "column \"{name}\" of table \"{table}\" is of type {ty}, but of type {} at the site",
                    column.type_().name()
                ),
            )
            .hint("The table may have been altered directly at the site.")
            .table(table));
        }
    }
    Ok(())
}
