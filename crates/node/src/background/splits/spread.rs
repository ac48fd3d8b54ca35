//! The coordinator's job that places default tables. It spreads those that are large, saturate their leader, have
//! `auto_split` or are related to a spread table, and moves whole databases off a saturated leader. The partitions in a
//! region spread one by one.
//!
//! A cluster-wide lock request cannot be withdrawn, which is why the job first waits for a gap between the writers.
//! Deadlock detection ignores its gates and locks, so timeouts break such cycles. The switch waits for long
//! transactions with snapshots, because they could not write to the table afterwards.
//!
//! Invariant: spreading yields to clients. It requests a table's lock only while the table has no writers. DDL on the
//! table aborts it, and the job tries again later.

use super::drain::{BRIEF_HOLD, CHECK_INTERVAL, Drain, delayed_spreading_error};
use super::relocation::Relocation;
use super::saturation::{self, LedFragment, Relief};
use super::sizes::{largest_unspread_fragment, unspread_fragments};
use super::spread_plan::{Sample, SpreadPlanner};
use super::{SplitManager, execute, layout, load};
use crate::cluster::saturation::Saturation;
use crate::cluster::term::NodeRequest;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogVersion, Error, ErrorKind, Fragment, FragmentId, LayoutRequest, NodeId, RelationId, RepartitionOp,
    RepartitionStep, Result, SiteId, SpreadCause, SpreadPlan, SpreadThreshold, Table, clock, probes,
};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, Release, SchemaChanges as _, SiteInfo as _, TransactionInfo,
    TransactionSettings as _,
};
use atoll_ports::site::{FragmentStatistics, Isolation};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The longest pause after an aborted attempt. The pause doubles with each attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Interval between readings of the nodes' processor counters, and of the sizes of sharded tables.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(5);

/// The size from which the shard key of a sharded table is judged, unless `spread_threshold` is lower. Such a table has
/// enough rows to tell, and is still cheap to copy.
const JUDGED_BYTES: u64 = 64 << 20;

/// The pause after a sharded table has been found to have no better key.
const JUDGEMENT_INTERVAL: Duration = Duration::from_secs(15);

/// The longest time for which a load waits for the switch of its empty table.
const MAX_LOAD_DELAY: Duration = Duration::from_secs(5);

/// The age in microseconds from which a transaction with a snapshot, such as that of a dump, delays a switch.
const LONG_SNAPSHOT_MICROS: i64 = 1_000_000;

/// Time after which a switch no longer waits for snapshots.
const MAX_SNAPSHOT_WAIT: Duration = Duration::from_secs(600);

/// The pause before a table's next attempt.
struct Backoff {
    delay: Duration,
    /// The last time at which the previous attempt was seen running.
    since: Instant,
    /// The generation of the table's fragments before that attempt, which has succeeded if there is a later one.
    generation: u64,
}

/// A change of one table.
enum Change {
    /// Without a plan, the table spreads by its whole key.
    Spread(Option<SpreadPlan>),
    SpreadPartition(String),
    Move(Relocation),
}

/// The state of the job.
#[derive(Default)]
struct Spreader {
    backoffs: BTreeMap<RelationId, Backoff>,
    /// The tables that are due, but have writers.
    drains: BTreeMap<RelationId, Drain>,
    /// The reason why a brief drain has not succeeded in the last round.
    delayed: Option<Error>,
    /// The size above which an unspread table spreads.
    spread_size: Option<u64>,
    /// A copy of [`SplitManager::outgrown_tables`].
    outgrown_tables: BTreeSet<RelationId>,
    saturation: Saturation,
    measured_at: Option<Instant>,
    /// The tables that saturated their leaders at that time.
    busy_tables: Vec<RelationId>,
    /// For each table, a partition that was too large or too busy at that time.
    due_partitions: BTreeMap<RelationId, FragmentId>,
    /// The tables of families that exceeded [`JUDGED_BYTES`] at that time.
    large_tables: BTreeSet<RelationId>,
    /// Those that have recently been found to have no better key.
    judged_at: BTreeMap<RelationId, Instant>,
    /// The tables that are related to another family.
    followers: BTreeSet<RelationId>,
    /// The catalog for which `followers` is valid.
    followers_version: Option<CatalogVersion>,
    relocation: Option<Relocation>,
}

