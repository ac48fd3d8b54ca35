//! Rejects the updates and deletions that the subscribers of a table could not apply.

use atoll_model::{Catalog, PublishedAction, Result, Table};
use atoll_ports::site::RowChange;

/// Checks the changes of a statement or a cascade.
pub(super) fn check_changes<'a>(
    catalog: &Catalog,
    table: &Table,
    changes: impl IntoIterator<Item = &'a RowChange>,
) -> Result<()> {
    let publishing = catalog.publishing();
    if !publishing.is_published(table) {
        return Ok(());
    }
    let mut last = None;
    for change in changes {
        let (old, action) = match change {
            RowChange::Insert(_) => continue,
            RowChange::Update { old, .. } => (old, PublishedAction::Update),
            RowChange::Delete(old) => (old, PublishedAction::Delete),
        };
        let leaf = publishing.leaf_of_row(table, old);
        if last.replace((leaf, action)) != Some((leaf, action)) {
            publishing.check_change(table, leaf, action)?;
        }
    }
    Ok(())
}

/// Checks an update of a row of the fragment at `position`.
pub(super) fn check_update(catalog: &Catalog, table: &Table, position: usize) -> Result<()> {
    let publishing = catalog.publishing();
    if !publishing.is_published(table) {
        return Ok(());
    }
    publishing.check_change(table, publishing.leaf_of(table, position), PublishedAction::Update)
}
