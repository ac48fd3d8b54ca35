//! Binds and runs one SQL statement of a routine.
//!
//! Invariant: a cached plan is used only for the catalog, the identity and the variable types that it was bound with.

use super::convert::Typed;
use super::frame::Frame;
use super::read_only::ReadOnlyGuard;
use super::{Caller, invoke, run_block};
use crate::commands::utility;
use crate::ddl;
use crate::settings::{AuditLevel, Settings, modes};
use crate::statement::audit::{AuditedStatement, StatementSource};
use crate::statement::execute;
use crate::statement::routines::{CachedPlan, PlanSlot};
use atoll_model::{Error, ErrorKind, Result, Value, effort};
use atoll_ports::session::Execution;
use atoll_ports::site::Isolation;
use atoll_query::access::{SessionAccess, check_reads_setting};
use atoll_query::row::{self, AuthorizedPlan, BindOptions, NestedResult, RowPlan, RowSpool, RowTracker};
use atoll_sql::algebra::{Routine, RoutineCall, RowIds, VariableUse};
use atoll_sql::bind::{Variables, procedural};
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::Assignment;
use atoll_sql::syntax::plpgsql::{Program, Scope, VariableConflict};
use atoll_sql::syntax::tree::{Dml, Execute, Expr, ObjectKind, Setting, Statement};
use atoll_sql::types::{Collation, Datum, Field, RowType, Type};
use futures::future::BoxFuture;
use std::sync::Arc;

/// Maximum number of times that a statement is bound again after concurrent DDL.
const MAX_ATTEMPTS: u32 = 10;

/// How a statement names its variables.
#[derive(Clone, Copy)]
pub(super) enum Names<'a> {
    Program(&'a Program, Scope),
    /// The parameters of an SQL routine, and true if its body is a stored definition.
    Parameters(&'a Routine, bool),
    /// The values after USING.
    Numbers,
}

/// A statement with its variables.
pub(super) struct Source<'a> {
    pub statement: &'a Statement,
    pub text: &'a str,
    /// The part of a variable that the statement's value replaces.
    pub part: Option<&'a Expr>,
    pub slot: &'a PlanSlot,
    pub names: Names<'a>,
    pub values: &'a [Typed],
    pub collations: &'a [Option<Collation>],
    /// The table rows to track, if the statement is the query of a cursor.
    pub row_ids: RowIds,
}

impl Variables for Source<'_> {
    fn find(&self, label: Option<&str>, name: &str) -> Option<(usize, Type)> {
        let index = match self.names {
            Names::Program(program, scope) => program.namespace.variable(scope, label, name)?,
            Names::Parameters(routine, _) => routine.find(label, name)?.0,
            Names::Numbers => name.strip_prefix('$')?.parse::<usize>().ok()?.checked_sub(1)?,
        };
        Some((index, self.values.get(index)?.ty.clone()))
    }

    fn collations(&self) -> &[Option<Collation>] {
        self.collations
    }

    fn conflict(&self) -> VariableConflict {
        if let Names::Program(program, _) = self.names { program.conflict } else { VariableConflict::UseColumn }
    }
}

/// The result of a statement.
#[derive(Default)]
pub(super) struct Output {
    /// `None` if the statement returns no rows.
    pub columns: Option<Arc<RowType>>,
    pub rows: RowSpool,
    /// The number of rows that were returned or changed.
    pub count: u64,
    /// The procedure that CALL has run.
    pub procedure: Option<Arc<RoutineCall>>,
    /// Follows the table rows behind `rows`.
    pub tracker: Option<Arc<RowTracker>>,
}

impl Output {
    fn lines(name: &str, lines: impl IntoIterator<Item = String>) -> Output {
        let columns = Some(Arc::new(RowType::new(vec![Field { name: name.into(), ty: TypeId::TEXT.into() }])));
        let rows: Vec<_> = lines.into_iter().map(|line| vec![line.into()]).collect();
        Output { columns, count: rows.len() as u64, rows: RowSpool::of(rows), ..Output::default() }
    }
}

