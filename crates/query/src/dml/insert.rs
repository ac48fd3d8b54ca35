//! INSERT: takes rows from VALUES or a query, fills in defaults, checks constraints and writes the rows.

use super::assign::assign;
use super::returning::Returning;
use super::{
    DmlResult, check_rows, column_position, conflict, defaults, params, reject_generated_always, target_table,
};
use crate::pg::SessionAccess;
use crate::pg::parse::Overriding;
use crate::session::context::StatementContext;
use crate::syntax::{self, fold};
use atoll_model::{Catalog, Column, Error, ErrorKind, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::ResultColumn;
use atoll_ports::site::RowChange;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{Expr, FunctionArguments, Insert, OnInsert, Query, SetExpr, TableObject, With};
use std::ops::ControlFlow;
use std::sync::Arc;

/// Rows per write call. Bounds the memory that `INSERT … SELECT` and COPY use in addition to the write set.
const WRITE_CHUNK_ROWS: usize = 8192;

/// Runs an INSERT with the parameters in `cx`. `with` is the enclosing WITH clause, if any.
///
/// # Errors
/// Any error from evaluation, constraint checks or writing.
pub(crate) async fn insert(cx: &StatementContext, statement: &Insert, with: Option<&With>) -> Result<DmlResult> {
    let TableObject::TableName(name) = &statement.table else {
        return Err(Error::unsupported("target of INSERT must be a table"));
    };
    if statement.or.is_some() || statement.ignore || statement.overwrite || statement.replace_into {
        return Err(Error::new(ErrorKind::Syntax, "this form of INSERT is not valid in PostgreSQL"));
    }
    let table = target_table(&cx.txn.catalog(), name)?;
    cx.txn.lock_table(&table, TableLock::Write).await?;
    let positions: Vec<usize> = if statement.columns.is_empty() {
        (0..table.columns.len()).filter(|p| !table.columns[*p].hidden).collect()
    } else {
        named_columns(&table, statement)?
    };
    let overriding = Overriding::of(statement);
    let mut source = InsertRows::read(cx, &table, &positions, statement, with).await?;
    if overriding == Some(Overriding::User) {
        source.defaults.override_identities(&table);
    }
    let on_conflict = match &statement.on {
        None => None,
        Some(OnInsert::OnConflict(on)) => {
            Some(conflict::OnConflictPlan::bind(cx, &table, on, &target_alias(statement, &table))?)
        }
        Some(_) => return Err(Error::new(ErrorKind::Syntax, "ON DUPLICATE KEY is not supported; use ON CONFLICT")),
    };
    let mut rows = source.rows;
    source.defaults.fill(cx, &table, &mut rows).await?;
    super::normalize_rows(&table, &mut rows);
    let affected = match on_conflict {
        None => {
            insert_rows(cx, &table, &rows).await?;
            rows
        }
        Some(plan) => plan.run(cx, &table, rows).await?,
    };
    let returning = Returning::of(statement.returning.as_deref(), &table, &target_alias(statement, &table), &[])?;
    let returning_output = returning.map(|r| r.project(cx, &table, &affected, None)).transpose()?;
    Ok(DmlResult { rows: affected.len() as u64, returning_output })
}

/// Returns the name or alias by which ON CONFLICT and RETURNING refer to the table.
fn target_alias(statement: &Insert, table: &Table) -> String {
    statement.table_alias.as_ref().map_or_else(|| table.name.clone(), |a| fold(&a.alias))
}

/// Returns the RETURNING columns of an INSERT.
///
/// # Errors
/// Any error from resolving names and types.
pub(crate) fn returned_columns(
    state: &SessionState,
    catalog: &Catalog,
    statement: &Insert,
) -> Result<Vec<ResultColumn>> {
    let TableObject::TableName(name) = &statement.table else { return Ok(vec![]) };
    let table = target_table(catalog, name)?;
    let returning = Returning::of(statement.returning.as_deref(), &table, &target_alias(statement, &table), &[])?;
    returning.map_or(Ok(vec![]), |r| r.columns(state, &table, None))
}

/// Checks and writes full-width rows.
///
/// # Errors
/// Any error from constraint checks or writing.
pub(crate) async fn insert_rows(cx: &StatementContext, table: &Arc<Table>, rows: &[Row]) -> Result<()> {
    check_rows(cx, table, rows)?;
    for chunk in rows.chunks(WRITE_CHUNK_ROWS) {
        cx.txn.write(table, chunk.iter().cloned().map(RowChange::Insert).collect()).await?;
    }
    Ok(())
}

fn named_columns(table: &Table, statement: &Insert) -> Result<Vec<usize>> {
    let mut positions = vec![];
    for name in &statement.columns {
        let ident = name
            .0
            .last()
            .and_then(|p| p.as_ident())
            .ok_or_else(|| Error::new(ErrorKind::Syntax, format!("\"{name}\" is not a column name")))?;
        let position = column_position(table, ident)?;
        if positions.contains(&position) {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" specified more than once", table.columns[position].name),
            ));
        }
        positions.push(position);
    }
    Ok(positions)
}

