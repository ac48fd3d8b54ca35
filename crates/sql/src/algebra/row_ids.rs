//! Makes a query return the IDs of the table rows behind its result, for cursors.
//!
//! Invariant: the IDs follow the columns of [`Plan::output`], which does not list them.

use super::column_id::ColumnId;
use super::{Plan, Relation, Table};
use crate::stack;
use std::sync::Arc;

/// The table rows whose IDs a query should return.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum RowIds {
    /// No rows.
    #[default]
    None,
    /// The rows that the query locks.
    Locked,
    /// The rows that it locks, or else those of its only table.
    LockedOrScanned,
}

/// A row ID that a query returns.
pub struct ReturnedId {
    /// The table of the row.
    pub table: Arc<Table>,
    /// True if the row is locked, and no operator has to read all locked rows before it returns the first.
    pub is_locked_on_fetch: bool,
    column: ColumnId,
}

impl Plan {
    /// Adds the IDs that the result rows determine. Call it before [`Plan::optimize`].
    pub fn return_row_ids(&mut self, wanted: RowIds) -> Vec<ReturnedId> {
        if wanted == RowIds::None { Vec::new() } else { pass_on(&mut self.root, wanted) }
    }
}

fn pass_on(relation: &mut Relation, wanted: RowIds) -> Vec<ReturnedId> {
    stack::grow(|| match relation {
        Relation::Lock(_, locks) => locks
            .iter()
            .map(|lock| ReturnedId { table: lock.table.clone(), is_locked_on_fetch: true, column: lock.row_id })
            .collect(),
        Relation::Scan(scan) if wanted == RowIds::LockedOrScanned => {
            scan.identifies_rows = true;
            vec![ReturnedId { table: scan.table.clone(), is_locked_on_fetch: false, column: scan.row_id }]
        }
        Relation::Project(input, columns) => {
            let ids = pass_on(input, wanted);
            columns.extend(ids.iter().map(|id| id.column));
            ids
        }
        Relation::Sort(input, _) | Relation::Window(input, _) => {
            pass_on(input, wanted).into_iter().map(|id| ReturnedId { is_locked_on_fetch: false, ..id }).collect()
        }
        Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Limit(input, _) | Relation::With(input, _) => {
            pass_on(input, wanted)
        }
        Relation::Join(join) if matches!(*join.right, Relation::Functions { .. }) => pass_on(&mut join.left, wanted),
        _ => Vec::new(),
    })
}
