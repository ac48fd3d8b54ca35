//! Point plans: statements that read, lock, update or delete one row by its primary key, read one by a unique index, or
//! insert a few plain rows. They call the transaction directly, without operators or a session.
//!
//! Invariant: the key alone decides whether a row matches. In READ COMMITTED, a change can therefore apply to the
//! latest version of the row that it locks, and never has to start again.

mod regional;

use super::authorized::AuthorizedPlan;
use super::bound::history;
use super::bound::plan::RowPlan;
use super::bound::point_plan::{Access, Operation, Point, Update};
use super::buffers::{change, changes};
use super::output::{self, Outcome};
use super::restarts::Restarts;
use super::route_kind::RouteKind;
use super::state::context::RunContext;
use super::tables::constraints::Constraints;
use super::tables::stored_table::StoredTable;
use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::row_spool::RowSpool;
use crate::{datums, metrics};
use atoll_model::{Cause, ColumnMask, Error, ErrorKind, IndexId, Result, Row, SqlType, Value, invariant};
use atoll_ports::cluster::{Cluster, FragmentRef, SiteUpdate, TableLock, Transaction, WriteMode};
use atoll_ports::counters::Subject;
use atoll_ports::session::Execution;
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, RowChunk, ScanRequest};
use atoll_ports::task::delay_point;
use atoll_sql::algebra::{Expr, ExprKind};
use atoll_sql::eval::{self, Detached, Evaluator};
use atoll_sql::types::Datum;
use futures::TryStreamExt;
use std::ops::Range;
use std::pin::pin;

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
}

impl<'a> PointContext<'a> {
    pub(crate) fn of(cx: &'a RunContext) -> Self {
        PointContext {
            txn: &*cx.txn,
            cluster: &*cx.cluster,
            interrupt: &cx.interrupt,
            transaction_start: cx.session.transaction_start(),
            statement_start: cx.started_at,
        }
    }
}

/// Runs the point plan of a statement by its route. Returns `None`, without any effect, if that route declines it.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub async fn run_point(
    plan: AuthorizedPlan<'_>,
    route: RouteKind,
    cx: PointContext<'_>,
    parameters: &[Datum],
) -> Result<Option<Execution>> {
    let plan: &RowPlan = plan.as_arc();
    let run = Run::new(plan, cx, parameters)?;
    let tag = output::tag(plan.algebra.command);
    let Operation::Select(positions) = &run.point.operation else {
        return Ok(run.change(route).await?.map(|count| Execution::Done { tag, rows: Some(count) }));
    };
    let rows = match run.point.access {
        Access::Key if run.keeps_row()? => Some(run.select_by_key(positions).await?),
        Access::Key => Some(Vec::new()),
        _ => Box::pin(run.look_up(positions)).await?,
    };
    let Some(rows) = rows else { return Ok(None) };
    route.count();
    Ok(Some(Execution::Rows { columns: plan.columns.clone(), rows, tag }))
}

/// Like [`run_point`], for a statement of a routine. A query reads in the routine's snapshot, and stops after
/// `max_rows`.
pub(crate) async fn run_nested_point(
    plan: AuthorizedPlan<'_>,
    route: RouteKind,
    cx: PointContext<'_>,
    parameters: &[Datum],
    max_rows: Option<usize>,
) -> Result<Option<Outcome>> {
    let run = Run::new(plan.as_arc(), cx, parameters)?;
    let Operation::Select(positions) = &run.point.operation else {
        return Ok(run.change(route).await?.map(|count| Outcome { count, rows: RowSpool::default() }));
    };
    let Some(mut rows) = run.select_in_snapshot(positions).await? else { return Ok(None) };
    route.count();
    rows.truncate(max_rows.unwrap_or(usize::MAX));
    Ok(Some(Outcome::of(RowSpool::of(rows))))
}

/// One execution of a point plan.
struct Run<'a> {
    plan: &'a RowPlan,
    point: &'a Point,
    cx: PointContext<'a>,
    parameters: &'a [Datum],
}

impl<'a> Run<'a> {
    fn new(plan: &'a RowPlan, cx: PointContext<'a>, parameters: &'a [Datum]) -> Result<Self> {
        let point = plan.point.as_ref().filter(|_| parameters.len() == plan.algebra.parameters.len());
        let point = point.ok_or_else(|| Error::internal("the statement has no point plan for these parameters"))?;
        Ok(Run { plan, point, cx, parameters })
    }

