//! A transaction's view of the catalog, and the checks that this view is still valid.
//!
//! Invariant: a transaction reads a replica only if that replica was serving when the snapshot was taken.

use super::locks::LockSet;
use super::pending_catalog::CatalogOverlay;
use crate::context::NodeContext;
use crate::indexed_catalog::{Dependents, IndexedCatalog};
use crate::route::{self, Route};
use atoll_model::{Error, ErrorKind, Result, SiteId, Table};
use parking_lot::Mutex;
use std::sync::Arc;

/// The catalog that a transaction sees.
#[derive(Clone)]
pub(super) struct CatalogState {
    pub(super) definitions: Arc<IndexedCatalog>,
    /// Uncommitted catalog changes. Set once the transaction has taken the catalog lock.
    pub(super) ddl: Option<CatalogOverlay>,
}

impl CatalogState {
    /// Undoes the catalog changes made since `savepoint`. Like table locks, the catalog lock stays held.
    pub(super) fn rollback_to(&mut self, savepoint: &CatalogState, node: &NodeContext) {
        let Some(rolled_back) = self.ddl.take() else { return };
        rolled_back.unregister_sequences_created_since(savepoint.ddl.as_ref(), node);
        // A savepoint that predates the lock may lack the DDL that other transactions have committed since.
        let ddl = savepoint.ddl.clone().unwrap_or_else(|| rolled_back.without_changes());
        *self = CatalogState { definitions: ddl.current.clone(), ddl: Some(ddl) };
    }

    /// Switches to the latest committed catalog, and keeps the uncommitted changes.
    pub(super) fn refresh(&mut self, latest: Arc<IndexedCatalog>) -> Result<()> {
        self.definitions = match &mut self.ddl {
            Some(ddl) => ddl.rebase(latest).map(|()| ddl.current.clone())?,
            None => latest,
        };
        Ok(())
    }

    /// Returns the version of the committed catalog that the transaction sees.
    pub(super) fn committed_version(&self) -> atoll_model::CatalogVersion {
        self.ddl.as_ref().map_or(self.definitions.version, CatalogOverlay::base_version)
    }

    /// Returns the overlay, if it has the newest definition of a table.
    fn overlay_for(&self, table: &Table, latest: &IndexedCatalog) -> Option<&CatalogOverlay> {
        self.ddl.as_ref().filter(|ddl| !ddl.is_behind(latest) || ddl.has_changed(table.id))
    }

    /// Returns true if a transaction can switch to a newer catalog and keep its snapshot, because no site, type or
    /// table has changed. Temporary tables may have been created or dropped.
    pub(super) fn can_adopt(&self, newer: &IndexedCatalog) -> bool {
        let own = &*self.definitions;
        let is_kept = |from: &IndexedCatalog, to: &IndexedCatalog| {
            from.tables.values().all(|table| match to.tables.get(&table.id) {
                Some(other) => Arc::ptr_eq(table, other) && from.has_same_rules(to, table.id),
                None => from.is_temporary(table.name.schema()),
            })
        };
        own.version == newer.version
            || (is_kept(own, newer) && is_kept(newer, own) && own.sites == newer.sites && own.types == newer.types)
    }
}

/// Reads a transaction's catalog and compares it with the latest committed one.
pub(super) struct CatalogView<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) lock_set: &'a LockSet,
}

