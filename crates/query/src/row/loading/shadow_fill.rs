//! Fills the [shadow columns](atoll_model::Shadows) of a table, and checks the constraints on their values.
//!
//! Invariant: only the latest version of a row is written, under its lock.

use crate::datums;
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::execution::backend::TransactionBackend;
use crate::row::execution::computed::Computer;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::tables::index_keys::columns_of;
use crate::rows;
use crate::schema::{CatalogSchema, DEFINITION_SETTINGS, Definitions};
use atoll_model::{
    Cause, ColumnMask, Error, ErrorKind, NewSequence, Result, Row, Shadows, SqlType, Table, Value, probes,
};
use atoll_ports::cluster::{FragmentRef, TableLock, WriteMode};
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use atoll_sql::algebra;
use atoll_sql::bind::{Context, RowUsage, row_expression, row_value};
use atoll_sql::eval::Evaluator;
use atoll_sql::syntax::tree::Expr;
use atoll_sql::types::Datum;
use futures::TryStreamExt as _;
use std::ops::Bound;
use std::sync::Arc;

/// The number of rows that are locked and computed together.
const BATCH_ROWS: usize = 256;

type Key = Vec<Value>;

/// What a schema change computes from each row, and requires of the result.
#[derive(Debug, Default, PartialEq)]
pub struct ShadowRules {
    /// One for each of [`Shadows::columns`].
    pub values: Vec<ShadowValue>,
    /// The CHECK constraints that read shadow columns.
    pub checks: Vec<ShadowCheck>,
    /// The converted columns for which [`FilledRows::has_changed_value`] is computed. They must be inputs.
    pub compared: Vec<String>,
}

impl ShadowRules {
    /// Returns true if each shadow column stays NULL, which the rules accept in any row.
    pub fn leave_nulls(&self) -> bool {
        let stays_null =
            |rule: &ShadowValue| matches!(rule.source, ShadowSource::Constant(Value::Null)) && !rule.not_null;
        self.checks.is_empty() && self.values.iter().all(stays_null)
    }
}

/// The rule for one shadow column.
#[derive(Debug, PartialEq)]
pub struct ShadowValue {
    /// The origin of the values.
    pub source: ShadowSource,
    /// True if the role of the statement computes the values, instead of the table's owner.
    pub runs_as_caller: bool,
    /// True if NULL is an error.
    pub not_null: bool,
}

/// The origin of the values of a shadow column. An expression reads the visible columns.
#[derive(Debug, PartialEq)]
pub enum ShadowSource {
    /// An expression of the statement.
    Written(Expr),
    /// A default or a generation expression.
    Stored(Expr),
    /// The same value for all rows.
    Constant(Value),
    /// The values of a sequence that does not exist yet.
    Sequence(NewSequence),
    /// New hidden keys, for a table that loses its primary key.
    RowId,
}

/// A CHECK constraint.
#[derive(Debug, PartialEq)]
pub struct ShadowCheck {
    /// The constraint's name.
    pub name: String,
    /// The table or partition that an error names.
    pub relation: String,
    /// The condition, in which the shadow columns have their final names.
    pub condition: Expr,
}

/// The last value that each [sequence](ShadowSource::Sequence) has produced, by the number of its column.
pub type DrawnValues = Vec<Option<i64>>;

/// Locked rows with their new values, which have yet to be written.
#[derive(Default)]
pub struct FilledRows {
    old: Vec<Row>,
    new: Vec<Row>,
    /// The size of the new rows.
    pub bytes: usize,
    /// The keys of the rows that other transactions have locked.
    pub skipped: Vec<Key>,
    /// True if a new value in one of the [compared columns](ShadowRules::compared) may differ from the old one.
    pub has_changed_value: bool,
}

/// A definition of the table, with a plan whose catalog has it.
struct Version {
    table: Arc<Table>,
    plan: Arc<RowPlan>,
    bound: Arc<algebra::Table>,
}

impl Version {
    fn new(plan: Arc<RowPlan>, table: &Table) -> Result<Version> {
        let missing = || Error::internal(format!("table \"{}\" is not in the catalog", table.name));
        let bound = plan.definitions.relation(&table.name)?.ok_or_else(missing)?;
        let table = plan.definitions.catalog().tables().get(&table.id).cloned().ok_or_else(missing)?;
        Ok(Version { table, plan, bound })
    }

