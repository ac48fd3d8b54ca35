//! Writes the rows of an INSERT that a routine repeats, as in a loop or an audit trigger, together.
//!
//! Each run computes and checks its row at once. Only the identity values and the write are postponed, because each
//! can take a round trip.
//!
//! Invariants:
//! - The rows are written before anything could observe that they are missing: another read or write of a table, a
//!   function with effects, a message, a savepoint, or the end of their [`InsertScope`].
//! - An error of the write has the context of its INSERT, and replaces the error of any later step. No exception
//!   handler lies between an INSERT and the end of its scope, so the same handler catches it.

use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::change::row_bytes;
use crate::row::buffers::changes::TableChanges;
use crate::row::execution::backend::TransactionBackend;
use crate::row::execution::{flush, size_check};
use crate::row::route_kind::RouteKind;
use crate::row::routing::route::{self, Shortcut};
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::state::nesting::Nesting;
use crate::row::state::postponed::{Batch, BatchWriter, Identity, Postponed};
use crate::schema::{self, Source};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, SqlType, Value};
use atoll_sql::algebra::{Command, Expr, ExprKind, Modify};
use atoll_sql::eval::Evaluator;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::sync::Arc;

/// A running routine or statement, at whose end the postponed rows are written. Dropping it discards them.
pub struct InsertScope<'a> {
    nesting: &'a Nesting,
    was_collecting: bool,
    /// False for a routine whose calling statement writes the rows.
    owns_rows: bool,
}

impl InsertScope<'_> {
    /// Writes the postponed rows, and returns the result of the routine or statement.
    ///
    /// # Errors
    /// That of the first failed INSERT, or else the one in `result`.
    pub async fn finish<T>(self, result: Result<T>) -> Result<T> {
        if !self.owns_rows {
            return result;
        }
        let failure = self.nesting.postponed.lock().failure.take();
        match (failure, result) {
            (Some(failure), _) => Err(failure),
            (None, Ok(value)) => self.nesting.write_batches().await.map(|()| value),
            (None, Err(error)) if error.is_caused_by_statement() && error.kind() != ErrorKind::QueryCanceled => {
                let is_about_data = |own: &Error| own.sqlstate().starts_with("22") || own.sqlstate().starts_with("23");
                Err(self.nesting.write_batches().await.err().filter(is_about_data).unwrap_or(error))
            }
            (None, Err(error)) => Err(error),
        }
    }
}

impl Drop for InsertScope<'_> {
    fn drop(&mut self) {
        let mut postponed = self.nesting.postponed.lock();
        if self.owns_rows {
            *postponed = Postponed::default();
        }
        postponed.is_collecting = self.was_collecting;
    }
}

impl Nesting {
    /// Begins the scope of a volatile routine.
    pub fn routine_scope(&self) -> InsertScope<'_> {
        let was_collecting = std::mem::take(&mut self.postponed.lock().is_collecting);
        InsertScope { nesting: self, was_collecting, owns_rows: !was_collecting }
    }

    /// Begins the scope of a statement. If it `collects`, the routines that it calls leave their rows to it.
    pub(crate) fn statement_scope(&self, collects: bool) -> InsertScope<'_> {
        let was_collecting = std::mem::replace(&mut self.postponed.lock().is_collecting, collects);
        InsertScope { nesting: self, was_collecting, owns_rows: true }
    }

    /// Writes the postponed rows before a step that could observe them.
    ///
    /// # Errors
    /// Those of the writes. No handler may catch them before their [`InsertScope`] ends.
    pub async fn write_postponed(&self) -> Result<()> {
        self.postponed.lock().forget_runs();
        self.write_batches().await
    }

    /// Like [`Nesting::write_postponed`], but later runs of the same statements are still postponed.
    pub(super) async fn write_batches(&self) -> Result<()> {
        let batches = self.postponed.lock().take_batches();
        if batches.is_empty() { Ok(()) } else { self.write_all(batches).await }
    }

    fn write_all(&self, batches: Vec<Batch>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let last_sequence = self.postponed.lock().last_sequence.take();
            self.prepare(true, &|_| false).await.map_err(Error::after_effects)?;
            self.count_write();
            for batch in batches {
                let written = batch.writer.write(batch.rows, last_sequence).await;
                written.inspect_err(|error| self.postponed.lock().failure = Some(error.clone()))?;
            }
            Ok(())
        })
    }
}

