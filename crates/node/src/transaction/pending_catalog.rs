//! Uncommitted catalog changes: an overlay on the committed catalog that the commit stores and publishes.
//!
//! Invariant: an overlay commits only under the catalog lock, and on top of the latest committed catalog. The session's
//! private objects form a second layer, which is neither stored nor published. Checked in `write`, `publish`.

use super::default_partition::DefaultPartition;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::persist::{self, PURGES, Purge};
use crate::shared::catalog::CatalogLockGuard;
use crate::shared::catalog_checks::has_replica;
use crate::shared::context::NodeContext;
use crate::shared::home::LazyHomeBranch;
use crate::shared::publish;
use crate::sites::groups::{decisions, log_fragment};
use crate::snapshots::definitions;
use atoll_model::{
    Catalog, CatalogVersion, DdlLock, DdlScope, Error, ErrorKind, Footprint, Fragment, RelationId, Result, SiteId,
    Table, costly_invariant,
};
use atoll_ports::site::Branch;
use atoll_ports::task::delay_point;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Uncommitted catalog changes.
#[derive(Clone)]
pub(super) struct CatalogOverlay {
    /// The committed catalog on which the changes are based.
    pub(super) base: Arc<IndexedCatalog>,
    /// `base` with the changes that the commit publishes.
    pub(super) shared: Arc<IndexedCatalog>,
    /// `shared` with the session's private objects.
    pub(super) current: Arc<IndexedCatalog>,
    /// The three catalogs above for a newer base, once they have been computed.
    rebased: Option<[Arc<IndexedCatalog>; 3]>,
    /// The shared replicas that the transaction has dropped, and that `base` lacks.
    discarded: Vec<Purge>,
    created_sequences: Vec<RelationId>,
    /// The default partitions that were checked without the lock of their table.
    pub(super) unchecked_defaults: Vec<DefaultPartition>,
    has_private_changes: bool,
    /// True once a temporary object has had to be shared. The transaction's later ones are then shared too.
    shares_temporary: bool,
    /// The catalog lock, shared with the clones in savepoints.
    lock: Arc<Mutex<Option<CatalogLockGuard>>>,
}

/// What the publication of a catalog needs to know about its commit.
#[derive(Default)]
pub(super) struct WrittenChange {
    delta: Vec<u8>,
    dropped: Vec<Purge>,
    has_provisional_times: bool,
}

impl CatalogOverlay {
    /// Starts an overlay without changes.
    pub(super) fn new(base: Arc<IndexedCatalog>) -> Self {
        CatalogOverlay {
            shared: base.clone(),
            current: base.clone(),
            base,
            rebased: None,
            discarded: vec![],
            created_sequences: vec![],
            unchecked_defaults: vec![],
            has_private_changes: false,
            shares_temporary: false,
            lock: Arc::default(),
        }
    }

    /// Keeps the catalog lock until the transaction ends.
    pub(super) fn hold(&self, lock: CatalogLockGuard) {
        *self.lock.lock() = Some(lock);
    }

    pub(super) fn is_locked(&self) -> bool {
        self.lock.lock().is_some()
    }

    /// Returns true if there are changes to publish.
    pub(super) fn has_changes(&self) -> bool {
        self.shared.version() != self.base.version()
    }

    /// Returns true if there are shared or private changes.
    pub(super) fn has_run_ddl(&self) -> bool {
        self.has_changes() || self.has_private_changes
    }

    pub(super) fn has_changed(&self, table: RelationId) -> bool {
        self.base.tables().get(&table).map(Arc::as_ptr) != self.current.tables().get(&table).map(Arc::as_ptr)
    }

    /// Returns true if an object is private or uncommitted.
    pub(super) fn has_created(&self, id: RelationId) -> bool {
        self.base.objects().securable(id).is_none() && self.current.objects().securable(id).is_some()
    }

    pub(super) fn is_private(&self, id: RelationId) -> bool {
        self.has_created(id) && self.shared.objects().securable(id).is_none()
    }

    /// Returns true if no other transaction can request a lock.
    pub(super) fn is_invisible_to_others(&self, lock: &DdlLock) -> bool {
        match lock {
            DdlLock::Object(id) | DdlLock::Access(id) => self.has_created(*id),
            DdlLock::Name(within, _) => self.has_created(RelationId(*within)),
            DdlLock::Roles => false,
        }
    }

