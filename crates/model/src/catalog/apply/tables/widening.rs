//! Widens an integer column in the catalog alone.
//!
//! Invariant: no row changes its fragment, because integers of all widths compare and hash alike.

use crate::catalog::apply::errors;
use crate::{ColumnId, FragmentBounds, Fragmentation, RangeBound, Result, SqlType, Table};

/// Gives the column at `position` a wider integer type. The caller must write the rows again whose
/// [keys change](Table::widening_changes_keys).
pub(super) fn widen_column(table: &mut Table, position: usize, ty: &SqlType) -> Result<()> {
    if table.widening_changes_keys(&table.columns[position]) {
        errors::check_all_serve(table)?;
    }
    let column = &mut table.columns[position];
    let narrow = std::mem::replace(&mut column.ty, ty.clone());
    column.widened_from.get_or_insert(narrow);
    column.missing.widen_to(ty);
    let id = column.id;
    if table.fragmentation.columns().contains(&id) {
        widen_bounds(table, id, ty);
    }
    Ok(())
}

/// Converts the values of a column in the bounds of all fragments.
fn widen_bounds(table: &mut Table, column: ColumnId, ty: &SqlType) {
    // The key of each level above the current fragment. A fragment follows its parent.
    let mut keys: Vec<Option<Fragmentation>> = vec![Some(table.fragmentation.root().clone())];
    for fragment in &mut table.fragments {
        let depth = fragment.bounds.depth();
        keys.truncate(depth + 1);
        keys.push(fragment.bounds.partition_key().cloned());
        let key = keys[depth].as_ref().map_or(&[][..], Fragmentation::columns);
        for (nth, _) in key.iter().enumerate().filter(|(_, own)| **own == column) {
            widen_key_values(&mut fragment.bounds, nth, ty);
        }
    }
}

/// Converts the values for the `nth` column of the key to which `bounds` apply.
fn widen_key_values(bounds: &mut FragmentBounds, nth: usize, ty: &SqlType) {
    match bounds {
        FragmentBounds::Nested(nested) => widen_key_values(&mut nested.bounds, nth, ty),
        FragmentBounds::List(values) => values.iter_mut().for_each(|value| value.widen_to(ty)),
        FragmentBounds::Bucket { key, .. } => key[nth].widen_to(ty),
        FragmentBounds::Range { from, to } => {
            for bound in [from.get_mut(nth), to.get_mut(nth)] {
                if let Some(RangeBound::Value(value)) = bound {
                    value.widen_to(ty);
                }
            }
        }
        FragmentBounds::All
        | FragmentBounds::Hash { .. }
        | FragmentBounds::Regional { .. }
        | FragmentBounds::Derived(_)
        | FragmentBounds::Default => {}
    }
}
