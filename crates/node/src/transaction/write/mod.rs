//! The write path: applies row changes to every replica of their fragment.
//!
//! Invariant: old rows are deleted first, then new rows are written. Uniqueness across fragments, foreign keys and
//! cascades are then checked against the result.

pub(super) mod backfill;
mod batches;
mod cascade;
mod cascade_order;
mod children;
mod entries;
pub(super) mod event_buffer;
mod in_phase;
pub(super) mod repartition;
mod replica_identity;
pub(super) mod row_version;
mod unread_values;

use super::branches::Branches;
use super::capture::Capture;
use super::catalog::CatalogView;
use super::constraints::deferred::DeferredChecks;
use super::constraints::{ConstraintChecker, PendingChecks};
use super::leaderless::{LeaderlessAccess, check_keys_unchanged};
use super::locks::Locker;
use super::placement::{LockedParents, PlacedChange, Placement};
use super::row_locks::RowLocker;
use super::usage::Usage;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::rows;
use crate::shared::context::NodeContext;
use crate::sites::route::{self, Route};
use atoll_model::{ColumnMask, Error, ErrorKind, Fragmentation, RelationId, Result, Table, Value, probes};
use atoll_ports::cluster::{FragmentRef, ParentChange, ParentChanges, RowRules, TableLock};
use atoll_ports::counters::{Event, Subject, TransactionCounters};
use atoll_ports::query::SiteExpr;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::{Buffering, RowChange};
use atoll_ports::work::join_all;
use backfill::BackfillWriter;
use batches::{Batches, by_fragment, non_empty_batches, takes_new_locks};
use cascade::{Cascades, ChangedParents};
use event_buffer::BrokerEventBuffer;
use futures::future::BoxFuture;
use repartition::{TargetWriter, target_writes};
use row_version::RowVersion;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum nesting depth of foreign key cascades.
const MAX_CASCADE_DEPTH: usize = 200;

/// Minimum number of rows for which all fragments are written concurrently. At this size, throughput matters more than
/// avoiding deadlocks through ordering.
const PARALLEL_WRITE_ROWS: usize = 1000;

fn parallel_write_rows() -> usize {
    probes::threshold("write: rows from which fragments are written concurrently", 2, PARALLEL_WRITE_ROWS)
}

fn count_changes<'a>(changes: impl IntoIterator<Item = &'a RowChange>) -> [(Event, u64); 3] {
    let mut inserts = 0;
    let mut updates = 0;
    let mut deletes = 0;
    for change in changes {
        match change {
            RowChange::Insert(_) => inserts += 1,
            RowChange::Update { .. } => updates += 1,
            RowChange::Delete(_) => deletes += 1,
        }
    }
    [(Event::Insert, inserts), (Event::Update, updates), (Event::Delete, deletes)]
}

/// Inserts, updates and deletes rows.
pub(super) struct Writer<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) is_read_only: bool,
    pub(super) parent_cache: &'a RareMutex<LockedParents>,
    pub(super) outgoing: &'a RareMutex<BrokerEventBuffer>,
    pub(super) has_events: &'a AtomicBool,
    pub(super) row_version: &'a RowVersion,
    pub(super) counters: &'a TransactionCounters,
    pub(super) rules: Option<&'a dyn RowRules>,
    /// True if the writes only fill the hidden columns of an index, so all rows keep their references.
    pub(super) builds_index: bool,
    pub(super) capture: Capture<'a>,
    pub(super) catalog: CatalogView<'a>,
    pub(super) locks: Locker<'a>,
    pub(super) branches: Branches<'a>,
    pub(super) usage: Usage<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
    pub(super) row_locks: RowLocker<'a>,
    pub(super) placement: Placement<'a>,
    pub(super) deferred: DeferredChecks<'a>,
    pub(super) constraints: ConstraintChecker<'a>,
    pub(super) backfill: BackfillWriter<'a>,
    pub(super) targets: TargetWriter<'a>,
}