    /// Evaluates an expression over the visible columns of each row.
    async fn evaluate(&self, cx: &RunContext, expr: &algebra::Expr, rows: &[Row]) -> Result<Vec<Datum>> {
        let environment = StatementEnvironment::new(&self.plan, cx);
        let mut backend = TransactionBackend::new(&self.plan, cx, false);
        let evaluator = Evaluator::of_table(self.bound.columns.len(), &mut backend, &environment);
        let values = self.evaluate_with(evaluator, cx, expr, rows).await;
        backend.abandon();
        values
    }

    async fn evaluate_with<'e>(
        &self,
        mut evaluator: Evaluator<'e>,
        cx: &RunContext,
        expr: &'e algebra::Expr,
        rows: &[Row],
    ) -> Result<Vec<Datum>> {
        let visible = datums::visible_positions(&self.table);
        let read = columns_of([expr]);
        let mut values = Vec::with_capacity(rows.len());
        for row in rows {
            cx.interrupt.check()?;
            // Higher numbers belong to the expression itself.
            for index in read.range(..visible.len()) {
                let position = visible[*index];
                let ty = &self.bound.columns[*index].ty;
                let value = datums::from_column(row[position].clone(), &self.table.columns[position], ty)?;
                evaluator.set(algebra::ColumnId(*index as u32), value);
            }
            values.push(evaluator.evaluate(expr).await?);
        }
        Ok(values)
    }
}

/// One transaction's part in the backfill of shadow columns.
pub struct ShadowFill<'a> {
    caller: RunContext,
    owner: RunContext,
    rules: &'a ShadowRules,
    shadows: Shadows,
    current: Version,
    /// The version in which the shadow columns are visible.
    future: Version,
    /// The bound expression of each shadow column that has one.
    values: Vec<Option<algebra::Expr>>,
    checks: Vec<algebra::Expr>,
}

impl<'a> ShadowFill<'a> {
    /// Binds the rules, with the definitions and the search path of an [empty plan](RowPlan::empty).
    ///
    /// # Errors
    /// Those of the binder.
    pub fn new(
        caller: RunContext,
        owner: RunContext,
        plan: AuthorizedPlan<'_>,
        table: &Table,
        rules: &'a ShadowRules,
    ) -> Result<Self> {
        let current = Version::new(plan.as_arc().clone(), table)?;
        let shadows = table.shadows.as_deref().filter(|own| own.columns.len() == rules.values.len()).cloned();
        let shadows = shadows.ok_or_else(|| Error::internal("the shadow columns do not match their rules"))?;
        let RowPlan { definitions, identity, settings, .. } = &*current.plan;
        let later = Arc::new(Definitions::new(Arc::new(definitions.catalog().with_visible_shadows(table.id))));
        let future = Version::new(RowPlan::empty(&later, identity)?, table)?;
        let mut values = Vec::with_capacity(rules.values.len());
        for (rule, (_, name)) in rules.values.iter().zip(&shadows.columns) {
            let (schema, syntax) = match &rule.source {
                ShadowSource::Written(syntax) => (CatalogSchema::new(definitions, identity), syntax),
                ShadowSource::Stored(syntax) => (CatalogSchema::stored(definitions, identity.database), syntax),
                ShadowSource::Constant(_) | ShadowSource::Sequence(_) | ShadowSource::RowId => {
                    values.push(None);
                    continue;
                }
            };
            let index = future.bound.column_index(name).ok_or_else(|| Error::internal("a shadow column is hidden"))?;
            let context = Context { schema: &schema, settings, text: "" };
            let value = row_value(context, &current.bound, syntax, &future.bound.columns[index]);
            values.push(Some(value.map_err(Error::without_position)?));
        }
        let mut checks = Vec::with_capacity(rules.checks.len());
        for check in &rules.checks {
            let schema = CatalogSchema::stored(&later, identity.database);
            let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
            let bound = row_expression(context, &future.bound, &check.condition, RowUsage::IndexPredicate);
            checks.push(bound.map_err(Error::without_position)?.0);
        }
        let caller = RunContext { owner_session: Some(owner.session.clone()), ..caller };
        Ok(ShadowFill { caller, owner, rules, shadows, current, future, values, checks })
    }

    /// Returns the number of keys that [`ShadowFill::fill`] should get.
    pub fn batch_rows() -> usize {
        probes::threshold("shadow columns: rows of a batch", 1, BATCH_ROWS)
    }

