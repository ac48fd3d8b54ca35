//! Formats fragment bounds as the session may see them.

use super::table::Context;
use crate::system::bounds::are_hidden;
use crate::system::definitions as def;
use atoll_model::{Fragment, Table};

/// Formats a fragment's bounds, with a placeholder for each value that the role may not see.
pub(super) fn format_bounds(source: &Context<'_>, table: &Table, fragment: &Fragment) -> String {
    def::bounds(source.catalog, table, fragment, are_hidden(source.catalog, source.session, table, &fragment.bounds))
}
