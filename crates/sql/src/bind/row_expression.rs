//! The expressions that a table computes from each row.
//!
//! Invariant: the result reads the table's column `n` as `ColumnId(n)`, and has no subquery or parameter.

use super::Context;
use super::binder::Binder;
use super::changes::assign;
use super::clause::{self, Clause};
use super::expressions::column_name;
use super::queries::from;
use super::queries::query::{Output, Target};
use super::typing::coerce;
use crate::algebra::{Column, Command, Expr, Relation, Table};
use crate::syntax::tree::{self, Name};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// What a table computes an expression for.
#[derive(Clone, Copy, Debug)]
pub enum RowUsage {
    /// A key of an index.
    IndexKey,
    /// The condition of a partial index.
    IndexPredicate,
    /// The generated column with this index.
    Generated(usize),
}

/// Binds an expression over a row of `table`. Also returns the name that it would have as a result column.
///
/// # Errors
/// As for [`Context::statement`].
pub fn row_expression(
    context: Context<'_>,
    table: &Arc<Table>,
    syntax: &tree::Expr,
    usage: RowUsage,
) -> Result<(Expr, Name)> {
    bind_over_row(context, table, syntax, &|b| match usage {
        RowUsage::IndexKey => clause::bind_in(b, Clause::IndexKey, syntax),
        RowUsage::IndexPredicate => {
            let condition = clause::bind_in(b, Clause::IndexPredicate, syntax)?;
            coerce::to_boolean(b, condition, "WHERE")
        }
        RowUsage::Generated(index) => {
            let value = clause::bind_in(b, Clause::Generation, syntax)?;
            assign::to_column(b, value, &table.columns[index].name, &table.columns[index].ty)
        }
    })
}

/// Binds an expression over a row of `table` whose value is assigned to `target`, which the table need not have.
///
/// # Errors
/// As for [`Context::statement`].
pub fn row_value(context: Context<'_>, table: &Arc<Table>, syntax: &tree::Expr, target: &Column) -> Result<Expr> {
    let bound = bind_over_row(context, table, syntax, &|b| {
        let value = clause::bind_in(b, Clause::Transform, syntax)?;
        assign::to_column(b, value, &target.name, &target.ty)
    });
    bound.map(|(expr, _)| expr)
}

fn bind_over_row(
    context: Context<'_>,
    table: &Arc<Table>,
    syntax: &tree::Expr,
    bind: &dyn Fn(&mut Binder<'_>) -> Result<Expr>,
) -> Result<(Expr, Name)> {
    let plan = context.plan(Command::Select, &[], |b| {
        b.is_row_expression = true;
        b.in_query(|b| {
            let access = b.new_access(table);
            let (scan, item) = from::scan(b, table, access);
            b.scopes.current().items.push(item);
            let expr = bind(b)?;
            let target = Target { name: column_name::of(b, syntax, &expr), expr };
            Ok(Output::new(Relation::Scan(Box::new(scan)), vec![target]))
        })
    })?;
    if !plan.parameters.is_empty() {
        let message = format!("there is no parameter ${}", plan.parameters.len());
        return Err(Error::new(ErrorKind::UndefinedParameter, message));
    }
    let result = plan.root.columns().pop().zip(plan.output.iter().flatten().next());
    let (column, output) = result.ok_or_else(|| Error::internal("an expression has no result"))?;
    // A plain column does not appear as an expression.
    let mut value = Expr::column(column, output.ty.clone());
    plan.root.walk_exprs(&mut |expr| value = expr.clone());
    Ok((value, output.name.clone()))
}