/// Runs the job until the node is dropped.
pub(super) async fn run(manager: Weak<SplitManager>, job: JobHandle) {
    let mut spreader = Spreader::default();
    let mut delay = CHECK_INTERVAL;
    loop {
        ticks::pause(delay).await;
        let Some(manager) = manager.upgrade() else { return };
        let interval = probes::threshold("spreading: interval of measurements", CHECK_INTERVAL, MEASUREMENT_INTERVAL);
        if spreader.measured_at.is_none_or(|time| time.elapsed() >= interval) {
            spreader.find_large_tables(&manager.node);
            spreader.find_large_partitions(&manager.node);
            spreader.plan_relief(&manager.node).await;
            spreader.measured_at = Some(Instant::now());
        }
        spreader.outgrown_tables.clone_from(&manager.outgrown_tables.lock());
        delay = job.record_round(Box::pin(spreader.start_due_tables(&manager.node)).await, CHECK_INTERVAL);
        *manager.delayed_spreading.lock() = spreader.delayed.take();
    }
}

impl Spreader {
    async fn start_due_tables(&mut self, node: &Arc<NodeContext>) -> Result<()> {
        let catalog = node.catalog.latest();
        self.observe(&catalog);
        let mut running = catalog.tables().values().filter(|table| table.yields_to_clients()).count();
        let mut drains = std::mem::take(&mut self.drains);
        let mut outcome = Ok(());
        for table in catalog.tables().values() {
            if running >= catalog.cluster_settings().max_concurrent_repairs as usize {
                break;
            }
            let Some(change) = self.due_change(node, &catalog, table).await else { continue };
            let mut drain = drains.remove(&table.id).unwrap_or_default();
            match &change {
                Change::Spread(plan) if needs_brief_drain(node, table, plan.as_ref().map(|plan| plan.family)) => {
                    drain.make_brief();
                }
                // The writers of the other partitions wait as well.
                Change::SpreadPartition(_) => drain.make_brief(),
                Change::Spread(_) | Change::Move(_) => {}
            }
            let is_brief = drain.is_brief();
            let tables = catalog.placement().co_located(table.id);
            let has_begun = drain.try_run(node, &tables, Box::pin(begin(node, table, change, is_brief))).await;
            match has_begun {
                Ok(true) => running += 1,
                Ok(false) => {
                    if let Some(obstacle) = drain.obstacle().filter(|_| is_brief) {
                        self.delayed = Some(delayed_spreading_error(table, obstacle));
                    }
                    self.drains.insert(table.id, drain);
                    continue;
                }
                Err(error) => outcome = Err(error),
            }
            // The next table spreads only if this one has not relieved the node.
            self.saturation = Saturation::default();
            let generation = table.repartitioning.generation;
            let failed = self.backoffs.get(&table.id).filter(|backoff| backoff.generation == generation);
            let delay = MAX_RETRY_DELAY.min(2 * failed.map_or(CHECK_INTERVAL, |backoff| backoff.delay));
            self.backoffs.insert(table.id, Backoff { delay, since: Instant::now(), generation });
        }
        outcome
    }

    /// Brings the state up to date with a catalog.
    fn observe(&mut self, catalog: &Catalog) {
        self.backoffs.retain(|id, backoff| {
            if catalog.tables().get(id).is_some_and(|table| table.yields_to_clients()) {
                backoff.since = Instant::now();
            }
            backoff.since.elapsed() < 2 * MAX_RETRY_DELAY
        });
        self.spread_size = catalog.placement().spread_size();
        self.judged_at.retain(|_, time| time.elapsed() < JUDGEMENT_INTERVAL);
        let relocation = self.relocation.or_else(|| Relocation::in_progress(catalog));
        self.relocation = relocation.filter(|relocation| !relocation.is_over(catalog));
        if !chooses_keys(catalog) {
            self.followers.clear();
        } else if self.followers_version.replace(catalog.version()) != Some(catalog.version()) {
            let planner = SpreadPlanner::new(catalog, &self.large_tables);
            let followers = catalog.tables().values().filter(|table| planner.follow(table).is_some());
            self.followers = followers.map(|table| table.id).collect();
        }
    }

