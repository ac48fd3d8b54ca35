//! A transaction's view of the catalog, and the checks that this view is still valid.
//!
//! Invariant: a transaction reads a replica or an index only if it was serving when the snapshot was taken.
//! Test: `statement_on_three_nodes_does_not_read_an_index_that_was_dropped_before_its_snapshot`.

use super::lock_set::LockSet;
use super::pending_catalog::CatalogOverlay;
use super::snapshot_catalog::SnapshotCatalog;
use super::snapshot_state::SnapshotState;
use super::truncation::{has_independent_partitions, has_only_truncated};
use crate::concurrency::snapshot_registry::{Origin, Snapshot, TablePart};
use crate::metadata::indexed_catalog::{Dependents, IndexedCatalog};
use crate::shared::context::NodeContext;
use crate::shared::private_storage;
use crate::sites::route::{self, Route};
use crate::snapshots::definitions::{check_readable, with_layout_of};
use atoll_model::{
    Catalog, EntryTable, Error, ErrorKind, Footprint, Fragment, IndexId, RelationId, Result, SiteEngine, SiteId, Table,
};
use atoll_ports::cluster::PrivateObjects;
use atoll_ports::site::{Isolation, ScanRequest, Site};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// The secondary indexes on which a read depends.
#[derive(Clone, Copy)]
pub(super) enum UsedIndexes {
    None,
    One(IndexId),
    /// The plan runs elsewhere, and may use any valid index.
    Any,
}

impl UsedIndexes {
    pub(super) fn of(request: &ScanRequest) -> Self {
        request.index.map_or(UsedIndexes::None, UsedIndexes::One)
    }

    /// Returns true if a later catalog has the table, but lacks one of these indexes.
    fn has_dropped(self, table: &Table, later: &Catalog) -> bool {
        let is_dropped = |index| later.tables().get(&table.id).is_some_and(|current| current.index(index).is_none());
        match self {
            UsedIndexes::None => false,
            UsedIndexes::One(index) => is_dropped(index),
            UsedIndexes::Any => table.valid_indexes().any(|index| is_dropped(index.id)),
        }
    }
}

/// The catalog that a transaction sees.
#[derive(Clone)]
pub(super) struct CatalogState {
    pub(super) definitions: Arc<IndexedCatalog>,
    /// Uncommitted catalog changes. Set once the transaction runs DDL or has private objects.
    pub(super) ddl: Option<CatalogOverlay>,
}

impl CatalogState {
    /// Returns the overlay, and starts one if there is none.
    pub(super) fn overlay(&mut self) -> &mut CatalogOverlay {
        self.ddl.get_or_insert_with(|| CatalogOverlay::new(self.definitions.clone()))
    }

    /// Adds a session's private objects to a catalog without changes.
    pub(super) fn add_private(&mut self, objects: &PrivateObjects) {
        let own = objects.add_to(self.definitions.catalog.clone());
        if !Arc::ptr_eq(&own, &self.definitions.catalog) {
            let own = IndexedCatalog::new(own);
            self.overlay().current = own.clone();
            self.definitions = own;
        }
    }

    /// Undoes the catalog changes made since `savepoint`. Like table locks, the catalog lock stays held.
    pub(super) fn rollback_to(&mut self, savepoint: &CatalogState, node: &NodeContext) {
        let Some(rolled_back) = self.ddl.take() else { return };
        rolled_back.unregister_sequences_created_since(savepoint.ddl.as_ref(), node);
        let base = rolled_back.base.clone();
        let mut ddl = savepoint.ddl.clone().unwrap_or_else(|| rolled_back.without_changes());
        // The savepoint may predate DDL that the locks have waited for. If that conflicts, so does the commit.
        let _ = ddl.rebase(base);
        *self = CatalogState { definitions: ddl.current.clone(), ddl: Some(ddl) };
    }

    /// Switches to the latest committed catalog, and keeps the uncommitted changes.
    pub(super) fn refresh(&mut self, latest: &Arc<IndexedCatalog>) -> Result<()> {
        self.definitions = match &mut self.ddl {
            Some(ddl) => ddl.rebase(latest.clone()).map(|()| ddl.current.clone())?,
            // All threads share the reference count.
            None if Arc::ptr_eq(&self.definitions, latest) => return Ok(()),
            None => latest.clone(),
        };
        Ok(())
    }