/// Runs a statement. A query may stop after `max_rows` rows.
pub(super) async fn run(frame: &mut Frame<'_>, source: &Source<'_>, max_rows: Option<usize>) -> Result<Output> {
    frame.apply_pending_settings();
    frame.note_wait();
    let written = StatementSource::new(source.statement, source.text, AuditLevel::Routine);
    let audited = AuditedStatement::begin_nested(&frame.cx.view, written)?;
    let result = run_audited(frame, source, max_rows).await;
    AuditedStatement::finish_nested(audited, &frame.cx.view, written, result, |output| Some(output.count))
}

/// The part of [`run`] that the statement's audit record covers.
async fn run_audited(frame: &mut Frame<'_>, source: &Source<'_>, max_rows: Option<usize>) -> Result<Output> {
    if !matches!(source.statement, Statement::Dml(_)) {
        if let Some(execute) = execute::find(source.statement) {
            return run_prepared(frame, source, execute, max_rows).await;
        }
        let other: BoxFuture<'_, _> = Box::pin(run_utility(frame, source));
        return other.await;
    }
    let mut attempts = 0;
    loop {
        let cached = cached_plan(frame, source)?;
        let (plan, parameters) = prepare(frame, source, &cached.plan)?;
        if !frame.is_volatile && (plan.writes() || plan.locks_rows) {
            let command = format!("{:?}", plan.algebra.command).to_uppercase();
            return Err(non_volatile(if plan.writes() { &command } else { "SELECT FOR UPDATE" }));
        }
        if let Some(table) = plan.table_without_versions(&*frame.cx.txn) {
            if frame.is_volatile {
                Box::pin(frame.run.nesting.begin_utility(&frame.run)).await?;
            }
            Box::pin(crate::commands::row_versions::add_in_routine(&frame.cx, &table, frame.is_volatile)).await?;
            continue;
        }
        let result = frame.run_plan(plan, &parameters, max_rows).await;
        let can_restart = || frame.is_volatile && frame.cx.txn.options().isolation == Isolation::ReadCommitted;
        match result {
            Ok(NestedResult { count, mut rows }) => {
                let tracker = frame.run.track_rows(&plan, &mut rows)?;
                return Ok(Output { columns: cached.columns.clone(), rows, count, procedure: None, tracker });
            }
            Err(error) if error.is_before_any_effect() && attempts < MAX_ATTEMPTS && can_restart() => attempts += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Runs an INSERT of one row if [its write can wait](row::postpone_insert). Returns false if [`run`] must run it.
/// `context` returns the lines for an error's CONTEXT. The frame must have applied its pending settings.
pub(super) async fn try_postpone(
    frame: &Frame<'_>,
    source: &Source<'_>,
    context: &(dyn Fn() -> Vec<String> + Sync),
) -> Result<bool> {
    let is_insert = matches!(source.statement, Statement::Dml(Dml::Insert(insert)) if insert.returning.is_empty());
    if !is_insert || !frame.is_volatile || !frame.may_postpone_inserts || frame.cx.settings().has_become_read_only() {
        return Ok(false);
    }
    // An audit record needs the outcome of the write.
    if frame.cx.settings().audit().watches_tables(AuditLevel::Routine) {
        return Ok(false);
    }
    // `run` reports these errors, and records a denial.
    let Ok(cached) = cached_plan(frame, source) else { return Ok(false) };
    let Ok((plan, parameters)) = prepare(frame, source, &cached.plan) else { return Ok(false) };
    row::postpone_insert(plan, &frame.run, &parameters, context).await
}

/// Runs a statement that is, or contains, the EXECUTE of a prepared statement of the session.
fn run_prepared<'a>(
    frame: &'a mut Frame<'_>,
    outer: &'a Source<'_>,
    execute: &'a Execute,
    max_rows: Option<usize>,
) -> BoxFuture<'a, Result<Output>> {
    Box::pin(async move {
        frame.cx.txn.require_own_node()?;
        let prepared = frame.cx.view.session.statements.lock().source(&execute.name)?;
        execute::check(execute, &prepared.statement, prepared.parameters.len())?;
        let plan = Arc::new(bind_arguments(frame, outer, execute, &prepared.parameters)?);
        let (plan, variables) = prepare(frame, outer, &plan)?;
        let arguments = frame.run_plan(plan, &variables, None).await?.into_first_row()?;
        let values: Vec<Typed> = arguments
            .into_iter()
            .zip(&prepared.parameters)
            .map(|(value, ty)| Typed { value, ty: ty.clone() })
            .collect();
        let statement = execute::substitute(outer.statement.clone(), &prepared.statement)?;
        let slot = PlanSlot::default();
        let source = Source {
            statement: &statement,
            text: &prepared.text,
            part: None,
            slot: &slot,
            names: Names::Numbers,
            values: &values,
            collations: &[],
            row_ids: RowIds::None,
        };
        run(frame, &source, max_rows).await
    })
}

fn bind_arguments(frame: &Frame<'_>, outer: &Source<'_>, execute: &Execute, types: &[Type]) -> Result<RowPlan> {
    let options = BindOptions { variables: Some(outer), ..BindOptions::default() };
    RowPlan::arguments(&execute.arguments, types, &frame.cx.definitions(), frame.cx.identity(), options)
}

/// Like [`run`] for a query of one expression that does not wait, which reads the variables in place. Returns `None`
/// for other statements. `id` is the number of the expression in its program.
#[inline]
pub(super) fn try_evaluate(frame: &mut Frame<'_>, id: usize, source: &Source<'_>) -> Result<Option<Typed>> {
    frame.revalidate();
    if !frame.valid_plans.expression(id).is_some_and(|cached| has_types_of(&cached.plan, source.values)) {
        if !matches!(source.statement, Statement::Dml(Dml::Query(_))) {
            return Ok(None);
        }
        let cached = cached_plan(frame, source)?;
        frame.valid_plans.add_expression(id, cached);
    }
    let Some((plan, ty)) = single_column(frame, id) else { return Ok(None) };
    Ok(evaluate(frame, plan, source.values).transpose()?.map(|value| Typed::new(value, ty.clone())))
}

/// Like [`try_evaluate`], but also returns `None` unless the expression already has a valid plan whose type is `ty`.
#[inline]
pub(super) fn try_evaluate_as(frame: &mut Frame<'_>, id: usize, values: &[Typed], ty: &Type) -> Option<Result<Datum>> {
    frame.revalidate();
    evaluate(frame, plan_of_type(frame, id, values, ty)?, values)
}

/// Like [`try_evaluate_as`], for the new value of the variable at index `target`.
pub(super) fn try_assignment(
    frame: &mut Frame<'_>,
    id: usize,
    values: &[Typed],
    ty: &Type,
    target: usize,
) -> Option<Result<Assignment>> {
    frame.revalidate();
    let plan = plan_of_type(frame, id, values, ty)?;
    effort::add_steps(1);
    let variables = plan.as_arc().algebra.variables.as_slice();
    let evaluator = frame.valid_plans.evaluator(&plan, &frame.run);
    evaluator.assignment(plan, target, &|index| value_of(&variables[index], values))
}

/// Returns the plan of an expression, if it is valid and has type `ty`.
#[inline]
fn plan_of_type<'f>(frame: &'f Frame<'_>, id: usize, values: &[Typed], ty: &Type) -> Option<AuthorizedPlan<'f>> {
    let (plan, actual) = single_column(frame, id)?;
    (actual == ty && has_types_of(&plan, values)).then_some(plan)
}

/// Returns the plan of an expression if it has one column and uses no table, with the type of that column.
#[inline]
fn single_column<'f>(frame: &'f Frame<'_>, id: usize) -> Option<(AuthorizedPlan<'f>, &'f Type)> {
    let cached = frame.valid_plans.expression(id)?;
    let [column] = cached.columns.as_ref()?.fields.as_slice() else { return None };
    // `run` checks such a plan, and reports an error.
    if !cached.plan.accesses().is_empty() {
        return None;
    }
    Some((frame.cx.authorize(&cached.plan).ok()?, &column.ty))
}

