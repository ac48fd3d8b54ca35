//! Redacts fragment bounds according to the session's privileges.
//!
//! Invariant: a bound that may have been taken from a row (a split point, or a hot key that was salted across several
//! fragments) is shown only to roles that can read those rows. Bounds that were declared with `PARTITION OF` are
//! public, as in PostgreSQL, but only until the table is first repartitioned. After that they are hidden too, because
//! the catalog does not record which bounds were declared.

use crate::access::SessionAccess;
use atoll_model::{Catalog, FragmentBounds, Table};

/// Returns true if the values in a fragment's bounds are hidden from the role.
pub(crate) fn are_hidden(
    catalog: &Catalog,
    session: &dyn SessionAccess,
    table: &Table,
    bounds: &FragmentBounds,
) -> bool {
    // A co-located table inherits the bounds of its root table, including those from splits that preceded its creation.
    let root = catalog.tables().get(&table.id).map_or(table, |table| catalog.tables().root_of(table).as_ref());
    let may_come_from_rows = match bounds {
        FragmentBounds::Range { .. } => root.repartitioning.generation > 0,
        FragmentBounds::Bucket { .. } => true,
        FragmentBounds::Nested(nested) => return are_hidden(catalog, session, table, &nested.bounds),
        FragmentBounds::All
        | FragmentBounds::List(_)
        | FragmentBounds::Hash { .. }
        | FragmentBounds::Regional { .. }
        | FragmentBounds::Derived(_)
        | FragmentBounds::Default => false,
    };
    may_come_from_rows && !(session.may_select(table.id) && session.may_select(root.id))
}