    /// Returns the change that a table needs, if it can begin now.
    async fn due_change(&mut self, node: &Arc<NodeContext>, catalog: &Catalog, table: &Arc<Table>) -> Option<Change> {
        let is_paused = self.backoffs.get(&table.id).is_some_and(|backoff| backoff.since.elapsed() < backoff.delay);
        if is_paused || table.change_id().is_some() {
            return None;
        }
        if let Some(position) = self.due_partitions.get(&table.id).and_then(|id| table.fragment_position(*id)) {
            let partition = &table.fragments[position];
            let groups = catalog.sites().groups_of(catalog.placement().locality_of(partition).as_ref());
            let can_begin = groups.iter().all(|group| !node.sites.is_down(group.id))
                && catalog.placement().co_located_tables(table.id).iter().all(|own| !own.has_unfinished_parts());
            return can_begin.then(|| Change::SpreadPartition(partition.name.clone()));
        }
        if table.has_one_fragment_per_region() {
            let is_due = catalog.placement().can_spread_within_regions(table) && self.must_spread(node, catalog, table);
            return (is_due && are_groups_up(node, catalog, table)).then_some(Change::Spread(None));
        }
        let is_unspread = catalog.placement().is_unspread(table);
        let is_due = if is_unspread {
            self.must_spread(node, catalog, table)
        } else {
            self.large_tables.contains(&table.id) && !self.judged_at.contains_key(&table.id)
        };
        if is_due && can_begin(node, catalog, table) {
            return self.choose_key(node, table, is_unspread).await;
        }
        // An empty table may not have its keys yet.
        let follows = self.followers.contains(&table.id)
            && !self.large_tables.contains(&table.id)
            && (!is_unspread || stored_size(node, catalog, table).rows > 0);
        if follows && can_begin(node, catalog, table) {
            let latest = node.catalog.latest();
            return SpreadPlanner::new(&latest, &self.large_tables)
                .follow(table)
                .map(|plan| Change::Spread(Some(plan)));
        }
        self.relocation.filter(|relocation| relocation.is_due(node, catalog, table)).map(Change::Move)
    }

    fn must_spread(&self, node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
        table.repartitioning.auto
            || self.busy_tables.contains(&table.id)
            || self.max_unspread_size(catalog, table).is_some_and(|size| stored_size(node, catalog, table).bytes > size)
    }

    fn max_unspread_size(&self, catalog: &Catalog, table: &Table) -> Option<u64> {
        // The settings may have changed since the table was measured.
        if self.outgrown_tables.contains(&table.id) {
            catalog.placement().max_unspread_size()
        } else {
            self.spread_size
        }
    }

    fn find_large_partitions(&mut self, node: &NodeContext) {
        let catalog = node.catalog.latest();
        let large_partition = |table: &Arc<Table>| {
            let max_bytes = self.max_unspread_size(&catalog, table)?;
            let partitioned = Some(table).filter(|table| !catalog.placement().unspread_partitions(table).is_empty())?;
            let (position, bytes) = largest_unspread_fragment(node, &catalog, partitioned)?;
            (bytes > max_bytes).then_some((table.id, table.fragments[position].id))
        };
        self.due_partitions = catalog.tables().values().filter_map(large_partition).collect();
    }