    /// Locks the table like a writer, and returns up to `limit` keys of a fragment that follow `after`.
    ///
    /// # Errors
    /// 40001 if the table's definition has changed, and those of a scan.
    pub async fn next_keys(
        &self,
        position: usize,
        only_outdated: bool,
        after: Option<Key>,
        limit: usize,
    ) -> Result<Vec<Key>> {
        let table = &self.current.table;
        self.caller.txn.lock_table(table, TableLock::Write).await?;
        let range = if only_outdated {
            let all = KeyRange::prefix(vec![Value::Bool(true)]);
            let lower = after.map_or(all.lower, |key| Bound::Excluded([vec![Value::Bool(true)], key].concat()));
            KeyRange { lower, upper: all.upper }
        } else {
            KeyRange { lower: after.map_or(Bound::Unbounded, Bound::Excluded), upper: Bound::Unbounded }
        };
        let columns = table.key_positions();
        let types: Vec<SqlType> = columns.iter().map(|position| table.columns[*position].ty.clone()).collect();
        let index = only_outdated.then_some(self.shadows.outdated_index);
        let request = ScanRequest { columns, index, range, reverse: false, limit: Some(limit), batch_size: limit };
        let mut batches = self.caller.txn.scan(&self.fragment(position), request)?.1;
        let mut keys = Vec::new();
        while let Some(batch) = batches.try_next().await? {
            keys.extend(rows::from_batch(&batch, &types)?);
        }
        Ok(keys)
    }

    /// Locks rows of a fragment, and adds them to `filled`.
    ///
    /// # Errors
    /// Those of the expressions and the constraints, and 40001 if the table's definition has changed.
    pub async fn fill(
        &self,
        position: usize,
        keys: &[Key],
        wait: LockWait,
        drawn: &mut DrawnValues,
        filled: &mut FilledRows,
    ) -> Result<()> {
        let table = &self.current.table;
        let txn = &self.caller.txn;
        let needed = ColumnMask::of(self.shadows.inputs.iter().filter_map(|id| table.position(*id)));
        let locks = txn.lock(&self.fragment(position), keys, self.lock_mode(), wait, needed).await?;
        let mut old = Vec::with_capacity(keys.len());
        for (key, lock) in keys.iter().zip(locks) {
            if lock.locked { old.extend(lock.row) } else { filled.skipped.push(key.clone()) }
        }
        if old.is_empty() {
            return Ok(());
        }
        // The parent of a co-located row can be as new as the row.
        txn.begin_statement().await?;
        let new = self.completed(&old, drawn).await?;
        filled.bytes += new.iter().flatten().map(Value::size).sum::<usize>();
        filled.has_changed_value |= !self.rules.compared.iter().all(|name| self.keeps_values(name, &new));
        filled.old.extend(old);
        filled.new.extend(new);
        Ok(())
    }

    /// Returns true if a column equals its shadow column in each of these rows.
    fn keeps_values(&self, name: &str, rows: &[Row]) -> bool {
        let positions = self.current.table.position_of(name).zip(self.future.table.position_of(name));
        // An integer is comparable with a `numeric` only as one.
        let comparable = |value: &Value| value.as_i64().map_or_else(|| value.clone(), |n| Value::Numeric(n.into(), 0));
        positions.is_some_and(|(old, new)| rows.iter().all(|row| comparable(&row[old]).matches(&comparable(&row[new]))))
    }

    fn fragment(&self, position: usize) -> FragmentRef {
        FragmentRef { table: self.current.table.clone(), position }
    }

    /// Returns the mode that the write needs, so that it does not wait for a stronger lock.
    fn lock_mode(&self) -> LockMode {
        let changes_keys = self.future.table.indexes.iter().any(|index| index.unique && index.is_ready());
        if changes_keys { LockMode::Exclusive } else { LockMode::NoKeyExclusive }
    }