#[inline]
fn evaluate(frame: &Frame<'_>, plan: AuthorizedPlan<'_>, values: &[Typed]) -> Option<Result<Datum>> {
    effort::add_steps(1);
    let variables = plan.as_arc().algebra.variables.as_slice();
    frame.valid_plans.evaluate(plan, &frame.run, &|index| value_of(&variables[index], values))
}

/// Returns true if the variables that a plan reads still have the types with which it was bound.
#[inline]
fn has_types_of(plan: &RowPlan, values: &[Typed]) -> bool {
    plan.algebra.variables.iter().all(|variable| values[variable.index].ty == variable.ty)
}

#[inline]
fn value_of<'v>(variable: &VariableUse, values: &'v [Typed]) -> &'v Datum {
    let whole = &values[variable.index];
    variable.field.map_or(&whole.value, |index| whole.field_value(index))
}

fn non_volatile(command: &str) -> Error {
    Error::unsupported(format!("{command} is not allowed in a non-volatile function"))
}

fn top_level_only(command: &str) -> Error {
    Error::new(ErrorKind::ActiveTransaction, format!("{command} cannot be executed from a function"))
}

/// Authorizes a statement's plan, and returns it with the values of its parameters.
fn prepare<'p>(
    frame: &Frame<'_>,
    source: &Source<'_>,
    plan: &'p Arc<RowPlan>,
) -> Result<(AuthorizedPlan<'p>, Vec<Datum>)> {
    let plan = frame.cx.authorize(plan)?;
    let parameters = plan.algebra.variables.iter().map(|variable| value_of(variable, source.values).clone()).collect();
    Ok((plan, parameters))
}

