//! Finds the conditions on the keys of GROUP BY that could have different results for the rows of one group.
//!
//! Those rows have equal keys, which need not be identical: 1.0 equals 1.00, and the `citext` 'a' equals 'A'.

use super::column_id::ColumnId;
use super::implication::as_text;
use super::{Aggregate, Expr, ExprKind, IndexKind, Relation, Test};
use crate::catalog::TypeId;
use crate::stack;
use crate::types::Type;

/// Returns the keys whose values can differ within a group.
pub(super) fn varying_keys(input: &Relation, aggregate: &Aggregate) -> Vec<ColumnId> {
    let may_vary = |key: &Expr| {
        key.ty.any(&has_equal_variants)
            && !key.as_column().is_some_and(|column| is_from_one_row(input, aggregate, column))
    };
    aggregate.keys.iter().filter(|(_, key)| may_vary(key)).map(|(column, _)| *column).collect()
}

/// Returns true if the result of an expression may change when the columns get other values that are equal.
pub(super) fn separates_equal_values(expr: &Expr, columns: &[ColumnId]) -> bool {
    let only_compares = match &expr.kind {
        ExprKind::Column(column) => return columns.contains(column),
        ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) | ExprKind::Distinct(call) => {
            matches!(call.function.implementation, "=" | "<>" | "<" | "<=" | ">" | ">=")
        }
        kind => matches!(kind, ExprKind::Test(Test::Null, _)),
    };
    let separates = |operand: &Expr| {
        let is_compared_column = only_compares && as_text(operand).as_column().is_some();
        !is_compared_column && separates_equal_values(operand, columns)
    };
    stack::grow(|| expr.operands().into_iter().any(separates))
}

/// Returns true if equal values of a type may differ. The parts of a value have types of their own.
fn has_equal_variants(ty: &Type) -> bool {
    let ty = ty.base();
    match ty.id {
        // A modifier gives all values the same scale or padding.
        TypeId::NUMERIC | TypeId::BPCHAR => ty.modifier < 0,
        TypeId::RECORD => ty.row.is_none(),
        TypeId::FLOAT4 | TypeId::FLOAT8 | TypeId::INTERVAL | TypeId::CITEXT | TypeId::JSON | TypeId::JSONB => true,
        TypeId::CUBE | TypeId::VECTOR | TypeId::HALFVEC => true,
        _ => false,
    }
}

/// Returns true for a column of a table whose primary key is among the keys.
fn is_from_one_row(input: &Relation, aggregate: &Aggregate, column: ColumnId) -> bool {
    let is_key = |own: &ColumnId| aggregate.keys.iter().any(|(_, key)| key.as_column() == Some(*own));
    let mut is_found = false;
    input.walk(&mut |operator| {
        if let Relation::Scan(scan) = operator
            && scan.columns.contains(&column)
            && let Some(index) = scan.table.indexes.iter().find(|own| own.kind == IndexKind::Rows && own.is_unique)
        {
            is_found =
                !index.keys.is_empty() && index.keys.iter().all(|key| scan.columns.get(key.column).is_some_and(is_key));
        }
    });
    is_found
}
