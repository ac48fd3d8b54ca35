//! Schema changes: applies a catalog command to the transaction's overlay and prepares the sites for it.
//!
//! Invariants: one transaction at a time changes the catalog. It locks the affected tables exclusively, so no row is
//! written with an outdated definition.

pub(super) mod adopt;
pub(super) mod groups;
pub(super) mod replica_sync;
pub(super) mod storage;
mod trial;

use super::catalog::CatalogState;
use super::locks::Locker;
use super::placement::Known;
use crate::context::NodeContext;
use crate::definitions::Definitions;
use crate::meter;
use crate::term::{Question, Resource};
use adopt::Adoption;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, NewForeignKey, RelationId, Result, SuccessionStep, Table, TableChange,
};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::BranchOptions;
use futures::future::join_all;
use groups::GroupChange;
use parking_lot::Mutex;
use replica_sync::ReplicaSync;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use storage::StorageChange;

/// Applies catalog commands.
pub(super) struct SchemaChange<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) parent_cache: &'a Mutex<Known>,
    pub(super) locks: Locker<'a>,
    pub(super) storage: StorageChange<'a>,
    pub(super) adoption: Adoption<'a>,
    pub(super) groups: GroupChange<'a>,
    pub(super) replica_sync: ReplicaSync<'a>,
}

impl SchemaChange<'_> {
    pub(super) async fn change_catalog(&self, command: CatalogCommand) -> Result<()> {
        if self.options.read_only {
            return Err(Error::new(
                ErrorKind::ReadOnlyTransaction,
                "cannot change the catalog in a read-only transaction",
            ));
        }
        self.groups.make_groups(&command).await?;
        let mut ddl = self.locks.ddl().await?;
        let mut base = (*ddl.current.catalog).clone();
        base.next_id = base.next_id.max(self.node.catalog.next_object.load(Ordering::Relaxed));
        let mut command = self.node.sites.settled(command, &base)?;
        if !base.allocate_to_groups(&mut command)?.is_empty() {
            return Err(groups::uncommitted());
        }
        let next = base.apply(&command)?;
        if next.has_successions() && !base.has_successions() {
            check_all_know_heirs(self.node).await?;
        }
        self.node.catalog.next_object.fetch_max(next.next_id, Ordering::Relaxed);
        if let Some(term) = &self.node.role.term {
            term.note(Resource::Catalog, u64::from(next.next_id));
        }
        for id in changed_tables(&ddl.current, &next, &command) {
            self.locks.hold(id, TableLock::Exclusive).await?;
        }
        self.replica_sync.settle_for(&ddl.current, &next, &command).await?;
        for site in next.sites.values() {
            self.node.sites.create(site)?;
        }
        trial::try_altered_sites(&self.node.sites, *self.options, &ddl.current, &next).await?;
        self.groups.check_groups(&ddl.current, &next, &command).await?;
        let next = Arc::new(next);
        match command {
            // Target fragments get their storage when the repartition starts, and nothing else changes.
            CatalogCommand::Succession { .. } => self.storage.define_heirs(&ddl.current, &next).await?,
            _ => self.storage.define_copies(&ddl.current, &next).await?,
        }
        self.adoption.take_adopted(&ddl.current, &next, &command).await?;
        self.reach_emptied(&ddl.current, &command).await?;
        self.storage.fill_indexes(&ddl.current, &next).await?;
        self.storage.check_default_fragment(&ddl.current, &next, &command).await?;
        for (id, sequence) in &next.sequences {
            if !ddl.current.sequences.contains_key(id) {
                self.node.sequences.created(sequence);
            }
        }
        let definitions = Definitions::new(next);
        self.parent_cache.lock().clear();
        ddl.current = definitions.clone();
        *self.catalog_state.lock() = CatalogState { definitions, ddl: Some(ddl) };
        Ok(())
    }

    /// Checks that the sole holder of each truncated fragment is reachable. Otherwise it could keep serving the old
    /// rows in minority mode ([`crate::island`]).
    async fn reach_emptied(&self, catalog: &Catalog, command: &CatalogCommand) -> Result<()> {
        let tables = match command {
            CatalogCommand::Truncate { tables, .. } => tables.as_slice(),
            CatalogCommand::Refresh { name, .. } => std::slice::from_ref(name),
            _ => return Ok(()),
        };
        if self.node.role.term.is_none() {
            return Ok(());
        }
        let mut by_themselves = BTreeSet::new();
        for fragment in tables.iter().filter_map(|name| catalog.table(name)).flat_map(|table| &table.fragments) {
            let places = fragment.replicas.iter().map(|site| self.node.sites.participant(*site));
            let places = places.collect::<Result<BTreeSet<_>>>()?;
            by_themselves.extend(places.first().copied().filter(|_| places.len() == 1));
        }
        for site in by_themselves.into_iter().filter_map(|place| self.node.coordinator.site(place)) {
            site.in_doubt().await?;
        }
        Ok(())
    }
}

/// Returns the tables that must not be written to until a command is committed.
fn changed_tables(before: &Definitions, next: &Catalog, command: &CatalogCommand) -> BTreeSet<RelationId> {
    let mut changed: BTreeSet<RelationId> = before
        .tables
        .iter()
        .filter(|(id, table)| !next.tables.get(id).is_some_and(|t| Arc::ptr_eq(t, table)))
        .map(|(id, _)| *id)
        .collect();
    // Include child tables, because their writers lock parent rows on the parent's first replica.
    if matches!(
        command,
        CatalogCommand::PromoteCopy { .. }
            | CatalogCommand::SetBehind { .. }
            | CatalogCommand::LoseSite { .. }
            | CatalogCommand::RebuildCopy { .. }
            | CatalogCommand::AcceptLoss { .. }
            | CatalogCommand::Succession { step: SuccessionStep::Switch, .. }
    ) {
        let refers = |t: &&Arc<Table>| t.foreign_keys.iter().any(|key| changed.contains(&key.parent));
        let children: Vec<RelationId> = next.tables.values().filter(refers).map(|t| t.id).collect();
        changed.extend(children);
    }
    // No events may be written until a new consumer is visible everywhere.
    let topics = next.topics.iter().filter(|(id, topic)| before.topics.get(id).is_some_and(|old| old != *topic));
    changed.extend(topics.map(|(id, _)| *id));
    // No parent rows may be deleted until a new foreign key is visible everywhere.
    let new: &[NewForeignKey] = match command {
        CatalogCommand::AlterTable { change: TableChange::AddForeignKey(key), .. } => std::slice::from_ref(key),
        CatalogCommand::CreateTable(table) | CatalogCommand::CreateTopic { table, .. } => &table.foreign_keys,
        _ => &[],
    };
    let parents = new.iter().filter_map(|key| before.table(&key.parent));
    changed.extend(parents.map(|parent| parent.id));
    changed
}

/// Checks that all nodes support repartitioning. An older node would not write to the target fragments.
async fn check_all_know_heirs(node: &NodeContext) -> Result<()> {
    let Some(term) = &node.role.term else { return Ok(()) };
    let (others, question) = (term.others(), Question::Loads(Some(vec![])));
    let answers = join_all(others.iter().map(|who| term.ask::<Vec<meter::Reading>>(who.node, &question))).await;
    let is_old = |answer: &Result<_>| answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotSupported);
    match others.iter().zip(&answers).find(|(_, answer)| is_old(answer)) {
        Some((who, _)) => {
            Err(Error::unsupported(format!("node {} does not support splitting and merging fragments", who.node))
                .hint("Upgrade all nodes first."))
        }
        None => Ok(()),
    }
}
