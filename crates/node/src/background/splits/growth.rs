//! The coordinator's job that splits the fragments that exceed `split_threshold`. It leaves an unspread
//! table of that size to the job that spreads tables.
//!
//! Invariant: such a split yields to clients, as [spreading](super::spread) does. It begins and switches in a gap
//! between the writers, for which it stops them only briefly. A table whose split would block them for the whole copy
//! is left alone.

use super::drain::{BRIEF_HOLD, CHECK_INTERVAL, Drain, delayed_split_error};
use super::growth_policy::{GrowthPolicy, LargeFragment, Readiness};
use super::sizes::{combined_bytes, fragment_size, largest_unspread_fragment};
use super::{RepartitionId, SplitManager, execute, load, spread};
use crate::rows::Key;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, Error, ErrorKind, Family, Fragment, FragmentBounds, FragmentId, NodeId, RelationId, RepartitionOp,
    RepartitionStep, Result, SiteEngine, Table, probes,
};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, Release, SchemaChanges as _, SiteInfo as _, TransactionSettings as _,
};
use atoll_ports::monitor::Monitor;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use atoll_ports::ticks;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The sizes are read as often as a fast load can write `split_threshold`, within a limit. Each fragment on another
/// node costs a request.
const LOAD_BYTES_PER_SECOND: u64 = 100 << 20;
const MAX_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(60);

/// The time after which a split that has found no gap between the writers gives way to those of other tables.
const MAX_WAIT_FOR_WRITERS: Duration = Duration::from_secs(300);

/// The number of fragments at which a table is no longer split. Each one widens the lookups in local indexes.
const MAX_FRAGMENTS: usize = 1024;

/// The fewest rows of a fragment that is split. It keeps a low threshold from giving each row a fragment.
const MIN_ROWS: u64 = 16;

/// The multiple of a fragment's size that must be free on the disks. The copy has indexes, and passes through the logs.
const FREE_SPACE_FACTOR: u64 = 2;

/// The free bytes on the disks of the nodes that report them. `None` stands for a standalone server.
type FreeSpace = BTreeMap<Option<NodeId>, u64>;

/// A split that waits for a gap between the writers.
struct PlannedSplit {
    table: RelationId,
    fragment: FragmentId,
    /// The size of the fragment when it was chosen.
    bytes: u64,
    /// The lowest key of the upper half of a range.
    at: Option<Key>,
    drain: Drain,
    planned_at: Instant,
}

/// The state of the job.
struct SizeSplitter {
    monitor: Weak<dyn Monitor>,
    policy: GrowthPolicy,
    started_at: Instant,
    measured_at: Instant,
    planned: Option<PlannedSplit>,
}

/// Runs the job until the node is dropped.
pub(super) async fn run(manager: Weak<SplitManager>, monitor: Weak<dyn Monitor>, job: JobHandle) {
    let now = Instant::now();
    let mut splitter =
        SizeSplitter { monitor, policy: GrowthPolicy::default(), started_at: now, measured_at: now, planned: None };
    let mut delay = CHECK_INTERVAL;
    let mut last_round = Ok(());
    loop {
        ticks::pause(delay).await;
        let Some(manager) = manager.upgrade() else { return };
        if splitter.is_due(&manager.node) {
            last_round = Box::pin(splitter.run_round(&manager)).await;
        }
        delay = job.record_round(last_round.clone().and_then(|()| check_delays(&manager)), CHECK_INTERVAL);
    }
}

/// Fails if clients delay a step that another task takes for `split_threshold`. That task does not fail, because it
/// would repeat its verification, or keep other tables from spreading.
fn check_delays(manager: &SplitManager) -> Result<()> {
    manager.delayed_spreading.lock().clone().map_or(Ok(()), Err)?;
    let running: BTreeSet<RepartitionId> = manager.in_progress.lock().keys().copied().collect();
    let mut delayed = manager.delayed_switches.lock();
    delayed.retain(|id, _| running.contains(id));
    delayed.values().next().cloned().map_or(Ok(()), Err)
}

impl SizeSplitter {
    fn is_due(&self, node: &NodeContext) -> bool {
        let max_bytes = node.catalog.latest().cluster_settings().split_threshold.unwrap_or(u64::MAX);
        let interval = Duration::from_secs(max_bytes / LOAD_BYTES_PER_SECOND).min(MAX_MEASUREMENT_INTERVAL);
        // A coordinator of an earlier release would lock the table for the switch without waiting for a gap.
        node.role.all_nodes_run(Release::V0_6) && (self.planned.is_some() || self.measured_at.elapsed() >= interval)
    }

