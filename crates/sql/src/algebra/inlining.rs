//! Puts a common table that is read once in the place of its scan. As in PostgreSQL, the conditions and the joins of
//! the enclosing query then reach its indexes.
//!
//! Invariant: the table's query still runs at most once. One that is MATERIALIZED, recursive or has effects stays.

use super::{ColumnId, CommonTable, CommonTableId, Expr, Relation};
use crate::stack;
use crate::types::Type;
use std::collections::HashMap;
use std::mem;

/// Inlines the common tables of a statement. Returns true if there was one.
pub(super) fn inline_common_tables(root: &mut Relation, column_types: &[Type]) -> bool {
    let mut references = HashMap::<CommonTableId, usize>::new();
    for operator in root.operators() {
        if let Relation::CommonTableScan { id, .. } = operator {
            *references.entry(*id).or_default() += 1;
        }
    }
    !references.is_empty() && inline_below(root, &references, column_types)
}

fn inline_below(relation: &mut Relation, references: &HashMap<CommonTableId, usize>, column_types: &[Type]) -> bool {
    let mut has_inlined = false;
    for_each_single_input(relation, &mut |input| has_inlined |= inline_below(input, references, column_types));
    let Relation::With(input, tables) = relation else { return has_inlined };
    // A table can be read by those after it.
    let mut remaining = mem::take(tables);
    remaining.reverse();
    while let Some(mut table) = remaining.pop() {
        let mut readers = remaining.iter_mut().map(|later| &mut later.relation).chain([&mut *input]);
        let is_candidate = references.get(&table.id) == Some(&1) && can_inline(&table);
        if is_candidate && readers.any(|reader| replace_scan(reader, &mut table, column_types)) {
            has_inlined = true;
        } else {
            tables.push(table);
        }
    }
    if tables.is_empty() {
        *relation = mem::take(&mut **input);
    }
    has_inlined
}

fn can_inline(table: &CommonTable) -> bool {
    let is_recursive = table.relation.operators().iter().any(|operator| matches!(operator, Relation::Recursion(_)));
    table.materialized != Some(true) && !table.correlated && !is_recursive && !table.relation.has_effects()
}

/// Moves the query of a table to its scan. Returns false if the relation has no such scan that runs only once.
fn replace_scan(relation: &mut Relation, table: &mut CommonTable, column_types: &[Type]) -> bool {
    match relation {
        Relation::CommonTableScan { id, columns, .. } if *id == table.id => {
            let columns = mem::take(columns);
            let query = mem::take(&mut *table.relation);
            let copy = |source: ColumnId| Expr::column(source, column_types[source.index()].clone());
            let copies = columns.iter().copied().zip(query.columns().into_iter().map(copy)).collect();
            *relation = Relation::Project(query.map(copies).into(), columns);
            true
        }
        _ => {
            let mut is_found = false;
            for_each_single_input(relation, &mut |input| {
                is_found = is_found || replace_scan(input, table, column_types)
            });
            is_found
        }
    }
}

/// Calls `visit` for each input that runs at most once in a run of its operator.
fn for_each_single_input(relation: &mut Relation, visit: &mut dyn FnMut(&mut Relation)) {
    stack::grow(|| match relation {
        Relation::Join(join) if join.lateral => visit(&mut join.left),
        Relation::Recursion(recursion) => visit(&mut recursion.initial),
        _ => relation.for_each_input_mut(&mut |input| visit(input)),
    });
}