    /// Returns the rows with their shadow values, and with the hidden columns of the indexes on those.
    async fn completed(&self, old: &[Row], drawn: &mut DrawnValues) -> Result<Vec<Row>> {
        let table = &self.current.table;
        let missing = || Error::internal(format!("table \"{}\" lacks a shadow column", table.name));
        let had_writes = self.caller.txn.has_writes();
        let mut new = old.to_vec();
        drawn.resize(self.values.len(), None);
        for (number, rule) in self.rules.values.iter().enumerate() {
            let (id, name) = &self.shadows.columns[number];
            let position = table.position(*id).ok_or_else(missing)?;
            let ty = &table.columns[position].ty;
            let values = match (&self.values[number], &rule.source) {
                (Some(expr), _) => {
                    let cx = if rule.runs_as_caller { &self.caller } else { &self.owner };
                    self.current.evaluate(cx, expr, old).await?
                }
                (None, ShadowSource::Constant(value)) => {
                    for row in &mut new {
                        row[position] = value.clone();
                    }
                    if rule.not_null && value.is_null() {
                        return Err(contains_nulls_error(table, name));
                    }
                    continue;
                }
                (None, ShadowSource::Sequence(sequence)) => draw(sequence, ty, &mut drawn[number], old.len())?,
                (None, ShadowSource::RowId) => {
                    // The cast cannot overflow, because a batch is small.
                    let first = self.caller.cluster.sequences().row_ids(old.len() as u32);
                    (first..).take(old.len()).map(Datum::Int8).collect()
                }
                (None, _) => return Err(missing()),
            };
            for (row, value) in new.iter_mut().zip(&values) {
                if rule.not_null && value.is_null() {
                    return Err(contains_nulls_error(table, name));
                }
                row[position] = datums::to_stored(value, ty)?;
            }
        }
        self.check(&new).await?;
        if self.future.table.indexes.iter().any(|index| !index.hidden.is_empty()) {
            self.computer()?.fill(&self.future.table.indexes, &mut new).await?;
        }
        if !had_writes && self.caller.txn.has_writes() {
            return Err(side_effect_error(table));
        }
        let outdated = table.position(self.shadows.outdated).ok_or_else(missing)?;
        new.iter_mut().for_each(|row| row[outdated] = Value::Null);
        Ok(new)
    }

    async fn check(&self, rows: &[Row]) -> Result<()> {
        for (check, condition) in self.rules.checks.iter().zip(&self.checks) {
            if self.future.evaluate(&self.owner, condition, rows).await?.contains(&Datum::Bool(false)) {
                let ShadowCheck { name, relation, .. } = check;
                let message = format!("check constraint \"{name}\" of relation \"{relation}\" is violated by some row");
                return Err(Error::new(ErrorKind::CheckViolation, message).table(relation).constraint(name));
            }
        }
        Ok(())
    }

    fn computer(&self) -> Result<Computer<'_>> {
        Computer::new(&self.future.plan, &self.owner, &self.future.table)
    }

    /// Writes rows, and returns the keys that were skipped.
    ///
    /// # Errors
    /// A violation of a hidden index or foreign key.
    pub async fn write(&self, filled: FilledRows) -> Result<Vec<Key>> {
        let FilledRows { old, new, skipped, .. } = filled;
        if old.is_empty() {
            return Ok(skipped);
        }
        let has_computed_key = self.future.table.indexes.iter().any(|index| index.unique && !index.hidden.is_empty());
        let written = if has_computed_key { new.clone() } else { Vec::new() };
        let changes = old.into_iter().zip(new).map(|(old, new)| RowChange::Update { old, new }).collect();
        match self.caller.txn.write(&self.current.table, changes, WriteMode::IndexValues).await {
            Err(error) if has_computed_key => Err(self.computer()?.with_declared_key(error, &written).await),
            result => result.map(|()| skipped),
        }
    }
}

/// Returns the next values of a sequence, as `nextval` would.
fn draw(sequence: &NewSequence, ty: &SqlType, last: &mut Option<i64>, count: usize) -> Result<Vec<Datum>> {
    let NewSequence { name, start, increment, min, max, cycle, .. } = sequence;
    let (limit, bound, restart) = if *increment > 0 { ("maximum", max, min) } else { ("minimum", min, max) };
    let mut values = Vec::with_capacity(count);
    for _ in 0..count {
        let next = last.map_or(Some(*start), |last| last.checked_add(*increment));
        let Some(next) = next.filter(|next| (*min..=*max).contains(next)).or(cycle.then_some(*restart)) else {
            let message = format!("nextval: reached {limit} value of sequence \"{name}\" ({bound})");
            return Err(Error::new(ErrorKind::SequenceExhausted, message));
        };
        *last = Some(next);
        let value = match ty {
            SqlType::Int2 => next.try_into().ok().map(Datum::Int2),
            SqlType::Int4 => next.try_into().ok().map(Datum::Int4),
            _ => Some(Datum::Int8(next)),
        };
        values.push(value.ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range")))?);
    }
    Ok(values)
}

fn contains_nulls_error(table: &Table, column: &str) -> Error {
    let message = format!("column \"{column}\" of relation \"{}\" contains null values", table.name);
    Error::new(ErrorKind::NotNullViolation, message).table(&table.name).column(column)
}

/// The backfill commits in many transactions, so an error could not undo the writes of a routine.
fn side_effect_error(table: &Table) -> Error {
    Error::unsupported(format!(
        "cannot change table \"{}\" online with an expression that writes to tables",
        table.name
    ))
    .because(Cause::SideEffect)
}