    /// Judges the keys of a table. Returns `None` while there is no sample, or if a sharded table has no better key.
    async fn choose_key(&mut self, node: &Arc<NodeContext>, table: &Arc<Table>, is_unspread: bool) -> Option<Change> {
        // This has the tables that have begun to spread in the same round.
        let catalog = node.catalog.latest();
        let planner = SpreadPlanner::new(&catalog, &self.large_tables);
        let choices = planner.choices(table);
        let mut plan = None;
        if !choices.is_empty() {
            let statistics = node.sites.load_statistics(table).await?;
            // The sample of a table that was just loaded may still be that of its first rows.
            if statistics.rows < node.sites.table_estimate(table).rows / 2 {
                return None;
            }
            let loads = load::gather(node, Some(vec![table.id])).await;
            let recent_keys: Vec<_> = loads.into_values().flat_map(|load| load.sample).collect();
            plan = planner.choose(&choices, Sample { rows: &statistics.sample, recent_keys: &recent_keys });
        }
        if plan.is_none() && !is_unspread {
            self.judged_at.insert(table.id, Instant::now());
            return None;
        }
        Some(Change::Spread(plan))
    }

    fn find_large_tables(&mut self, node: &NodeContext) {
        let catalog = node.catalog.latest();
        let min_bytes = catalog.placement().spread_size().map_or(JUDGED_BYTES, |size| size.min(JUDGED_BYTES));
        let is_large = |table: &&Arc<Table>| {
            chooses_keys(&catalog)
                && catalog.families().member(table).is_some()
                && stored_size(node, &catalog, table).bytes > min_bytes
        };
        let large_tables = catalog.tables().values().filter(is_large).map(|table| table.id).collect();
        if self.large_tables != large_tables {
            self.large_tables = large_tables;
            self.followers_version = None;
        }
    }

    /// Chooses a database to move or a table to spread for each saturated node.
    async fn plan_relief(&mut self, node: &Arc<NodeContext>) {
        self.busy_tables.clear();
        let catalog = node.catalog.latest();
        // A copy in progress would count as load.
        let is_needed = catalog.cluster_settings().spread_threshold != SpreadThreshold::Off
            && catalog.tables().values().any(|table| !unspread_fragments(&catalog, table).is_empty())
            && !catalog.tables().values().any(|table| table.yields_to_clients());
        let mut counters = if is_needed { load::cpu_counters(node) } else { vec![] };
        if !counters.is_empty() {
            counters = node.role.gather_from_peers(counters, &NodeRequest::CpuCounters).await;
        }
        let saturated = self.saturation.step(counters.into_iter().collect());
        if saturated.is_empty() {
            return;
        }
        let by_leader = led_fragments(node, &catalog).await;
        for leader in saturated {
            let Some(fragments) = by_leader.get(&leader) else { continue };
            let Some((idlest, room)) = self.saturation.spare_capacity(leader) else { continue };
            let target = Relocation::target(node, &catalog, idlest);
            // Without a group to receive it, no database can move.
            match saturation::choose_relief(fragments, if target.is_some() { room } else { 0.0 }) {
                Some(Relief::Spread(table)) => {
                    self.busy_tables.push(table);
                    self.due_partitions.extend(saturation::busiest_partition(fragments, table).map(|id| (table, id)));
                }
                Some(Relief::Move(database)) => {
                    let planned = target.and_then(|to| Relocation::plan(node, &catalog, database, leader, to));
                    self.relocation = planned.or(self.relocation);
                }
                None => {}
            }
        }
    }
}

/// Returns the fragments that have had any load, by their leader's node.
async fn led_fragments(node: &Arc<NodeContext>, catalog: &Catalog) -> BTreeMap<NodeId, Vec<LedFragment>> {
    let loads = load::gather(node, None).await;
    let mut by_leader: BTreeMap<NodeId, Vec<LedFragment>> = BTreeMap::new();
    for table in catalog.tables().values() {
        let database = catalog.schemas().database_of(table.name.schema());
        let partitions = catalog.placement().unspread_partitions(table);
        for (position, fragment) in table.fragments.iter().enumerate() {
            let leader = fragment.replicas.first().and_then(|group| node.sites.hosts.routed_node(*group));
            let Some((leader, load)) = leader.zip(loads.get(&fragment.id)) else { continue };
            let partition = partitions.binary_search(&position).is_ok().then_some(fragment.id);
            let is_divisible = partition.is_some()
                || catalog.placement().can_spread_within_regions(table)
                || (load.dominant_key().is_none() && catalog.placement().can_spread(table));
            // A database does not move within a region, so its tables there can only spread.
            let is_movable = catalog.placement().is_unspread(table) && !catalog.placement().is_regional(table);
            by_leader.entry(leader).or_default().push(LedFragment {
                per_second: load.per_second,
                database: is_movable.then_some(database),
                divisible_table: is_divisible.then_some(table.id),
                partition,
            });
        }
    }
    by_leader
}

