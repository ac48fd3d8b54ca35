//! Computes the generated columns of stored rows, and the hidden columns of their indexes.
//!
//! Invariant: the keys of a partial index are evaluated only for the rows that satisfy its predicate.

use super::backend::TransactionBackend;
use crate::datums;
use crate::partition_keys::PartitionKeys;
use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::tables::index_keys::{columns_of, hidden_value, read_columns};
use crate::schema::{DEFINITION_SETTINGS, has_other_sort_keys};
use atoll_model::datetime::XmlInput;
use atoll_model::{Error, ErrorKind, Index, KeySource, Result, Row, Table, Value, text};
use atoll_ports::cluster::{RowRules, WriteMode};
use atoll_ports::site::RowChange;
use atoll_ports::work;
use atoll_sql::algebra::{self, ColumnId, ComputedIndex};
use atoll_sql::eval::Evaluator;
use atoll_sql::types::{Datum, interval_bounds};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Completes the hidden columns of changes, and writes them. An updated row must have the hidden values of the old one.
pub(crate) async fn write(
    plan: &RowPlan,
    cx: &RunContext,
    table: &Arc<Table>,
    mut changes: Vec<RowChange>,
    rules: Option<&dyn RowRules>,
) -> Result<()> {
    // Only a frame fires triggers, and it always passes its rules.
    if rules.is_none() && !plan.summary.triggered.is_empty() {
        return Err(Error::internal(format!("a write to table \"{}\" would skip triggers", table.name)));
    }
    fill_keys(plan, cx, table, changes.iter_mut().filter_map(versions).map(|(_, row)| row))?;
    let mode = rules.map_or(WriteMode::Plain, WriteMode::WithRules);
    let has_new_rows = changes.iter().any(|change| !matches!(change, RowChange::Delete(_)));
    if !has_new_rows || table.indexes.iter().all(|index| index.hidden.is_empty() || table.is_shadow_index(index.id)) {
        return work::aside(cx.txn.write(table, changes, mode)).await;
    }
    let computer = Computer::new(plan, cx, table)?;
    let mut rows: Vec<_> = changes.iter_mut().filter_map(versions).collect();
    computer.run(Task::Indexes(&table.indexes, &mut rows)).await?;
    let may_conflict = table.indexes.iter().any(|index| index.unique && !index.hidden.is_empty());
    let rows: Vec<Row> = rows.into_iter().filter(|_| may_conflict).map(|(_, row)| row.clone()).collect();
    match work::aside(cx.txn.write(table, changes, mode)).await {
        Err(error) => Err(computer.with_declared_key(error, &rows).await),
        written => written,
    }
}

fn versions(change: &mut RowChange) -> Option<Versions<'_>> {
    match change {
        RowChange::Insert(new) => Some((None, new)),
        RowChange::Update { old, new } => Some((Some(&*old), new)),
        RowChange::Delete(_) => None,
    }
}

/// Computes the hidden columns of partition keys.
fn fill_keys<'r>(
    plan: &RowPlan,
    cx: &RunContext,
    table: &Table,
    mut rows: impl Iterator<Item = &'r mut Row>,
) -> Result<()> {
    if !table.has_key_expressions() {
        return Ok(());
    }
    let keys = PartitionKeys::new(table, &Computer::new(plan, cx, table)?.bound);
    rows.try_for_each(|row| keys.fill(table, row, &cx.interrupt))
}

/// Computes the visible generated columns.
pub(crate) async fn fill_generated(plan: &RowPlan, cx: &RunContext, table: &Table, rows: &mut [Row]) -> Result<()> {
    if !table.has_computed_columns() {
        return Ok(());
    }
    Computer::new(plan, cx, table)?.run(Task::Generated(rows)).await
}

/// Computes the hidden columns of all indexes and partition keys.
pub(crate) async fn fill_hidden(plan: &RowPlan, cx: &RunContext, table: &Table, rows: &mut [Row]) -> Result<()> {
    if !table.has_computed_columns() {
        return Ok(());
    }
    fill_keys(plan, cx, table, rows.iter_mut())?;
    Computer::new(plan, cx, table)?.fill(&table.indexes, rows).await
}

/// The old version of a row, if its hidden values can be kept, and the new one.
type Versions<'r> = (Option<&'r Row>, &'r mut Row);