    async fn run_round(&mut self, manager: &SplitManager) -> Result<()> {
        let node = &manager.node;
        let mut has_room = Ok(());
        // Each attempt stops the writers, which is in vain once a new threshold or DDL has ruled the split out.
        self.planned = self
            .planned
            .take()
            .filter(|split| find_large_fragment(&node.catalog.latest(), split.fragment, split.bytes).is_some());
        if self.planned.is_none() {
            self.measured_at = Instant::now();
            let catalog = node.catalog.latest();
            let mut fragments = large_fragments(node, &catalog);
            let mut unspread = large_unspread_fragments(node, &catalog);
            if !(fragments.is_empty() && unspread.is_empty()) {
                let free_space = self.free_space().await;
                has_room = block_without_room(&free_space, &catalog, fragments.iter_mut().chain(&mut unspread));
            }
            *manager.outgrown_tables.lock() = ready_tables(&catalog, &unspread);
            self.planned = self.plan(node, &catalog, &fragments).await?;
        }
        // An error would delay the next round, so the lack of space is reported only while there is nothing to do.
        let Some(mut split) = self.planned.take() else { return has_room };
        let tables = spread::tables_of_switch(&node.catalog.latest(), split.table);
        let change = Box::pin(begin(node, split.fragment, split.bytes, split.at.clone()));
        if split.drain.try_run(node, &tables, change).await? {
            return Ok(());
        }
        let table = node.catalog.latest().tables().get(&split.table).cloned();
        let delayed = table.zip(split.drain.obstacle()).map(|(table, obstacle)| delayed_split_error(&table, obstacle));
        if split.planned_at.elapsed() < MAX_WAIT_FOR_WRITERS {
            self.planned = Some(split);
        }
        delayed.map_or(Ok(()), Err)
    }

    async fn free_space(&self) -> FreeSpace {
        let Some(monitor) = self.monitor.upgrade() else { return FreeSpace::new() };
        let reports = monitor.resources().await;
        reports.into_iter().filter_map(|(node, resources)| Some((node, resources.disk_free_bytes?))).collect()
    }

    /// Chooses a fragment, and checks that its split is possible and useful.
    async fn plan(
        &mut self,
        node: &Arc<NodeContext>,
        catalog: &Catalog,
        fragments: &[LargeFragment],
    ) -> Result<Option<PlannedSplit>> {
        let now = self.started_at.elapsed();
        let max_running = catalog.cluster_settings().max_concurrent_repairs as usize;
        let Some(chosen) = self.policy.choose(now, fragments, max_running) else { return Ok(None) };
        let Some((root, position)) = catalog.placement().fragment_by_id(chosen.id) else { return Ok(None) };
        self.policy.record_attempt(now, chosen.id);

        let tables = catalog.placement().co_located_tables(root.id);
        let largest =
            tables.iter().max_by_key(|table| fragment_size(node, catalog, table, position).bytes).unwrap_or(root);
        let mut keys = execute::sample_row_keys(node, largest, position).await?;
        let min_rows = probes::threshold("splits: fewest rows of a large fragment", 4, MIN_ROWS);
        if fragment_size(node, catalog, largest, position).rows < min_rows || !load::is_divisible(&keys) {
            probes::rare("splits: a large fragment has too few keys");
            let fragment = &root.fragments[position].name;
            tracing::info!(table = %root.name, fragment, "not splitting a large fragment, because it has too few keys");
            self.policy.record_indivisible(chosen);
            return Ok(None);
        }
        let is_range = matches!(root.fragments[position].bounds, FragmentBounds::Range { .. });
        // The key of a co-located table may have another type than the bounds.
        if is_range && largest.id != root.id {
            keys = execute::sample_row_keys(node, root, position).await?;
        }
        let at = load::weighted_median(&keys).filter(|_| is_range);
        delay_point("splits: between the sample of a large fragment and its split").await;
        Ok(Some(PlannedSplit {
            table: root.id,
            fragment: chosen.id,
            bytes: chosen.bytes,
            at,
            drain: Drain::brief(),
            planned_at: Instant::now(),
        }))
    }
}