impl<'w> Writer<'w> {
    pub(super) fn with_rules(mut self, rules: Option<&'w dyn RowRules>) -> Self {
        let is_partial = rules.is_some_and(RowRules::is_partial);
        self.deferred.postpones_violations = is_partial;
        self.constraints.deferred.postpones_violations = is_partial;
        Writer { rules, ..self }
    }

    /// Returns true if a change to the table `changed` ignores the foreign keys of `child`.
    fn skips_foreign_keys(&self, changed: &Table, child: &Table) -> bool {
        (self.builds_index || self.rules.is_some_and(|rules| rules.skips_foreign_keys(changed)))
            && !matches!(child.fragmentation, Fragmentation::Derived { .. })
    }

    /// Writes rows. The caller must have validated them and locked those that exist.
    pub(super) async fn write_rows(&self, table: &Arc<Table>, mut changes: Vec<RowChange>) -> Result<()> {
        if !self.capture.is_copy_target(table) {
            self.check_identity::<RowChange>(table, &changes, |change| change).await?;
        }
        self.row_version.stamp(table, &mut changes);
        let counts = count_changes(&changes);
        self.write_images(table, changes).await.map(|()| self.counters.add(Subject::Table(table.id), &counts))
    }

    /// Like [`Writer::write_rows`], without giving the rows a new version.
    pub(super) async fn write_images(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        self.check_writes(table)?;
        if changes.iter().any(|change| matches!(change, RowChange::Update { .. })) {
            self.check_updates(table)?;
            check_keys_unchanged(table, &changes)?;
        }
        self.locks.acquire_table_lock(table.id, TableLock::Write).await?;
        self.catalog.check_current(table)?;
        if self.catalog.with_definitions(|own| own.topics().broker_topic(table.id).is_some()) {
            return self.outgoing.lock().add(table, changes);
        }
        let placement_positions = table.placement_positions();
        let mut placed = Vec::with_capacity(changes.len());
        for change in changes {
            let (from, to) = match &change {
                RowChange::Insert(row) => (None, Some(self.placement.place_for_write(table, row).await?)),
                RowChange::Delete(row) => (Some(self.placement.place_in_snapshot(table, row).await?), None),
                RowChange::Update { old, new } => {
                    let from = self.placement.place_in_snapshot(table, old).await?;
                    let keeps_fragment = placement_positions.iter().all(|p| old[*p].matches(&new[*p]));
                    (
                        Some(from),
                        Some(if keeps_fragment { from } else { self.placement.place_for_write(table, new).await? }),
                    )
                }
            };
            placed.push(PlacedChange { change, from, to });
        }
        match self.write_placed(table, placed, 0).await? {
            Some(changed) => Cascades::run(self, changed).await,
            None => Ok(()),
        }
    }

    /// Inserts rows that are already placed. Foreign keys and the keys in other fragments are not checked.
    pub(super) async fn load_rows(&self, fragment: &FragmentRef, rows: Vec<Vec<Value>>) -> Result<()> {
        let FragmentRef { table, position } = fragment;
        self.check_writes(table)?;
        self.locks.acquire_table_lock(table.id, TableLock::Write).await?;
        self.catalog.check_current(table)?;
        let mut changes: Vec<RowChange> = rows.into_iter().map(RowChange::Insert).collect();
        self.row_version.stamp(table, &mut changes);
        let placed = changes.into_iter().map(|change| PlacedChange { change, from: None, to: Some(*position) });
        let placed: Vec<PlacedChange> = placed.collect();
        let target_changes = target_writes(table, &placed)?;
        let captured = self.capture.encode(table, self.capture.audience(table), &placed)?;
        let entry_changes = self.entry_changes(table, &self.catalog.definitions(), &placed)?;
        let changes: Vec<RowChange> = placed.into_iter().map(|own| own.change).collect();
        self.apply_to_fragment(table, *position, changes).await?;
        if !captured.is_empty() {
            Box::pin(self.capture.record(table, captured)).await?;
        }
        Box::pin(self.write_entries(entry_changes)).await?;
        match target_changes {
            Some(changes) => Box::pin(self.targets.write_targets(table, changes)).await,
            None => Ok(()),
        }
    }