    /// Returns the version of the committed catalog that the transaction sees.
    pub(super) fn committed_version(&self) -> atoll_model::CatalogVersion {
        self.committed().version()
    }

    pub(super) fn committed(&self) -> &Arc<IndexedCatalog> {
        self.ddl.as_ref().map_or(&self.definitions, |ddl| &ddl.base)
    }

    /// Returns true if a transaction can switch to a newer catalog and keep its snapshot, because no site, type or
    /// table has changed. Temporary tables may have been created or dropped.
    pub(super) fn can_adopt(&self, newer: &IndexedCatalog) -> bool {
        let own = &**self.committed();
        let is_kept = |from: &IndexedCatalog, to: &IndexedCatalog| {
            let mut changed = from.tables().updated_since(to.tables());
            changed.all(|(id, table)| !to.tables().contains_key(id) && from.schemas().is_temporary(table.name.schema()))
        };
        let is_in_both = |id: RelationId| own.tables().contains_key(&id) && newer.tables().contains_key(&id);
        own.version() == newer.version()
            || (is_kept(own, newer)
                && is_kept(newer, own)
                && !newer.relations_with_changed_rules(own).any(is_in_both)
                && own.sites() == newer.sites()
                && own.global_index_states() == newer.global_index_states()
                && newer.types().changes_since(own.types()).all(|(_, old, new)| old == new))
    }
}

/// Reads a transaction's catalog and compares it with the latest committed one.
pub(super) struct CatalogView<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) lock_set: &'a LockSet,
    pub(super) snapshot_state: &'a SnapshotState,
    pub(super) private_objects: &'a OnceLock<Arc<PrivateObjects>>,
}