    /// Counts a search in an index, or else in the primary key.
    fn count_lookup(&self, index: Option<IndexId>, is_found: bool) {
        self.cx.txn.counters().add_scans(Subject::Index(self.point.table.table.id, index), 1, is_found.into());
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

    async fn select_by_key(&self, positions: &[usize]) -> Result<Vec<Row>> {
        let earlier = self.point.table.earlier_layout(self.cx.txn);
        let stored = earlier.as_ref().unwrap_or(&self.point.table);
        let (key, fragments) = self.locate(stored)?;
        if fragments.len() > 1
            && let Some((_, row)) =
                Box::pin(self.find_key_in_region(stored, (&key, fragments.clone()), positions)).await?
        {
            return self.result(None, Some(row), positions);
        }
        self.announce(stored, fragments.clone());
        for position in fragments.clone() {
            let fragment = stored.fragment(position);
            let found = match fragments.len() {
                1 => self.cx.txn.get_single_row(&fragment, &key, positions).await?,
                _ => self.get(&fragment, &key, positions).await?,
            };
            if let Some(row) = found {
                return self.result(None, Some(row), positions);
            }
        }
        self.result(None, None, positions)
    }

    /// Reads a row on this node by its key, in the transaction's snapshot. Returns `None` if that is not possible.
    async fn select_in_snapshot(&self, positions: &[usize]) -> Result<Option<Vec<Vec<Datum>>>> {
        let stored = &*self.point.table;
        let txn = self.cx.txn;
        if stored.earlier_layout(txn).is_some() || !self.keeps_row()? {
            return Ok(None);
        }
        // The evaluator raises an error of the key only if the table has rows.
        let Ok((key, mut fragments)) = self.key_and_fragments(stored) else { return Ok(None) };
        let mut rows = Vec::new();
        if let Some(position) = fragments.next() {
            let fragment = stored.fragment(position);
            self.plan.declare_reads(txn, false);
            txn.site_for_read(&fragment);
            if let Some(row) = self.get(&fragment, &key, positions).await? {
                rows.push(stored.project(row, positions.iter().map(|position| stored.index_at(*position)))?);
            }
        }
        self.count_lookup(None, !rows.is_empty());
        Ok(Some(rows))
    }

    /// Runs a query that locks its row or searches an index. Returns `None` if the evaluator must run it.
    async fn look_up(&self, positions: &[usize]) -> Result<Option<Vec<Row>>> {
        // The evaluator also locks a row that OFFSET skips.
        if !self.keeps_row()? {
            return Ok(None);
        }
        let lookup = pin!(async {
            match self.point.access {
                Access::Key => self.select_by_key(positions).await.map(Some),
                Access::LockedKey(mode, wait) => self.select_locked(mode, wait, positions).await,
                Access::GlobalIndex(index) => self.select_by_entry(index, positions).await,
                Access::LocalIndex(index) => self.select_by_index(index, positions).await,
                Access::RegionalIndex(index) => self.select_in_region(index, positions).await,
            }
        });
        let (rows, steps) = history::measure(lookup).await;
        if let Ok(Some(_)) = rows {
            self.plan.history.record_steps(steps);
        }
        rows
    }

    async fn select_locked(&self, mode: LockMode, wait: LockWait, positions: &[usize]) -> Result<Option<Vec<Row>>> {
        let stored = &self.point.table;
        if stored.earlier_layout(self.cx.txn).is_some() {
            return Ok(None);
        }
        let (key, mut fragments) = self.locate(stored)?;
        let needed = ColumnMask::of(positions.iter().copied());
        let row = match fragments.next() {
            Some(position) => self.cx.txn.lock_single_row(&stored.fragment(position), &key, mode, wait, needed).await?,
            None => None,
        };
        self.result(None, row, positions).map(Some)
    }

    /// Reads a row by a unique index on this node.
    async fn select_by_index(&self, index: IndexId, positions: &[usize]) -> Result<Option<Vec<Row>>> {
        let txn = self.cx.txn;
        let Some(key) = self.plan.can_use_all_indexes(txn).then(|| self.index_key(index)).flatten() else {
            return Ok(None);
        };
        let fragment = self.point.table.fragment(0);
        self.plan.declare_reads(txn, false);
        let rows = self.search_index(&fragment, index, key, positions).await?;
        self.count_lookup(Some(index), !rows.is_empty());
        metrics::record_statement(1);
        rows.into_iter()
            .map(|values| self.result_row(positions, values.into_iter()))
            .collect::<Result<Vec<_>>>()
            .map(Some)
    }

    /// Searches a unique index, and returns the stored values at `positions`.
    async fn search_index(
        &self,
        fragment: &FragmentRef,
        index: IndexId,
        key: Vec<Value>,
        positions: &[usize],
    ) -> Result<Vec<Row>> {
        let txn = self.cx.txn;
        txn.site_for_read(fragment);
        let columns = positions.to_vec();
        let range = KeyRange::prefix(key);
        // With room for a second row, the first batch also finds the end of the range.
        let request = ScanRequest { columns, index: Some(index), range, reverse: false, limit: None, batch_size: 2 };
        let mut chunks = txn.scan_rows(fragment, request, ColumnMask::ALL)?;
        let mut rows = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            match chunk {
                RowChunk::Decoded { rows: found, .. } => rows.extend(found),
                RowChunk::Batch(batch) => {
                    let types = Vec::from_iter(positions.iter().map(|at| fragment.table.columns[*at].ty.clone()));
                    rows.extend(crate::rows::from_batch(&batch, &types)?);
                }
            }
        }
        Ok(rows)
    }

