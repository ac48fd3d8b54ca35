//! Data modification statements: INSERT, UPDATE, DELETE and COPY FROM.
//!
//! All of them work with *row images*. Expressions are evaluated once, here, and the resulting rows are sent to the
//! replicas, so `now()`, `random()`, defaults and serials never differ between replicas. In `READ COMMITTED`, if a row
//! changes after the statement's snapshot is taken and before the row is locked, the statement is retried on a newer
//! snapshot and keeps its locks. PostgreSQL rechecks individual rows instead (EvalPlanQual). Retrying the whole
//! statement ensures that it sees a single snapshot.

pub(crate) mod assign;
mod change;
mod conflict;
pub(crate) mod copy;
mod defaults;
mod insert;
pub(crate) mod params;
pub(crate) mod returning;
pub(crate) mod with;

pub(crate) use change::{delete, target_query_sql, update};
pub(crate) use conflict::find_conflict;
pub(crate) use defaults::fill as fill_defaults;
pub(crate) use insert::{has_plain_values, insert, insert_rows};
pub(crate) use with::{changes_rows, dml_body, run};

use crate::pg::parse::Statement;
use crate::rows;
use crate::session::context::StatementContext;
use crate::syntax::fold;
use atoll_model::{Catalog, Column, Error, ErrorKind, Result, Row, SqlType, Table, Value, Zone, text};
use atoll_ports::session::ResultColumn;
use datafusion::arrow::array::{Array, AsArray};
use datafusion::execution::SessionState;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::sql::sqlparser::ast::{Ident, ObjectName, Statement as Ast, With};
use std::sync::Arc;

/// The result of a DML statement.
pub(crate) struct DmlResult {
    /// The number of affected rows.
    pub(crate) rows: u64,
    /// The columns and rows of RETURNING.
    pub(crate) returning_output: Option<(Vec<ResultColumn>, Vec<Row>)>,
}

/// Returns the columns of a statement's RETURNING clause.
///
/// # Errors
/// Any error from resolving names and types.
pub(crate) async fn returned_columns(
    state: &SessionState,
    catalog: &Catalog,
    statement: &Ast,
    with: Option<&With>,
) -> Result<Vec<ResultColumn>> {
    match statement {
        Ast::Insert(statement) => insert::returned_columns(state, catalog, statement),
        other => change::returned_columns(state, catalog, other, with).await,
    }
}

/// Returns true if the statement is a small INSERT that costs about as little as a primary key lookup.
pub(crate) fn is_cheap(statement: &Statement, catalog: &Catalog) -> bool {
    let Statement::Sql(ast) = statement else { return false };
    matches!(ast.as_ref(), Ast::Insert(insert) if insert::is_cheap(insert, catalog))
}

/// Resolves the target table of a DML statement.
///
/// # Errors
/// `UndefinedTable`, or `WrongObjectType` for a view.
pub(crate) fn target_table(catalog: &Catalog, name: &ObjectName) -> Result<Arc<Table>> {
    let name = crate::session::names::relation(name)?;
    if catalog.materialized(&name).is_some() {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change materialized view \"{name}\""))
            .hint("Use REFRESH MATERIALIZED VIEW to update its contents."));
    }
    if let Some(table) = catalog.table(&name) {
        return Ok(table.clone());
    }
    if catalog.view(&name).is_some() {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change view \"{name}\""))
            .hint("Write to the underlying tables instead."));
    }
    if let Some((table, _)) = catalog.fragment(&name) {
        return Err(Error::unsupported(format!(
            "cannot write directly to fragment \"{name}\" of table \"{}\"",
            table.name
        ))
        .hint(format!("Write to \"{}\" instead. Rows are routed to their fragments automatically.", table.name)));
    }
    Err(Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")))
}

/// Returns the position of a visible column.
///
/// # Errors
/// `UndefinedColumn`.
pub(crate) fn column_position(table: &Table, name: &Ident) -> Result<usize> {
    let name = fold(name);
    table.position_of(&name).filter(|p| !table.columns[*p].hidden).ok_or_else(|| {
        Error::new(
            ErrorKind::UndefinedColumn,
            format!("column \"{name}\" of relation \"{}\" does not exist", table.name),
        )
    })
}

/// Normalizes rows to the form in which a leaderless table stores them, so that RETURNING shows the stored values.
fn normalize_rows(table: &Table, rows: &mut [Row]) {
    if let Some(rules) = atoll_model::leaderless::Rules::of(table) {
        rows.iter_mut().for_each(|row| rules.normalise(row));
    }
}