/// Returns true if tables that are neither large nor busy may get another layout.
fn chooses_keys(catalog: &Catalog) -> bool {
    catalog.cluster_settings().spread_threshold != SpreadThreshold::Off
}

fn can_begin(node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
    let is_reshardable = || catalog.shard_keys().may_choose(table) && !table.has_unfinished_parts();
    table.change_id().is_none()
        && (catalog.placement().can_spread(table) || is_reshardable())
        && are_groups_up(node, catalog, table)
}

/// Returns true if all groups over which a table would spread are available.
fn are_groups_up(node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
    let mut localities = vec![catalog.placement().locality_of_table(table)];
    if table.region_column().is_some() {
        localities = table.fragments.iter().map(|fragment| catalog.placement().locality_of(fragment)).collect();
    }
    let mut groups = localities.iter().flat_map(|locality| catalog.sites().groups_of(locality.as_ref()));
    groups.all(|group| !node.sites.is_down(group.id))
}

/// Estimates the size of a table from the fragments with a member on this node, which knows them without a request. If
/// there are none, uses what it knows of the first fragment.
fn stored_size(node: &NodeContext, catalog: &Catalog, table: &Table) -> FragmentStatistics {
    // The regions differ in size, and the largest decides.
    if table.has_one_fragment_per_region() {
        let bytes = largest_unspread_fragment(node, catalog, table).map_or(0, |(_, bytes)| bytes);
        return FragmentStatistics { bytes, ..FragmentStatistics::default() };
    }
    let me = node.coordinator.me().node;
    let is_local = |member: &SiteId| catalog.sites().get(member).is_some_and(|site| site.node() == Some(me));
    let local_replica = |fragment: &Fragment| {
        let members = catalog.sites().storage_sites(*fragment.replicas.first()?);
        Some((members.into_iter().find(is_local)?, fragment.id))
    };
    let mut replicas: Vec<_> = table.fragments.iter().filter_map(local_replica).collect();
    if replicas.is_empty() {
        replicas.extend(table.fragments.first().and_then(|first| Some((*first.replicas.first()?, first.id))));
    }
    let mut size = FragmentStatistics::default();
    for (site, fragment) in &replicas {
        let Ok(open) = node.sites.get(*site) else { continue };
        let own = open.site.statistics(*fragment);
        size.rows += own.rows * table.fragments.len() as u64 / replicas.len() as u64;
        size.bytes += own.bytes * table.fragments.len() as u64 / replicas.len() as u64;
    }
    size
}

/// Returns true if `split_threshold` may be why a table spreads, because of its own size or that of a table in the
/// family of `founder`. The catalog does not record the cause, so each coordinator infers it from the sizes.
pub(super) fn needs_brief_drain(node: &NodeContext, table: &Table, founder: Option<RelationId>) -> bool {
    let catalog = node.catalog.latest();
    let has_spread_size = catalog.placement().spread_size().is_some();
    if has_spread_size || table.repartitioning.auto || !node.role.all_nodes_run(Release::V0_6) {
        return false;
    }
    let Some(max_bytes) = catalog.placement().max_unspread_size() else { return false };
    catalog.tables().values().any(|other| {
        let is_related = catalog.families().member(other).is_some_and(|member| Some(member.family.founder) == founder);
        // Sizes are estimates, and the fresh copy of a table may be smaller than the one that exceeded the threshold.
        (other.id == table.id || is_related) && stored_size(node, &catalog, other).bytes > max_bytes / 2
    })
}