enum Task<'t, 'r> {
    Generated(&'t mut [Row]),
    Indexes(&'t [Index], &'t mut [Versions<'r>]),
    /// Evaluates the keys of an index for one row.
    Keys(&'t ComputedIndex, &'t Row, &'t mut Vec<Datum>),
}

/// Evaluates the expressions of one table.
pub(crate) struct Computer<'a> {
    plan: &'a RowPlan,
    cx: &'a RunContext,
    table: &'a Table,
    bound: Arc<algebra::Table>,
    visible: Vec<usize>,
}

impl<'a> Computer<'a> {
    /// `plan` can be any plan whose catalog has the table.
    pub(crate) fn new(plan: &'a RowPlan, cx: &'a RunContext, table: &'a Table) -> Result<Self> {
        let bound = plan.definitions.relation(&table.name)?.ok_or_else(|| unbound(table))?;
        match bound.computed.error.clone() {
            Some(error) => Err(error),
            None => Ok(Computer { plan, cx, table, bound, visible: datums::visible_positions(table) }),
        }
    }

    /// Computes the hidden columns of some indexes.
    pub(crate) async fn fill(&self, indexes: &[Index], rows: &mut [Row]) -> Result<()> {
        let mut rows: Vec<_> = rows.iter_mut().map(|row| (None, row)).collect();
        self.run(Task::Indexes(indexes, &mut rows)).await
    }

    /// Returns the positions of the columns from which an index is computed.
    pub(crate) fn inputs(&self, index: &Index) -> Result<Vec<usize>> {
        let bound = self.bound.computed.index(&index.name).ok_or_else(|| unbound(self.table))?;
        Ok(read_columns(bound).into_iter().map(|at| self.visible[at]).collect())
    }

    /// Returns false if an index can be computed for any row.
    pub(crate) fn may_fail(&self, index: &Index) -> bool {
        self.bound.computed.index(&index.name).is_none_or(ComputedIndex::may_fail)
    }

    /// Replaces the hidden columns in the detail of a unique violation, which one of `rows` has caused.
    pub(crate) async fn with_declared_key(&self, error: Error, rows: &[Row]) -> Error {
        let Some((index, row)) = self.violating_row(&error, rows) else { return error };
        let Some(bound) = self.bound.computed.index(&index.name) else { return error };
        let mut values = Vec::new();
        if self.run(Task::Keys(bound, row, &mut values)).await.is_err() {
            return error;
        }
        let names = self.table.new_index(index).declared().keys.into_iter().map(|key| match key.source {
            KeySource::Column(text) | KeySource::Expression { text, .. } => text,
        });
        let text = |value: &Datum| if value.is_null() { "null".into() } else { value.to_text(&self.plan.settings) };
        let (names, values): (Vec<_>, Vec<_>) = names.zip(values.iter().map(text)).unzip();
        error.detail(format!("Key ({})=({}) already exists.", names.join(", "), values.join(", ")))
    }

    /// Returns the index that a unique violation names, and the last of the rows that has its key.
    pub(crate) fn violating_row<'r>(&self, error: &Error, rows: &'r [Row]) -> Option<(&'a Index, &'r Row)> {
        let table = self.table;
        let index = table.indexes.iter().find(|index| error.constraint_name() == Some(&index.name))?;
        let is_named = |row: &&Row| {
            let positions = index.columns.iter().filter_map(|id| table.position(*id));
            let values: Vec<_> = positions.map(|at| text::to_text(&table.columns[at].ty, &row[at])).collect();
            error.is_duplicate_of(&values)
        };
        Some((index, rows.iter().rfind(is_named)?))
    }

    fn run<'t>(&'t self, task: Task<'t, '_>) -> BoxFuture<'t, Result<()>> {
        Box::pin(async move {
            let switched = self.cx.owner_session.clone().map(|session| RunContext { session, ..self.cx.clone() });
            let cx = switched.as_ref().unwrap_or(self.cx);
            let mut environment = StatementEnvironment::new(self.plan, cx);
            environment.settings = DEFINITION_SETTINGS.clone();
            // The expressions compute new values.
            environment.settings.xml_input = XmlInput::Content;
            let mut backend = TransactionBackend::new(self.plan, cx, false);
            let result = self.evaluate(Evaluator::of_table(self.visible.len(), &mut backend, &environment), task).await;
            backend.abandon();
            result
        })
    }