/// Returns the plan of a statement, which it binds unless the last one is still valid.
pub(super) fn cached_plan(frame: &Frame<'_>, source: &Source<'_>) -> Result<Arc<CachedPlan>> {
    let cx = &frame.cx;
    let is_valid =
        |plan: &RowPlan| plan.is_valid_for(&cx.catalog(), cx.identity()) && has_types_of(plan, source.values);
    let mut slot = source.slot.lock();
    Ok(match &*slot {
        Some(cached) if is_valid(&cached.plan) => cached.clone(),
        _ => slot.insert(Arc::new(CachedPlan::new(bind(frame, source)?))).clone(),
    })
}

fn bind(frame: &Frame<'_>, source: &Source<'_>) -> Result<RowPlan> {
    let transition_tables = frame.run.transition_tables.as_slice();
    let row_ids = if matches!(source.statement, Statement::Dml(Dml::Query(_))) { source.row_ids } else { RowIds::None };
    let options = BindOptions {
        variables: Some(source),
        transition_tables,
        row_ids,
        inlines_functions: matches!(source.statement, Statement::Dml(_)) && row_ids != RowIds::LockedOrScanned,
        ..BindOptions::default()
    };
    let dml = utility::dml_of(source.statement)?;
    RowPlan::new(&frame.cx.definitions(), frame.cx.identity(), options, &|context, _| {
        context.schema.use_stored_path(matches!(source.names, Names::Parameters(_, true)));
        match (source.statement, dml.as_deref(), source.part) {
            (_, Some(Dml::Query(value)), Some(part)) => procedural::part_assignment(context, part, value),
            (_, Some(dml), _) => context.statement(dml, &[]),
            (Statement::Call(call), ..) => procedural::procedure_call(context, call, &[]),
            _ => Err(Error::internal("the statement has no plan")),
        }
    })
}

/// Runs a procedure with the arguments that `plan` computes.
pub(super) async fn call(frame: &mut Frame<'_>, plan: AuthorizedPlan<'_>, parameters: &[Datum]) -> Result<Output> {
    let procedure = plan.algebra.procedure.clone().ok_or_else(|| Error::internal("CALL has no procedure"))?;
    let arguments = frame.run_plan(plan, parameters, None).await?.into_first_row()?;
    let caller = frame.control.map_or(Caller::Statement, Caller::NonAtomic);
    let result = invoke(frame.cx.clone(), &procedure.routine, arguments, caller).await?;
    frame.follow_transaction().await?;
    let columns = procedure.routine.result.row.clone();
    let rows = match result.head().first() {
        Some(Datum::Record(record)) => vec![record.values().to_vec()],
        _ if columns.is_some() => return Err(Error::with_sqlstate("XX000", "procedure returned null record")),
        _ => Vec::new(),
    };
    Ok(Output { columns, rows: RowSpool::of(rows), count: 0, procedure: Some(procedure), tracker: None })
}

