//! Decides which large values a statement leaves [unread](atoll_model::UnreadValue).
//!
//! Invariant: a row is locked with all its values if its change may have to copy them.

use crate::row::tables::sources::Sources;
use crate::row::tables::stored_table::StoredTable;
use atoll_model::{Catalog, ColumnMask, Table};
use atoll_sql::algebra::{Modify, NeededColumns, Relation};
use std::sync::Arc;

/// What a statement needs of the values that may be stored apart from their rows.
pub(crate) struct LargeValues {
    /// True if the statement scans or changes a table that can have such values.
    pub(crate) may_exist: bool,
    /// The positions that are needed in the rows that the statement updates or deletes.
    pub(crate) locked: ColumnMask,
    /// The tables of which a scan returns a column without needing its contents. The batch executor would read them.
    pub(crate) skipping_tables: Vec<Arc<Table>>,
}

impl LargeValues {
    /// `triggered` is as in [`NeededColumns::of`].
    pub(crate) fn of(
        root: &Relation,
        sources: &Sources,
        catalog: &Catalog,
        triggered: impl Fn(&Modify) -> Option<Vec<usize>>,
    ) -> LargeValues {
        let may_exist =
            sources.stored_tables().any(|stored| stored.table.columns.iter().any(|own| own.ty.may_be_large()));
        let mut values = LargeValues { may_exist, locked: ColumnMask::ALL, skipping_tables: Vec::new() };
        if !may_exist {
            return values;
        }
        let operators = root.operators();
        let reads_rows = |operator: &&Relation| match operator {
            Relation::Modify(_, modify) => !modify.stored_row().is_empty(),
            other => matches!(other, Relation::Scan(_)),
        };
        if !operators.iter().any(reads_rows) {
            return LargeValues { locked: ColumnMask::NONE, ..values };
        }
        let needed = NeededColumns::of(root, triggered);
        let mut changes = Vec::<&Modify>::new();
        for operator in operators {
            match operator {
                Relation::Scan(scan) => {
                    let Some(stored) = sources.find_stored(&scan.table) else { continue };
                    let may_be_large = |position: &usize| stored.table.columns[*position].ty.may_be_large();
                    let is_skipped = |index: &usize| {
                        !needed.contains(scan.columns[*index]) && stored.visible.get(*index).is_some_and(may_be_large)
                    };
                    values.skipping_tables.extend(scan.read.iter().any(is_skipped).then(|| stored.table.clone()));
                }
                Relation::Modify(_, modify) => changes.push(modify),
                _ => {}
            }
        }
        if let [modify] = changes.as_slice()
            && let Some(stored) = sources.find_stored(&modify.table)
            && !may_move_rows(modify, stored)
            && !catalog.logging().copies_whole_rows(&stored.table)
        {
            values.locked = stored.needed_positions(needed.mask(modify.stored_row()));
        }
        values
    }
}

/// Returns true if an update can give a row another key or fragment.
fn may_move_rows(modify: &Modify, stored: &StoredTable) -> bool {
    let placement = stored.table.placement_positions();
    let mut positions = modify.all_updated_columns().into_iter().map(|index| stored.visible[index]);
    positions.any(|at| stored.table.has_key_expressions() || stored.key.contains(&at) || placement.contains(&at))
}
