//! Removes the columns that nothing reads, and the left joins that only add such columns.
//!
//! As in PostgreSQL, an unused result column of a subquery or view is not evaluated, so it cannot raise an error.
//!
//! Invariant: a volatile expression stays, because evaluating it can have effects.

use super::column_id::ColumnId;
use super::implication::as_text;
use super::{Action, Expr, ExprKind, IndexKey, IndexKind, Join, JoinKind, Relation, filtered_scan};
use crate::stack;
use std::collections::HashSet;

/// Removes unused columns below `root`, whose own columns all stay.
pub(crate) fn remove_unused_columns(root: &mut Relation) {
    let mut used = root.columns().into_iter().collect();
    prune(root, &mut used, false);
}

/// Like `remove_unused_columns`, for a statement without triggers or routines. A DELETE then reads only the values
/// that it returns.
pub fn remove_unused_deleted_values(root: &mut Relation) {
    let mut used = root.columns().into_iter().collect();
    prune(root, &mut used, true);
}

/// Visits the readers of a column before the operator that defines it, so `used` is complete for that operator.
fn prune(relation: &mut Relation, used: &mut HashSet<ColumnId>, narrows_deletes: bool) {
    while let Relation::Join(join) = relation
        && has_no_effect(join, used)
    {
        *relation = std::mem::take(&mut *join.left);
    }
    let mut keeps_all_inputs = false;
    match relation {
        Relation::Map(_, columns) => {
            // A column can read those before it.
            columns.reverse();
            columns.retain_mut(|(column, expr)| {
                let is_needed = used.contains(column) || expr.is_volatile();
                if is_needed {
                    note_reads(expr, used);
                }
                is_needed
            });
            columns.reverse();
        }
        Relation::Aggregate(_, aggregate) => aggregate.calls.retain(|(column, call)| {
            let mut exprs =
                call.call.arguments.iter().chain(&call.direct_arguments).chain(&call.sort_values).chain(&call.filter);
            used.contains(column) || exprs.any(Expr::is_volatile)
        }),
        Relation::Window(_, window) => window.calls.retain(|(column, call)| {
            used.contains(column) || call.call.arguments.iter().chain(&call.filter).any(Expr::is_volatile)
        }),
        Relation::Project(_, columns) => columns.retain(|column| used.contains(column)),
        Relation::Scan(scan) => {
            scan.read.retain(|index| used.contains(&scan.columns[*index]));
            scan.identifies_rows = scan.sample.is_some() || used.contains(&scan.row_id);
        }
        Relation::Modify(_, modify) => {
            let is_delete = matches!(modify.actions.as_slice(), [(None, Action::Delete)]);
            let is_narrow = narrows_deletes && is_delete && modify.table.view.is_none();
            if let Some(old) = &modify.old_row {
                used.insert(old.row_id);
                for (index, column) in old.columns.iter().enumerate() {
                    if !is_narrow || modify.new_row.get(index).is_some_and(|output| used.contains(output)) {
                        used.insert(*column);
                    }
                }
            }
        }
        Relation::Distinct(_, columns) => used.extend(columns.iter()),
        Relation::Limit(_, limit) => used.extend(&limit.ties),
        Relation::Lock(_, locks) => used.extend(locks.iter().map(|lock| lock.row_id)),
        // These operators read their inputs' columns by position.
        Relation::SetOperation(_) | Relation::Recursion(_) => keeps_all_inputs = true,
        Relation::With(_, tables) => used.extend(tables.iter().flat_map(|table| table.relation.columns())),
        _ => {}
    }
    if !matches!(relation, Relation::Map(..)) {
        relation.for_each_expr_mut(&mut |expr| note_reads(expr, used));
    }
    // The right input of a lateral join reads the left one.
    let mut inputs = Vec::new();
    relation.for_each_input_mut(&mut |input| inputs.push(input));
    for input in inputs.into_iter().rev() {
        if keeps_all_inputs {
            used.extend(input.columns());
        }
        stack::grow(|| prune(input, used, narrows_deletes));
    }
}

/// Returns true for a left join by the primary key of a table whose columns are unused. It returns each left row once.
fn has_no_effect(join: &Join, used: &HashSet<ColumnId>) -> bool {
    let Some((scan, _)) = filtered_scan(&join.right).filter(|_| join.kind == JoinKind::Left) else { return false };
    if used.contains(&scan.row_id) || scan.columns.iter().any(|column| used.contains(column)) {
        return false;
    }
    let is_right = |column: ColumnId| column == scan.row_id || scan.columns.contains(&column);
    let is_fixed = |key: &IndexKey| {
        let equalities = join.condition.conjuncts().into_iter().filter_map(Expr::as_equality);
        equalities.flat_map(|(a, b)| [(a, b), (b, a)]).any(|(own, value)| {
            let is_key = as_text(own).as_column().is_some_and(|column| scan.columns.get(key.column) == Some(&column));
            is_key && !value.reads(is_right)
        })
    };
    // Other unique indexes can have duplicates while they are built, or until their check.
    let primary_key = scan.table.indexes.iter().find(|index| index.kind == IndexKind::Rows && index.is_unique);
    primary_key.is_some_and(|index| !index.keys.is_empty() && index.keys.iter().all(is_fixed))
        && !join.condition.is_volatile()
        && !join.right.has_effects()
}

fn note_reads(expr: &mut Expr, used: &mut HashSet<ColumnId>) {
    stack::grow(|| expr.for_each_operand_mut(&mut |operand| note_reads(operand, used)));
    match &mut expr.kind {
        ExprKind::Column(column) => used.extend([*column]),
        ExprKind::Subquery(subquery) => {
            used.extend(&subquery.outer_columns);
            stack::grow(|| prune(&mut subquery.relation, used, false));
        }
        _ => {}
    }
}