impl RowPlan {
    /// Returns true for an INSERT that does nothing but write its rows.
    pub(crate) fn only_inserts(&self) -> bool {
        self.algebra.command == Command::Insert
            && self.algebra.output.is_none()
            && self.sources.scans == 0
            && self.writing.updates_on_conflict.is_none()
            && !(self.has_effects || self.writing.is_in_with || self.may_call_routines())
    }
}

/// Runs a statement of a volatile routine, if it inserts one row whose write can wait. Returns false if the
/// caller must run it instead. `context` returns the lines for an error's CONTEXT.
///
/// The routine must have an [`InsertScope`], and must not be in a block with exception handlers.
///
/// # Errors
/// Those of writing earlier rows.
pub fn postpone_insert<'a>(
    plan: AuthorizedPlan<'a>,
    cx: &'a RunContext,
    parameters: &'a [Datum],
    context: &'a (dyn Fn() -> Vec<String> + Sync),
) -> BoxFuture<'a, Result<bool>> {
    let plan = plan.as_arc();
    Box::pin(async move {
        let Some(Shortcut::PostponedInsert(modify, values)) = route::shortcut(plan, cx.disabled_routes) else {
            return Ok(false);
        };
        let nesting = &*cx.nesting;
        let identities = nesting.postponed.lock().count_run(plan, || analyze(plan, modify, values, nesting));
        let Some(identities) = identities else { return Ok(false) };
        if nesting.frames.lock().iter().any(|frame| frame.has_changes(&|table| plan.observes(table))) {
            return Ok(false);
        }
        // The ordinary run reports an error with the row's identity values.
        let Some(row) = compute_row(plan, modify, cx, parameters).await? else { return Ok(false) };
        if let Some(check) = size_check::count_nested(plan, cx, 1) {
            check.await?;
        }
        let must_write = nesting.postponed.lock().must_write_before(plan);
        if must_write {
            nesting.write_batches().await?;
        }
        let bytes = row_bytes(&row);
        let mut postponed = nesting.postponed.lock();
        if let Some(last) = identities.last() {
            postponed.last_sequence = Some(last.sequence.id);
        }
        postponed.add(plan, row, bytes, || {
            Box::new(Writer { plan: plan.clone(), cx: cx.clone(), identities, context: context() })
        });
        RouteKind::PostponedInsert.count();
        Ok(true)
    })
}

/// Returns the identity columns of an INSERT, or `None` if writing its rows together could have another outcome.
fn analyze(plan: &RowPlan, modify: &Modify, values: &[Expr], nesting: &Nesting) -> Option<Arc<[Identity]>> {
    let Ok(Source::Table(table)) = plan.source(&modify.table) else { return None };
    let is_plain = schema::is_embedded(&plan.catalog, table)
        && table.leaderless().is_none()
        && !plan.catalog.topics().contains_key(&table.id)
        && table.foreign_keys.iter().all(|key| key.parent != table.id);
    let is_in_use = nesting.frames.lock().iter().any(|frame| frame.tables().contains(&table.id));
    // Only the planner can prepare a subquery.
    if !is_plain || is_in_use || plan.any_expr(|expr| matches!(expr.kind, ExprKind::Subquery(_))) {
        return None;
    }
    let stored = plan.find_table(&modify.table)?;
    let mut identities = Vec::new();
    for (index, value) in values.iter().enumerate() {
        if !value.any(&mut |expr| matches!(expr.kind, ExprKind::NextIdentity(_))) {
            continue;
        }
        let sequence = plan.catalog.sequences().get(&sequence_of(value)?)?;
        let is_integer = matches!(stored.column(index).ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8);
        // A block of values cannot wrap around.
        if sequence.cycle || is_checked(modify, index) || !is_integer {
            return None;
        }
        identities.push(Identity { position: stored.visible[index], sequence: sequence.clone() });
    }
    Some(identities.into())
}