/// The cells that receive their default value.
struct Defaults {
    /// Columns that use the default in every row.
    columns: Vec<usize>,
    /// Individual `DEFAULT` entries, as (row, column).
    cells: Vec<(usize, usize)>,
}

impl Defaults {
    /// Makes identity columns use their sequence and ignore any supplied value.
    fn override_identities(&mut self, table: &Table) {
        for (position, column) in table.columns.iter().enumerate() {
            if column.generated.is_some() && !self.columns.contains(&position) {
                self.columns.push(position);
                self.cells.retain(|(_, column)| *column != position);
            }
        }
    }

    async fn fill(&self, cx: &StatementContext, table: &Table, rows: &mut [Row]) -> Result<()> {
        defaults::fill(cx, table, rows, &self.columns).await?;
        for &(row, column) in &self.cells {
            defaults::fill(cx, table, std::slice::from_mut(&mut rows[row]), &[column]).await?;
        }
        Ok(())
    }
}

struct InsertRows {
    rows: Vec<Row>,
    defaults: Defaults,
}

impl InsertRows {
    async fn read(
        cx: &StatementContext,
        table: &Table,
        positions: &[usize],
        statement: &Insert,
        with: Option<&With>,
    ) -> Result<InsertRows> {
        let overriding = Overriding::of(statement);
        let width = table.columns.len();
        let Some(query) = &statement.source else {
            // DEFAULT VALUES
            let defaults = Defaults { columns: (0..width).collect(), cells: vec![] };
            return Ok(InsertRows { rows: vec![vec![Value::Null; width]], defaults });
        };
        let with = super::with::merge_with_clauses(with, query.with.as_ref())?;
        let has_no_clauses = query.order_by.is_none() && query.limit_clause.is_none();
        let (value_count, source) = match query.body.as_ref() {
            SetExpr::Values(values) if has_no_clauses => {
                let lists: Vec<&Vec<Expr>> = values.rows.iter().map(|r| &r.content).collect();
                let value_count = lists.first().map_or(0, |r| r.len());
                check_column_count(positions, statement, value_count)?;
                let with = with.as_ref().map(ToString::to_string).unwrap_or_default();
                let reject_generated = overriding.is_none();
                (
                    value_count,
                    Self::from_values(cx, table, &positions[..value_count], &lists, reject_generated, &with).await?,
                )
            }
            _ => {
                let mut query = Query { with, ..query.as_ref().clone() };
                params::substitute(&mut query, &cx.param_types, &cx.params)?;
                let (types, values) = cx.rows_of_query(query, false).await?;
                check_column_count(positions, statement, types.len())?;
                for position in &positions[..types.len()] {
                    if overriding.is_none() {
                        reject_generated_always(&table.columns[*position])?;
                    }
                }
                let mut rows = Vec::with_capacity(values.len());
                for value in values {
                    let mut row = vec![Value::Null; width];
                    for ((value, ty), position) in value.into_iter().zip(&types).zip(positions) {
                        row[*position] = assign(value, ty, &table.columns[*position], cx.zone())?;
                    }
                    rows.push(row);
                }
                (types.len(), (rows, vec![]))
            }
        };
        let default_columns = (0..width).filter(|p| !positions[..value_count].contains(p)).collect();
        Ok(InsertRows { rows: source.0, defaults: Defaults { columns: default_columns, cells: source.1 } })
    }

    /// Builds rows from VALUES lists. Literals, parameters and DEFAULT are used directly, and other expressions are
    /// evaluated by the engine.
    async fn from_values(
        cx: &StatementContext,
        table: &Table,
        positions: &[usize],
        lists: &[&Vec<Expr>],
        reject_generated: bool,
        with: &str,
    ) -> Result<(Vec<Row>, Vec<(usize, usize)>)> {
        let width = table.columns.len();
        let mut rows = Vec::with_capacity(lists.len());
        let mut default_cells = vec![];
        for (r, list) in lists.iter().enumerate() {
            if list.len() != positions.len() {
                return Err(Error::new(ErrorKind::Syntax, "VALUES lists must all be the same length"));
            }
            let mut row = vec![Value::Null; width];
            for (expr, position) in list.iter().zip(positions) {
                let column = &table.columns[*position];
                if is_default(expr) {
                    default_cells.push((r, *position));
                    continue;
                }
                if reject_generated {
                    reject_generated_always(column)?;
                }
                let direct_value =
                    cx.parameter(expr)?.or_else(|| params::plain_literal(expr)).or_else(|| evaluate_now(cx, expr));
                let (ty, value) = match direct_value {
                    Some(typed) => typed,
                    None => {
                        let (mut types, mut values) = cx
                            .query_rows(&format!("{with} SELECT {expr}"))
                            .await
                            .map_err(|e| add_quoting_hint(e, expr))?;
                        let value = values.pop().and_then(|mut r| r.pop()).unwrap_or(Value::Null);
                        (types.pop().unwrap_or(SqlType::Text), value)
                    }
                };
                row[*position] = assign(value, &ty, column, cx.zone())?;
            }
            rows.push(row);
        }
        Ok((rows, default_cells))
    }
}

