//! The expressions that a table computes from each row: those of generated columns, index keys and index predicates.
//!
//! Invariant: such an expression is immutable, so its stored result stays right.

use super::{mutability, stored};
use crate::ddl::Binder;
use atoll_model::{Column, ColumnId, Error, ErrorKind, NewColumn, Result, Table};
use atoll_query::schema::{self, CatalogSchema};
use atoll_sql::algebra::{self, ColumnDefault, Expr, ExprKind};
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::syntax::tree::Name;
use atoll_sql::syntax::{build, parse_expression};
use std::sync::Arc;

/// Binds the generation expression of a column that is added to `table`, if it has one.
pub(crate) fn bind(binder: &Binder<'_>, table: &Table, column: &mut NewColumn) -> Result<()> {
    if column.expression.is_none() {
        return Ok(());
    }
    let mut table = table.clone();
    table.columns.push(draft_column(column, table.next_column));
    bind_in(binder, &schema::row_of(binder.catalog, &table)?, column)
}

/// Binds the generation expression of one of a row's columns, if it has one.
pub(crate) fn bind_in(binder: &Binder<'_>, row: &Arc<algebra::Table>, column: &mut NewColumn) -> Result<()> {
    let (Some(text), Some(index)) = (&mut column.expression, row.column_index(&column.name)) else { return Ok(()) };
    let (expr, _) = bind_text(binder, row, text, RowUsage::Generated(index))?;
    for (other, column) in row.columns.iter().enumerate() {
        if matches!(column.default, Some(ColumnDefault::Generated(_))) && expr.reads(|read| read.index() == other) {
            let message = format!("cannot use generated column \"{}\" in column generation expression", column.name);
            return Err(Error::new(ErrorKind::InvalidObjectDefinition, message)
                .detail("A generated column cannot reference another generated column."));
        }
    }
    Ok(())
}

/// Returns what expressions need to know about a column that does not exist yet.
pub(crate) fn draft_column(column: &NewColumn, id: u16) -> Column {
    let NewColumn { name, ty, declared, collation, expression, .. } = column.clone();
    Column { declared, collation, expression, ..Column::new(ColumnId(id), name, ty) }
}

/// Binds an expression, and replaces its text with the one to store. Also returns its name as a column.
pub(crate) fn bind_text(
    binder: &Binder<'_>,
    row: &Arc<algebra::Table>,
    text: &mut String,
    usage: RowUsage,
) -> Result<(Expr, Name)> {
    let syntax = parse_expression(text)?;
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let context = Context { schema: &schema, settings: &binder.settings()?, text: "" };
    let (written, name) = row_expression(context, row, &syntax, usage).map_err(Error::without_position)?;
    let ty = matches!(usage, RowUsage::Generated(_)).then_some(&written.ty);
    *text = stored::expression(binder, &syntax, std::slice::from_ref(row), ty)?;
    // A literal such as 'today' is a constant only in the stored text.
    let schema = CatalogSchema::stored(binder.definitions, binder.identity.database);
    let fixed = row_expression(Context { schema: &schema, ..context }, row, &parse_expression(text)?, usage);
    // The stored text also has the casts that give literals with COLLATE their types.
    let (expr, _) = fixed.map_err(Error::without_position)?;
    if mutability::is_mutable(binder, &expr) {
        let message = match usage {
            RowUsage::IndexKey => "functions in index expression must be marked IMMUTABLE",
            RowUsage::IndexPredicate => "functions in index predicate must be marked IMMUTABLE",
            RowUsage::Generated(_) => "generation expression is not immutable",
        };
        return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
    }
    // The value would change with each column that is added.
    let is_whole_row = &mut |part: &Expr| matches!(part.kind, ExprKind::Row(_)) && part.ty.is_same(&row.row_type());
    if expr.any(is_whole_row) {
        return Err(match usage {
            RowUsage::Generated(_) => Error::new(
                ErrorKind::InvalidObjectDefinition,
                "cannot use whole-row variable in column generation expression",
            ),
            _ => Error::unsupported("whole-row references are not supported in indexes"),
        });
    }
    let test = build::is_null(syntax);
    binder.plan(|context| context.check(row, &test)).map_err(Error::without_position)?;
    Ok((expr, name))
}