    /// Returns true if a change concerns only objects that are private, or can be. `site` stores the private tables.
    pub(super) fn is_private_change(&self, footprint: &Footprint, site: SiteId) -> bool {
        let is_shared = |lock: &DdlLock| match lock {
            DdlLock::Object(id) | DdlLock::Access(id) => self.shared.objects().has_relation(*id),
            DdlLock::Name(..) => false,
            DdlLock::Roles => true,
        };
        !(self.shares_temporary || footprint.has_shared || footprint.locks.keys().any(is_shared))
            && footprint.scope == DdlScope::Objects
            && footprint.sites.iter().all(|own| *own == site)
            && footprint.changed.iter().all(|id| self.shared.objects().securable(*id).is_none())
    }

    /// Shares the private objects if a shared change involves a temporary object, so that other sessions see all
    /// dependencies.
    pub(super) fn share_if_needed(&mut self, footprint: &Footprint) {
        let is_private = |lock: &DdlLock| matches!(lock, DdlLock::Object(id) if self.is_private(*id));
        if footprint.has_temporary || footprint.locks.keys().any(is_private) {
            (self.shared, self.rebased, self.shares_temporary) = (self.current.clone(), None, true);
        }
    }

    /// Returns true if other transactions have changed the catalog since the base.
    pub(super) fn is_behind(&self, latest: &Catalog) -> bool {
        self.base.version() < latest.version()
    }

    /// Returns `base`, `shared` and `current` as they would be on top of the latest committed catalog.
    pub(super) fn layers_on(&mut self, latest: Arc<IndexedCatalog>) -> Result<[Arc<IndexedCatalog>; 3]> {
        if !self.is_behind(&latest) {
            return Ok([self.base.clone(), self.shared.clone(), self.current.clone()]);
        }
        if let Some(layers) = self.rebased.as_ref().filter(|layers| layers[0].version() == latest.version()) {
            return Ok(layers.clone());
        }
        let shared = if self.has_changes() { merged(latest.merge(&self.base, &self.shared))? } else { latest.clone() };
        let current = if Arc::ptr_eq(&self.shared, &self.current) {
            shared.clone()
        } else {
            merged(shared.merge_private(&self.shared, &self.current))?
        };
        Ok(self.rebased.insert([latest, shared, current]).clone())
    }

    /// Moves the changes on top of the latest committed catalog.
    pub(super) fn rebase(&mut self, latest: Arc<IndexedCatalog>) -> Result<()> {
        [self.base, self.shared, self.current] = self.layers_on(latest)?;
        Ok(())
    }

    /// Makes the result of a command the current catalog.
    pub(super) fn advance(&mut self, next: Arc<IndexedCatalog>, is_private: bool, node: &NodeContext) -> Result<()> {
        if is_private {
            self.has_private_changes = true;
        } else {
            self.shared = if Arc::ptr_eq(&self.shared, &self.current) {
                next.clone()
            } else {
                merged(self.shared.merge(&self.current, &next))?
            };
            self.record_discarded(&next);
        }
        for (id, sequence) in next.sequences().added_since(self.current.sequences()) {
            node.sequences.register_created(sequence);
            self.created_sequences.push(*id);
        }
        (self.current, self.rebased) = (next, None);
        Ok(())
    }

    fn record_discarded(&mut self, next: &Catalog) {
        for (id, table) in self.current.tables().updated_since(next.tables()) {
            let committed = self.base.tables().get(id);
            let new = next.tables().get(id);
            let is_gone = |f: &Fragment| committed.into_iter().chain(new).all(|t| t.fragment_position(f.id).is_none());
            for fragment in table.fragments.iter().filter(|f| is_gone(f) && f.adopted.is_empty()) {
                self.discarded.extend(fragment.all_replicas().map(|site| (site, table.stored_id(fragment.id, site))));
            }
        }
    }