/// Adds a hint if an undefined column looks like a MySQL-style string in double quotes.
fn add_quoting_hint(error: Error, expr: &Expr) -> Error {
    let mut text = None;
    let _ = syntax::expressions(expr, |part| match part {
        Expr::Identifier(name) if name.quote_style == Some('"') && error.message().contains(&name.value) => {
            text = Some(name.value.replace('\'', "''"));
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    match text.filter(|_| error.kind() == ErrorKind::UndefinedColumn) {
        Some(text) => {
            error.hint(format!("Double quotes denote a column name. Use single quotes for a string literal: '{text}'."))
        }
        None => error,
    }
}

/// Maximum number of rows in an INSERT that counts as cheap.
const MAX_CHEAP_ROWS: usize = 4;

/// Returns true if an INSERT has only a few rows, and neither its values nor the table's defaults need the query
/// engine.
pub(crate) fn is_cheap(statement: &Insert, catalog: &Catalog) -> bool {
    let TableObject::TableName(name) = &statement.table else { return false };
    let has_computed_default = |column: &Column| column.default.as_ref().is_some_and(|default| default.contains('('));
    if target_table(catalog, name).map_or(true, |table| table.columns.iter().any(has_computed_default)) {
        return false;
    }
    let is_short =
        |query: &Query| matches!(query.body.as_ref(), SetExpr::Values(values) if values.rows.len() <= MAX_CHEAP_ROWS);
    statement.source.as_deref().is_some_and(is_short) && has_plain_values(statement)
}

/// Returns true if an INSERT has only literals, parameters and `now()`, and neither ON CONFLICT nor RETURNING.
pub(crate) fn has_plain_values(statement: &Insert) -> bool {
    let Some(query) = &statement.source else { return false };
    let SetExpr::Values(values) = query.body.as_ref() else { return false };
    let is_simple = |expr: &Expr| {
        params::placeholder(expr).is_some() || params::plain_literal(expr).is_some() || is_default(expr) || is_now(expr)
    };
    let has_no_clauses = query.with.is_none() && query.order_by.is_none() && query.limit_clause.is_none();
    has_no_clauses
        && statement.on.is_none()
        && statement.returning.is_none()
        && values.rows.iter().all(|row| row.content.iter().all(is_simple))
}

/// Evaluates `now()` and `CURRENT_TIMESTAMP` directly. They are so common that planning a query for each use would cost
/// too much.
fn evaluate_now(cx: &StatementContext, expr: &Expr) -> Option<(SqlType, Value)> {
    is_now(expr).then(|| (SqlType::TimestampTz(None), Value::TimestampTz(cx.session_view.transaction_start())))
}

fn is_now(expr: &Expr) -> bool {
    let Expr::Function(call) = expr else { return false };
    let [part] = call.name.0.as_slice() else { return false };
    let Some(name) = part.as_ident().filter(|i| i.quote_style.is_none()) else { return false };
    let is_now_call = match &call.args {
        FunctionArguments::None => name.value.eq_ignore_ascii_case("current_timestamp"),
        FunctionArguments::List(list) => list.args.is_empty() && name.value.eq_ignore_ascii_case("now"),
        FunctionArguments::Subquery(_) => false,
    };
    let has_no_clauses = call.over.is_none() && call.filter.is_none() && call.within_group.is_empty();
    is_now_call && has_no_clauses
}

pub(super) fn is_default(expr: &Expr) -> bool {
    matches!(expr, Expr::Identifier(i) if i.quote_style.is_none() && i.value.eq_ignore_ascii_case("default"))
}

fn check_column_count(positions: &[usize], statement: &Insert, value_count: usize) -> Result<()> {
    if value_count > positions.len() {
        return Err(Error::new(ErrorKind::Syntax, "INSERT has more expressions than target columns"));
    }
    if value_count < positions.len() && !statement.columns.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "INSERT has more target columns than expressions"));
    }
    Ok(())
}
