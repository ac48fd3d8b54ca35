//! Finds the columns that a scan need not return if its path proves the conditions on them.
//!
//! Invariant: no operator other than the filters directly above a scan reads its [`Scan::filter_only`] columns.
//!
//! [`Scan::filter_only`]: crate::algebra::Scan::filter_only

use crate::algebra::{self, ColumnId, Relation};
use crate::stack;
use std::collections::HashSet;

/// Marks these columns in a finished plan.
pub(in crate::planner) fn mark_filter_only_columns(root: &mut Relation) {
    if let Some(needed) = needed_columns(root) {
        mark(root, &needed);
    }
}

/// Returns the columns that have another reader, or `None` if all conditions may be tested again after a lock.
fn needed_columns(root: &Relation) -> Option<HashSet<ColumnId>> {
    let mut needed: HashSet<ColumnId> = root.columns().into_iter().collect();
    for operator in root.operators() {
        let mut own: &[ColumnId] = &[];
        match operator {
            Relation::Lock(..) | Relation::Modify(..) => return None,
            Relation::Filter(..) => {
                own = algebra::filtered_scan(operator).map_or(own, |(scan, _)| scan.columns.as_slice())
            }
            Relation::Project(_, columns) | Relation::Distinct(_, columns) => needed.extend(columns),
            Relation::Limit(_, limit) => needed.extend(&limit.ties),
            Relation::With(_, tables) => needed.extend(tables.iter().flat_map(|table| table.relation.columns())),
            Relation::SetOperation(_) | Relation::Recursion(_) => {
                operator.for_each_input(&mut |input| needed.extend(input.columns()))
            }
            _ => {}
        }
        operator.for_each_expr(&mut |expr| {
            expr.for_each_column(&mut |column| needed.extend((!own.contains(&column)).then_some(column)));
        });
    }
    Some(needed)
}

fn mark(relation: &mut Relation, needed: &HashSet<ColumnId>) {
    if let Relation::Scan(scan) = relation {
        scan.filter_only = scan.read.iter().copied().filter(|index| !needed.contains(&scan.columns[*index])).collect();
    }
    relation.for_each_subquery_mut(&mut |subquery| mark(&mut subquery.relation, needed));
    stack::grow(|| relation.for_each_input_mut(&mut |input| mark(input, needed)));
}