    async fn evaluate<'e, 't: 'e>(&'e self, mut evaluator: Evaluator<'e>, task: Task<'t, '_>) -> Result<()> {
        match task {
            Task::Generated(rows) => {
                for (index, expr) in &self.bound.computed.generated {
                    let position = self.visible[*index];
                    let read = columns_of([expr]);
                    for row in &mut *rows {
                        self.load(&mut evaluator, &read, row)?;
                        let value = evaluator.evaluate(expr).await?;
                        row[position] = datums::to_stored(&value, &self.table.columns[position].ty)?;
                    }
                }
            }
            Task::Indexes(indexes, rows) => {
                for index in indexes {
                    self.fill_index(&mut evaluator, index, rows).await?;
                }
            }
            Task::Keys(index, row, values) => {
                self.load(&mut evaluator, &read_columns(index), row)?;
                for key in &index.keys {
                    values.push(evaluator.evaluate(&key.expr).await?);
                }
            }
        }
        Ok(())
    }

    async fn fill_index<'e>(
        &'e self,
        evaluator: &mut Evaluator<'e>,
        index: &Index,
        rows: &mut [Versions<'_>],
    ) -> Result<()> {
        if index.hidden.is_empty() || self.table.is_shadow_index(index.id) {
            return Ok(());
        }
        let bound = self.bound.computed.index(&index.name).ok_or_else(|| unbound(self.table))?;
        let read = read_columns(bound);
        for (old, row) in rows {
            // An expression can tell 0 from -0, which are equal values.
            let is_kept = |old: &Value, new: &Value| old == new && !has_float_zero(new);
            let inputs = || read.iter().map(|at| self.visible[*at]);
            // A statement that assigns one input reads all.
            let has_unread = inputs().any(|at| row[at].is_unread());
            let is_same = |old: &Value, new: &Value| is_kept(old, new) || (has_unread && old.is_same_as(new));
            if old.is_some_and(|old| inputs().all(|at| is_same(&old[at], &row[at]))) {
                continue;
            }
            if has_other_sort_keys(index, &self.bound.computed) {
                return Err(index.other_sort_keys_error(self.table));
            }
            self.load(evaluator, &read, row)?;
            let keys = member_keys(evaluator, bound).await?;
            check_period(self.table, index, keys.as_deref().and_then(<[Datum]>::last))?;
            for (id, content) in &index.hidden {
                let value = keys.as_ref().map_or(Ok(Value::Null), |keys| hidden_value(index, bound, *content, keys))?;
                row[self.table.position(*id).ok_or_else(|| unbound(self.table))?] = value;
            }
        }
        Ok(())
    }

    fn load(&self, evaluator: &mut Evaluator<'_>, read: &BTreeSet<usize>, row: &Row) -> Result<()> {
        for index in read {
            let position = self.visible[*index];
            let ty = &self.bound.columns[*index].ty;
            let value = datums::from_column(row[position].clone(), &self.table.columns[position], ty)?;
            evaluator.set(ColumnId(*index as u32), value);
        }
        self.cx.interrupt.check()
    }
}

/// Evaluates the keys of an index, unless the row does not satisfy its predicate.
async fn member_keys<'e>(evaluator: &mut Evaluator<'e>, index: &'e ComputedIndex) -> Result<Option<Vec<Datum>>> {
    if let Some(predicate) = &index.predicate
        && !evaluator.is_true(predicate).await?
    {
        return Ok(None);
    }
    let mut keys = Vec::with_capacity(index.keys.len());
    for key in &index.keys {
        keys.push(evaluator.evaluate(key.collation_key.as_ref().unwrap_or(&key.expr)).await?);
    }
    Ok(Some(keys))
}

/// Rejects an empty range as the last key of a constraint WITHOUT OVERLAPS. It would conflict with nothing.
fn check_period(table: &Table, index: &Index, last_key: Option<&Datum>) -> Result<()> {
    let definition = index.definition.as_ref().filter(|own| own.without_overlaps);
    let Some((definition, period)) = definition.zip(last_key) else { return Ok(()) };
    if period.is_null() || !interval_bounds(period)?.is_empty() {
        return Ok(());
    }
    let position = definition.keys.last().and_then(|key| table.position(*key.column()?));
    let column = position.map_or("", |position| table.columns[position].name.as_str());
    let message = format!("empty WITHOUT OVERLAPS value found in column \"{column}\" in relation \"{}\"", table.name);
    Err(Error::new(ErrorKind::CheckViolation, message))
}

/// Returns true for a floating-point zero, or an array with one.
fn has_float_zero(value: &Value) -> bool {
    match value {
        Value::Array(elements) => elements.iter().any(has_float_zero),
        _ => matches!(value, Value::Float4(0.0) | Value::Float8(0.0)),
    }
}

fn unbound(table: &Table) -> Error {
    Error::internal(format!("the expressions of table \"{}\" are not bound", table.name))
}
