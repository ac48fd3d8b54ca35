//! The storage side of a schema change: creates replicas, builds indexes and validates existing rows.
//!
//! Invariant: the caller holds exclusive locks on the tables, so their rows do not change meanwhile. Only an invalid
//! index is built under a shared lock, and TRUNCATE locks only its partitions. Checked in `check_owner_is_locked`,
//! `build_index`.

use super::groups::uncommitted_group_error;
use super::index_uniqueness;
use super::visibility::check_sees_all_rows;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::rows::{Chunks, scan_columns};
use crate::shared::context::NodeContext;
use crate::sites::groups::{ColumnsVersion, Roster};
use crate::sites::route;
use crate::transaction::branches::{Branches, name_unavailable_site};
use crate::transaction::capture::StoredRows;
use crate::transaction::truncation::has_only_truncated;
use crate::transaction::write::repartition::{concurrent_requests, replicas_of};
use atoll_model::{
    Catalog, CatalogCommand, EntryTable, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, HiddenValue, Index,
    IndexId, Result, RowPlacement, SiteEngine, SiteId, Table, Value, costly_invariant, derived_values,
};
use atoll_ports::cluster::{Release, SiteInfo as _, TableLock};
use atoll_ports::join::join_all;
use atoll_ports::progress::Progress;
use atoll_ports::site::{Branch, BranchOptions, IndexStep, LockMode, ParticipantId, Replica, RowChange};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Updates the storage on the sites to match a new catalog.
pub(crate) struct StorageChange<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) branches: Branches<'a>,
}

