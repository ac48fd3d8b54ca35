//! Schema changes: applies a catalog command to the transaction's uncommitted copy of the catalog, and prepares the
//! sites for it.
//!
//! Invariants:
//! - A command takes effect only under the locks of its footprint.
//!   Test: `concurrent_ddl::works_in_a_standalone_server`.
//! - It also locks the affected tables exclusively, or the partitions that it truncates, so no row is written with an
//!   outdated definition. Checked in `storage::check_owner_is_locked`.
//!   Tests: `ddl_waits_for_writers_and_writers_for_ddl`, `truncate_blocks_only_the_writers_of_its_partition`.

pub(super) mod adopt;
mod connection_test;
pub(super) mod groups;
pub(super) mod index_uniqueness;
mod partition_bounds;
mod postponed_locks;
pub(super) mod replica_sync;
pub(super) mod spread;
pub(super) mod storage;
pub(super) mod visibility;
mod widening;

use super::capture::Capture;
use super::catalog::CatalogState;
use super::default_partition::DefaultPartition;
use super::entrance::Entrance;
use super::locks::Locker;
use super::pending_catalog::{CatalogOverlay, concurrent_change_error};
use super::placement::LockedParents;
use super::{formats, private};
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::shared::context::NodeContext;
use crate::shared::private_storage;
use crate::snapshots::layouts;
use adopt::Adoption;
use atoll_model::{
    Catalog, CatalogCommand, DdlScope, Error, ErrorKind, Footprint, LayoutStep, NewForeignKey, NewFragmentation,
    ObjectCommand, ObjectId, PublicationCommand, RekeyStep, RelationId, RepartitionStep, Result, Table, TableChange,
};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::BranchOptions;
use groups::GroupChange;
use parking_lot::Mutex;
use replica_sync::ReplicaSync;
use std::collections::BTreeSet;
use std::sync::Arc;
use storage::StorageChange;

/// Applies catalog commands.
pub(super) struct SchemaChange<'a> {
    pub(super) node: &'a Arc<NodeContext>,
    pub(super) is_read_only: bool,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) parent_cache: &'a RareMutex<LockedParents>,
    pub(super) locks: Locker<'a>,
    pub(super) entrance: Entrance<'a>,
    pub(super) storage: StorageChange<'a>,
    pub(super) capture: Capture<'a>,
    pub(super) adoption: Adoption<'a>,
    pub(super) groups: GroupChange<'a>,
    pub(super) replica_sync: ReplicaSync<'a>,
}

/// A command that has its locks and IDs.
struct PlannedChange {
    /// The overlay to which the command applies.
    ddl: CatalogOverlay,
    /// The command with its placement.
    command: CatalogCommand,
    next: Catalog,
    is_private: bool,
}

