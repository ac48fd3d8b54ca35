//! Point plans: statements that read, update or delete one row by its primary key, or insert a few plain rows. They
//! call the transaction directly, without operators or a session. So do queries for one row by a unique index, and those
//! that lock a row by its key.
//!
//! Invariant: the key alone decides whether a row matches. In READ COMMITTED, a change can therefore apply to the
//! latest version of the row that it locks, and never has to start again.

use super::authorized::AuthorizedPlan;
use super::changes;
use super::constraints::Constraints;
use super::context::RunContext;
use super::environment::StatementEnvironment;
use super::plan::RowPlan;
use super::point_plan::{IndexLookup, LockingLookup, Operation, Point, Update};
use super::restarts::Restarts;
use super::route_kind::RouteSet;
use super::stored_table::StoredTable;
use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::{datums, metrics};
use atoll_model::{Cause, ColumnId, ColumnMask, Error, ErrorKind, IndexId, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::{Cluster, FragmentRef, TableLock, Transaction, WriteMode};
use atoll_ports::counters::Subject;
use atoll_ports::session::Execution;
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, RowChunk, ScanRequest};
use atoll_ports::task::delay_point;
use atoll_sql::algebra::{Expr, ExprKind};
use atoll_sql::eval::{self, Detached, Evaluator};
use atoll_sql::planner::Switches;
use atoll_sql::types::{Datum, Settings};
use futures::TryStreamExt;
use std::ops::Range;

/// What a point plan runs in.
#[derive(Clone, Copy)]
pub struct PointContext<'a> {
    /// The transaction.
    pub txn: &'a dyn Transaction,
    /// The cluster.
    pub cluster: &'a dyn Cluster,
    /// The cancel request and the timeout.
    pub interrupt: &'a Interrupt,
    /// The start of the transaction, in microseconds since the Unix epoch.
    pub transaction_start: i64,
    /// The start of the statement, in the same unit.
    pub statement_start: i64,
    /// The routes that the session has turned off.
    pub disabled_routes: RouteSet,
}

impl<'a> PointContext<'a> {
    pub(super) fn of(cx: &'a RunContext) -> Self {
        PointContext {
            txn: &*cx.txn,
            cluster: &*cx.cluster,
            interrupt: &cx.interrupt,
            transaction_start: cx.session.transaction_start(),
            statement_start: cx.started_at,
            disabled_routes: cx.disabled_routes,
        }
    }
}

/// Runs a statement for which [`RowPlan::is_point`] is true.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub async fn run_point(plan: AuthorizedPlan<'_>, cx: PointContext<'_>, parameters: &[Datum]) -> Result<Execution> {
    let plan: &RowPlan = plan.as_arc();
    let point = plan.point.as_ref().filter(|_| parameters.len() == plan.algebra.parameters.len());
    let point = point.ok_or_else(|| Error::internal("the statement has no point plan for these parameters"))?;
    let run = Run { plan, point, cx, parameters };
    let tag = super::output::tag(plan.algebra.command);
    // The futures of changes are boxed, so that the future of a read stays small.
    let count = match &point.operation {
        Operation::Select(_) if !run.keeps_row()? => {
            return Ok(Execution::Rows { columns: plan.columns.clone(), rows: Vec::new(), tag });
        }
        Operation::Select(positions) => {
            let rows = run.select(positions).await?;
            run.count_lookup(!rows.is_empty());
            return Ok(Execution::Rows { columns: plan.columns.clone(), rows, tag });
        }
        Operation::Insert(rows, constraints) => Box::pin(run.insert(rows, constraints)).await,
        Operation::Update(update) => {
            Box::pin(run.update(update)).await.inspect(|found| run.count_lookup(*found)).map(u64::from)
        }
        Operation::Delete => Box::pin(run.delete()).await.inspect(|found| run.count_lookup(*found)).map(u64::from),
    };
    let count = count.map_err(|error| plan.redact(error, cx.txn))?;
    Ok(Execution::Done { tag, rows: Some(count) })
}