impl StorageChange<'_> {
    /// Creates the storage of new replicas, and applies definition changes to existing ones.
    pub(super) async fn define_replicas(&self, previous: &IndexedCatalog, next: &Arc<Catalog>) -> Result<()> {
        for (id, table) in next.tables().updated_since(previous.tables()) {
            let old = earlier_definition(previous, next, *id, table);
            if old.is_some_and(|old| Arc::ptr_eq(old, table)) {
                continue;
            }
            self.define_table(previous, next, old, table).await?;
        }
        Ok(())
    }

    async fn define_table(
        &self,
        previous: &Catalog,
        next: &Catalog,
        old: Option<&Arc<Table>>,
        table: &Arc<Table>,
    ) -> Result<()> {
        let mut postponed: BTreeMap<SiteId, Vec<Replica>> = BTreeMap::new();
        let unaffected = old.map(|old| unaffected_by_other_partitions(old, table)).unwrap_or_default();
        let lock_set = self.branches.lock_set;
        // The fragments that other transactions can still write to. A definition would block them.
        let in_use: Option<Arc<Table>> = if lock_set.is_postponed(table.id) && lock_set.mode(table.id).is_none() {
            self.node.catalog.latest().tables().get(&table.id).cloned()
        } else {
            old.filter(|old| has_only_truncated(old, table)).cloned()
        };
        for (fragment_index, fragment) in table.fragments.iter().enumerate() {
            if in_use.as_ref().is_some_and(|own| own.fragment_position(fragment.id).is_some()) {
                continue;
            }
            for site in fragment.written_replicas() {
                let has_replica = |f: &Fragment| f.id == fragment.id && f.all_replicas().any(|replica| replica == site);
                // A transferred fragment was stored under the definition of its previous owner.
                let owner = || previous.placement().fragment_by_id(fragment.id).map(|(owner, _)| owner);
                let has_it = |own: &&Arc<Table>| own.fragments.iter().any(has_replica);
                let existing = old.filter(has_it).or_else(|| owner().filter(has_it));
                // Such a group would log the definition that it already has.
                let is_embedded_group = next.sites().is_group(site) && next.sites().is_stored_embedded(site);
                let is_unaffected = is_embedded_group && unaffected.contains(&fragment.id);
                if existing.is_some_and(|old| is_unaffected || old.eq_ignoring_replicas(table)) {
                    continue;
                }
                if next.sites().is_group(site) && !self.node.catalog.current.load().sites().is_group(site) {
                    return Err(uncommitted_group_error());
                }
                if existing.is_none() && self.node.catalog.is_being_purged(site, fragment.id) {
                    return Err(Error::new(
                        ErrorKind::NotInPrerequisiteState,
                        format!(
                            "an earlier replica of fragment \"{}\" is still being removed from the site",
                            fragment.name
                        ),
                    )
                    .hint("Retry after older transactions have ended."));
                }
                let is_new = old.is_none() || fragment.id.0 >= previous.next_id();
                if is_new && fragment.adopted.is_empty() && self.defines_on_first_write(next, site).await? {
                    continue;
                }
                self.check_owner_is_locked(fragment.id);
                let replica = route::replica(table, fragment_index, site)?;
                if existing.is_some_and(|old| self.may_postpone(old, table))
                    && self.defines_on_first_write(next, site).await?
                {
                    postponed.entry(site).or_default().push(replica);
                    continue;
                }
                let define =
                    async { self.branches.branch_at(site).await?.define(&replica, existing.map(|old| &**old)).await };
                define.await.map_err(|error| hint_at_other_sites(next, site, error))?;
            }
        }
        let mut waits = Vec::with_capacity(postponed.len());
        for (site, replicas) in postponed {
            waits.push(self.wait_for_commits(site, replicas, old));
        }
        join_all(waits).await.into_iter().collect()
    }

    /// Checks that no other transaction can write to a fragment that is about to be defined.
    fn check_owner_is_locked(&self, fragment: FragmentId) {
        let is_locked = |(owner, _): (&Arc<Table>, usize)| self.branches.lock_set.holds(owner.id, TableLock::Exclusive);
        costly_invariant!(
            self.node.catalog.latest().placement().fragment_by_id(fragment).is_none_or(is_locked),
            "a committed fragment is defined only under the exclusive lock of its table"
        );
    }

    /// Returns true if a cluster's groups would log a changed definition with the next write. See [`ColumnsVersion`].
    fn may_postpone(&self, old: &Table, new: &Table) -> bool {
        old.id == new.id && ColumnsVersion::of(old) < ColumnsVersion::of(new) && self.node.role.term.is_some()
    }

    /// Waits for the commits in progress at a group that have lost their table locks. A definition does that, and
    /// discarding it keeps the group out of the commit.
    async fn wait_for_commits(&self, group: SiteId, replicas: Vec<Replica>, old: Option<&Arc<Table>>) -> Result<()> {
        let options = BranchOptions { lock_timeout: self.branches.lock_set.timeout.get(), ..BranchOptions::default() };
        let site = self.node.sites.get(group)?.site;
        let branch = site.begin(options).await?;
        for replica in &replicas {
            branch.define(replica, old.map(|old| &**old)).await?;
        }
        branch.rollback();
        Ok(())
    }

    /// Like [`StorageChange::wait_for_commits`], for a fragment whose rows are read before its definition changes.
    pub(super) async fn wait_for_commits_to(&self, table: &Arc<Table>, position: usize) -> Result<()> {
        let replica = route::first_replica(table, position)?;
        if self.node.role.term.is_some() && self.node.catalog.latest().sites().is_group(replica.site) {
            self.branches.branch_at(replica.site).await?.define(&replica, Some(&**table)).await?;
        }
        Ok(())
    }

    /// Returns true if the site is a replica group that logs a missing or outdated definition with a write.
    pub(super) async fn defines_on_first_write(&self, catalog: &Catalog, site: SiteId) -> Result<bool> {
        if !catalog.sites().is_group(site) {
            return Ok(false);
        }
        // An outdated roster only causes a needless definition.
        let home = self.node.home.site.begin(BranchOptions::default()).await?;
        Ok(Roster::read(&*home, site)?.is_some_and(|roster| roster.uses_node_log))
    }

    /// Creates the storage for the target fragments of a split or merge that starts in `next`, and for the entry tables
    /// that its switch adds.
    pub(super) async fn define_targets(&self, previous: &Catalog, next: &Catalog) -> Result<()> {
        let is_new =
            |table: &&Arc<Table>| previous.tables().get(&table.id).is_some_and(|old| old.target_fragments().is_empty());
        let mut replicas = vec![];
        for table in next.tables().values().filter(|table| !table.target_fragments().is_empty()).filter(is_new) {
            let definition = Arc::new(table.with_target_layout());
            table.target_fragments().iter().for_each(|target| replicas.extend(replicas_of(&definition, target)));
        }
        // Writers wait meanwhile, and the participants may be in other regions.
        let mut by_participant: BTreeMap<_, Vec<Replica>> = BTreeMap::new();
        for replica in replicas {
            by_participant.entry(self.node.sites.participant(replica.site)?).or_default().push(replica);
        }
        let mut definitions = Vec::with_capacity(by_participant.len());
        for replicas in by_participant.into_values() {
            definitions.push(self.define_at_participant(replicas));
        }
        join_all(definitions).await.into_iter().collect::<Result<()>>()?;
        for (id, table) in next.tables().updated_since(previous.tables()) {
            if table.is_entry_table() && !previous.tables().contains_key(id) {
                self.define_table(previous, next, None, table).await?;
            }
        }
        Ok(())
    }

    async fn define_at_participant(&self, replicas: Vec<Replica>) -> Result<()> {
        for chunk in replicas.chunks(concurrent_requests(self.node)) {
            let mut definitions = Vec::with_capacity(chunk.len());
            for replica in chunk {
                let branch = self.branches.branch_at(replica.site).await?;
                definitions.push(async move { branch.define(replica, None).await });
            }
            join_all(definitions).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Builds the new indexes of existing tables. A standby also builds those that have become valid.
    pub(super) async fn build_new_indexes(
        &self,
        previous: &IndexedCatalog,
        next: &Arc<Catalog>,
        command: &CatalogCommand,
    ) -> Result<()> {
        let follows = matches!(command, CatalogCommand::Follow(_));
        for (id, table) in next.tables().updated_since(previous.tables()) {
            let Some(old) = earlier_definition(previous, next, *id, table).filter(|old| !Arc::ptr_eq(old, table))
            else {
                continue;
            };
            let lacks_entries = |index: &&Index| {
                let has_tree = index.is_btree() || index.collated.is_some();
                match old.index(index.id) {
                    // Other terms of a new index are indexed when they are written.
                    None => has_tree || derived_values::marks_earlier_rows(table, index),
                    Some(old) => {
                        follows && old.invalid && (has_tree || index.hidden_column(HiddenValue::Terms).is_some())
                    }
                }
            };
            for index in table.valid_indexes().filter(lacks_entries) {
                self.build_index(next, table, index.id).await?;
                // Hidden columns that sites do not derive are still NULL, and are checked when they are written.
                let has_values = index.hidden.is_empty() || derived_values::marks_earlier_rows(table, index);
                if let Some(entries) = next.global_indexes().complete_entry_table(table, Some(index.id)) {
                    let filled = self.fill_entry_table(&entries).await;
                    filled.map_err(|error| error.while_building_index(&index.name, &table.name))?;
                } else if index.unique && has_values && !table.is_fragment_local(&index.columns) {
                    self.check_unique_over_fragments(next, table, index.id).await?;
                }
            }
        }
        Ok(())
    }

    /// Builds an index in every replica. Participants with embedded storage work concurrently.
    async fn build_index(&self, catalog: &Catalog, table: &Arc<Table>, index: IndexId) -> Result<()> {
        costly_invariant!(
            self.branches.lock_set.holds(table.id, TableLock::Exclusive),
            "a valid index is built under the exclusive lock of its table"
        );
        let mut queues: BTreeMap<Option<ParticipantId>, Vec<_>> = BTreeMap::new();
        for (position, fragment) in table.fragments.iter().enumerate() {
            for site in fragment.written_replicas() {
                let participant = self.node.sites.participant(site)?;
                let queue = catalog.sites().is_stored_embedded(site).then_some(participant);
                let replica = route::replica(table, position, site)?;
                let branch = self.branches.branch_at(site).await?;
                queues.entry(queue).or_default().push((branch, replica));
            }
        }
        let progress = Progress::current();
        let mut total_rows = 0;
        for (_, replica) in queues.values().flatten() {
            total_rows += self.node.sites.get(replica.site)?.site.statistics(replica.fragment).rows;
        }
        progress.begin_phase("writing index entries", total_rows);
        let is_maintained = table.index(index).is_some_and(Index::is_maintained);
        let progress = (is_maintained && self.node.role.all_nodes_run(Release::V0_6)).then_some(&progress);
        let mut builds = Vec::with_capacity(queues.len());
        for queue in queues.into_values() {
            builds.push(build_in_order(queue, index, progress));
        }
        join_all(builds).await.into_iter().collect()
    }

    /// Reports the start of a phase that reads each row of a table once.
    fn begin_pass(&self, phase: &'static str, table: &Table) -> Progress {
        let sizes = table.fragments.iter().map(|fragment| self.node.sites.statistics(table, fragment.id).rows);
        let progress = Progress::current();
        progress.begin_phase(phase, sizes.sum());
        progress
    }

    /// Writes the entries of all rows to a new entry table, whose key rejects the duplicates of a unique index.
    async fn fill_entry_table(&self, entries: &EntryTable) -> Result<()> {
        let EntryTable { indexed, stored, .. } = entries;
        let located = stored.fragmentation_positions();
        let progress = self.begin_pass("writing global index entries", indexed);
        for position in 0..indexed.fragments.len() {
            let mut chunks = self.stored_columns(indexed, position, None, entries.positions()).await?;
            while let Some(chunk) = chunks.try_next().await? {
                progress.add_rows(chunk.len() as u64);
                let mut batches: BTreeMap<usize, Vec<RowChange>> = BTreeMap::new();
                for entry in chunk {
                    if located.iter().all(|offset| !entry[*offset].is_null())
                        && let RowPlacement::Fragment(target) = stored.place(&entry)
                    {
                        batches.entry(target).or_default().push(RowChange::Insert(entry));
                    }
                }
                let mut writes = Vec::with_capacity(batches.len());
                for (target, changes) in batches {
                    let replica = route::first_replica(stored, target)?;
                    let branch = self.branches.branch_at(replica.site).await?;
                    writes.push(async move { branch.apply(&replica, changes).await });
                }
                join_all(writes).await.into_iter().collect::<Result<()>>()?;
            }
        }
        Ok(())
    }

    /// Builds an invalid index at the external databases.
    pub(in crate::transaction) async fn build_external_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()> {
        for (fragment_index, fragment) in table.fragments.iter().enumerate() {
            for site in fragment.all_replicas().collect::<Vec<_>>() {
                if matches!(self.node.sites.get(site)?.site.engine(), SiteEngine::Postgres | SiteEngine::Mysql) {
                    let replica = route::replica(table, fragment_index, site)?;
                    self.branches.branch_at(site).await?.build_index(&replica, index).await?;
                }
            }
        }
        Ok(())
    }

    /// Checks that no two fragments have the same value in a newly built unique index. Each fragment is already unique
    /// on its own.
    async fn check_unique_over_fragments(&self, catalog: &Catalog, table: &Arc<Table>, index: IndexId) -> Result<()> {
        let Some(definition) = table.index(index) else { return Ok(()) };
        let progress = self.begin_pass("validating index", table);
        if catalog.sites().has_only_embedded_replicas(table) {
            let mut replicas = Vec::with_capacity(table.fragments.len());
            for position in 0..table.fragments.len() {
                let replica = route::first_replica(table, position)?;
                replicas.push((self.branches.branch_at(replica.site).await?, replica));
            }
            Box::pin(check_sees_all_rows(&self.branches, table)).await?;
            replicas.iter().for_each(|(branch, _)| branch.begin_statement());
            let mut scans = Vec::with_capacity(replicas.len());
            for (branch, replica) in &replicas {
                scans.push(branch.scan(replica, index_uniqueness::request(table, definition))?);
            }
            return index_uniqueness::check(table, definition, scans).await;
        }
        // An external database may sort the values differently.
        let positions: Vec<usize> = definition.columns.iter().filter_map(|c| table.position(*c)).collect();
        for fragment_index in 0..table.fragments.len() {
            let mut rows = self.stored_columns(table, fragment_index, None, &positions).await?;
            while let Some(batch) = rows.try_next().await? {
                progress.add_rows(batch.len() as u64);
                for values in batch {
                    if values.iter().any(Value::is_null) {
                        continue;
                    }
                    for other in fragment_index + 1..table.fragments.len() {
                        let replica = route::first_replica(table, other)?;
                        let branch = self.branches.branch_at(replica.site).await?;
                        if branch.find_unique(&replica, Some(index), &values, LockMode::Shared).await?.is_some() {
                            return Err(index_uniqueness::duplicate_error(table, definition, &values));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Scans the given columns of a fragment's current rows, in the order of an index or of the primary key. The caller
    /// must have locked the table exclusively.
    pub(crate) async fn stored_columns(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        index: Option<IndexId>,
        positions: &[usize],
    ) -> Result<Chunks> {
        let replica = route::first_replica(table, fragment_index)?;
        let branch = self.branches.branch_at(replica.site).await?;
        // In `ReadCommitted`, take a new snapshot. The stricter isolation levels keep theirs.
        Box::pin(check_sees_all_rows(&self.branches, table)).await?;
        branch.begin_statement();
        scan_columns(&*branch, &replica, index, positions)
    }

    /// Returns true if a fragment has any row. The caller must hold the table's exclusive lock.
    pub(crate) async fn has_committed_rows(&self, table: &Arc<Table>, position: usize) -> Result<bool> {
        self.wait_for_commits_to(table, position).await?;
        let mut chunks = self.stored_columns(table, position, None, &table.key_positions()).await?;
        while let Some(chunk) = futures::TryStreamExt::try_next(&mut chunks).await? {
            if !chunk.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl StoredRows for StorageChange<'_> {
    fn whole_rows<'r>(&'r self, table: &'r Arc<Table>, position: usize) -> BoxFuture<'r, Result<Chunks>> {
        Box::pin(async move {
            self.wait_for_commits_to(table, position).await?;
            let columns: Vec<usize> = (0..table.columns.len()).collect();
            self.stored_columns(table, position, None, &columns).await
        })
    }
}

/// Builds an index in each replica. With a `progress`, takes steps that release 0.5 does not know.
async fn build_in_order(
    queue: Vec<(Arc<dyn Branch>, Replica)>,
    index: IndexId,
    progress: Option<&Progress>,
) -> Result<()> {
    for (branch, replica) in queue {
        let Some(progress) = progress else {
            branch.build_index(&replica, index).await?;
            continue;
        };
        for number in 0_u64.. {
            let result = branch.index_step(&replica, index, &IndexStep::Write { is_first: number == 0 }).await?;
            progress.add_rows(result.rows);
            if result.is_last {
                break;
            }
        }
    }
    Ok(())
}

/// Returns the earlier fragments if only the partitions of a table have changed. It omits the default partitions, whose
/// rows may have to be checked, and a sole fragment, whose logged definition lists the fragments.
fn unaffected_by_other_partitions(old: &Table, new: &Table) -> BTreeSet<FragmentId> {
    let has_several = old.fragments.len() > 1 && new.fragments.len() > 1;
    let with_old_partitions = || Table {
        fragments: old.fragments.clone(),
        fragmentation: old.fragmentation.clone(),
        partition_members: old.partition_members.clone(),
        column_orders: old.column_orders.clone(),
        ..new.clone()
    };
    let keeps_scheme = old.fragmentation.root() == new.fragmentation.root();
    if !has_several || !keeps_scheme || !old.eq_ignoring_replicas(&with_old_partitions()) {
        return BTreeSet::new();
    }
    let mut unaffected: BTreeSet<FragmentId> = old.fragments.iter().map(|fragment| fragment.id).collect();
    for (position, fragment) in old.fragments.iter().enumerate() {
        if *fragment.bounds.own() == FragmentBounds::Default {
            for covered in old.fragments.subtree(position) {
                unaffected.remove(&old.fragments[covered].id);
            }
        }
    }
    unaffected
}

/// Returns the definition under which a table's fragments were stored. After a rebuild, this is the staging table,
/// and after a rekey the definition of its targets.
fn earlier_definition<'c>(
    previous: &'c Catalog,
    next: &Catalog,
    id: atoll_model::RelationId,
    table: &Table,
) -> Option<&'c Arc<Table>> {
    let own = previous.tables().get(&id)?;
    let foreign = table.fragments.first().filter(|first| own.fragment_position(first.id).is_none());
    let target = own.rekey().map(|rekey| &rekey.target);
    if let Some(target) = target.filter(|own| foreign.is_some_and(|first| own.fragment_position(first.id).is_some())) {
        return Some(target);
    }
    let owner = foreign.and_then(|first| previous.placement().fragment_by_id(first.id)).map(|(owner, _)| owner);
    // The source of a transfer still exists, and its target has all the indexes that it needs.
    Some(owner.filter(|owner| !next.tables().contains_key(&owner.id)).unwrap_or(own))
}

/// Explains how to create a table although a site on another node is unavailable.
fn hint_at_other_sites(catalog: &Catalog, site: SiteId, error: Error) -> Error {
    let is_on_node = catalog.sites().get(&site).is_some_and(|site| site.node().is_some());
    if error.kind() != ErrorKind::SiteUnavailable || !is_on_node {
        return error;
    }
    name_unavailable_site(catalog, site, error).hint("A new table can avoid this site by using WITH (sites = '…').")
}
