//! Recognizes the inserts whose calls of `nextval` can share a block of values. In a cluster, each block costs a request
//! to the coordinator.
//!
//! Invariant: a statement that succeeds uses the whole block, and nothing else in it can observe the sequence.

use atoll_sql::algebra::{Action, CommonTable, Expr, ExprKind, Relation};

/// Returns true if a change has one call of `nextval`, which advances the same sequence for every row of its operator.
/// The caller must exclude routines and triggers that run between the calls.
pub(super) fn can_share_block(root: &Relation) -> bool {
    let mut sequence_calls = 0;
    let mut is_second_call = |expr: &Expr| {
        let ExprKind::Call(call) = &expr.kind else { return false };
        sequence_calls += u32::from(matches!(call.function.name, "nextval" | "currval" | "lastval" | "setval"));
        sequence_calls > 1
    };
    let mut has_several = false;
    for operator in root.operators() {
        operator.for_each_expr(&mut |expr| has_several = has_several || expr.any(&mut is_second_call));
    }
    !has_several && is_called_for_all_rows(root)
}

/// Searches the operators that always run to their end.
fn is_called_for_all_rows(root: &Relation) -> bool {
    let mut pending: Vec<&Relation> = vec![root];
    let mut unread: Vec<&CommonTable> = Vec::new();
    while let Some(relation) = pending.pop() {
        match relation {
            Relation::Map(input, columns) if columns.iter().any(|(_, value)| is_next_value(value)) => {
                return !matches!(**input, Relation::Unit);
            }
            Relation::Modify(input, modify) => {
                let [(None, Action::Insert(values, _))] = modify.actions.as_slice() else { continue };
                if values.iter().any(is_next_value) {
                    return !matches!(**input, Relation::Unit);
                }
                pending.push(input);
            }
            Relation::Map(input, _)
            | Relation::Project(input, _)
            | Relation::Filter(input, _)
            | Relation::Sort(input, _) => pending.push(input),
            Relation::With(input, tables) => {
                pending.push(input);
                for table in tables {
                    if table.modifies {
                        pending.push(&table.relation);
                    } else if !table.correlated {
                        unread.push(table);
                    }
                }
            }
            Relation::CommonTableScan { id, .. } => {
                if let Some(position) = unread.iter().position(|table| table.id == *id) {
                    pending.push(&unread.swap_remove(position).relation);
                }
            }
            _ => {}
        }
    }
    false
}

/// Returns true for a call of `nextval` with the same argument in every row, also within casts.
fn is_next_value(mut value: &Expr) -> bool {
    loop {
        value = match &value.kind {
            ExprKind::Convert(_, operand) => &**operand,
            ExprKind::Call(call) => match call.arguments.as_slice() {
                [sequence] if call.function.name == "nextval" => return is_same_in_all_rows(sequence),
                [operand] => operand,
                _ => return false,
            },
            _ => return false,
        };
    }
}

fn is_same_in_all_rows(value: &Expr) -> bool {
    let mut subquery_columns = Vec::new();
    let reads_row = value.any(&mut |expr| match &expr.kind {
        ExprKind::Subquery(subquery) => {
            subquery_columns.extend(subquery.relation.columns());
            subquery.correlated
        }
        ExprKind::Column(column) => !subquery_columns.contains(column),
        _ => false,
    });
    !reads_row && !value.is_volatile()
}