/// Runs the point query of a routine in its snapshot, if the row is on this node. Returns `None` if the evaluator must
/// run the statement.
pub(super) async fn run_nested_lookup(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
) -> Result<Option<Vec<Vec<Datum>>>> {
    let Some(point) = &plan.point else { return Ok(None) };
    let Operation::Select(positions) = &point.operation else { return Ok(None) };
    let stored = &*point.table;
    let is_possible = parameters.len() == plan.algebra.parameters.len()
        && stored.is_placed_by_key()
        && !plan.reads_remote_site(&*cx.cluster)
        && stored.earlier_layout(&*cx.txn).is_none();
    if !is_possible || cx.nesting.hidden_writes(None, &stored.table)?.is_some() {
        return Ok(None);
    }
    let run = Run { plan, point, cx: PointContext::of(cx), parameters };
    if !run.keeps_row()? {
        return Ok(None);
    }
    // The evaluator raises an error of the key only if the table has rows.
    let Ok((key, mut fragments)) = run.key_and_fragments(stored) else { return Ok(None) };
    let mut rows = Vec::new();
    if let Some(position) = fragments.next() {
        let fragment = stored.fragment(position);
        plan.declare_reads(&*cx.txn, false);
        cx.txn.site_for_read(&fragment);
        if let Some(row) = run.get(&fragment, &key, positions).await? {
            rows.push(stored.project(row, positions.iter().map(|position| stored.index_at(*position)))?);
        }
    }
    run.count_lookup(!rows.is_empty());
    Ok(Some(rows))
}

/// Runs a query for one row by a global index, without a timestamp. Returns `None` if the evaluator must run it.
pub(super) async fn run_global_lookup(
    plan: &RowPlan,
    lookup: &IndexLookup,
    cx: PointContext<'_>,
    parameters: &[Datum],
) -> Result<Option<Execution>> {
    let IndexLookup { index, point } = lookup;
    let Operation::Select(positions) = &point.operation else { return Ok(None) };
    if parameters.len() != plan.algebra.parameters.len() {
        return Ok(None);
    }
    let run = Run { plan, point, cx, parameters };
    if !run.keeps_row()? {
        return Ok(None);
    }
    let Some(rows) = run.select_by_entry(*index, positions).await? else { return Ok(None) };
    cx.txn.counters().add_scans(Subject::Index(point.table.table.id, *index), 1, rows.len() as u64);
    metrics::record_statement(rows.len());
    let tag = super::output::tag(plan.algebra.command);
    Ok(Some(Execution::Rows { columns: plan.columns.clone(), rows, tag }))
}

/// Runs a query for one row by a unique index on this node. Returns `None` if the evaluator must run it.
pub(super) async fn run_local_lookup(
    plan: &RowPlan,
    IndexLookup { index, point }: &IndexLookup,
    cx: &RunContext,
    parameters: &[Datum],
) -> Result<Option<Execution>> {
    let Operation::Select(positions) = &point.operation else { return Ok(None) };
    let txn = &*cx.txn;
    let table = &point.table.table;
    let is_possible = parameters.len() == plan.algebra.parameters.len()
        && cx.switches == Switches::default()
        && !plan.reads_remote_site(&*cx.cluster)
        && plan.can_use_all_indexes(txn)
        && Run { plan, point, cx: PointContext::of(cx), parameters }.keeps_row()?;
    let Some(key) = is_possible.then(|| index_key(plan, point, *index, cx, parameters)).flatten() else {
        return Ok(None);
    };
    let fragment = point.table.fragment(0);
    plan.declare_reads(txn, false);
    txn.site_for_read(&fragment);
    let columns = positions.clone();
    let range = KeyRange::prefix(key);
    // With room for a second row, the first batch also finds the end of the range.
    let request = ScanRequest { columns, index: *index, range, reverse: false, limit: None, batch_size: 2 };
    let mut chunks = txn.scan_rows(&fragment, request, ColumnMask::ALL)?;
    let mut rows = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        let RowChunk::Decoded { rows: found, .. } = chunk else { return Ok(None) };
        for values in found {
            rows.push(result_row(plan, table, positions, values.into_iter(), cx.result_settings(&plan.settings))?);
        }
    }
    txn.counters().add_scans(Subject::Index(table.id, *index), 1, rows.len() as u64);
    metrics::record_statement(1);
    let tag = super::output::tag(plan.algebra.command);
    Ok(Some(Execution::Rows { columns: plan.columns.clone(), rows, tag }))
}