    /// Runs the foreign key actions and checks that the earlier writes of a statement have postponed.
    pub(super) async fn complete_writes(&self, postponed: Vec<ParentChanges>) -> Result<()> {
        for (table, changes) in postponed {
            self.catalog.check_current(&table)?;
            Cascades::run(self, ChangedParents { table, changes, depth: 0 }).await?;
        }
        self.deferred.check_postponed().await
    }

    /// Updates a row with a single request to its site, if [`can_update_at_site`] has accepted that. Returns `None` if
    /// the caller must lock and write the row instead.
    pub(super) async fn update_at_site(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>> {
        let table = &fragment.table;
        let fragment_index = fragment.position;
        let mut replica = route::first_replica(table, fragment_index)?;
        // The update of a row that is already locked can be buffered instead.
        let open_branch = self.branches.existing_branch(self.node.sites.participant(replica.site)?)?;
        if open_branch.is_some_and(|branch| branch.has_cached_lock(&replica, key)) {
            return Ok(None);
        }
        self.check_writes(table)?;
        self.check_updates(table)?;
        self.check_identity_at(table, fragment_index).await?;
        self.locks.acquire_table_lock(table.id, TableLock::Write).await?;
        self.catalog.check_current(table).map_err(Error::before_any_effect)?;
        self.usage.record_write(&table.fragments[fragment_index]);
        self.node.meters.count_key(table, fragment_index, key);
        let snapshots = &self.row_locks.snapshots;
        let branch = snapshots.branch_for_locking(replica.site, &[replica.site]).await?;
        // A replica group may have moved to this node since the check above.
        let has_become_local = |error: &Error| error.kind() == ErrorKind::NotSupported;
        let audience = self.capture.audience(table);
        // Arithmetic uses no large value.
        if set.iter().all(|(_, expr)| matches!(expr, SiteExpr::Arithmetic(..) | SiteExpr::Value(..)))
            && !self.capture.needs_whole_rows(table, audience)
        {
            replica.needed = ColumnMask::NONE;
        }
        let outcome = if !audience.is_empty() {
            let change = match branch.update_returning(&replica, key, set).await {
                Err(error) if has_become_local(&error) => return Ok(None),
                change => self.branches.detect_site_failure(replica.site, change)?,
            };
            let placed =
                change.map(|change| PlacedChange { change, from: Some(fragment_index), to: Some(fragment_index) });
            Box::pin(self.capture.record(table, self.capture.encode(table, audience, placed.as_slice())?)).await?;
            Ok(placed.is_some())
        } else {
            branch.update_row(&replica, key, set).await
        };
        if outcome.as_ref().is_err_and(has_become_local) {
            return Ok(None);
        }
        let exists = self.branches.detect_site_failure(replica.site, outcome)?;
        if exists {
            self.node.sites.write_metrics(replica.site)?.count_update();
            self.counters.add(Subject::Table(table.id), &[(Event::Update, 1)]);
        } else {
            snapshots.confirm_absence(&[replica.site]).await?;
        }
        Ok(Some(exists))
    }

    fn check_writes(&self, table: &Table) -> Result<()> {
        if table.is_entry_table() {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change table \"{}\"", table.name))
                .detail("It stores the entries of a global index."));
        }
        if !self.is_read_only || self.catalog.definitions().schemas().is_temporary(table.name.schema()) {
            return self.leaderless.check_supports_request_id(table);
        }
        Err(Error::new(
            ErrorKind::ReadOnlyTransaction,
            format!("cannot write to \"{}\" in a read-only transaction", table.name),
        ))
    }

    /// Rejects updates of a topic's events, which consumers may already have processed.
    fn check_updates(&self, table: &Table) -> Result<()> {
        if !self.catalog.with_definitions(|own| own.topics().contains_key(&table.id)) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change events of topic \"{}\"", table.name))
            .hint("Insert new events instead. Use DELETE to remove events.")
            .table(&table.name))
    }

    /// Like [`Writer::write_placed`], for recursive calls from a cascade.
    fn write_cascaded<'a>(
        &'a self,
        table: &'a Arc<Table>,
        placed: Vec<PlacedChange>,
        depth: usize,
    ) -> BoxFuture<'a, Result<Option<ChangedParents>>> {
        Box::pin(async move {
            if depth > MAX_CASCADE_DEPTH {
                return Err(Error::new(ErrorKind::ProgramLimit, "foreign key cascade is nested too deeply"));
            }
            self.locks.acquire_table_lock(table.id, TableLock::Write).await?;
            self.catalog.check_current(table)?;
            self.check_identity::<PlacedChange>(table, &placed, |own| &own.change).await?;
            self.counters.add(Subject::Table(table.id), &count_changes(placed.iter().map(|own| &own.change)));
            self.write_placed(table, placed, depth).await
        })
    }

    /// Writes and checks rows. Returns the changes whose referential actions the caller must run.
    async fn write_placed(
        &self,
        table: &Arc<Table>,
        mut placed: Vec<PlacedChange>,
        depth: usize,
    ) -> Result<Option<ChangedParents>> {
        let audience = self.capture.audience(table);
        if self.lacks_values(table, audience, &placed) {
            Box::pin(self.read_missing_values(table, &mut placed)).await?;
        }
        let definitions = self.catalog.definitions();
        let children = definitions.children(table);
        let mut checks = PendingChecks::new(table, &definitions)?;
        let mut parent_changes = vec![];
        for p in &placed {
            let (old, new) = match &p.change {
                RowChange::Insert(new) => (None, Some(new)),
                RowChange::Update { old, new } => (Some(old), Some(new)),
                RowChange::Delete(old) => (Some(old), None),
            };
            if let (Some(new), Some(fragment_index)) = (new, p.to) {
                checks.add(old, new, fragment_index);
                if let Some(old) = old.zip(p.from) {
                    checks.add_move(old, (new, fragment_index));
                }
            }
            if let (Some(_), Some(old), Some(from)) = (children, old, p.from) {
                parent_changes.push(ParentChange { old: old.clone(), new: new.cloned(), from, to: p.to });
            }
        }
        if !parent_changes.is_empty() {
            self.parent_cache.if_used(|parents| parents.evict_table(table.id));
        }
        let replaces_rows = placed.iter().any(|p| p.from.is_some());
        let queues = definitions.topics().get(&table.id).map_or(&[][..], |topic| &topic.queue_tables);
        let events = if queues.is_empty() { vec![] } else { new_keys(table, &placed) };
        let target_changes = target_writes(table, &placed)?;
        let captured = self.capture.encode(table, audience, &placed)?;
        let mut entry_changes = self.entry_changes(table, &definitions, &placed)?;
        let is_written = self.prefers_phase(table, &placed, checks.has_lookups() || !entry_changes.is_empty())
            && Box::pin(self.write_in_phase(table, &placed, &mut entry_changes, Some(&mut checks))).await?;
        if !is_written {
            self.apply_by_fragment(table, placed).await?;
        }
        if !captured.is_empty() {
            Box::pin(self.capture.record(table, captured)).await?;
        }
        self.constraints.check_unique(&checks).await?;
        if !entry_changes.is_empty() {
            Box::pin(self.write_entries(entry_changes)).await?;
        }
        // Write to the target fragments of a split or merge only after the uniqueness check, because the target of a
        // merge cannot hold two rows with the same unique value from its two sources.
        if let Some(changes) = target_changes {
            Box::pin(self.targets.write_targets(table, changes)).await?;
        }
        if !self.skips_foreign_keys(table, table) {
            self.constraints.check_foreign_keys(&checks).await?;
        }
        let mut pending = None;
        if let Some(children) = children
            && !parent_changes.is_empty()
        {
            let changed = ChangedParents { table: table.clone(), changes: parent_changes, depth };
            if !children.derived.is_empty() {
                // Co-located rows must follow their parent at once.
                Cascades::run(self, changed).await?;
            } else if let Some(rules) = self.rules.filter(|rules| rules.is_partial()) {
                rules.postpone((changed.table, changed.changes));
            } else {
                pending = Some(changed);
            }
        }
        if !events.is_empty() {
            self.enqueue_for_consumers(table, queues, &events, &definitions, depth).await?;
        }
        if replaces_rows {
            self.catalog.check_children(table, &definitions)?;
        }
        Ok(pending)
    }

    /// Adds new events to the queue tables of their topic's consumers, which are co-located with the events.
    async fn enqueue_for_consumers(
        &self,
        topic: &Table,
        queues: &[RelationId],
        events: &[(usize, Value)],
        definitions: &IndexedCatalog,
        depth: usize,
    ) -> Result<()> {
        {
            let mut locked_parents = self.parent_cache.lock();
            // The transaction has just inserted these rows, so it already holds their locks.
            events.iter().for_each(|(fragment_index, id)| locked_parents.put(topic.id, None, &[id], *fragment_index));
        }
        self.has_events.store(true, Ordering::Relaxed);
        for queue_table in queues.iter().filter_map(|id| definitions.tables().get(id)) {
            let row = |(fragment_index, id): &(usize, Value)| PlacedChange {
                change: RowChange::Insert(vec![id.clone()]),
                from: None,
                to: Some(*fragment_index),
            };
            self.write_cascaded(queue_table, events.iter().map(row).collect(), depth + 1).await?;
        }
        Ok(())
    }

    /// Applies changes that need no checks.
    async fn apply_placed(&self, table: &Arc<Table>, placed: Vec<PlacedChange>) -> Result<()> {
        let is_written = self.prefers_phase(table, &placed, false)
            && Box::pin(self.write_in_phase(table, &placed, &mut Vec::new(), None)).await?;
        if is_written { Ok(()) } else { self.apply_by_fragment(table, placed).await }
    }

    /// Applies changes to the replicas by fragment: first all deletions, then the other changes.
    async fn apply_by_fragment(&self, table: &Arc<Table>, mut placed: Vec<PlacedChange>) -> Result<()> {
        if let [PlacedChange { from, to, .. }] = placed.as_slice()
            && (from.is_none() || to.is_none() || from == to)
        {
            let fragment_index = from.or(*to).unwrap_or_default();
            return match placed.pop() {
                Some(only) => self.apply_to_fragment(table, fragment_index, vec![only.change]).await,
                None => Ok(()),
            };
        }
        let has_round_trips = table.fragments.len() > 1
            && self.branches.has_remote_fragment(table)
            && (0..table.fragments.len()).all(|position| self.branches.sole_replica(table, position).is_some());
        let needs_no_order = has_round_trips && !takes_new_locks(table, &placed);
        let (removed, added) = by_fragment(table, placed)?;
        self.apply_batches(table, removed, has_round_trips).await?;
        let is_large = added.iter().map(Vec::len).sum::<usize>() >= parallel_write_rows();
        self.apply_batches(table, added, needs_no_order || is_large).await
    }

    /// Applies one batch to each fragment. In fragment order, two transactions with the same values conflict on the
    /// first fragment instead of deadlocking.
    async fn apply_batches(&self, table: &Arc<Table>, batches: Batches, is_concurrent: bool) -> Result<()> {
        if is_concurrent {
            let writes = non_empty_batches(batches)
                .map(|(fragment_index, changes)| self.apply_to_fragment(table, fragment_index, changes));
            // Run all writes to completion even if one fails, so that none is cancelled midway.
            return join_all(writes).await.into_iter().collect();
        }
        for (fragment_index, changes) in non_empty_batches(batches) {
            self.apply_to_fragment(table, fragment_index, changes).await?;
        }
        Ok(())
    }

    /// Applies changes to every replica of a fragment.
    async fn apply_to_fragment(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        changes: Vec<RowChange>,
    ) -> Result<()> {
        self.node.meters.count_changes(table, fragment_index, &changes);
        if table.leaderless().is_some() {
            return Box::pin(self.leaderless.apply_leaderless(table, fragment_index, changes)).await;
        }
        let Route { writes, backfill_targets: joining, .. } = route::of_fragment(table, fragment_index)?;
        let Some((last, others)) = writes.split_last() else {
            return Err(Error::internal(format!("a fragment of table \"{}\" has no replica", table.name)));
        };
        self.usage.record_write(&table.fragments[fragment_index]);
        let images = (!joining.is_empty()).then(|| changes.clone());
        for site in others {
            let replica = route::replica(table, fragment_index, *site)?;
            self.node.sites.write_metrics(*site)?.count(&changes);
            self.branches.detect_site_failure(
                *site,
                self.branches.branch_at(*site).await?.apply(&replica, changes.clone()).await,
            )?;
        }
        let replica = route::replica(table, fragment_index, *last)?;
        self.node.sites.write_metrics(*last)?.count(&changes);
        // The failure of one of several replicas must be noticed here, so that it can be marked stale.
        let may_buffer = self.node.role.term.is_some()
            && others.is_empty()
            && joining.is_empty()
            && self.catalog.definitions().sites().is_stored_embedded(*last);
        let branch = self.branches.branch_at(*last).await?;
        let outcome = if may_buffer {
            branch.apply_buffered(&replica, changes, Buffering::IfInfallible).await
        } else {
            branch.apply(&replica, changes).await
        };
        self.branches.detect_site_failure(*last, outcome)?;
        if let Some(images) = images {
            let images = rows::after_images(table, images);
            for (site, backfill) in joining {
                let outcome =
                    self.backfill.write_backfill_images(table, fragment_index, (*site, backfill.stale), &images).await;
                self.branches.detect_site_failure(*site, outcome)?;
            }
        }
        Ok(())
    }
}

