//! SQL statements with INTO, EXECUTE, the output arguments of CALL, and cursors.
//!
//! Invariant: the text of EXECUTE sees only the values after USING, and cannot end the transaction.

use super::interpreter::{Interpreter, null_error, within_statement};
use crate::routines::convert::Typed;
use crate::routines::statements::{self, Names, Output, Source};
use crate::statement::cursors::Cursor;
use crate::statement::routine_rows::RoutineRows;
use crate::statement::routines::{DynamicSql, PlanSlot};
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::{RowSpool, RowTracker};
use atoll_sql::algebra::{RoutineCall, RowIds};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::{Command, Direction, Fetch, IntoClause, OpenCursor, Sql, Target, VariableId};
use atoll_sql::syntax::tree::{ExprKind, Statement};
use atoll_sql::syntax::{self, Parsed};
use atoll_sql::types::RowType;
use std::sync::Arc;

type Rows = (Arc<RowType>, RowSpool, Option<Arc<RowTracker>>);

/// Runs a statement. `max_rows` applies only to a static query.
async fn run(i: &mut Interpreter<'_>, command: &Command, max_rows: Option<usize>, row_ids: RowIds) -> Result<Output> {
    let (text, parameters) = match command {
        Command::Static(sql) => return i.run_tracked(sql, max_rows, row_ids).await,
        Command::Dynamic { text, parameters } => (text, parameters),
    };
    let text = i.text(text).await?.ok_or_else(|| null_error("query string argument of EXECUTE is null"))?;
    let mut values = Vec::with_capacity(parameters.len());
    for parameter in parameters {
        values.push(i.evaluate(parameter).await?);
    }
    if i.frame.cx.settings().audit().is_on() {
        // The client's statement may have passed the secret of this text as an argument.
        i.frame.cx.view.session.audit.note_text(&text);
    }
    let sql = parse(i, &text, values.len(), row_ids)?;
    let mut last = Output::default();
    for (Parsed { statement, .. }, slot) in &sql.statements {
        let control = i.frame.control.take();
        let source = Source {
            statement,
            text: &text,
            part: None,
            slot,
            names: Names::Numbers,
            values: &values,
            collations: &[],
            row_ids,
        };
        let result = statements::run(&mut i.frame, &source, None).await;
        i.frame.control = control;
        let forecast = i.frame.cx.view.session.forecast.if_used(|forecast| forecast.clone()).flatten();
        if let (Ok(_), Some(forecast), Some(cached)) = (&result, forecast, &*slot.lock()) {
            forecast.observe(cached.plan.objects());
        }
        last = result.map_err(|error| within_statement(error, &text))?;
    }
    Ok(last)
}

/// Returns the statements of EXECUTE. Queries and changes keep their plans for the next run of the same text.
fn parse(i: &Interpreter<'_>, text: &str, value_count: usize, row_ids: RowIds) -> Result<Arc<DynamicSql>> {
    let cx = &i.frame.cx;
    let cache = &cx.view.session.routine_cache;
    // A plan is not checked against these.
    let can_share = row_ids == RowIds::None && i.frame.run.transition_tables.is_empty();
    if can_share && let Some(sql) = cache.lock().dynamic(text, value_count) {
        return Ok(sql);
    }
    // A misspelled keyword can keep a secret from being recognized.
    let parsed = syntax::parse(text).inspect_err(|_| cx.view.session.audit.hide_values())?;
    let is_cached = can_share && parsed.iter().all(|own| matches!(own.statement, Statement::Dml(_)));
    let statements = parsed.into_iter().map(|own| (own, PlanSlot::default())).collect();
    let sql = Arc::new(DynamicSql { statements, value_count });
    if is_cached {
        cache.lock().add_dynamic(text, &sql);
    }
    Ok(sql)
}

/// Runs a statement that must return rows.
pub(super) async fn rows(i: &mut Interpreter<'_>, command: &Command, row_ids: RowIds) -> Result<Rows> {
    require_rows(run(i, command, None, row_ids).await?)
}

fn require_rows(output: Output) -> Result<Rows> {
    let message = "cannot open a query that returns no rows as cursor";
    let columns = output.columns.ok_or_else(|| Error::new(ErrorKind::InvalidCursorDefinition, message))?;
    Ok((columns, output.rows, output.tracker))
}

