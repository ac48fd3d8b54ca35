//! The write path: applies row changes to every replica of their fragment, and captures them for the change log.
//!
//! Invariants:
//! - Rows are written only to a [`WritableTable`], so each change has passed the [entrance](super::entrance).
//!   Test: `all_ways_obey_the_rules_on_each_node`.
//! - Old rows are deleted first, then new rows are written. Uniqueness across fragments, foreign keys and cascades are
//!   then checked against the result. Tests: `unique_values_are_checked_against_the_final_rows`,
//!   `foreign_keys_agree_with_postgresql`.

pub(super) mod at_site;
pub(super) mod backfill;
mod batches;
mod cascade;
mod cascade_order;
mod child_rows;
mod children;
mod colocated;
mod copies;
mod entries;
pub(super) mod event_buffer;
mod in_phase;
mod markers;
mod parents;
pub(super) mod repartition;
mod replay;
pub(super) mod row_version;
mod truncated;
mod unread_values;

use super::branches::Branches;
use super::capture::{Audience, Capture};
use super::catalog::CatalogView;
use super::constraints::deferred::DeferredChecks;
use super::constraints::{ConstraintChecker, PendingChecks};
use super::entrance::{Changes, Entrance, WritableTable};
use super::key_locks::fragments_of_moved_rows;
use super::leaderless::LeaderlessAccess;
use super::partition_locks::truncated_error;
use super::placement::{LockedParents, PlacedChange, Placement};
use super::row_locks::RowLocker;
use super::usage::Usage;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::rows;
use crate::shared::context::NodeContext;
use crate::sites::route::{self, Route};
use atoll_model::{Error, Fragmentation, RelationId, Result, Table, Value, probes};
use atoll_ports::cluster::{KeyLock, ParentChanges, PostponedChanges, WriteMode};
use atoll_ports::counters::{Event, Subject, TransactionCounters};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::{Buffering, RowChange};
use atoll_ports::work::join_all;
use backfill::BackfillWriter;
use batches::{Batches, by_fragment, non_empty_batches, takes_new_locks, written_positions};
use cascade::Cascades;
use event_buffer::BrokerEventBuffer;
use futures::future::BoxFuture;
use repartition::{TargetWriter, target_writes};
use row_version::RowVersion;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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
    pub(super) mode: WriteMode<'a>,
    pub(super) parent_cache: &'a RareMutex<LockedParents>,
    pub(super) outgoing: &'a RareMutex<BrokerEventBuffer>,
    pub(super) has_events: &'a AtomicBool,
    pub(super) row_version: &'a RowVersion,
    pub(super) counters: &'a TransactionCounters,
    pub(super) entrance: Entrance<'a>,
    pub(super) capture: Capture<'a>,
    pub(super) catalog: CatalogView<'a>,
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