impl CatalogView<'_> {
    pub(super) fn definitions(&self) -> Arc<IndexedCatalog> {
        self.catalog_state.lock().definitions.clone()
    }

    /// Calls `read` with the transaction's catalog, while the state is locked.
    pub(super) fn with_definitions<T>(&self, read: impl FnOnce(&IndexedCatalog) -> T) -> T {
        read(&self.catalog_state.lock().definitions)
    }

    /// Returns true if the transaction holds the catalog lock.
    pub(super) fn holds_catalog_lock(&self) -> bool {
        self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::is_locked)
    }

    pub(super) fn is_private(&self, id: RelationId) -> bool {
        self.private_objects.get().is_some()
            && self.catalog_state.lock().ddl.as_ref().is_some_and(|ddl| ddl.is_private(id))
    }

    /// Returns the session's number and the site of its private tables, if the transaction can have any.
    pub(super) fn private_storage(&self) -> Option<(u64, SiteId)> {
        Some((self.private_objects.get()?.session(), private_storage::site(self.node, &self.definitions())?))
    }

    /// Returns true if no other session needs to know of a change.
    pub(super) fn is_private_change(&self, footprint: &Footprint) -> bool {
        let Some((_, site)) = self.private_storage() else { return false };
        self.catalog_state.lock().overlay().is_private_change(footprint, site)
    }

    /// Returns the latest committed catalog with the uncommitted changes. A conflict is left to the next statement.
    pub(super) fn latest(&self) -> Arc<IndexedCatalog> {
        self.with_latest(|latest, _| latest.clone())
    }

    /// Calls `read` with [`CatalogView::latest`] and the transaction's own catalog, while the state is locked. This
    /// avoids their reference counts, which all threads share.
    pub(super) fn with_latest<T>(&self, read: impl FnOnce(&Arc<IndexedCatalog>, &IndexedCatalog) -> T) -> T {
        let mut state = self.catalog_state.lock();
        let guard = self.node.catalog.current.load();
        let committed: &Arc<IndexedCatalog> = &guard;
        let layers = state.ddl.as_mut().and_then(|ddl| ddl.layers_on(committed.clone()).ok());
        match &layers {
            Some([.., current]) => read(current, &state.definitions),
            None => read(committed, &state.definitions),
        }
    }

    /// Checks that `table` is still the current definition. Under the table's lock, only TRUNCATE of a partition can
    /// then change it.
    pub(super) fn check_current(&self, table: &Arc<Table>) -> Result<()> {
        self.check_definition(table, |_, newest| Arc::ptr_eq(newest, table))
    }

    /// Like [`CatalogView::check_current`], but partitions may have been truncated. Their
    /// [locks](super::partition_locks) reject the writers of the old fragments.
    pub(super) fn check_writable(&self, table: &Arc<Table>, isolation: Isolation) -> Result<()> {
        self.check_definition(table, |catalog, newest| {
            // No validation covers the reads of a serializable transaction from an old fragment.
            Arc::ptr_eq(newest, table)
                || (isolation != Isolation::Serializable
                    && has_only_truncated(table, newest)
                    && has_independent_partitions(catalog, table))
        })
    }

    fn check_definition(&self, table: &Table, is_valid: impl Fn(&Catalog, &Arc<Table>) -> bool) -> Result<()> {
        // If the table belongs to a topic, compare the topic's definition too, because events are also written for each
        // of its consumers.
        let current = self.with_latest(|newest, own| {
            newest.tables().get(&table.id).is_some_and(|own| is_valid(&newest.catalog, own))
                && newest.topics().get(&table.id) == own.topics().get(&table.id)
                && newest.has_same_write_rules(own, table.id)
        });
        if current { Ok(()) } else { Err(definition_changed_error(table)) }
    }

    /// Returns true if the transaction has dropped or replaced a column that others still read in the same fragments.
    pub(super) fn has_dropped_shared_column(&self, table: &Table) -> bool {
        if self.catalog_state.lock().ddl.is_none() {
            return false;
        }
        self.node.catalog.latest().tables().get(&table.id).is_some_and(|committed| {
            has_dropped_column(committed, table)
                && table.fragments.iter().any(|own| committed.fragment_position(own.id).is_some())
        })
    }

    /// Checks that no other transaction has altered a table between the snapshot and the transaction's catalog.
    pub(super) fn check_unchanged_since_snapshot(&self, table: RelationId) -> Result<()> {
        let Some(earlier) = self.snapshot_state.catalog.get() else { return Ok(()) };
        earlier.check_unchanged(&self.committed(), table)
    }

    fn committed(&self) -> Arc<IndexedCatalog> {
        self.catalog_state.lock().committed().clone()
    }

    /// Like [`CatalogView::check_current`], for a table that was only searched. It may have gained an index since,
    /// or a replica, and a repartition may have been started or aborted.
    pub(super) fn check_searched(&self, table: &Arc<Table>) -> Result<()> {
        let is_searched_alike = |new: &Arc<Table>| {
            (new.indexes != table.indexes || new.eq_ignoring_replicas(table))
                && table.valid_indexes().all(|index| new.indexes.contains(index))
                && new.fragments.len() == table.fragments.len()
                && table.fragments.iter().zip(new.fragments.iter()).all(|(old, new)| keeps_replicas(old, new))
                && new.foreign_keys == table.foreign_keys
        };
        self.check_current(table).or_else(|error| {
            if self.latest().tables().get(&table.id).is_some_and(is_searched_alike) { Ok(()) } else { Err(error) }
        })
    }

    /// Checks that no table to which `table` refers has been repartitioned since the statement began. The lock on
    /// `table` prevents that from then on.
    pub(super) fn check_parents(&self, table: &Table) -> Result<()> {
        for key in &table.foreign_keys {
            let own = self.definitions();
            let newest = self.node.catalog.current.load();
            if let Some((known, parent)) = own.tables().get(&key.parent).zip(newest.tables().get(&key.parent))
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
        if self.snapshot_state.catalog.get().is_some() {
            let mut children = definitions.children(table).into_iter().flat_map(Dependents::tables);
            children.try_for_each(|child| self.check_unchanged_since_snapshot(child))?;
        }
        if self.sees_newest_catalog() || definitions.schemas().is_temporary(table.name.schema()) {
            return Ok(());
        }
        let newest = self.latest();
        let previous = definitions.children(table);
        let current = newest.children(table);
        if previous != current {
            return Err(definition_changed_error(table));
        }
        let tables = previous.into_iter().flat_map(Dependents::tables);
        tables.filter_map(|id| definitions.tables().get(&id)).try_for_each(|child| self.check_searched(child))
    }

    /// Checks, after a snapshot is taken, that the replica was serving the fragment at that time.
    pub(super) async fn confirm_serves(&self, table: &Arc<Table>, fragment_index: usize, site: SiteId) -> Result<()> {
        self.node.role.confirm_term().await?;
        self.check_serves(table, fragment_index, site, UsedIndexes::None)
    }

    /// Like [`CatalogView::confirm_serves`], for a caller that has just checked the node's lease. Also checks that
    /// writers were still maintaining the indexes.
    pub(super) fn check_serves(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        site: SiteId,
        indexes: UsedIndexes,
    ) -> Result<()> {
        self.check_replica_complete(table, fragment_index, site)?;
        if let Some(earlier) = self.snapshot_state.catalog.get() {
            earlier.check_readable(&self.committed(), table.id)?;
        }
        let snapshot = self.snapshot_state.current();
        if let Some(snapshot) = &snapshot {
            self.check_history(snapshot, table, site)?;
            self.check_saved(snapshot, table)?;
            if snapshot.is_earlier(table) {
                return Ok(());
            }
        }
        if self.is_newest_definition(table) {
            return Ok(());
        }
        let mut catalog = self.node.catalog.current.load_full();
        let after_snapshot = match snapshot.filter(|_| self.keeps_history(&catalog, table, fragment_index, site)) {
            Some(snapshot) => {
                catalog = snapshot.later_catalog.clone();
                Some(catalog.clone())
            }
            None if catalog.sites().is_stored_embedded(site) => {
                self.snapshot_state.later_catalog.if_used(|later| later.clone()).flatten()
            }
            None => None,
        };
        // The snapshot may have rows that were written without the column.
        let later_table = after_snapshot.as_ref().and_then(|later| later.tables().get(&table.id));
        if later_table.is_some_and(|later| has_dropped_column(table, later)) {
            return Err(self.stale_read_error(definition_changed_error(table)));
        }
        if catalog.tables().get(&table.id).is_some_and(|later| table.has_replaced_column_in(later)) {
            return Err(self.stale_read_error(definition_changed_error(table)));
        }
        // An external database maintains the indexes that it uses.
        if catalog.sites().is_stored_embedded(site) && indexes.has_dropped(table, &catalog) {
            return Err(self.stale_read_error(definition_changed_error(table)));
        }
        self.check_route(&catalog, table, fragment_index, |current| !current.is_lost && current.reads.contains(&site))
    }

    /// Records the DDL that a snapshot without a timestamp may reflect. Call it just after the snapshot is taken, so
    /// that [`CatalogView::check_serves`] can ignore later DDL.
    pub(super) fn record_later_catalog(&self) {
        if !self.sees_newest_catalog() {
            let mut later = self.snapshot_state.later_catalog.lock();
            *later = Some(self.node.catalog.current.load_full());
        }
    }

    /// Returns true if a branch at `site` may take its snapshot only when a read reaches it. A group or another node
    /// does that, unless the statement has a timestamp.
    pub(super) fn may_defer_snapshot(&self, site: SiteId) -> bool {
        let defers = |site: Arc<dyn Site>| match site.engine() {
            SiteEngine::Embedded => site.local_store().is_none(),
            engine => engine == SiteEngine::Quorum,
        };
        self.node.role.term.is_some()
            && self.snapshot_state.current().is_none()
            && self.node.sites.site(site).is_ok_and(defers)
    }

    /// Repeats the `check` that preceded a read, if DDL may have come before its
    /// [deferred](CatalogView::may_defer_snapshot) snapshot. Call it once the site has answered.
    pub(super) fn check_again(&self, check: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        if self.sees_newest_catalog() {
            return Ok(());
        }
        self.record_later_catalog();
        check(self)
    }

    /// Checks that a saved snapshot has the rows of a table that a STABLE function has bound with a newer catalog.
    fn check_saved(&self, snapshot: &Snapshot, table: &Arc<Table>) -> Result<()> {
        let Some(earlier) = &snapshot.statement_catalog else { return Ok(()) };
        if earlier.tables().get(&table.id).is_some_and(|old| Arc::ptr_eq(old, table) || old == table) {
            return Ok(());
        }
        SnapshotCatalog(earlier.clone()).check_readable(&self.committed(), table.id)
    }

    /// Returns true if a replica still has the rows of the transaction's timestamp after a move or a split.
    fn keeps_history(&self, newest: &Catalog, table: &Table, fragment_index: usize, site: SiteId) -> bool {
        let has_timestamps = match self.node.role.term {
            Some(_) => newest.sites().is_stored_embedded(site),
            None => newest.sites().get(&site).is_some_and(|site| site.engine == SiteEngine::Embedded),
        };
        let current =
            table.fragments.get(fragment_index).and_then(|fragment| newest.placement().fragment_by_id(fragment.id));
        let may_be_lost = current.is_some_and(|(table, position)| {
            let fragment = &table.fragments[position];
            fragment.lost || (!fragment.replicas.contains(&site) && fragment.all_replicas().any(|own| own == site))
        });
        has_timestamps && !may_be_lost && table.leaderless().is_none()
    }

    /// Checks that a site's undo log has all changes to a table since a snapshot.
    fn check_history(&self, snapshot: &Snapshot, table: &Arc<Table>, site: SiteId) -> Result<()> {
        let is_past = matches!(snapshot.origin, Origin::Past(_));
        if is_past && self.is_private(table.id) {
            return Err(Error::unsupported(format!(
                "AS OF SYSTEM TIME cannot be applied to temporary table \"{}\"",
                table.name
            )));
        }
        if is_past {
            check_readable(snapshot, table)?;
        }
        if let Some(term) = self.node.role.term.as_ref().filter(|_| table.leaderless().is_none())
            && let Some(site) =
                snapshot.later_catalog.sites().get(&site).filter(|site| site.engine == SiteEngine::Embedded)
            && site.node().is_some_and(|node| term.has_joined_after(node, snapshot.last_incarnation))
        {
            let kind = if is_past { ErrorKind::SnapshotTooOld } else { ErrorKind::SerializationFailure };
            return Err(Error::new(kind, format!("snapshot too old for site \"{}\"", site.name))
                .detail("A node has rejoined the cluster since the time of the snapshot."));
        }
        Ok(())
    }

    /// See [`atoll_ports::cluster::CatalogAccess::earlier_layout`].
    pub(super) fn earlier_layout(&self, table: &Arc<Table>) -> Option<Arc<Table>> {
        let past = self.snapshot_state.current().filter(|snapshot| matches!(snapshot.origin, Origin::Past(_)))?;
        with_layout_of(&past, table)
    }

    /// Returns false if an index is newer than the snapshot.
    pub(super) fn can_use_index(&self, table: RelationId, index: IndexId) -> bool {
        let snapshot = self.snapshot_state.current();
        let of_saved = snapshot.as_ref().and_then(|snapshot| snapshot.statement_catalog.clone()).map(SnapshotCatalog);
        let earlier = self.snapshot_state.catalog.get().or(of_saved.as_ref());
        if earlier.is_some_and(|earlier| !earlier.has_entries_of(&self.committed(), table, index)) {
            return false;
        }
        let past = snapshot.filter(|snapshot| matches!(snapshot.origin, Origin::Past(_)));
        past.is_none_or(|snapshot| {
            let committed = snapshot.later_catalog.tables().get(&table).and_then(|table| table.index(index));
            committed.is_some_and(|index| !index.invalid) && !snapshot.predates(table, TablePart::Indexes)
        })
    }

    /// See [`atoll_ports::cluster::CatalogAccess::global_index`].
    pub(super) fn readable_entries(&self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable> {
        let entries = self.definitions().global_indexes().complete_entry_table(table, index)?;
        let may_lack_entries = |snapshot: Arc<Snapshot>| {
            let earlier = snapshot.statement_catalog.as_ref();
            snapshot.is_adopted() || earlier.is_some_and(|earlier| !earlier.global_indexes().has_same_state(&entries))
        };
        let may_predate_catalog =
            self.snapshot_state.catalog.get().is_some() || self.snapshot_state.current().is_some_and(may_lack_entries);
        (!may_predate_catalog && self.latest().global_indexes().has_same_state(&entries)).then_some(entries)
    }

    /// Checks, after a snapshot is taken, that the replica is complete. A remote replica is checked at commit.
    fn check_replica_complete(&self, table: &Table, fragment_index: usize, site: SiteId) -> Result<()> {
        let Some(fragment) = table.leaderless().and(table.fragments.get(fragment_index)) else { return Ok(()) };
        self.node.replicator()?.check_not_stale((fragment.id, site))
    }

    /// Checks that a fragment's rows can be locked, on the same replicas. The caller must hold the table's lock.
    pub(super) fn check_locks(&self, table: &Arc<Table>, fragment_index: usize) -> Result<()> {
        if self.snapshot_state.current().is_some_and(|snapshot| matches!(snapshot.origin, Origin::Past(_))) {
            return Err(Error::new(ErrorKind::ReadOnlyTransaction, "cannot lock rows with AS OF SYSTEM TIME"));
        }
        if self.is_newest_definition(table) {
            return Ok(());
        }
        let locks = route::of_fragment(table, fragment_index)?.locks;
        self.check_route(&self.node.catalog.latest(), table, fragment_index, |current| current.locks == locks)
    }

    /// Checks that no fragment's serving replicas have changed since the transaction began.
    pub(super) fn check_replicas_unchanged(&self) -> Result<()> {
        if let Some(earlier) = self.snapshot_state.catalog.get() {
            self.check_replicas_of(&earlier.0)?;
        }
        if self.sees_newest_catalog() { Ok(()) } else { self.check_replicas_of(&self.definitions()) }
    }

    fn check_replicas_of(&self, definitions: &Catalog) -> Result<()> {
        let latest = self.node.catalog.latest();
        for (_, table) in definitions.tables().updated_since(latest.tables()) {
            for fragment_index in 0..table.fragments.len() {
                let reads = route::of_fragment(table, fragment_index)?.reads;
                self.check_route(&latest, table, fragment_index, |current| current.reads == reads)?;
            }
        }
        Ok(())
    }

    pub(super) fn sees_newest_catalog(&self) -> bool {
        let state = self.catalog_state.lock();
        let latest = self.node.catalog.current.load();
        state.ddl.as_ref().map_or_else(|| Arc::ptr_eq(&state.definitions, &latest), |ddl| !ddl.is_behind(&latest))
    }

    /// Returns true if `table` is the newest definition. A statement that rereads its rows may have been planned with
    /// an older definition than the one that the transaction now sees.
    fn is_newest_definition(&self, table: &Arc<Table>) -> bool {
        self.node.catalog.current.load().tables().get(&table.id).is_some_and(|current| Arc::ptr_eq(current, table))
            // The locks of DDL keep the transaction's own definition current.
            || self.catalog_state.lock().ddl.as_ref().is_some_and(|ddl| ddl.is_locked() || ddl.has_changed(table.id))
    }

    /// Checks the fragment's route in a later catalog. A dropped or truncated fragment can still be read as it
    /// was, but not one that was split or merged, or that gets the writes of another table.
    fn check_route(
        &self,
        catalog: &Catalog,
        table: &Arc<Table>,
        fragment_index: usize,
        is_valid: impl Fn(Route<'_>) -> bool,
    ) -> Result<()> {
        let id = table.fragments.get(fragment_index).map(|f| f.id);
        if id.and_then(|id| catalog.placement().fragment_by_id(id)).is_some_and(|(owner, _)| owner.id != table.id) {
            return Err(self.stale_read_error(definition_changed_error(table)));
        }
        let Some(current) = catalog.tables().get(&table.id) else { return Ok(()) };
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
        Err(self.stale_read_error(error))
    }

    fn stale_read_error(&self, error: Error) -> Error {
        // A transaction without table locks has only read, so it has had no effect yet.
        if self.lock_set.is_empty() { error.before_any_effect() } else { error }
    }
}

/// Returns true if `later` has had a column that `table` shows, and no longer has it.
fn has_dropped_column(table: &Table, later: &Table) -> bool {
    let mut visible = table.columns.iter().filter(|column| !column.hidden);
    visible.any(|column| column.id.0 < later.next_column && later.position(column.id).is_none())
}

/// Returns true if a fragment is unchanged, except that it may have further replicas. Writers then still meet the locks
/// that were taken at its earlier ones.
fn keeps_replicas(old: &Fragment, new: &Fragment) -> bool {
    let without_additions = Fragment {
        replicas: old.replicas.clone(),
        joining: old.joining.clone(),
        stale_replicas: old.stale_replicas.clone(),
        ..new.clone()
    };
    without_additions == *old
        && new.replicas.first() == old.replicas.first()
        && old.replicas.iter().all(|site| new.replicas.contains(site))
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