    /// Turns an overlay without changes into one that only skips the IDs below `end`.
    pub(super) fn skip_ids(&mut self, end: u32, lock: CatalogLockGuard) {
        let version = CatalogVersion(self.base.version().0 + 1);
        let next = (*self.base.catalog).clone().with_next_id(end).with_version(version);
        self.shared = IndexedCatalog::new(Arc::new(next));
        self.current = self.shared.clone();
        self.hold(lock);
    }

    /// Returns an overlay that has no changes but retains the lock.
    pub(super) fn without_changes(self) -> Self {
        CatalogOverlay { lock: self.lock, ..CatalogOverlay::new(self.base) }
    }

    /// Returns true if the transaction has created a table and spread another, as co-location does. Entry tables do not
    /// count: the switch of a repartition creates them, and already excludes serializable commits.
    pub(super) fn spreads_parent(&self) -> bool {
        let changes = || self.shared.tables().changes_since(self.base.tables());
        let mut altered = changes().filter_map(|(_, old, new)| old.zip(new));
        changes().any(|(_, old, new)| old.is_none() && new.is_some_and(|new| !new.is_entry_table()))
            && altered.any(|(old, new)| self.base.placement().is_unspread(old) && new.fragments.len() > 1)
    }

    /// Writes the new catalog, the replicas to purge and the positions of new sequences to the committing branch.
    /// `has_written` is true if the transaction has changed rows or index entries.
    pub(super) async fn write(
        &self,
        node: &NodeContext,
        branch: &dyn Branch,
        has_written: bool,
    ) -> Result<WrittenChange> {
        costly_invariant!(self.is_locked(), "a catalog change commits under the catalog lock");
        let catalog = &self.shared.catalog;
        // `branch` may have an older snapshot, and may validate its reads. The catalog lock excludes other writers.
        let newest = LazyHomeBranch::new(&node.home);
        // A node whose metadata is behind only stores the catalog whole.
        let stored = if node.role.term.is_none() { Some(newest.get().await?) } else { None };
        let stored = stored.as_deref().unwrap_or(branch);
        let delta = persist::write_catalog_change(persist::meta(stored)?, persist::meta(branch)?, &self.base, catalog)?;
        let has_provisional_times =
            Box::pin(definitions::record_change(node, branch, &newest, &self.base, catalog, has_written)).await?;
        let replicas = changed_replicas(catalog, &self.base);
        let mut dropped: Vec<Purge> = changed_replicas(&self.base, catalog).difference(&replicas).copied().collect();
        // A discarded fragment may live on in another table: a rebuilt one, or the target of a transfer.
        let is_gone = |replica: &&Purge| {
            !replicas.contains(*replica) && !has_replica(catalog, **replica) && catalog.sites().contains_key(&replica.0)
        };
        dropped.extend(self.discarded.iter().filter(is_gone));
        dropped.sort_unstable();
        dropped.dedup();
        dropped.extend(purges_at_members(node, &self.base, catalog, &dropped));
        for group in self.base.sites().groups().filter(|group| !catalog.sites().is_group(group.id)) {
            persist::remove(branch, &persist::roster_key(group.id))?;
        }
        if !dropped.is_empty() {
            let mut list = persist::purges(&*newest.get().await?)?;
            list.extend(&dropped);
            persist::write(branch, PURGES, persist::PURGES_FORMAT, &list)?;
        }
        for sequence in sequences_only_in(catalog, &self.base) {
            // In a cluster, the coordinator loads the position when it is first needed.
            let serves_locally = node.role.term.is_none();
            node.sequences.write_created(&sequence, branch, serves_locally).await?;
        }
        for sequence in sequences_only_in(&self.base, catalog) {
            persist::remove(branch, &persist::sequence_key(sequence.id))?;
        }
        Ok(WrittenChange { delta, dropped, has_provisional_times })
    }