async fn begin(node: &Arc<NodeContext>, table: &Table, change: Change, is_brief: bool) -> Result<()> {
    let plan = match change {
        Change::Spread(plan) => plan,
        Change::SpreadPartition(partition) => return begin_partition(node, table, partition).await,
        Change::Move(relocation) => return relocation.begin(node, table).await,
    };
    let request = LayoutRequest { plan, ..LayoutRequest::spreading(SpreadCause::Automatic) };
    let txn = Txn::begin_yielding(node);
    if is_brief {
        txn.set_lock_timeout(BRIEF_HOLD);
    }
    let started = layout::begin_in(node, txn, table, request).await?;
    let layout = node.catalog.latest().placement().describe_layout(&started.with_target_layout());
    tracing::info!(table = %table.name, layout, "spreading a table over all nodes");
    Ok(())
}

async fn begin_partition(node: &Arc<NodeContext>, table: &Table, partition: String) -> Result<()> {
    let txn = Txn::begin_yielding(node);
    txn.set_lock_timeout(BRIEF_HOLD);
    let step = RepartitionStep::BeginBySize { operation: RepartitionOp::Spread(partition.clone()), down_sites: vec![] };
    txn.apply(execute::step_command(&table.name, step)).await?;
    // A table may have been co-located since the decision.
    let catalog = txn.catalog();
    if catalog.placement().changing_tables(table.id).iter().any(|own| catalog.placement().fills_targets_under_lock(own))
    {
        return Ok(());
    }
    txn.commit().await?;
    tracing::info!(table = %table.name, partition, "spreading a partition within its region");
    Ok(())
}

/// Implements [`atoll_ports::splits::Splitter::spread_before_load`] on any node.
pub(super) async fn before_load(manager: &SplitManager, id: RelationId) -> Result<()> {
    let node = &manager.node;
    let catalog = manager.node.catalog.latest();
    let mut outcome = Ok(());
    let Some(table) = catalog.tables().get(&id) else { return Ok(()) };
    // If the switch had to wait, the load would write every row to both layouts.
    check_snapshots(node, Instant::now()).await?;
    if catalog.placement().is_unspread(table)
        && can_begin(node, &catalog, table)
        && node.deadlocks().writers(&tables_of_switch(&catalog, id)).await.is_empty()
    {
        let plan = SpreadPlanner::new(&catalog, &BTreeSet::new()).follow(table);
        outcome = begin(node, table, Change::Spread(plan.filter(|_| chooses_keys(&catalog))), false).await;
    }
    // A concurrent load may have begun the change instead.
    let started = node.catalog.latest().tables().get(&id).filter(|table| table.is_spreading_automatically()).cloned();
    let Some(started) = started else { return outcome };
    tokio::time::timeout(MAX_LOAD_DELAY, execute::wait_for_change(manager, &started)).await.unwrap_or(Ok(()))
}

/// Returns the tables that the switch of `table` locks.
pub(super) fn tables_of_switch(catalog: &Catalog, table: RelationId) -> Vec<RelationId> {
    let own = catalog.placement().co_located(table);
    let references_own = |other: &Table| other.foreign_keys.iter().any(|key| own.contains(&key.parent));
    let locked = catalog.tables().values().filter(|other| own.contains(&other.id) || references_own(other));
    locked.map(|other| other.id).collect()
}

/// Checks that a switch, which has been ready `since` then, need not wait for a snapshot.
///
/// # Errors
/// `LockTimeout` if a long transaction has a snapshot, in which it could no longer read the table.
pub(super) async fn check_snapshots(node: &Arc<NodeContext>, since: Instant) -> Result<()> {
    let local: Vec<TransactionInfo> = node.active.all().iter().map(|txn| txn.info()).collect();
    let transactions = node.role.gather_from_peers(local, &NodeRequest::Transactions).await;
    if since.elapsed() < MAX_SNAPSHOT_WAIT && transactions.iter().any(has_long_snapshot) {
        return Err(Error::new(ErrorKind::LockTimeout, "a long transaction may still read the table's fragment"));
    }
    Ok(())
}

fn has_long_snapshot(txn: &TransactionInfo) -> bool {
    txn.isolation.is_some_and(|level| level != Isolation::ReadCommitted)
        && txn.started_at.is_some_and(|start| clock::now().saturating_sub(start) > LONG_SNAPSHOT_MICROS)
}