/// Runs a query that locks one row by its key. Returns `None` if the evaluator must run it.
pub(super) async fn run_locking_lookup(
    plan: &RowPlan,
    lookup: &LockingLookup,
    cx: PointContext<'_>,
    parameters: &[Datum],
) -> Result<Option<Execution>> {
    let point = &lookup.point;
    let Operation::Select(positions) = &point.operation else { return Ok(None) };
    if parameters.len() != plan.algebra.parameters.len() || point.table.earlier_layout(cx.txn).is_some() {
        return Ok(None);
    }
    let run = Run { plan, point, cx, parameters };
    if !run.keeps_row()? {
        return Ok(None);
    }
    let (key, mut fragments) = run.locate(&point.table)?;
    let mut rows = Vec::new();
    if let Some(position) = fragments.next() {
        let fragment = point.table.fragment(position);
        let needed = ColumnMask::of(positions.iter().copied());
        if let Some(row) = cx.txn.lock_single_row(&fragment, &key, lookup.mode, lookup.wait, needed).await? {
            rows.push(run.result_row(&fragment.table, row, positions)?);
        }
    }
    run.count_lookup(!rows.is_empty());
    let tag = super::output::tag(plan.algebra.command);
    Ok(Some(Execution::Rows { columns: plan.columns.clone(), rows, tag }))
}

/// Returns the stored values that a query searches in an index. Errors and values that no row can have are left to the
/// evaluator.
fn index_key(
    plan: &RowPlan,
    point: &Point,
    index: Option<IndexId>,
    cx: &RunContext,
    parameters: &[Datum],
) -> Option<Vec<Value>> {
    let table = &point.table.table;
    let environment = StatementEnvironment::new(plan, cx);
    let stored = |(expr, column): (&Expr, &ColumnId)| {
        let value = eval::evaluate_constant(expr, parameters, &environment).ok()?;
        datums::equal_stored(&value, &table.columns[table.position(*column)?].ty)
    };
    point.key.iter().zip(&table.index(index?)?.columns).map(stored).collect()
}

/// Converts the stored values of the columns at `positions` to the statement's result.
fn result_row(
    plan: &RowPlan,
    table: &Table,
    positions: &[usize],
    values: impl Iterator<Item = Value>,
    settings: &Settings,
) -> Result<Row> {
    let mut result = Vec::with_capacity(positions.len());
    let outputs = plan.algebra.output.iter().flatten();
    for (((at, value), column), output) in positions.iter().zip(values).zip(plan.columns.iter()).zip(outputs) {
        let own = &table.columns[*at];
        result.push(match own.declared {
            None => datums::stored_to_result(value, &own.ty, &column.ty, settings)?,
            Some(_) => datums::to_result(&datums::from_column(value, own, &output.ty)?, &column.ty, settings)?,
        });
    }
    Ok(result)
}

/// One execution of a point plan.
struct Run<'a> {
    plan: &'a RowPlan,
    point: &'a Point,
    cx: PointContext<'a>,
    parameters: &'a [Datum],
}