impl SchemaChange<'_> {
    /// See [`SchemaChanges::preview`](atoll_ports::cluster::SchemaChanges::preview).
    pub(super) async fn preview(&self, commands: &[CatalogCommand]) -> Result<Option<Catalog>> {
        let mut catalog = (*self.groups.catalog.definitions().catalog).clone();
        if let Some(first) = commands.first()
            && self.groups.create_missing_groups(first).await?
        {
            return Ok(None);
        }
        for (position, command) in commands.iter().enumerate() {
            if unspread_parent(&catalog, command).is_some() {
                return Ok(None);
            }
            catalog = match self.evaluate(&catalog, command, None, catalog.next_id()) {
                Ok((_, next)) => next,
                Err(error) if position == 0 => return Err(error),
                // The command may need the owner that an earlier command assigns.
                Err(_) => return Ok(None),
            };
        }
        Ok(Some(catalog))
    }

    /// Returns the existing tables that commands will lock. It stops at a command that fails here, or that scans rows
    /// before it locks.
    pub(super) fn predict_changed_tables(&self, commands: &[CatalogCommand]) -> Vec<RelationId> {
        let initial = self.groups.catalog.definitions().catalog.clone();
        let mut previous = IndexedCatalog::new(initial.clone());
        let mut tables: BTreeSet<RelationId> = BTreeSet::new();
        for command in commands {
            let Ok((command, next)) = self.evaluate(&previous, command, None, previous.next_id()) else { break };
            if DefaultPartition::narrowed_by(&previous, &next, &command).is_some() {
                break;
            }
            tables.extend(changed_tables(&previous, &next, &command));
            previous = IndexedCatalog::new(Arc::new(next));
        }
        tables.into_iter().filter(|id| initial.tables().contains_key(id)).collect()
    }

    /// Returns a command with its placement, and its result if new objects get the IDs from `first_id`.
    fn evaluate(
        &self,
        catalog: &Catalog,
        command: &CatalogCommand,
        owner: Option<&str>,
        first_id: u32,
    ) -> Result<(CatalogCommand, Catalog)> {
        let base = catalog.clone().with_next_id(first_id);
        let mut command = self.node.sites.resolve_placement(command.clone(), &base)?;
        if !atoll_model::allocate_to_groups(&base, &mut command)?.is_empty() {
            return Err(groups::uncommitted_group_error());
        }
        let mut next = base.apply(&command)?;
        if let Some(owner) = owner {
            next = next.apply(&CatalogCommand::InitializeAccess { first_id, owner: owner.into() })?;
        }
        next = next.with_global_indexes(&base, &command)?;
        formats::check_catalog(&self.node.role, &base, &next)?;
        Ok((command, next))
    }

    /// Locks a command's footprint, and allocates its IDs.
    async fn plan(&self, original: &CatalogCommand, owner: Option<&str>) -> Result<PlannedChange> {
        self.locks.lock_undeclared().await?;
        loop {
            let mut ddl = self.catalog_state.lock().overlay().clone();
            let expected_id = self.node.catalog.next_id();
            let (mut command, mut next) = self.evaluate(&ddl.current, original, owner, expected_id)?;
            let footprint = Footprint::between(&ddl.current, &next);
            let count = next.next_id() - expected_id;
            let private_id = match self.groups.catalog.is_private_change(&footprint) {
                true if count > 0 => private::allocate_ids(self.node, &self.locks, count).await?,
                is_private => is_private.then_some(expected_id),
            };
            if private_id.is_none() && !ddl.is_locked() {
                if footprint.scope != DdlScope::Objects || !self.locks.shares_ddl_lock() {
                    self.locks.lock_catalog().await?;
                    continue;
                }
                self.locks.lock_command(&footprint).await?;
            }
            let first_id = if let Some(id) = private_id {
                id
            } else {
                ddl.share_if_needed(&footprint);
                if count > 0 { self.locks.allocate_ids(count).await? } else { expected_id }
            };
            if first_id != expected_id {
                (command, next) = self.evaluate(&ddl.current, original, owner, first_id)?;
                // The placement can depend on the IDs, and decides whether the change log needs another outbox.
                if next.next_id() - first_id > count {
                    return Err(concurrent_change_error());
                }
                let next_id = next.next_id().max(expected_id);
                next = next.with_next_id(next_id);
            }
            return Ok(PlannedChange { ddl, command, next, is_private: private_id.is_some() });
        }
    }

    pub(super) async fn change_catalog(&self, command: CatalogCommand) -> Result<()> {
        self.change_catalog_as(command, None).await
    }

    /// Applies a command, and gives its new objects to `owner`.
    pub(super) async fn change_catalog_as(&self, command: CatalogCommand, owner: Option<&str>) -> Result<()> {
        if self.is_read_only {
            return Err(Error::new(
                ErrorKind::ReadOnlyTransaction,
                "cannot change the catalog in a read-only transaction",
            ));
        }
        self.groups.create_missing_groups(&command).await?;
        let PlannedChange { mut ddl, command, next, is_private } = Box::pin(self.plan(&command, owner)).await?;
        self.entrance.enter_command(&ddl.current, &next, &command)?;
        self.entrance.check_command(&ddl.current, &command)?;
        let mut default_partition = DefaultPartition::narrowed_by(&ddl.current, &next, &command);
        if let Some(partition) = &mut default_partition {
            Box::pin(partition.check_early(&self.storage)).await?;
        }
        let truncated = self.locks.separately_truncated(&ddl.current, &command);
        let mut changed = Vec::from_iter(changed_tables(&ddl.current, &next, &command));
        let postponed = Box::pin(self.postpone_lock(&ddl.current, &next)).await?;
        changed.retain(|id| Some(*id) != postponed && truncated.iter().all(|(table, _)| table.id != *id));
        Box::pin(self.locks.acquire_exclusive_locks(&changed)).await?;
        for (table, position) in &truncated {
            Box::pin(self.locks.exclude_partition_writers(table, *position)).await?;
        }
        for id in changed {
            if let Some(table) = next.tables().get(&id) {
                Box::pin(visibility::record_before_change(&self.storage.branches, table)).await?;
            }
        }
        Box::pin(self.locks.close_publication_gates(&ddl.current, &next)).await?;
        self.replica_sync.converge_for_command(&ddl.current, &next, &command).await?;
        for site in next.sites().values() {
            self.node.sites.create(site)?;
        }
        connection_test::test_altered_sites(&self.node.sites, *self.options, &ddl.current, &next).await?;
        if ddl.is_locked() {
            // The checks below still reject the command, but a retry succeeds after the purge.
            Box::pin(layouts::release(self.node, layouts::conflicting_replicas(self.node, &next))).await?;
        }
        self.groups.check_groups(&ddl.current, &next, &command).await?;
        Box::pin(self.capture.record_removals(&self.storage, &ddl.current, &next, &command)).await?;
        let next = Arc::new(next);
        match command {
            // The target fragments of a repartition get their storage when it starts. No other storage changes.
            CatalogCommand::Repartition { .. }
            | CatalogCommand::Layout { step: LayoutStep::Begin(_), .. }
            | CatalogCommand::AlterTable { change: TableChange::Rekey(RekeyStep::Begin { .. }), .. } => {
                self.storage.define_targets(&ddl.current, &next).await?
            }
            _ => self.storage.define_replicas(&ddl.current, &next).await?,
        }
        if widening::may_widen(&command) {
            Box::pin(widening::rewrite_changed_keys(&self.storage, &ddl.current, &next)).await?;
        }
        self.adoption.process_adopted_replicas(&ddl.current, &next, &command).await?;
        self.check_truncated_sites_reachable(&ddl.current, &command).await?;
        self.storage.build_new_indexes(&ddl.current, &next, &command).await?;
        if let Some(partition) = default_partition {
            Box::pin(partition.check(&self.storage)).await?;
            if postponed == Some(partition.table.id) {
                ddl.unchecked_defaults.push(partition);
            }
        }
        self.capture.record_command(&ddl.current, &next, &command).await?;
        if is_private && let Some((session, site)) = self.groups.catalog.private_storage() {
            let branch = self.storage.branches.branch_at(site).await?;
            private_storage::record_change(&*branch, session, &ddl.current, &next)?;
        }
        let definitions = IndexedCatalog::new(next);
        self.parent_cache.lock().clear();
        ddl.advance(definitions.clone(), is_private, self.node)?;
        *self.catalog_state.lock() = CatalogState { definitions, ddl: Some(ddl) };
        Ok(())
    }

    /// For each truncated fragment that is stored at a single participant, checks that this participant is reachable.
    /// Otherwise its node could keep serving the old rows while cut off from the majority
    /// ([`crate::cluster::minority`]).
    async fn check_truncated_sites_reachable(&self, catalog: &Catalog, command: &CatalogCommand) -> Result<()> {
        let tables = match command {
            CatalogCommand::Truncate { tables, .. } => tables.as_slice(),
            CatalogCommand::Refresh { name, .. } => std::slice::from_ref(name),
            _ => return Ok(()),
        };
        if self.node.role.term.is_none() {
            return Ok(());
        }
        let mut sole_holders = BTreeSet::new();
        let relations = tables.iter().filter_map(|name| catalog.relation(name));
        let fragments = relations.flat_map(|(table, partition)| {
            table.positions_within(partition).into_iter().map(move |position| &table.fragments[position])
        });
        for fragment in fragments {
            let participants = fragment.replicas.iter().map(|site| self.node.sites.participant(*site));
            let participants = participants.collect::<Result<BTreeSet<_>>>()?;
            sole_holders.extend(participants.first().copied().filter(|_| participants.len() == 1));
        }
        for site in sole_holders.into_iter().filter_map(|participant| self.node.coordinator.site(participant)) {
            site.in_doubt().await?;
        }
        Ok(())
    }
}