    /// Publishes the committed catalog on all nodes.
    pub(super) async fn publish(&self, node: &NodeContext, written: WrittenChange) {
        let WrittenChange { delta, dropped, has_provisional_times } = written;
        for sequence in sequences_only_in(&self.shared, &self.base) {
            match &node.role.term {
                Some(_) => node.sequences.remove_counter(sequence.id),
                None => node.sequences.mark_committed(sequence.id).await,
            }
        }
        for sequence in sequences_only_in(&self.base, &self.shared) {
            node.sequences.remove_counter(sequence.id);
        }
        costly_invariant!(
            self.base.version() == node.catalog.latest().version(),
            "a catalog change commits on top of the latest catalog"
        );
        publish::apply_committed(node, self.shared.clone(), dropped.clone());
        delay_point("catalog: between the publication and the broadcast").await;
        node.catalog.broadcast_change(self.shared.version(), delta, dropped).await;
        if !has_provisional_times {
            return;
        }
        // A client's transaction replaces a layout only to create a co-located table, which it may have dropped again.
        let may_have_written = self.spreads_parent() || !self.discarded.is_empty();
        if let Err(error) = definitions::confirm_change(node, &self.base, &self.shared, may_have_written).await {
            tracing::warn!(%error, "could not record the time of a change; AS OF SYSTEM TIME cannot use its tables or indexes for an hour");
        }
    }

    /// Unregisters the sequences whose creation is rolled back.
    pub(super) fn unregister_created_sequences(&self, node: &NodeContext) {
        self.unregister_sequences_created_since(None, node);
    }

    pub(super) fn unregister_sequences_created_since(&self, before: Option<&CatalogOverlay>, node: &NodeContext) {
        let retained = before.map_or(0, |before| before.created_sequences.len());
        self.created_sequences.iter().skip(retained).for_each(|id| node.sequences.remove_counter(*id));
    }
}

fn merged(catalog: Option<Catalog>) -> Result<Arc<IndexedCatalog>> {
    catalog.map(|catalog| IndexedCatalog::new(Arc::new(catalog))).ok_or_else(concurrent_change_error)
}

/// Returns the error for a transaction that cannot switch to the latest catalog.
pub(super) fn concurrent_change_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "could not serialize access due to a concurrent catalog change")
        .hint("The transaction might succeed if retried.")
}

fn sequences_only_in(catalog: &Catalog, other: &Catalog) -> Vec<Arc<atoll_model::Sequence>> {
    catalog.sequences().added_since(other.sequences()).map(|(_, sequence)| sequence.clone()).collect()
}

/// Returns all replicas that must be purged when they are dropped. Adopted tables (existing tables of an external
/// database) are never purged. They are included only if their site is a replica group, which must remove its record of
/// them.
pub(super) fn purgeable_replicas(catalog: &Catalog) -> impl Iterator<Item = Purge> {
    catalog.tables().values().flat_map(move |table| replicas_of(catalog, table)).chain(catalog.logging().outboxes())
}

/// Like [`purgeable_replicas`], without the tables that are the same in `other`.
fn changed_replicas(catalog: &Catalog, other: &Catalog) -> BTreeSet<Purge> {
    let tables = catalog.tables().updated_since(other.tables());
    tables.flat_map(|(_, table)| replicas_of(catalog, table)).chain(catalog.logging().outboxes()).collect()
}

fn replicas_of(catalog: &Catalog, table: &Table) -> Vec<Purge> {
    let mut replicas = vec![];
    for fragment in table.fragments.iter().chain(table.target_fragments()) {
        let is_purged = |site: &SiteId| !fragment.adopted.contains_key(site) || catalog.sites().is_group(*site);
        replicas
            .extend(fragment.all_replicas().filter(is_purged).map(|site| (site, table.stored_id(fragment.id, site))));
    }
    replicas
}

/// Returns the purges to run on the members of dropped groups, because a dropped group cannot purge anything itself.
/// They cover the group's log table, and the group's replicas in `dropped` and in earlier pending purges.
fn purges_at_members(node: &NodeContext, before: &Catalog, next: &Catalog, dropped: &[Purge]) -> Vec<Purge> {
    let earlier: Vec<Purge> = node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
    let mut purges = vec![];
    for group in before.sites().groups().filter(|group| !next.sites().is_group(group.id)) {
        let fragments =
            earlier.iter().chain(dropped).filter(|(site, _)| *site == group.id).map(|(_, fragment)| *fragment);
        let decision_fragment = group.default_for().map(|_| decisions::replica(group.id).fragment);
        for fragment in fragments.chain(decision_fragment).chain([log_fragment(group.id)]) {
            purges.extend(before.sites().storage_sites(group.id).into_iter().map(|member| (member, fragment)));
        }
    }
    purges
}
