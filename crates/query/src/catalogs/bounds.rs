//! Redacts fragment bounds according to the session's privileges.
//!
//! Invariant: a bound that may have been taken from a row (a split point, or a hot key that was salted across several
//! fragments) is shown only to roles that can read those rows. Bounds that were declared with `PARTITION OF` are
//! public, as in PostgreSQL, but only until the table is first repartitioned. After that they are hidden too, because
//! the catalog does not record which bounds were declared.

use super::table::Context;
use crate::system::definitions as def;
use atoll_model::{Fragment, FragmentBounds, Table};

/// Formats a fragment's bounds, with a placeholder for each value that the role may not see.
pub(super) fn format_bounds(source: &Context<'_>, table: &Table, fragment: &Fragment) -> String {
    def::bounds(source.catalog, table, fragment, are_hidden(source, table, &fragment.bounds))
}

/// Returns true if the values in a fragment's bounds are hidden from the role.
pub(super) fn are_hidden(source: &Context<'_>, table: &Table, bounds: &FragmentBounds) -> bool {
    // A co-located table inherits the bounds of its root table, including those from splits that preceded its creation.
    let root =
        source.catalog.tables().get(&table.id).map_or(table, |table| source.catalog.tables().root_of(table).as_ref());
    let may_come_from_rows = match bounds {
        FragmentBounds::Range { .. } => root.repartitioning.generation > 0,
        FragmentBounds::Bucket { .. } => true,
        FragmentBounds::Nested(nested) => return are_hidden(source, table, &nested.bounds),
        FragmentBounds::All
        | FragmentBounds::List(_)
        | FragmentBounds::Hash { .. }
        | FragmentBounds::Derived(_)
        | FragmentBounds::Default => false,
    };
    may_come_from_rows && !(source.session.may_select(table.id) && source.session.may_select(root.id))
}