/// Checks NOT NULL and the table's CHECK constraints for rows about to be written.
///
/// # Errors
/// `NotNullViolation`, `CheckViolation`, with PostgreSQL's detail.
pub(crate) fn check_rows(cx: &StatementContext, table: &Table, rows: &[Row]) -> Result<()> {
    check_not_null(table, rows)?;
    if table.checks.is_empty() || rows.is_empty() {
        return Ok(());
    }
    let (types, schema) = row_types_and_schema(table);
    let batch = rows::to_batch(&schema, &types, rows)?;
    let df_schema = rows::qualified_schema(&table.name, &schema)?;
    for check in &table.checks {
        let expr = cx.compile_stored(&check.expression, &df_schema)?;
        let array =
            expr.evaluate(&batch).and_then(|v| v.into_array(batch.num_rows())).map_err(crate::read::map_error)?;
        let Some(passed) = array.as_boolean_opt() else { continue };
        // As in the SQL standard, NULL satisfies the constraint.
        if let Some(violating_row) = (0..rows.len()).find(|i| passed.is_valid(*i) && !passed.value(*i)) {
            return Err(Error::new(
                ErrorKind::CheckViolation,
                format!("new row for relation \"{}\" violates check constraint \"{}\"", table.name, check.name),
            )
            .detail(failing_row(table, &rows[violating_row], cx.zone()))
            .constraint(check.name.clone())
            .table(table.name.clone()));
        }
    }
    Ok(())
}

/// Checks only the NOT NULL constraints.
///
/// # Errors
/// `NotNullViolation`, with PostgreSQL's detail.
pub(crate) fn check_not_null(table: &Table, rows: &[Row]) -> Result<()> {
    for (position, column) in table.columns.iter().enumerate() {
        if !column.not_null {
            continue;
        }
        if let Some(row) = rows.iter().find(|r| r[position].is_null()) {
            return Err(Error::new(
                ErrorKind::NotNullViolation,
                format!(
                    "null value in column \"{}\" of relation \"{}\" violates not-null constraint",
                    column.name, table.name
                ),
            )
            .detail(failing_row(table, row, &Zone::UTC))
            .table(table.name.clone()));
        }
    }
    Ok(())
}

fn failing_row(table: &Table, row: &[Value], zone: &Zone) -> String {
    let value_texts: Vec<String> = table
        .columns
        .iter()
        .zip(row)
        .filter(|(c, _)| !c.hidden)
        .map(|(c, v)| if v.is_null() { "null".into() } else { text::to_text_in(&c.ty, v, zone) })
        .collect();
    format!("Failing row contains ({}).", value_texts.join(", "))
}

/// Returns the SQL types and Arrow schema of all columns of a table.
pub(crate) fn row_types_and_schema(table: &Table) -> (Vec<SqlType>, datafusion::arrow::datatypes::SchemaRef) {
    let types = table.columns.iter().map(|c| c.ty.clone()).collect();
    let schema = rows::schema_of(table.columns.iter().map(|c| (c.name.as_str(), &c.ty)));
    (types, schema)
}

/// Evaluates compiled expressions over `rows`. Returns their SQL types, and one row of results per input row.
///
/// # Errors
/// Any evaluation error.
pub(crate) fn evaluate(
    exprs: &[Arc<dyn PhysicalExpr>],
    schema: &datafusion::arrow::datatypes::SchemaRef,
    types: &[SqlType],
    rows: &[Row],
) -> Result<(Vec<SqlType>, Vec<Row>)> {
    let batch = rows::to_batch(schema, types, rows)?;
    let mut out_types = vec![];
    let mut columns = vec![];
    for expr in exprs {
        let field = expr.return_field(schema).map_err(crate::read::map_error)?;
        out_types.push(SqlType::of_field(&field).ok_or_else(|| {
            Error::unsupported(format!("Arrow type {} has no corresponding SQL type", field.data_type()))
        })?);
        columns
            .push(expr.evaluate(&batch).and_then(|v| v.into_array(batch.num_rows())).map_err(crate::read::map_error)?);
    }
    let mut out: Vec<Row> = vec![Vec::with_capacity(exprs.len()); rows.len()];
    for (column, ty) in columns.into_iter().zip(&out_types) {
        let column_schema = rows::schema_of([("c", ty)]);
        let column = rows::cast_to_sql_type(&column, ty)?;
        let batch = datafusion::arrow::array::RecordBatch::try_new(column_schema, vec![column])
            .map_err(|e| Error::internal(e.to_string()))?;
        for (row, mut value) in out.iter_mut().zip(rows::from_batch(&batch, std::slice::from_ref(ty))?) {
            row.append(&mut value);
        }
    }
    Ok((out_types, out))
}

/// Quotes an SQL identifier.
pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Rejects an explicit value for a GENERATED ALWAYS column.
///
/// # Errors
/// `GeneratedAlways` (428C9).
pub(crate) fn reject_generated_always(column: &Column) -> Result<()> {
    match column.generated {
        Some(atoll_model::Generated::Always(_)) => Err(Error::new(
            ErrorKind::GeneratedAlways,
            format!("cannot insert a non-DEFAULT value into column \"{}\"", column.name),
        )
        .detail(format!("Column \"{}\" is an identity column defined as GENERATED ALWAYS.", column.name))
        .hint("Use OVERRIDING SYSTEM VALUE to override.")),
        _ => Ok(()),
    }
}
