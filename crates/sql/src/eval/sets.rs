//! Set operations and recursive unions. Rows are compared as in GROUP BY, so NULL equals NULL.

use super::buffer::{self, SharedSpool};
use super::cursor::Cursor;
use super::operators;
use crate::algebra::{ColumnId, Recursion, Relation, SetOperation, SetOperator};
use std::collections::{HashMap, HashSet};

/// Returns a cursor that copies the rows of `input` to `columns`.
fn renamed<'a>(input: &'a Relation, columns: &'a [ColumnId]) -> Cursor<'a> {
    Cursor::lazy(move |m| {
        let sources = input.columns();
        Ok(operators::open(m, input)?.filter(move |m| {
            columns.iter().zip(&sources).for_each(|(column, source)| m.set(*column, m.get(*source).clone()));
            Ok(true)
        }))
    })
}

pub(super) fn operation(operation: &SetOperation) -> Cursor<'_> {
    let columns = operation.columns.as_slice();
    let (left, right) = (renamed(&operation.left, columns), renamed(&operation.right, columns));
    let deduplicated = |rows| if operation.all { rows } else { operators::distinct(rows, columns) };
    if operation.operator == SetOperator::Union {
        return deduplicated(left.chain(right));
    }
    let left = deduplicated(left);
    Cursor::lazy(move |m| {
        let mut counts: HashMap<Vec<u8>, usize> = HashMap::new();
        for key in buffer::collect(m, right, columns.len(), |m| m.key(columns))? {
            *counts.entry(key).or_default() += 1;
        }
        // Each right row cancels or confirms one left row.
        Ok(left.filter(move |m| {
            let count = counts.get_mut(&m.key(columns)?).filter(|count| **count > 0);
            Ok(count.map(|count| *count -= 1).is_some() == (operation.operator == SetOperator::Intersect))
        }))
    })
}

pub(super) fn recursion(recursion: &Recursion) -> Cursor<'_> {
    let columns = recursion.columns.as_slice();
    let (mut iteration, mut produced, mut seen) = (renamed(&recursion.initial, columns), Vec::new(), HashSet::new());
    Cursor::new(move |m| {
        loop {
            while iteration.advance(m)? {
                if !recursion.distinct || seen.insert(m.key(columns)?) {
                    produced.push(m.row(columns));
                    return buffer::check_size(produced.len().max(seen.len()), columns.len()).map(|()| true);
                }
            }
            if produced.is_empty() {
                return Ok(false);
            }
            m.common_tables.insert(recursion.id, SharedSpool::of_rows(std::mem::take(&mut produced)));
            iteration = renamed(&recursion.step, columns);
        }
    })
}