/// Returns the fragments that are being split by size, and those that should be.
fn large_fragments(node: &NodeContext, catalog: &Catalog) -> Vec<LargeFragment> {
    let mut fragments = vec![];
    let Some(max_bytes) = catalog.cluster_settings().split_threshold else { return fragments };
    for root in catalog.tables().values().filter(|table| catalog.placement().splits_by_size(table)) {
        for (position, fragment) in root.fragments.iter().enumerate().filter(|(_, own)| has_halves(catalog, own)) {
            let bytes = combined_bytes(node, catalog, root, position);
            let readiness = if root.is_splitting_by_size() && root.repartition_of(position).is_some() {
                Readiness::Splitting
            } else if bytes <= max_bytes {
                continue;
            } else if can_begin(node, catalog, root, position) {
                Readiness::Ready
            } else {
                Readiness::Blocked
            };
            fragments.push(LargeFragment { id: fragment.id, bytes, sites: fragment.replicas.clone(), readiness });
        }
    }
    fragments
}

/// Returns the fragments of the tables that should spread only because they exceed `split_threshold`.
fn large_unspread_fragments(node: &NodeContext, catalog: &Catalog) -> Vec<LargeFragment> {
    let mut fragments = vec![];
    let has_spread_size = catalog.placement().spread_size().is_some();
    let Some(max_bytes) = catalog.placement().max_unspread_size().filter(|_| !has_spread_size) else {
        return fragments;
    };
    for table in catalog.tables().values() {
        let Some((position, bytes)) = largest_unspread_fragment(node, catalog, table) else { continue };
        if bytes > max_bytes && table.change_id().is_none() {
            let fragment = &table.fragments[position];
            let sites = fragment.replicas.clone();
            fragments.push(LargeFragment { id: fragment.id, bytes, sites, readiness: Readiness::Ready });
        }
    }
    fragments
}

fn ready_tables(catalog: &Catalog, fragments: &[LargeFragment]) -> BTreeSet<RelationId> {
    let ready = fragments.iter().filter(|fragment| fragment.readiness == Readiness::Ready);
    ready.filter_map(|fragment| catalog.placement().fragment_by_id(fragment.id)).map(|(table, _)| table.id).collect()
}

fn has_halves(catalog: &Catalog, fragment: &Fragment) -> bool {
    if fragment.bounds.is_shard() {
        return catalog.placement().region_of(fragment).is_some();
    }
    matches!(
        fragment.bounds,
        FragmentBounds::Hash { .. } | FragmentBounds::Range { .. } | FragmentBounds::Regional { .. }
    ) && fragment.adopted.is_empty()
}

/// Returns true if a split of one of a table's fragments would be accepted, and would let the writers continue.
fn can_begin(node: &NodeContext, catalog: &Catalog, root: &Table, position: usize) -> bool {
    let is_healthy = |fragment: &Fragment| {
        fragment.joining.is_empty()
            && fragment.stale_replicas.is_empty()
            && !fragment.lost
            && !fragment.replicas.iter().any(|site| node.sites.is_down(*site))
    };
    let is_ready = |table: &Arc<Table>| {
        table.change_id().is_none() && !table.has_unfinished_parts() && table.fragments.iter().all(is_healthy)
    };
    // The newest fragments decide where a family's values belong. The halves must not overrule another table's change.
    let awaits_family = || {
        family_of(catalog, root).is_some_and(|family| {
            family.is_changing() || family.realignments().iter().any(|step| step.table.id == root.id)
        })
    };
    root.fragments.len() < MAX_FRAGMENTS
        && catalog.placement().can_split_online(root, position)
        && catalog.placement().co_located_tables(root.id).iter().all(is_ready)
        && !awaits_family()
}

fn family_of<'a>(catalog: &'a Catalog, table: &'a Table) -> Option<Family<'a>> {
    let member = catalog.families().member(table)?;
    catalog.families().all().remove(&member.family)
}

/// Blocks the ready fragments for whose copy a node of their table has no room.
///
/// # Errors
/// `DiskFull` for the last of them.
fn block_without_room<'a>(
    free_space: &FreeSpace,
    catalog: &Catalog,
    fragments: impl Iterator<Item = &'a mut LargeFragment>,
) -> Result<()> {
    let mut has_room = Ok(());
    for fragment in fragments.filter(|fragment| fragment.readiness == Readiness::Ready) {
        let Some((table, _)) = catalog.placement().fragment_by_id(fragment.id) else { continue };
        let needed = fragment.bytes.saturating_mul(FREE_SPACE_FACTOR);
        let is_short = |node: &Option<NodeId>| free_space.get(node).is_some_and(|free| *free < needed);
        if let Some(node) = nodes_of(catalog, table).into_iter().find(is_short) {
            fragment.readiness = Readiness::Blocked;
            let server = node.map_or_else(|| "the server".to_owned(), |node| format!("node {node}"));
            let message = format!("not enough disk space to split a large fragment of table \"{}\"", table.name);
            has_room = Err(Error::new(ErrorKind::DiskFull, message)
                .detail(format!("The split needs {} MB on {server}.", needed >> 20))
                .hint("Free some disk space, or raise split_threshold."));
        }
    }
    has_room
}