/// Returns the sequence of an identity value, which may be cast to the type of its column.
fn sequence_of(value: &Expr) -> Option<RelationId> {
    let uncast = match &value.kind {
        ExprKind::Call(call) if call.arguments.len() == 1 => &call.arguments[0],
        _ => value,
    };
    if let ExprKind::NextIdentity(sequence) = uncast.kind { Some(RelationId(sequence)) } else { None }
}

/// Returns true if a generated column, a constraint or a policy reads the column with this index.
fn is_checked(modify: &Modify, index: usize) -> bool {
    let reads = |expr: &Expr| expr.reads(|column| column == modify.new_row[index]);
    modify.generated.iter().any(|(_, expr)| reads(expr))
        || modify.checks.iter().any(|(_, expr)| reads(expr))
        || modify.row_checks.iter().any(|check| reads(&check.condition))
}

fn stored_integer(value: i64, ty: &SqlType) -> Result<Value> {
    let out_of_range = |name: &str| Error::new(ErrorKind::NumericOutOfRange, format!("{name} out of range"));
    match ty {
        SqlType::Int2 => i16::try_from(value).map(Value::Int2).map_err(|_| out_of_range("smallint")),
        SqlType::Int4 => i32::try_from(value).map(Value::Int4).map_err(|_| out_of_range("integer")),
        SqlType::Int8 => Ok(Value::Int8(value)),
        _ => Err(Error::internal("an identity column has no integer type")),
    }
}

/// Computes and checks a row, with placeholders in its identity columns. Returns `None` if that fails.
async fn compute_row(plan: &RowPlan, modify: &Modify, cx: &RunContext, parameters: &[Datum]) -> Result<Option<Row>> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut backend = TransactionBackend::for_postponed_row(plan, cx);
    let applied = Evaluator::new(&plan.algebra, parameters, &mut backend, &environment).apply(modify).await;
    match applied {
        Ok(_) => Ok(backend.take_inserted_row()),
        Err(error) if error.is_caused_by_statement() => Ok(None),
        Err(error) => Err(error),
    }
}

struct Writer {
    plan: Arc<RowPlan>,
    cx: RunContext,
    identities: Arc<[Identity]>,
    context: Vec<String>,
}

impl Writer {
    async fn insert(&self, mut rows: Vec<Row>, last_sequence: Option<RelationId>) -> Result<()> {
        let session = &self.cx.session;
        let table = self.plan.targets.first().ok_or_else(|| Error::internal("an INSERT has no target"))?;
        for Identity { position, sequence } in self.identities.iter() {
            let mut next = session.draw_values(sequence.id, rows.len() as u32).await?;
            let mut last = next;
            for row in &mut rows {
                row[*position] = stored_integer(next, &table.columns[*position].ty)?;
                last = next;
                next = next.saturating_add(sequence.increment);
            }
            if last_sequence == Some(sequence.id) {
                session.record_sequence_value(sequence.id, last);
            } else {
                session.record_earlier_sequence_value(sequence.id, last);
            }
        }
        let changes = TableChanges::inserting(table, rows);
        flush::write(vec![changes], &self.plan, &self.cx, None).await
    }
}

#[dyn_async]
impl BatchWriter for Writer {
    async fn write(&self, rows: Vec<Row>, last_sequence: Option<RelationId>) -> Result<()> {
        self.insert(rows, last_sequence).await.map_err(|error| {
            let error = self.plan.redact(error, &*self.cx.txn).after_effects();
            self.context.iter().fold(error, |error, line| error.within(line.as_str()))
        })
    }
}