pub(super) async fn run_into(i: &mut Interpreter<'_>, command: &Command, into: Option<&IntoClause>) -> Result<()> {
    if let (Command::Static(sql), None) = (command, into)
        && i.try_postpone(sql).await?
    {
        i.row_count = 1;
        i.set_found(true);
        return Ok(());
    }
    let max_rows = into.and_then(|into| into.max_rows);
    let Output { columns, rows, count, procedure, .. } = run(i, command, max_rows, RowIds::None).await?;
    let has_several = rows.len() > 1;
    let first = rows.into_iter().next().transpose()?;
    let mut is_change = false;
    if sets_row_count(command) {
        // A query with a change in WITH runs to its end.
        i.row_count = max_rows.map_or(count, |max_rows| count.min(max_rows as u64));
    }
    if let Command::Static(sql) = command {
        if let Some(procedure) = procedure {
            let row = Typed::row(&columns.unwrap_or_default(), first.unwrap_or_default())?;
            for (index, target) in output_targets(i, sql, &procedure)?.iter().enumerate() {
                i.assign(target, row.field(index)).await?;
            }
            return Ok(());
        }
        if let Statement::Dml(dml) = &*sql.statement {
            is_change = !matches!(dml, syntax::tree::Dml::Query(_));
            i.set_found(count > 0);
        }
        if into.is_none() && columns.is_some() {
            return Err(Error::new(ErrorKind::Syntax, "query has no destination for result data")
                .hint("If you want to discard the results of a SELECT, use PERFORM instead."));
        }
    }
    let Some(IntoClause { targets, strict, .. }) = into else { return Ok(()) };
    let columns =
        columns.ok_or_else(|| Error::new(ErrorKind::Syntax, "INTO used with a command that cannot return data"))?;
    if *strict && first.is_none() {
        return Err(Error::new(ErrorKind::NoRow, "query returned no rows"));
    }
    if has_several && (*strict || is_change) {
        return Err(Error::with_sqlstate("P0003", "query returned more than one row")
            .hint("Make sure the query returns a single row, or use LIMIT 1."));
    }
    i.assign_row(targets, Typed::row(&columns, first.unwrap_or_default())?).await
}

/// Returns false for CALL and DO, which leave ROW_COUNT unchanged.
fn sets_row_count(command: &Command) -> bool {
    !matches!(command, Command::Static(sql) if matches!(&*sql.statement, Statement::Call(_) | Statement::Do { .. }))
}

/// Returns the variables that CALL passes for the output parameters.
fn output_targets(i: &Interpreter<'_>, sql: &Sql, procedure: &RoutineCall) -> Result<Vec<Target>> {
    let program = i.body.program;
    let variable = |index: usize| {
        let Statement::Call(call) = &*sql.statement else { return None };
        let ExprKind::Call(call) = &call.kind else { return None };
        match &call.arguments.get(procedure.written.iter().position(|own| *own == index)?)?.value.kind {
            ExprKind::Parameter(number) => program.namespace.variable(sql.scope, None, &format!("${number}")),
            ExprKind::Column(names) => {
                let (name, labels) = names.split_last()?;
                program.namespace.variable(sql.scope, labels.last().map(|label| &**label), name)
            }
            _ => None,
        }
    };
    let outputs = procedure.routine.parameters.iter().enumerate().filter(|(_, parameter)| parameter.mode.is_output());
    let targets = outputs.map(|(index, parameter)| match variable(index) {
        Some(id) => check_writable(i, id).map(|()| id.into()),
        None => {
            let problem = "is an output parameter but corresponding argument is not writable";
            Err(Error::new(ErrorKind::Syntax, format!("procedure parameter \"{}\" {problem}", parameter.name)))
        }
    });
    targets.collect()
}

fn check_writable(i: &Interpreter<'_>, id: VariableId) -> Result<()> {
    let variable = &i.body.program.variables[id];
    if variable.constant {
        return Err(Error::with_sqlstate("22005", format!("variable \"{}\" is declared CONSTANT", variable.name)));
    }
    Ok(())
}