    /// Returns the stored values to search in an index. Errors and values that no row can have are left to the
    /// evaluator.
    fn index_key(&self, index: IndexId) -> Option<Vec<Value>> {
        let table = &self.point.table.table;
        let searched = self.point.key.iter().zip(&table.index(index)?.columns);
        searched.map(|(expr, column)| self.value(expr, &table.columns[table.position(*column)?].ty).ok()?).collect()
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
            metrics::record_statement(0);
            return self.result(index, None, positions).map(Some);
        }
        if let Some((position, key)) = entry.and_then(|entry| entries.locate(entry)) {
            delay_point("global index: between the reads of an entry and its row").await;
            let mut columns = [positions, located].concat();
            columns.sort_unstable();
            columns.dedup();
            let row = txn.get_single_row(&self.point.table.fragment(position), &key, &columns).await?;
            let has_values = |row: &Row| located.iter().zip(&values).all(|(at, value)| row[*at].matches(value));
            if row.as_ref().is_some_and(has_values) {
                metrics::record_statement(1);
                return self.result(index, row, positions).map(Some);
            }
        }
        // The reads may have opened a snapshot without a timestamp.
        txn.begin_statement().await?;
        Ok(None)
    }

    /// Counts a search in an index or the primary key, and returns the result for the stored row that it has found.
    fn result(&self, index: Option<IndexId>, row: Option<Row>, positions: &[usize]) -> Result<Vec<Row>> {
        self.count_lookup(index, row.is_some());
        let Some(mut row) = row else { return Ok(Vec::new()) };
        let values = positions.iter().map(|at| std::mem::replace(&mut row[*at], Value::Null));
        Ok(vec![self.result_row(positions, values)?])
    }

    /// Converts the stored values of the columns at `positions` to the statement's result.
    fn result_row(&self, positions: &[usize], values: impl Iterator<Item = Value>) -> Result<Row> {
        let RowPlan { algebra, columns, settings, .. } = self.plan;
        let mut result = Vec::with_capacity(positions.len());
        let outputs = algebra.output.iter().flatten();
        for (((at, value), column), output) in positions.iter().zip(values).zip(columns.iter()).zip(outputs) {
            let own = &self.point.table.table.columns[*at];
            result.push(match own.declared {
                None => datums::stored_to_result(value, &own.ty, &column.ty, settings)?,
                Some(_) => datums::to_result(&datums::from_column(value, own, &output.ty)?, &column.ty, settings)?,
            });
        }
        Ok(result)
    }

    /// Runs a change, and returns the number of its rows. The futures are boxed, so that that of a read stays small.
    async fn change(&self, route: RouteKind) -> Result<Option<u64>> {
        let count_row = |is_found: bool| {
            self.count_lookup(None, is_found);
            u64::from(is_found)
        };
        if let Access::RegionalIndex(index) = self.point.access {
            let changed = Box::pin(self.change_in_region(index)).await;
            let is_changed = changed.map_err(|error| self.plan.redact(error, self.cx.txn))?;
            return Ok(is_changed.then(|| route.count()).map(|()| 1));
        }
        let count = match &self.point.operation {
            Operation::Select(_) => Err(Error::internal("a query changes no rows")),
            Operation::Insert(rows, constraints) => Box::pin(self.insert(rows, constraints)).await,
            Operation::Update(update) if route == RouteKind::SiteUpdate => {
                let Some(found) = Box::pin(self.update_at_site(update)).await.transpose() else { return Ok(None) };
                found.map(count_row)
            }
            Operation::Update(update) => Box::pin(self.update(update)).await.map(count_row),
            Operation::Delete => Box::pin(self.delete()).await.map(count_row),
        };
        route.count();
        count.map(Some).map_err(|error| self.plan.redact(error, self.cx.txn))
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
            change::normalize(table, &mut row);
            rows.push(row);
        }
        constraints.check(&mut evaluator, stored, &rows, self.cx.interrupt).await?;
        changes::assign_hidden_keys(table, &mut rows, self.cx.cluster, self.cx.txn);
        let changes = rows.into_iter().map(RowChange::Insert).collect();
        self.cx.txn.write(table, changes, WriteMode::Plain).await.map(|()| values.len() as u64)
    }

    async fn update(&self, update: &Update) -> Result<bool> {
        let (key, fragments) = self.locate(&self.point.table)?;
        let Some(old) = self.lock(key, fragments, LockMode::NoKeyExclusive).await? else { return Ok(false) };
        self.update_locked(update, old).await.map(|()| true)
    }

    async fn update_locked(&self, update: &Update, old: Row) -> Result<()> {
        let stored = &*self.point.table;
        let table = &self.point.table.table;
        let environment = self.environment();
        let mut backend = Detached;
        let mut new = old.clone();
        let mut evaluator = Evaluator::new(&self.plan.algebra, self.parameters, &mut backend, &environment);
        update.read.load(&mut evaluator, stored, &old)?;
        for (position, value) in &update.values {
            new[*position] = datums::to_stored(&evaluator.evaluate(value).await?, &table.columns[*position].ty)?;
        }
        change::normalize(table, &mut new);
        update.constraints.check(&mut evaluator, stored, std::slice::from_ref(&new), self.cx.interrupt).await?;
        self.cx.txn.write(table, vec![RowChange::Update { old, new }], WriteMode::Plain).await
    }

    /// Lets the site compute the new values. Returns whether the row exists, or `None` if that is not possible.
    async fn update_at_site(&self, update: &Update) -> Result<Option<bool>> {
        let stored = &*self.point.table;
        let (key, fragments) = self.key_and_fragments(stored)?;
        let Some(formulas) = update.formulas.as_ref().filter(|_| fragments.len() == 1) else { return Ok(None) };
        let mut set = Vec::with_capacity(formulas.len());
        for (position, formula) in formulas {
            let ty = &stored.table.columns[*position].ty;
            set.push((*position, formula.bind(ty, &|value| Ok(self.value(value, ty)?.unwrap_or(Value::Null)))?));
        }
        let outcome = self.cx.txn.update_row(&stored.fragment(fragments.start), &key, &set).await?;
        match &outcome {
            SiteUpdate::Declined => return Ok(None),
            SiteUpdate::NotFound => {}
            SiteUpdate::Updated(None) => {
                invariant!(stored.table.checks.is_empty(), "a site returns the row that CHECK constraints need");
            }
            SiteUpdate::Updated(Some(new)) => {
                let environment = self.environment();
                let mut backend = Detached;
                let mut evaluator = Evaluator::new(&self.plan.algebra, self.parameters, &mut backend, &environment);
                update.constraints.check(&mut evaluator, stored, std::slice::from_ref(new), self.cx.interrupt).await?;
            }
        }
        metrics::record_statement(1);
        Ok(Some(matches!(outcome, SiteUpdate::Updated(_))))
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
