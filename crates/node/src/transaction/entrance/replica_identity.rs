//! Rejects the updates and deletions that the subscribers of a table could not apply.
//!
//! The latest publications decide, because the transaction will be decoded under these or later ones.

use super::{Changes, Entrance};
use crate::transaction::publication_gates;
use atoll_model::{Catalog, PublishedAction, Result, Table};
use atoll_ports::site::RowChange;

/// A leaf of a table, and what is done to its rows.
type LeafAction = (Option<usize>, PublishedAction);

impl Entrance<'_> {
    /// Checks changes to a locked table. Unlike the other rules, this one may wait for a new publication.
    pub(super) async fn check_replica_identity(&self, table: &Table, changes: Changes<'_>) -> Result<()> {
        let has_old_rows = matches!(changes, Changes::UpdateAtSite(_))
            || changes.rows().any(|change| !matches!(change, RowChange::Insert(_)));
        if !has_old_rows {
            return Ok(());
        }
        let latest = self.catalog().with_latest(|latest, _| is_relevant(latest, table).then(|| latest.catalog.clone()));
        let Some(catalog) = latest else { return Ok(()) };
        // No subscriber gets the changes that DDL makes.
        if self.capture_state.lock().copy_targets.contains(&table.id) {
            return Ok(());
        }
        let actions = leaf_actions(&catalog, table, changes);
        check(&catalog, table, &actions)?;
        if have_identities(&catalog, table, &actions) {
            return Ok(());
        }
        Box::pin(self.locks.pass_publication_gates(&catalog, table)).await?;
        check(&self.catalog().latest(), table, &actions)
    }
}

/// Returns true if a table is published, or if an existing slot would get its changes once it is.
fn is_relevant(catalog: &Catalog, table: &Table) -> bool {
    let database = || catalog.schemas().database_of(table.name.schema());
    let has_slots = catalog.logging().id().is_some() && catalog.logging().streamed_tables(database()).is_some();
    catalog.publishing().is_published(table) || (has_slots && publication_gates::are_needed(catalog, table))
}

fn leaf_actions(catalog: &Catalog, table: &Table, changes: Changes<'_>) -> Vec<LeafAction> {
    if let Changes::UpdateAtSite(position) = changes {
        return vec![(catalog.publishing().leaf_of(table, position), PublishedAction::Update)];
    }
    let mut actions = vec![];
    for change in changes.rows() {
        let (old, action) = match change {
            RowChange::Insert(_) => continue,
            RowChange::Update { old, .. } => (old, PublishedAction::Update),
            RowChange::Delete(old) => (old, PublishedAction::Delete),
        };
        let leaf = catalog.publishing().leaf_of_row(table, old);
        if actions.last() != Some(&(leaf, action)) {
            actions.push((leaf, action));
        }
    }
    actions
}

fn have_identities(catalog: &Catalog, table: &Table, actions: &[LeafAction]) -> bool {
    actions.iter().all(|(leaf, _)| catalog.publishing().identity_columns(table, *leaf).is_some())
}

fn check(catalog: &Catalog, table: &Table, actions: &[LeafAction]) -> Result<()> {
    if !catalog.publishing().is_published(table) {
        return Ok(());
    }
    actions.iter().try_for_each(|(leaf, action)| catalog.publishing().check_change(table, *leaf, *action))
}