/// Returns the nodes whose stores have rows of a table. `None` stands for a standalone server.
fn nodes_of(catalog: &Catalog, table: &Table) -> BTreeSet<Option<NodeId>> {
    let replicas = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
    let stored = replicas.flat_map(|site| catalog.sites().storage_sites(*site));
    let sites = stored.filter_map(|id| catalog.sites().get(&id));
    sites.filter(|site| site.engine == SiteEngine::Embedded).map(|site| site.node()).collect()
}

/// Returns the table and the position of a fragment, if the catalog calls for its split at a size of `bytes`.
fn find_large_fragment(catalog: &Catalog, fragment: FragmentId, bytes: u64) -> Option<(&Arc<Table>, usize)> {
    let max_bytes = catalog.cluster_settings().split_threshold?;
    let (root, position) = catalog.placement().fragment_by_id(fragment)?;
    (bytes > max_bytes && catalog.placement().splits_by_size(root)).then_some((root, position))
}

/// Starts the split of a fragment, unless a change since the decision has ruled it out.
async fn begin(node: &Arc<NodeContext>, fragment: FragmentId, bytes: u64, at: Option<Key>) -> Result<()> {
    let txn = Txn::begin_yielding(node);
    txn.set_lock_timeout(BRIEF_HOLD);
    txn.lock_definitions(&[]).await?;
    let catalog = txn.catalog();
    let Some((root, position)) = find_large_fragment(&catalog, fragment, bytes) else { return Ok(()) };
    if !can_begin(node, &catalog, root, position) {
        return Ok(());
    }
    let fragment = root.fragments[position].name.clone();
    probes::rare("splits: a large fragment is split");
    tracing::info!(table = %root.name, fragment, "splitting a fragment because of its size");
    let operation = RepartitionOp::Split { fragment, at };
    // Related tables would follow a half to another group, by repartitions that do not yield to clients. If all sites
    // count as down, both halves stay where the fragment is.
    let has_related_tables = family_of(&catalog, root).is_some_and(|family| family.members.len() > 1);
    let down_sites =
        catalog.sites().keys().copied().filter(|site| has_related_tables || node.sites.is_down(*site)).collect();
    txn.apply(execute::step_command(&root.name, RepartitionStep::BeginBySize { operation, down_sites })).await?;
    txn.commit().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{CatalogCommand, ClusterSettings, NewColumn, NewTable, SqlType};

    #[test]
    fn fragment_without_room_gives_way_to_a_smaller_one() -> Result<()> {
        let table = NewTable::new("t", vec![NewColumn::new("k".to_owned(), SqlType::Int8)]);
        let catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(table)))?;
        let id = catalog.table("t").expect("the table was created").fragments[0].id;
        let mut fragments =
            [51, 50].map(|bytes| LargeFragment { id, bytes, sites: vec![], readiness: Readiness::Ready });
        let has_room = block_without_room(&FreeSpace::from([(None, 100)]), &catalog, fragments.iter_mut());
        assert_eq!(has_room.map_err(|error| error.kind()), Err(ErrorKind::DiskFull));
        let chosen = GrowthPolicy::default().choose(Duration::ZERO, &fragments, 1);
        assert_eq!(chosen.map(|fragment| fragment.bytes), Some(50));
        Ok(())
    }

    #[test]
    fn higher_threshold_rules_out_a_planned_split() -> Result<()> {
        let mut table = NewTable::new("t", vec![NewColumn::new("k".to_owned(), SqlType::Int8)]);
        table.fragments = Some(2);
        table.auto_split = true;
        let catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(table)))?;
        let id = catalog.table("t").expect("the table was created").fragments[1].id;
        for (split_threshold, expected) in [(Some(99), Some(1)), (Some(100), None), (None, None)] {
            let settings = ClusterSettings { split_threshold, ..ClusterSettings::default() };
            let changed = catalog.apply(&CatalogCommand::SetClusterSettings(settings))?;
            assert_eq!(find_large_fragment(&changed, id, 100).map(|(_, position)| position), expected);
        }
        Ok(())
    }
}