/// Runs the query of a cursor.
async fn cursor_rows(i: &mut Interpreter<'_>, open: &OpenCursor) -> Result<Rows> {
    for (parameter, argument) in &open.arguments {
        let value = i.evaluate(argument).await?;
        i.assign(&(*parameter).into(), value).await?;
    }
    let program = i.body.program;
    let row_ids = if program.uses_current_rows { RowIds::LockedOrScanned } else { RowIds::Locked };
    match (&open.query, &program.variables[open.variable].cursor) {
        (Some(query), _) => rows(i, query, row_ids).await,
        (_, Some(bound)) => require_rows(i.run_tracked(&bound.query, None, row_ids).await?),
        _ => Err(Error::internal("a cursor has no query")),
    }
}

/// Returns the name that a cursor variable holds.
fn cursor_name<'i>(i: &'i Interpreter<'_>, id: VariableId) -> Result<Option<&'i str>> {
    if i.variables[id].ty.id != TypeId::REFCURSOR {
        let message = format!("variable \"{}\" must be of type cursor or refcursor", i.body.program.variables[id].name);
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    i.variables[id].value.get()
}

pub(super) fn opened_name<'i>(i: &'i Interpreter<'_>, id: VariableId) -> Result<&'i str> {
    let variable = &i.body.program.variables[id].name;
    cursor_name(i, id)?.ok_or_else(|| null_error(format!("cursor variable \"{variable}\" is null")))
}

pub(super) async fn open(i: &mut Interpreter<'_>, open: &OpenCursor) -> Result<()> {
    let (columns, rows, tracker) = cursor_rows(i, open).await?;
    let view = &i.frame.cx.view;
    let name = cursor_name(i, open.variable)?;
    if name.is_none() {
        check_writable(i, open.variable)?;
    }
    let cursor = Cursor::Routine(Box::new(RoutineRows::new(columns, rows, tracker, open.no_scroll)));
    let name = view.session.cursors.lock().open(name, cursor, None, view.savepoints)?;
    i.variables[open.variable].value = name.into();
    Ok(())
}

/// Opens the cursor of a FOR loop, and returns its name and its pin.
pub(super) async fn open_for_loop(i: &mut Interpreter<'_>, open: &OpenCursor) -> Result<(String, Arc<()>)> {
    let (columns, rows, tracker) = cursor_rows(i, open).await?;
    let view = &i.frame.cx.view;
    // The variable's own name is only a default. The routines that the loop calls may have the same one.
    let declared: &str = &i.body.program.variables[open.variable].name;
    let name = cursor_name(i, open.variable)?.filter(|name| *name != declared);
    let cursor = Cursor::Routine(Box::new(RoutineRows::new(columns, rows, tracker, open.no_scroll)));
    let mut cursors = view.session.cursors.lock();
    let name = cursors.open(name, cursor, None, view.savepoints)?;
    let pin = cursors.pin(&name);
    Ok((name, pin))
}

pub(super) async fn fetch(i: &mut Interpreter<'_>, fetch: &Fetch) -> Result<()> {
    let direction = match &fetch.direction {
        Direction::Fixed(direction) => *direction,
        Direction::Counted(direction, count) => {
            direction(i.integer(count, "relative or absolute cursor position is null").await?)
        }
    };
    // The query of a client's cursor runs while its rows are fetched.
    i.frame.note_wait();
    let mut cursor = i.frame.cx.view.session.cursor(opened_name(i, fetch.variable)?)?;
    if fetch.targets.is_empty() {
        i.row_count = Box::pin(cursor.skip(direction)).await?;
        i.set_found(i.row_count > 0);
        return Ok(());
    }
    let (columns, row) = Box::pin(cursor.fetch_row(direction)).await?;
    drop(cursor);
    i.row_count = u64::from(row.is_some());
    i.set_found(row.is_some());
    i.assign_row(&fetch.targets, Typed::row(&columns, row.unwrap_or_default())?).await
}

pub(super) fn close(i: &Interpreter<'_>, variable: VariableId) -> Result<()> {
    i.frame.cx.view.session.cursors.lock().close(opened_name(i, variable)?)
}
