//! Rejects the updates and deletions that the subscribers of a table could not apply.
//!
//! The latest publications decide, because the transaction will be decoded under these or later ones.

use super::Writer;
use crate::transaction::publication_gates;
use atoll_model::{Catalog, PublishedAction, Result, Table};
use atoll_ports::site::RowChange;
use std::sync::Arc;

/// A leaf of a table, and what is done to its rows.
type LeafAction = (Option<usize>, PublishedAction);

impl Writer<'_> {
    /// Checks the changes of a statement or a cascade.
    pub(super) async fn check_identity<T: Sync>(
        &self,
        table: &Table,
        changes: &[T],
        change_of: fn(&T) -> &RowChange,
    ) -> Result<()> {
        let Some(catalog) = self.catalog_if_relevant(table) else { return Ok(()) };
        let actions = leaf_actions(&catalog, table, changes.iter().map(change_of));
        self.check_actions(&catalog, table, &actions).await
    }

    /// Checks an update of a row of the fragment at `position`.
    pub(super) async fn check_identity_at(&self, table: &Table, position: usize) -> Result<()> {
        let Some(catalog) = self.catalog_if_relevant(table) else { return Ok(()) };
        let actions = [(catalog.publishing().leaf_of(table, position), PublishedAction::Update)];
        self.check_actions(&catalog, table, &actions).await
    }

    /// Returns the latest catalog if a table's changes must be checked against it.
    fn catalog_if_relevant(&self, table: &Table) -> Option<Arc<Catalog>> {
        self.catalog.with_latest(|latest, _| is_relevant(latest, table).then(|| latest.catalog.clone()))
    }

    async fn check_actions(&self, catalog: &Catalog, table: &Table, actions: &[LeafAction]) -> Result<()> {
        check(catalog, table, actions)?;
        if have_identities(catalog, table, actions) {
            return Ok(());
        }
        Box::pin(self.locks.pass_publication_gates(catalog, table)).await?;
        check(&self.catalog.latest(), table, actions)
    }
}

/// Returns true if a table is published, or if an existing slot would get its changes once it is.
fn is_relevant(catalog: &Catalog, table: &Table) -> bool {
    let database = || catalog.schemas().database_of(table.name.schema());
    let has_slots = catalog.logging().id().is_some() && catalog.logging().streamed_tables(database()).is_some();
    catalog.publishing().is_published(table) || (has_slots && publication_gates::are_needed(catalog, table))
}

fn leaf_actions<'c>(catalog: &Catalog, table: &Table, changes: impl Iterator<Item = &'c RowChange>) -> Vec<LeafAction> {
    let mut actions = vec![];
    for change in changes {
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
