//! Reduces the scale of `numeric` parameters that have very many fractional digits and are used as operands.
//!
//! Operators bring their operands to a common scale within 38 digits. A parameter such as 1/3 with 28 fractional digits
//! would leave too little room for the other operand's integer part, and the statement would fail with 22003.
//!
//! Invariant: a truncated parameter gives the same result as the original when it is compared with, or rounded to the
//! scale of, any column, cast or literal of the statement. Arithmetic uses at least [`MIN_OPERAND_SCALE`] fractional
//! digits.

use super::bound::Bound;
use super::names;
use crate::ddl::sql_type;
use crate::dml::params::placeholder;
use crate::pg::parse::Statement;
use crate::syntax;
use atoll_model::{Catalog, RelationId, SqlType, Value};
use datafusion::sql::sqlparser::ast::{Expr, Statement as Ast, Value as Literal};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Minimum number of fractional digits that an operand keeps. This leaves room for any `bigint`.
const MIN_OPERAND_SCALE: i8 = 18;

/// Reduces the scale of the parameters that are operands in the statement.
pub(super) fn truncate_operands(bound: &Bound, catalog: &Catalog, params: &mut [Value]) {
    let Statement::Sql(ast) = bound.statement.as_ref() else { return };
    if !params.iter().any(exceeds_min_scale) {
        return;
    }
    let max_scale = MIN_OPERAND_SCALE.max(widest_scale(ast, catalog).saturating_add(1));
    for param_index in operands(ast) {
        if let Some(value) = params.get_mut(param_index) {
            truncate(value, max_scale);
        }
    }
}

fn exceeds_min_scale(value: &Value) -> bool {
    match value {
        Value::Numeric(_, scale) => *scale > MIN_OPERAND_SCALE,
        Value::Array(items) => items.iter().any(exceeds_min_scale),
        _ => false,
    }
}

/// Truncates a value to `max_scale` fractional digits. If nonzero digits are dropped, the last digit is made nonzero,
/// so the value stays strictly between the same two numbers of a smaller scale.
fn truncate(value: &mut Value, max_scale: i8) {
    match value {
        Value::Numeric(unscaled, scale) if *scale > max_scale => {
            let factor = 10_i128.pow(u32::from(scale.abs_diff(max_scale)));
            let truncated = *unscaled / factor;
            let looks_exact = truncated % 10 == 0 && *unscaled % factor != 0;
            (*unscaled, *scale) = (if looks_exact { truncated + unscaled.signum() } else { truncated }, max_scale);
        }
        Value::Array(items) => items.iter_mut().for_each(|item| truncate(item, max_scale)),
        _ => {}
    }
}

/// Returns the parameters that are compared or combined with something other than parameters.
fn operands(ast: &Ast) -> BTreeSet<usize> {
    fn parameter(expr: &Expr) -> Option<usize> {
        match expr {
            Expr::Cast { expr, .. } | Expr::Nested(expr) => parameter(expr),
            _ => placeholder(expr),
        }
    }
    let mut param_indexes = BTreeSet::new();
    let _ = syntax::expressions(ast, |expr| {
        let sides: Vec<&Expr> = match expr {
            Expr::BinaryOp { left, right, .. } | Expr::AnyOp { left, right, .. } | Expr::AllOp { left, right, .. } => {
                vec![left, right]
            }
            Expr::Between { expr, low, high, .. } => vec![expr, low, high],
            Expr::InList { expr, list, .. } => list.iter().chain([expr.as_ref()]).collect(),
            _ => vec![],
        };
        if sides.iter().any(|side| parameter(side).is_none()) {
            param_indexes.extend(sides.into_iter().filter_map(parameter));
        }
        ControlFlow::Continue(())
    });
    param_indexes
}

/// Returns the largest scale among the statement's casts, its literals, and the columns of the tables that it reads or
/// writes.
fn widest_scale(ast: &Ast, catalog: &Catalog) -> i8 {
    let mut widest = 0;
    let _ = syntax::expressions(ast, |expr| {
        widest = widest.max(match expr {
            Expr::Cast { data_type, .. } => sql_type(data_type).map_or(0, |ty| scale_of(&ty)),
            Expr::Value(literal) => match &literal.value {
                Literal::Number(text, _) | Literal::SingleQuotedString(text) => {
                    atoll_model::text::parse_numeric_exact(text).map_or(0, |(_, scale)| scale)
                }
                _ => 0,
            },
            _ => 0,
        });
        ControlFlow::Continue(())
    });
    let mut pending: Vec<RelationId> = vec![];
    syntax::relations(ast, |name| {
        let Ok(name) = names::relation(name) else { return };
        let table = catalog.table(&name).or_else(|| catalog.fragment(&name).map(|(table, _)| table));
        pending.extend(table.map(|table| table.id).or_else(|| catalog.view(&name).map(|view| view.id)));
    });
    let mut seen = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if !seen.insert(id) {
            continue;
        }
        let columns = catalog.tables.get(&id).into_iter().flat_map(|table| &table.columns);
        widest = columns.map(|column| scale_of(&column.ty)).fold(widest, i8::max);
        pending.extend(catalog.views.get(&id).into_iter().flat_map(|view| &view.depends_on));
    }
    widest
}

fn scale_of(ty: &SqlType) -> i8 {
    match ty {
        SqlType::Numeric(Some((_, scale))) => *scale,
        SqlType::Array(item) => scale_of(item),
        _ => 0,
    }
}