impl CatalogView<'_> {
    pub(super) fn definitions(&self) -> Arc<IndexedCatalog> {
        self.catalog_state.lock().definitions.clone()
    }

    /// Returns true if the transaction holds the catalog lock.
    pub(super) fn holds_catalog_lock(&self) -> bool {
        self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::is_locked)
    }

    /// Returns the latest committed catalog with the uncommitted changes. A conflict is left to the next statement.
    pub(super) fn latest(&self) -> Arc<IndexedCatalog> {
        let mut state = self.catalog_state.lock().clone();
        let refreshed = state.refresh(self.node.catalog.current.load_full());
        refreshed.map_or_else(|_| self.definitions(), |()| state.definitions)
    }

    /// Checks that `table` is still the current definition. Under the table's lock, it then remains current.
    pub(super) fn check_current(&self, table: &Arc<Table>) -> Result<()> {
        let state = self.catalog_state.lock();
        // If the table belongs to a topic, compare the topic's definition too, because events are also written for each
        // of its consumers.
        let is_current_in = |newest: &IndexedCatalog| {
            newest.tables.get(&table.id).is_some_and(|t| Arc::ptr_eq(t, table))
                && newest.topics.get(&table.id) == state.definitions.topics.get(&table.id)
                && newest.has_same_rules(&state.definitions, table.id)
        };
        let latest = self.node.catalog.current.load();
        let current = match state.overlay_for(table, &latest) {
            Some(ddl) => is_current_in(&ddl.current),
            None => is_current_in(&latest),
        };
        if current { Ok(()) } else { Err(definition_changed_error(table)) }
    }

    /// Like [`CatalogView::check_current`], for a table that was only searched. It may have gained an index since,
    /// and a repartition may have been started or aborted.
    pub(super) fn check_searched(&self, table: &Arc<Table>) -> Result<()> {
        let is_searched_alike = |new: &Arc<Table>| {
            (new.indexes != table.indexes || new.eq_ignoring_replicas(table))
                && table.valid_indexes().all(|index| new.indexes.contains(index))
                && new.fragments == table.fragments
                && new.foreign_keys == table.foreign_keys
        };
        self.check_current(table).or_else(|error| {
            if self.latest().tables.get(&table.id).is_some_and(is_searched_alike) { Ok(()) } else { Err(error) }
        })
    }

    /// Checks that no table to which `table` refers has been repartitioned since the statement began. The lock on
    /// `table` prevents that from then on.
    pub(super) fn check_parents(&self, table: &Table) -> Result<()> {
        for key in &table.foreign_keys {
            let (own, newest) = (self.definitions(), self.node.catalog.current.load());
            if let Some((known, parent)) = own.tables.get(&key.parent).zip(newest.tables.get(&key.parent))
                && parent.repartitioning.generation > known.repartitioning.generation
            {
                return Err(definition_changed_error(parent));
            }
        }
        Ok(())
    }

    /// Checks that the child tables have not changed since the statement began. Only the parent rows were locked, so a
    /// concurrent change could have hidden children from the search.
    pub(super) fn check_children(&self, table: &Table, definitions: &IndexedCatalog) -> Result<()> {
        if self.sees_newest_catalog() || definitions.is_temporary(table.name.schema()) {
            return Ok(());
        }
        let newest = self.node.catalog.current.load();
        let (previous, current) = (definitions.children(table), newest.children(table));
        if previous != current {
            return Err(definition_changed_error(table));
        }
        let tables = previous.into_iter().flat_map(Dependents::tables);
        tables.filter_map(|id| definitions.tables.get(&id)).try_for_each(|child| self.check_searched(child))
    }

    /// Checks, after a snapshot is taken, that the replica was serving the fragment at that time.
    pub(super) async fn confirm_serves(&self, table: &Arc<Table>, fragment_index: usize, site: SiteId) -> Result<()> {
        self.node.role.confirm_term().await?;
        self.check_serves(table, fragment_index, site)
    }

    /// Like [`CatalogView::confirm_serves`], for a caller that has just checked the node's lease.
    pub(super) fn check_serves(&self, table: &Arc<Table>, fragment_index: usize, site: SiteId) -> Result<()> {
        self.check_replica_complete(table, fragment_index, site)?;
        if self.is_newest_definition(table) {
            return Ok(());
        }
        self.check_route(table, fragment_index, |current| !current.is_lost && current.reads.contains(&site))
    }

    /// Checks, after a snapshot is taken, that the replica is complete. A remote replica is checked at commit.
    fn check_replica_complete(&self, table: &Table, fragment_index: usize, site: SiteId) -> Result<()> {
        let Some(fragment) = table.leaderless().and(table.fragments.get(fragment_index)) else { return Ok(()) };
        self.node.replicator()?.check_not_stale((fragment.id, site))
    }

    /// Checks that a fragment's rows are still locked on the same replicas. The caller must hold the table's lock.
    pub(super) fn check_locks(&self, table: &Arc<Table>, fragment_index: usize) -> Result<()> {
        if self.is_newest_definition(table) {
            return Ok(());
        }
        let locks = route::of_fragment(table, fragment_index)?.locks;
        self.check_route(table, fragment_index, |current| current.locks == locks)
    }

    /// Checks that no fragment's serving replicas have changed since the transaction began.
    pub(super) fn check_replicas_unchanged(&self) -> Result<()> {
        if self.sees_newest_catalog() {
            return Ok(());
        }
        let definitions = self.definitions();
        for table in definitions.tables.values() {
            for fragment_index in 0..table.fragments.len() {
                let reads = route::of_fragment(table, fragment_index)?.reads;
                self.check_route(table, fragment_index, |current| current.reads == reads)?;
            }
        }
        Ok(())
    }

    pub(super) fn sees_newest_catalog(&self) -> bool {
        let (state, latest) = (self.catalog_state.lock(), self.node.catalog.current.load());
        state.ddl.as_ref().map_or_else(|| Arc::ptr_eq(&state.definitions, &latest), |ddl| !ddl.is_behind(&latest))
    }

    /// Returns true if `table` is the newest definition. A statement that rereads its rows may have been planned with
    /// an older definition than the one that the transaction now sees.
    fn is_newest_definition(&self, table: &Arc<Table>) -> bool {
        self.node.catalog.current.load().tables.get(&table.id).is_some_and(|current| Arc::ptr_eq(current, table))
            // The holder of the catalog lock always has the newest catalog.
            || self.holds_catalog_lock()
    }

    /// Checks the fragment's current route with `is_valid`. A dropped or truncated fragment can still be read as it
    /// was, but not one that was split or merged.
    fn check_route(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        is_valid: impl Fn(Route<'_>) -> bool,
    ) -> Result<()> {
        let newest = self.node.catalog.current.load();
        let Some(current) = newest.tables.get(&table.id) else { return Ok(()) };
        let id = table.fragments.get(fragment_index).map(|f| f.id);
        let change = match id.and_then(|id| Route::for_fragment(current, current.fragment_position(id)?)).map(is_valid)
        {
            Some(false) => format!("replicas of table \"{}\" have moved", table.name),
            // A transaction that has spread the table itself is ahead of the committed catalog.
            None if current.repartitioning.generation > table.repartitioning.generation => {
                format!("fragments of table \"{}\" have been split or merged", table.name)
            }
            _ => return Ok(()),
        };
        let error = Error::new(ErrorKind::SerializationFailure, format!("{change} since the statement began"))
            .hint("Retry the transaction.")
            .table(&table.name);
        // A transaction without table locks has only read, so it has had no effect yet.
        Err(if self.lock_set.is_empty() { error.before_any_effect() } else { error })
    }
}

/// Returns the error for a table definition that changed during a statement (40001).
fn definition_changed_error(table: &Table) -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        format!("the definition of table \"{}\" has changed since the statement began", table.name),
    )
    .hint("Retry the transaction.")
    .table(&table.name)
}
