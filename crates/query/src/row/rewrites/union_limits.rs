//! Sorts and limits each input of a UNION ALL of which a query needs only the first rows in some order. An index can
//! then deliver those rows.
//!
//! Invariant: the query keeps its own sort and limit, and each input keeps as many rows as the query skips and returns.

use atoll_sql::algebra::{
    ColumnId, Expr, ExprKind, FunctionCall, Limit, Order, Relation, SetOperation, SetOperator, SortKey,
};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::stack;
use atoll_sql::syntax::tree::Position;
use atoll_sql::types::Type;

/// An offset and a count are capped at this value, so that their sum does not overflow.
const MAX_ROWS: i64 = 1 << 61;

/// Rewrites an optimized relation, apart from its subqueries in expressions.
pub(crate) fn limit_inputs(relation: &mut Relation, column_types: &[Type]) {
    if let Relation::Limit(input, limit) = relation
        && let Some((union, keys)) = sorted_union(input, Vec::new())
        && let Some(count) = needed_rows(limit)
    {
        limit_input(&mut union.left, &keys, &count, column_types);
        limit_input(&mut union.right, &keys, &count, column_types);
    }
    stack::grow(|| relation.for_each_input_mut(&mut |input| limit_inputs(input, column_types)));
}

/// Returns the UNION ALL that a relation sorts, with the position and the order of each sort column. `keys` has
/// those of a sort above the relation, if there is one.
fn sorted_union(
    mut relation: &mut Relation,
    mut keys: Vec<(ColumnId, Order)>,
) -> Option<(&mut SetOperation, Vec<(usize, Order)>)> {
    loop {
        match relation {
            Relation::Project(input, _) => relation = &mut **input,
            Relation::Map(input, columns) => {
                for (column, expr) in columns.iter().rev() {
                    if expr.is_volatile() {
                        return None;
                    }
                    for (key, _) in keys.iter_mut().filter(|(key, _)| key == column) {
                        *key = expr.as_column()?;
                    }
                }
                relation = &mut **input;
            }
            Relation::Sort(input, own) => {
                if !keys.is_empty() {
                    return None;
                }
                keys = own.iter().map(|key| Some((key.expr.as_column()?, key.order))).collect::<Option<_>>()?;
                relation = &mut **input;
            }
            Relation::SetOperation(union) => {
                if union.operator != SetOperator::Union || !union.all || keys.is_empty() {
                    return None;
                }
                let mut positions = Vec::with_capacity(keys.len());
                for (key, order) in keys {
                    positions.push((union.columns.iter().position(|column| *column == key)?, order));
                }
                return Some((&mut **union, positions));
            }
            _ => return None,
        }
    }
}

/// Returns the number of rows that a limit reads at most, if that is the same throughout the statement.
fn needed_rows(limit: &Limit) -> Option<Expr> {
    let count = limit.count.as_ref().filter(|count| count.is_constant() && limit.ties.is_empty())?;
    let Some(offset) = &limit.offset else { return Some(count.clone()) };
    if !offset.is_constant() {
        return None;
    }
    let bigint = |kind: ExprKind| Expr::new(kind, TypeId::INT8, Position::default());
    // LEAST ignores NULL, which is no limit as a count.
    let capped = |rows: Expr| bigint(ExprKind::Least(vec![rows, Expr::constant(MAX_ROWS, TypeId::INT8)]));
    // GREATEST turns NULL into 0, and leaves the error of a negative offset to the query's own limit.
    let skipped = bigint(ExprKind::Greatest(vec![offset.clone(), Expr::constant(0_i64, TypeId::INT8)]));
    let addition = *catalog::functions_named("int8pl").first()?;
    let mut sum = bigint(ExprKind::Call(FunctionCall::new(addition, vec![capped(skipped), capped(count.clone())])));
    sum.mark_waiting();
    Some(sum)
}

/// Keeps the first `count` rows of an input, if it reads a table and has no effects.
fn limit_input(input: &mut Relation, keys: &[(usize, Order)], count: &Expr, column_types: &[Type]) {
    let columns = input.columns();
    let keys: Vec<(ColumnId, Order)> = keys.iter().map(|(position, order)| (columns[*position], *order)).collect();
    // A chain of unions would otherwise sort the same rows at each link.
    if let Some((union, keys)) = sorted_union(input, keys.clone()) {
        stack::grow(|| limit_input(&mut union.left, &keys, count, column_types));
        stack::grow(|| limit_input(&mut union.right, &keys, count, column_types));
        return;
    }
    let operators = input.operators();
    let reads_table = operators.iter().any(|operator| matches!(operator, Relation::Scan(_)));
    let locks = operators.iter().any(|operator| matches!(operator, Relation::Lock(..) | Relation::Modify(..)));
    if !reads_table || locks || input.is_volatile() {
        return;
    }
    let mut sort_keys = Vec::with_capacity(keys.len());
    for (column, order) in keys {
        sort_keys.push(SortKey { expr: Expr::column(column, column_types[column.index()].clone()), order });
    }
    let sorted = Relation::Sort(std::mem::take(input).into(), sort_keys);
    let limit = Limit { offset: None, count: Some(count.clone()), ties: Vec::new() };
    *input = Relation::Project(Relation::Limit(sorted.into(), Box::new(limit)).into(), columns);
}