async fn run_utility(frame: &mut Frame<'_>, source: &Source<'_>) -> Result<Output> {
    use Statement as S;
    let statement = source.statement;
    let cx = frame.cx.clone();
    frame.run.nesting.write_postponed().await?;
    if !matches!(statement, S::Call(_) | S::Do { .. } | S::Notify { .. }) {
        cx.txn.require_own_node()?;
    }
    cx.check_roles()?;
    let command = || statement.to_string().split(' ').next().unwrap_or_default().to_owned();
    match statement {
        _ if !frame.is_volatile => return Err(non_volatile(&command())),
        S::Call(_) => {
            let cached = cached_plan(frame, source)?;
            let (plan, parameters) = prepare(frame, source, &cached.plan)?;
            return call(frame, plan, &parameters).await;
        }
        S::Do { language, code } => {
            run_block(&cx, language.as_deref(), code, frame.control).await?;
            frame.follow_transaction().await?;
        }
        S::Set { setting: Setting::Transaction(list), .. } => {
            for mode in list {
                let unsupported = || Error::unsupported("AS OF SYSTEM TIME cannot be set in a routine");
                let (name, value) = modes::setting_of(mode).ok_or_else(unsupported)?;
                cx.view.set_setting(name, Some(value), true)?;
            }
        }
        S::Set { local, setting } => {
            let (name, value) = ddl::routine::setting_value(setting, Some(&*cx.view))?;
            cx.view.set_setting(name, value.as_deref(), *local)?;
        }
        S::Reset(Some(name)) => drop(cx.view.set_setting(name, None, false)?),
        S::Show(Some(name)) => {
            check_reads_setting(cx.authorization().current(), &cx.identity().current_user, name)?;
            return cx
                .settings()
                .get(name)
                .map(|_| Output::lines(&Settings::display_name(name), cx.view.setting(name)));
        }
        S::CloseCursor(Some(name)) => cx.view.session.cursors.lock().close(name)?,
        S::Analyze(arguments) => {
            let shared = &cx.shared;
            let session = &cx.view.session;
            let identity = cx.identity();
            let settings = cx.settings();
            let catalog = cx.txn.catalog();
            let analyzer = crate::commands::analyze::Analyzer { shared, session, settings, identity, catalog };
            Box::pin(analyzer.analyze(arguments)).await?;
        }
        // Every commit is already durable.
        S::Checkpoint => {}
        S::Vacuum(_) | S::Discard(_) | S::ClusterOperation(_) => return Err(top_level_only(&command())),
        S::CreateDatabase { .. } => return Err(top_level_only("CREATE DATABASE")),
        S::Drop(drop) if drop.kind == ObjectKind::Database => return Err(top_level_only("DROP DATABASE")),
        S::Transaction(_)
        | S::Copy(_)
        | S::Reset(None)
        | S::Show(None)
        | S::ShowCreate(_)
        | S::Prepare(_)
        | S::Deallocate(_)
        | S::DeclareCursor(_)
        | S::Fetch { .. }
        | S::Move { .. }
        | S::CloseCursor(None) => {
            return Err(Error::unsupported(format!("the SQL statement {} is not supported in a routine", command())));
        }
        _ => return run_command(frame, source).await,
    }
    Ok(Output::default())
}

/// Runs DDL, or another statement that a client would run in the same way.
async fn run_command(frame: &Frame<'_>, source: &Source<'_>) -> Result<Output> {
    frame.run.nesting.begin_utility(&frame.run).await?;
    let is_restricted = frame.cx.settings().has_become_read_only();
    let _read_only = if is_restricted { ReadOnlyGuard::enter(&frame.run).await? } else { None };
    let cached = utility::dml_of(source.statement)?.map(|_| cached_plan(frame, source)).transpose()?;
    let (plan, parameters) = cached.as_ref().map(|cached| prepare(frame, source, &cached.plan)).transpose()?.unzip();
    Ok(match utility::run(&frame.cx, source.statement, source.text, plan, parameters.unwrap_or_default()).await? {
        Execution::Rows { rows, .. } => {
            let line = |value| if let Value::Text(line) = value { Some(line) } else { None };
            Output::lines("QUERY PLAN", rows.into_iter().flatten().filter_map(line))
        }
        Execution::Done { rows: Some(count), .. } => Output { count, ..Output::default() },
        _ => Output::default(),
    })
}