impl Writer<'_> {
    /// Returns true if a change to the table `changed` ignores the foreign keys of `child`.
    fn skips_foreign_keys(&self, changed: &Table, child: &Table) -> bool {
        let skips = match self.mode {
            WriteMode::WithRules(rules) => rules.skips_foreign_keys(changed),
            // All rows keep their references, except in shadow columns.
            WriteMode::IndexValues => changed.shadows.is_none(),
            WriteMode::Replay(_) => true,
            WriteMode::Plain | WriteMode::Load(_) => false,
        };
        skips && !matches!(child.fragmentation, Fragmentation::Derived { .. })
    }

    /// Writes rows. The caller must have validated them and locked those that exist.
    pub(super) async fn write(&self, table: &Arc<Table>, mut changes: Vec<RowChange>) -> Result<()> {
        let is_visible = !matches!(self.mode, WriteMode::IndexValues);
        // The actions of foreign keys can have changed events, which no statement may do.
        let is_statement = is_visible && !matches!(self.mode, WriteMode::Replay(_));
        let entering = if is_statement { Changes::Rows(&changes) } else { Changes::Physical };
        let table = &self.entrance.enter(table, entering).await?;
        markers::replace(table, &mut changes, &self.node.sites)?;
        if let WriteMode::Replay(origin) = self.mode {
            let origin = origin.and_then(|fragment| table.fragment_position(fragment));
            return Box::pin(self.replay(table, changes, origin)).await;
        }
        if is_visible {
            self.row_version.stamp(table, &mut changes);
        }
        if let WriteMode::Load(position) = self.mode {
            return Box::pin(self.load(table, position, changes)).await;
        }
        let counts = count_changes(&changes);
        if self.catalog.with_definitions(|own| own.topics().broker_topic(table.id).is_some()) {
            self.outgoing.lock().add(table, changes)?;
        } else {
            let placed = self.place(table, changes).await?;
            if !self.entrance.locks.try_lock_partitions(table, written_positions(&placed)) {
                Box::pin(self.write_after_wait(table, placed)).await?;
            } else if let Some(changed) = self.write_placed(table, placed).await? {
                Cascades::run(self, changed).await?;
            }
        }
        if is_visible {
            self.counters.add(Subject::Table(table.id), &counts);
        }
        Ok(())
    }

    /// Determines the fragments of the old and the new rows.
    async fn place(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<Vec<PlacedChange>> {
        let placement_positions = table.placement_positions();
        let mut placed: Vec<PlacedChange> = Vec::with_capacity(changes.len());
        let mut located: Vec<Option<usize>> = vec![];
        if self.may_have_followed_parent(table) {
            located = Box::pin(self.locate_locked(table, &changes)).await?;
        }
        for change in changes {
            let from = match (&change, located.get(placed.len()).copied().flatten()) {
                (RowChange::Insert(_), _) => None,
                (_, Some(position)) => Some(position),
                (RowChange::Update { old, .. } | RowChange::Delete(old), None) => {
                    Some(self.placement.place_in_snapshot(table, old).await?)
                }
            };
            let to = match &change {
                RowChange::Delete(_) => None,
                RowChange::Update { old, new } if placement_positions.iter().all(|p| old[*p].matches(&new[*p])) => from,
                RowChange::Insert(new) | RowChange::Update { new, .. } => {
                    Some(self.placement.place_for_write(table, new).await?)
                }
            };
            placed.push(PlacedChange { change, from, to });
        }
        Ok(placed)
    }

    /// Implements [`WriteMode::Load`].
    async fn load(&self, table: &WritableTable<'_>, position: usize, changes: Vec<RowChange>) -> Result<()> {
        if !changes.iter().all(|change| matches!(change, RowChange::Insert(_))) {
            return Err(Error::internal("a load can only insert rows"));
        }
        self.entrance.locks.lock_partition(table, position).await.map_err(Error::after_effects)?;
        let place = |change| PlacedChange { change, from: None, to: Some(position) };
        let placed: Vec<PlacedChange> = changes.into_iter().map(place).collect();
        let definitions = self.catalog.definitions();
        self.store(table, &definitions, self.capture.audience(table), placed, None).await
    }

    /// Runs the foreign key actions and checks that the earlier writes of a statement have postponed.
    pub(super) async fn complete_writes(&self, postponed: PostponedChanges) -> Result<()> {
        if !postponed.is_empty() {
            Cascades::run_postponed(self, postponed).await?;
        }
        if self.deferred.postpones_violations { Ok(()) } else { self.deferred.check_postponed().await }
    }

    /// Like [`Writer::write_placed`], for the rows that another write affects.
    fn write_cascaded<'a>(
        &'a self,
        table: &'a Arc<Table>,
        placed: Vec<PlacedChange>,
    ) -> BoxFuture<'a, Result<Option<ParentChanges>>> {
        Box::pin(async move {
            let is_physical = placed.iter().all(PlacedChange::is_relocation);
            let entering = if is_physical { Changes::Physical } else { Changes::Cascade(&placed) };
            let table = &self.entrance.enter(table, entering).await?;
            let locks = &self.entrance.locks;
            if !locks.try_lock_partitions(table, written_positions(&placed)) {
                let positions: Vec<usize> = written_positions(&placed).collect();
                if !Box::pin(locks.wait_for_partitions(table, positions)).await? {
                    return Err(truncated_error(table));
                }
            }
            self.counters.add(Subject::Table(table.id), &count_changes(placed.iter().map(|own| &own.change)));
            self.write_placed(table, placed).await
        })
    }

    /// Writes and checks rows. Returns the changes that the caller must pass to [`Cascades`].
    async fn write_placed(
        &self,
        table: &WritableTable<'_>,
        mut placed: Vec<PlacedChange>,
    ) -> Result<Option<ParentChanges>> {
        let audience = self.capture.audience(table);
        if self.lacks_values(table, audience, &placed) {
            Box::pin(self.read_missing_values(table, &mut placed)).await?;
        }
        if table.shadows.is_some() && !matches!(self.mode, WriteMode::IndexValues | WriteMode::Replay(_)) {
            track_outdated_rows(table, &mut placed);
        }
        let definitions = self.catalog.definitions();
        let sources = fragments_of_moved_rows(table, &placed);
        if !sources.is_empty() {
            Box::pin(self.row_locks.lock_keys(table, &definitions, sources, KeyLock::Change)).await?;
        }
        let children = definitions.children(table);
        let mut checks = PendingChecks::new(table, &definitions)?;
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
        }
        let parent_changes = match children {
            Some(children) => parents::parent_changes(table, children, &definitions, &placed),
            None => vec![],
        };
        if !parent_changes.is_empty() {
            self.parent_cache.if_used(|parents| parents.evict_table(table.id));
        }
        let replaces_rows = placed.iter().any(|p| p.from.is_some());
        let queues = definitions.topics().get(&table.id).map_or(&[][..], |topic| &topic.queue_tables);
        let events = if queues.is_empty() { vec![] } else { new_keys(table, &placed) };
        self.store(table, &definitions, audience, placed, Some(&mut checks)).await?;
        if !self.skips_foreign_keys(table, table) {
            self.constraints.check_foreign_keys(&checks).await?;
        }
        if !events.is_empty() {
            self.enqueue_for_consumers(table, queues, &events, &definitions).await?;
        }
        if replaces_rows {
            self.catalog.check_children(table, &definitions)?;
        }
        Ok((!parent_changes.is_empty()).then(|| (Arc::clone(table), parent_changes)))
    }

    /// Writes changes to all that holds the table's rows: its replicas, the change log, its global indexes and the
    /// targets of a repartition. With `checks`, it also checks uniqueness across fragments.
    async fn store(
        &self,
        table: &WritableTable<'_>,
        definitions: &IndexedCatalog,
        audience: Audience,
        placed: Vec<PlacedChange>,
        mut checks: Option<&mut PendingChecks<'_>>,
    ) -> Result<()> {
        Self::check_stay_in_place(table, &placed);
        let target_changes = target_writes(&self.placement.catalog, table, &placed)?;
        let captured = self.capture.encode(table, audience, &placed)?;
        let mut entry_changes = self.entry_changes(table, definitions, &placed)?;
        let has_other_steps = checks.as_ref().is_some_and(|checks| checks.has_lookups()) || !entry_changes.is_empty();
        let is_written = self.prefers_phase(table, &placed, has_other_steps)
            && Box::pin(self.write_in_phase(table, &placed, &mut entry_changes, checks.as_deref_mut())).await?;
        if !is_written {
            self.apply_by_fragment(table, placed).await?;
        }
        if !captured.is_empty() {
            Box::pin(self.capture.record(table, captured)).await?;
        }
        if let Some(checks) = checks {
            self.constraints.check_unique(checks).await?;
        }
        if !entry_changes.is_empty() {
            Box::pin(self.write_entries(entry_changes)).await?;
        }
        // Write to the target fragments of a split or merge only after the uniqueness check, because the target of a
        // merge cannot hold two rows with the same unique value from its two sources.
        match target_changes {
            Some(changes) => Box::pin(self.targets.write_targets(table, changes)).await,
            None => Ok(()),
        }
    }

    /// Adds new events to the queue tables of their topic's consumers, which are co-located with the events.
    async fn enqueue_for_consumers(
        &self,
        topic: &Table,
        queues: &[RelationId],
        events: &[(usize, Value)],
        definitions: &IndexedCatalog,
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
            self.write_cascaded(queue_table, events.iter().map(row).collect()).await?;
        }
        Ok(())
    }

    /// Applies changes that need no checks.
    async fn apply_placed(&self, table: &WritableTable<'_>, placed: Vec<PlacedChange>) -> Result<()> {
        let is_written = self.prefers_phase(table, &placed, false)
            && Box::pin(self.write_in_phase(table, &placed, &mut Vec::new(), None)).await?;
        if is_written { Ok(()) } else { self.apply_by_fragment(table, placed).await }
    }

    /// Applies changes to the replicas by fragment: first all deletions, then the other changes.
    async fn apply_by_fragment(&self, table: &WritableTable<'_>, mut placed: Vec<PlacedChange>) -> Result<()> {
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
    async fn apply_batches(&self, table: &WritableTable<'_>, batches: Batches, is_concurrent: bool) -> Result<()> {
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
        table: &WritableTable<'_>,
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
        if table.is_global() {
            Box::pin(self.apply_to_copies(table, writes, &changes)).await?;
        } else {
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
        }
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

/// Marks the new rows whose [shadow columns](atoll_model::Shadows) the backfill must fill, or fill again.
#[cold]
fn track_outdated_rows(table: &Table, placed: &mut [PlacedChange]) {
    let Some(tracker) = table.shadow_tracker() else { return };
    for PlacedChange { change, from, to } in placed {
        match change {
            RowChange::Insert(new) => tracker.track(None, new),
            RowChange::Update { old, new } => tracker.track((from == to).then_some(old.as_slice()), new),
            RowChange::Delete(_) => {}
        }
    }
}

/// Returns the fragment and the single-column key of each inserted row.
fn new_keys(table: &Table, placed: &[PlacedChange]) -> Vec<(usize, Value)> {
    let new = placed.iter().filter_map(|p| match (&p.change, p.to) {
        (RowChange::Insert(row), Some(fragment_index)) => Some((fragment_index, table.key_of(row).pop()?)),
        _ => None,
    });
    new.collect()
}