/// Returns true if the deferred checks of constraints must run before a command.
pub(super) fn invalidates_deferred_checks(command: &CatalogCommand) -> bool {
    matches!(
        command,
        CatalogCommand::Object(
            ObjectCommand::BeginRebuild { .. }
                | ObjectCommand::FinishRebuild { .. }
                | ObjectCommand::Rename { object: ObjectId::Constraint(..) | ObjectId::Index(..), .. }
        ) | CatalogCommand::AlterTable {
            change: TableChange::ReplaceIndex { .. }
                | TableChange::RenewIndex(_)
                | TableChange::Shadows(_)
                | TableChange::Rekey(_)
                | TableChange::Preparation(_),
            ..
        } | CatalogCommand::Transfer(_)
    ) || widening::may_widen(command)
}

/// Returns the tables that must not be written to until a command is committed.
fn changed_tables(previous: &IndexedCatalog, next: &Catalog, command: &CatalogCommand) -> BTreeSet<RelationId> {
    let mut changed: BTreeSet<RelationId> = previous.tables().updated_since(next.tables()).map(|(id, _)| *id).collect();
    // Include child tables, because their writers lock parent rows on the parent's first replica.
    if matches!(
        command,
        CatalogCommand::PromoteReplica { .. }
            | CatalogCommand::MarkSiteStale { .. }
            | CatalogCommand::MarkSiteDataLost { .. }
            | CatalogCommand::RebuildReplica { .. }
            | CatalogCommand::AcceptLoss { .. }
            | CatalogCommand::Layout { step: LayoutStep::Finish | LayoutStep::AbandonRegion(_), .. }
            | CatalogCommand::Object(ObjectCommand::FinishRebuild { .. })
            | CatalogCommand::AlterTable { change: TableChange::Rekey(RekeyStep::Seal), .. }
            | CatalogCommand::Repartition { step: RepartitionStep::Switch, .. }
    ) || widening::may_widen(command)
    {
        let references = changed.iter().flat_map(|parent| next.tags().references_to(*parent));
        let children: Vec<RelationId> = references.map(|(child, _)| child.id).collect();
        changed.extend(children);
    }
    // No values may be allocated while the position is carried over to a new counter.
    if let CatalogCommand::Object(ObjectCommand::AlterSequence(new)) = command {
        changed.extend(previous.sequence(&new.name).map(|sequence| sequence.id));
    }
    let has_new_rules =
        |id: &RelationId| previous.tables().contains_key(id) && !previous.has_same_write_rules(next, *id);
    changed.extend(next.relations_with_changed_rules(previous).filter(has_new_rules));
    // Updates and deletions must be sent with the identity under which they were checked.
    if let CatalogCommand::Publication(PublicationCommand::SetIdentity(name, _)) = command {
        let table = previous.fragment(name).map(|(table, _)| table).or_else(|| previous.table(name));
        changed.extend(table.map(|table| table.id));
    }
    // No events may be written until a new consumer is visible everywhere.
    let topics = next.topics().iter().filter(|(id, topic)| previous.topics().get(id).is_some_and(|old| old != *topic));
    changed.extend(topics.map(|(id, _)| *id));
    // No parent rows may be deleted until a new foreign key is visible everywhere.
    let new: &[NewForeignKey] = match command {
        CatalogCommand::AlterTable { change: TableChange::AddForeignKey(key), .. } => std::slice::from_ref(key),
        CatalogCommand::CreateTable(table) | CatalogCommand::CreateTopic { table, .. } => &table.foreign_keys,
        _ => &[],
    };
    let parents = new.iter().filter_map(|key| previous.table(&key.parent));
    changed.extend(parents.map(|parent| parent.id));
    changed
}

/// Returns the table that must spread before a command.
pub(super) fn unspread_parent(catalog: &Catalog, command: &CatalogCommand) -> Option<Arc<Table>> {
    let (CatalogCommand::CreateTable(table)
    | CatalogCommand::CreateTopic { table, .. }
    | CatalogCommand::CreateMaterialized { table, .. }) = command
    else {
        return None;
    };
    let NewFragmentation::Derived { parent, .. } = &table.fragmentation else { return None };
    Some(catalog.tables().root_of(catalog.table(parent)?)).filter(|root| catalog.placement().can_spread(root)).cloned()
}