impl Run<'_> {
    fn count_lookup(&self, is_found: bool) {
        self.cx.txn.counters().add_scans(Subject::Index(self.point.table.table.id, None), 1, is_found.into());
    }

    /// Returns true if the OFFSET and LIMIT of a query keep its only row.
    fn keeps_row(&self) -> Result<bool> {
        let Some(limit) = &self.point.limit else { return Ok(true) };
        let skipped = self.row_count(limit.offset.as_ref(), ErrorKind::InvalidOffset, "OFFSET")?;
        let returned = self.row_count(limit.count.as_ref(), ErrorKind::InvalidLimit, "LIMIT")?;
        Ok(skipped.unwrap_or(0) == 0 && returned != Some(0))
    }

    fn row_count(&self, expr: Option<&Expr>, kind: ErrorKind, clause: &str) -> Result<Option<i64>> {
        let Some(expr) = expr else { return Ok(None) };
        match eval::evaluate_constant(expr, self.parameters, &self.environment())?.get::<Option<i64>>()? {
            Some(..0) => Err(Error::new(kind, format!("{clause} must not be negative"))),
            count => Ok(count),
        }
    }

    async fn select(&self, positions: &[usize]) -> Result<Vec<Row>> {
        let earlier = self.point.table.earlier_layout(self.cx.txn);
        let stored = earlier.as_ref().unwrap_or(&self.point.table);
        let (key, fragments) = self.locate(stored)?;
        self.announce(stored, fragments.clone());
        for position in fragments.clone() {
            let fragment = stored.fragment(position);
            let found = match fragments.len() {
                1 => self.cx.txn.get_single_row(&fragment, &key, positions).await?,
                _ => self.get(&fragment, &key, positions).await?,
            };
            if let Some(row) = found {
                return Ok(vec![self.result_row(&fragment.table, row, positions)?]);
            }
        }
        Ok(Vec::new())
    }

    /// Reads the columns at `positions` of a row in the transaction's snapshot.
    async fn get(&self, fragment: &FragmentRef, key: &[Value], positions: &[usize]) -> Result<Option<Row>> {
        let columns = ColumnMask::of(positions.iter().copied());
        self.cx.txn.get(fragment, key, columns, columns).await
    }

    /// Reads an entry and then its row, each at its own time. Returns `None` if that does not decide the result.
    ///
    /// A missing entry shows that no row had the values at the first time. A row that has them is the only one at the
    /// second time. Otherwise the values may have moved to another row in between.
    async fn select_by_entry(&self, index: Option<IndexId>, positions: &[usize]) -> Result<Option<Vec<Row>>> {
        let table = &self.point.table.table;
        let txn = self.cx.txn;
        let Some(entries) = txn.global_index(table, index) else { return Ok(None) };
        let located = entries.located_positions();
        let mut values = Vec::with_capacity(located.len());
        for (value, position) in self.point.key.iter().zip(located) {
            let Some(value) = self.value(value, &table.columns[*position].ty)? else { return Ok(None) };
            values.push(value);
        }
        let position = entries.fragment_with(&values).filter(|_| !values.iter().any(Value::is_null));
        let Some(position) = position else { return Ok(None) };
        let all_columns: Vec<usize> = (0..entries.stored.columns.len()).collect();
        let fragment = FragmentRef { table: entries.stored.clone(), position };
        let entry = txn.get_single_row(&fragment, &values, &all_columns).await?;
        if entry.is_none() && txn.global_index(table, index).is_some() {
            return Ok(Some(Vec::new()));
        }
        if let Some((position, key)) = entry.and_then(|entry| entries.locate(entry)) {
            delay_point("global index: between the reads of an entry and its row").await;
            let mut columns = [positions, located].concat();
            columns.sort_unstable();
            columns.dedup();
            let row = txn.get_single_row(&self.point.table.fragment(position), &key, &columns).await?;
            let has_values = |row: &Row| located.iter().zip(&values).all(|(at, value)| row[*at].matches(value));
            if let Some(row) = row.filter(has_values) {
                return Ok(Some(vec![self.result_row(table, row, positions)?]));
            }
        }
        // The reads may have opened a snapshot without a timestamp.
        txn.begin_statement().await?;
        Ok(None)
    }

    /// Converts the columns at `positions` of a stored row to the statement's result.
    fn result_row(&self, table: &Table, mut row: Row, positions: &[usize]) -> Result<Row> {
        let values = positions.iter().map(|at| std::mem::replace(&mut row[*at], Value::Null));
        result_row(self.plan, table, positions, values, &self.plan.settings)
    }

    async fn insert(&self, values: &[Vec<Expr>], constraints: &Constraints) -> Result<u64> {
        let stored = &*self.point.table;
        let table = &self.point.table.table;
        self.cx.txn.lock_table(table, TableLock::Write).await?;
        let environment = self.environment();
        let mut backend = Detached;
        let mut evaluator = Evaluator::new(&self.plan.algebra, self.parameters, &mut backend, &environment);
        let mut rows = Vec::with_capacity(values.len());
        for values in values {
            let mut row = vec![Value::Null; table.columns.len()];
            for (value, position) in values.iter().zip(&stored.visible) {
                row[*position] = datums::to_stored(&evaluator.evaluate(value).await?, &table.columns[*position].ty)?;
            }
            changes::normalize(table, &mut row);
            rows.push(row);
        }
        constraints.check(&mut evaluator, stored, &rows, self.cx.interrupt).await?;
        changes::assign_hidden_keys(table, &mut rows, self.cx.cluster, self.cx.txn);
        let changes = rows.into_iter().map(RowChange::Insert).collect();
        self.cx.txn.write(table, changes, WriteMode::Plain).await.map(|()| values.len() as u64)
    }

    async fn update(&self, update: &Update) -> Result<bool> {
        let stored = &*self.point.table;
        let table = &self.point.table.table;
        let (key, fragments) = self.locate(stored)?;
        if let Some(formulas) = update.formulas.as_ref().filter(|_| fragments.len() == 1) {
            let mut set = Vec::with_capacity(formulas.len());
            for (position, formula) in formulas {
                let ty = &table.columns[*position].ty;
                set.push((*position, formula.bind(ty, &|value| Ok(self.value(value, ty)?.unwrap_or(Value::Null)))?));
            }
            match self.cx.txn.update_row(&stored.fragment(fragments.start), &key, &set).await {
                Ok(Some(is_found)) => return Ok(is_found),
                Ok(None) => {}
                Err(error) => return Box::pin(self.ignore_later_insert(error, &key, fragments)).await.map(|()| false),
            }
        }
        let Some(old) = self.lock(key, fragments, LockMode::NoKeyExclusive).await? else { return Ok(false) };
        let environment = self.environment();
        let mut backend = Detached;
        let mut new = old.clone();
        let mut evaluator = Evaluator::new(&self.plan.algebra, self.parameters, &mut backend, &environment);
        update.read.load(&mut evaluator, stored, &old)?;
        for (position, value) in &update.values {
            new[*position] = datums::to_stored(&evaluator.evaluate(value).await?, &table.columns[*position].ty)?;
        }
        changes::normalize(table, &mut new);
        update.constraints.check(&mut evaluator, stored, std::slice::from_ref(&new), self.cx.interrupt).await?;
        self.cx.txn.write(table, vec![RowChange::Update { old, new }], WriteMode::Plain).await.map(|()| true)
    }

    async fn delete(&self) -> Result<bool> {
        let (key, fragments) = self.locate(&self.point.table)?;
        let Some(old) = self.lock(key, fragments, LockMode::Exclusive).await? else { return Ok(false) };
        self.cx.txn.write(&self.point.table.table, vec![RowChange::Delete(old)], WriteMode::Plain).await.map(|()| true)
    }

    /// Locks the table and the row with a key, and returns the latest version of that row.
    async fn lock(&self, key: Vec<Value>, fragments: Range<usize>, mode: LockMode) -> Result<Option<Row>> {
        let stored = &self.point.table;
        let txn = self.cx.txn;
        let keys = [key];
        let needed = self.plan.large_values.locked;
        txn.check_writable(&stored.table)?;
        txn.lock_table(&stored.table, TableLock::Write).await?;
        let mut restarts = Restarts::default();
        loop {
            for position in fragments.clone() {
                let mut locked = match txn.lock(&stored.fragment(position), &keys, mode, LockWait::Wait, needed).await {
                    Ok(locked) => locked,
                    Err(error) => {
                        return Box::pin(self.ignore_later_insert(error, &keys[0], fragments)).await.map(|()| None);
                    }
                };
                if let Some(row) = locked.pop().and_then(|locked| locked.row) {
                    return Ok(Some(row));
                }
            }
            // The row may have moved to a fragment that was already searched.
            if fragments.len() < 2 || !self.is_in_snapshot(&keys[0], fragments.clone()).await? {
                return Ok(None);
            }
            restarts.count().await?;
            txn.begin_statement().await?;
        }
    }

    /// Returns the error of a row lock, unless it is a conflict with a row that the snapshot lacks. The statement does
    /// not match such a row. An external database may have aborted the transaction, so its errors always count.
    async fn ignore_later_insert(&self, error: Error, key: &[Value], fragments: Range<usize>) -> Result<()> {
        let is_conflict = error.cause() == Cause::ConcurrentUpdate
            && crate::schema::is_embedded(&self.plan.catalog, &self.point.table.table);
        if is_conflict && !self.is_in_snapshot(key, fragments).await? { Ok(()) } else { Err(error) }
    }

    /// Makes the first read take the snapshots of all fragments. An external database cannot always be added later.
    fn announce(&self, stored: &StoredTable, fragments: Range<usize>) {
        if fragments.len() > 1 && !crate::schema::is_embedded(&self.plan.catalog, &stored.table) {
            for position in fragments {
                self.cx.txn.site_for_read(&stored.fragment(position));
            }
        }
    }

    async fn is_in_snapshot(&self, key: &[Value], fragments: Range<usize>) -> Result<bool> {
        self.announce(&self.point.table, fragments.clone());
        for position in fragments {
            if self.get(&self.point.table.fragment(position), key, &[]).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Run::key_and_fragments`], and counts the statement in the metrics.
    fn locate(&self, stored: &StoredTable) -> Result<(Vec<Value>, Range<usize>)> {
        self.key_and_fragments(stored).inspect(|(_, fragments)| metrics::record_statement(fragments.len()))
    }

    /// Returns the key and the fragments that can have it. There are none for a key that no row can have.
    fn key_and_fragments(&self, stored: &StoredTable) -> Result<(Vec<Value>, Range<usize>)> {
        let mut key = Vec::with_capacity(self.point.key.len());
        for (value, position) in self.point.key.iter().zip(&stored.key) {
            key.extend(self.value(value, &stored.table.columns[*position].ty)?);
        }
        let fragments = if key.len() == stored.key.len() { stored.fragments_of(&key) } else { 0..0 };
        Ok((key, fragments))
    }

    /// Evaluates an expression that reads no column. Returns `None` if no value of type `ty` equals the result.
    fn value(&self, expr: &Expr, ty: &SqlType) -> Result<Option<Value>> {
        Ok(match &expr.kind {
            ExprKind::Constant(value) => datums::equal_stored(value, ty),
            ExprKind::Parameter(index) => datums::equal_stored(&self.parameters[*index], ty),
            _ => datums::equal_stored(&eval::evaluate_constant(expr, self.parameters, &self.environment())?, ty),
        })
    }

    fn environment(&self) -> DetachedEnvironment<'_> {
        let settings = self.plan.settings_at(self.cx.transaction_start);
        DetachedEnvironment::new(settings, self.cx.statement_start, self.cx.interrupt)
    }
}