/// Returns true if a fragment has one replica, its site can update a row in one request, and the update needs no further
/// checks.
pub(super) fn can_update_at_site(
    node: &NodeContext,
    fragment: &FragmentRef,
    set: &[(usize, SiteExpr)],
) -> Result<bool> {
    let FragmentRef { table, position } = fragment;
    let site = route::first_replica(table, *position)?.site;
    Ok(route::of_fragment(table, *position)?.single_write_site().is_some()
        && table.repartition_of(*position).is_none()
        && table.leaderless().is_none()
        && table.row_version_position().is_none()
        && node.sites.site(site)?.supports_update_row()
        && !set.iter().any(|(column, _)| needs_constraint_checks(table, *column)))
}

/// Returns true if updating a column needs further work, because it determines placement, is in a global index, or is
/// subject to a unique, foreign key, NOT NULL or CHECK constraint.
fn needs_constraint_checks(table: &Table, position: usize) -> bool {
    let column = &table.columns[position];
    let mut checked = table.indexes.iter().filter(|index| index.unique || table.global_index(Some(index.id)).is_some());
    let is_indexed = checked.any(|index| index.columns.contains(&column.id));
    let is_foreign_key = table.foreign_keys.iter().any(|key| key.columns.contains(&column.id));
    let affects_placement = table.fragmentation_positions().contains(&position) || table.key.contains(&column.id);
    is_indexed || is_foreign_key || affects_placement || column.not_null || !table.checks.is_empty()
}

/// Returns the fragment and the single-column key of each inserted row.
fn new_keys(table: &Table, placed: &[PlacedChange]) -> Vec<(usize, Value)> {
    let new = placed.iter().filter_map(|p| match (&p.change, p.to) {
        (RowChange::Insert(row), Some(fragment_index)) => Some((fragment_index, table.key_of(row).pop()?)),
        _ => None,
    });
    new.collect()
}
