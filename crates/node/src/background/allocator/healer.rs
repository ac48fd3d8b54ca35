//! The coordinator's task that maintains the default groups, replaces lost replicas, keeps related tables together,
//! and gives new nodes their share.
//!
//! The task only starts changes. The catalog records them, so they continue under the next coordinator.
//!
//! Invariant: a fragment moves for balance only while nothing else is being copied.

use super::default_groups::{ClusterSnapshot, Snapshots};
use super::move_plan::{MovePlanner, MoveStep, MoveUnit, Trigger};
use super::topology::Topology;
use super::{Allocator, POLL_INTERVAL, change_catalog, families, moves, node_of, units};
use crate::background::replicas::{self, ReplicaManager};
use crate::background::splits::SplitManager;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogCommand, CatalogVersion, FragmentId, NodeId, Realignment, RepartitionStep, Result};
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::ticks;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

/// Minimum interval between two searches for a fragment to move.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two attempts to move the same fragment.
const MOVE_RETRY_DELAY: Duration = Duration::from_secs(15);
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

async fn run(allocator: Weak<Allocator>, job: JobHandle) {
    let mut healer = Healer::default();
    while let Some(allocator) = allocator.upgrade() {
        let outcome = Box::pin(healer.step(&allocator)).await;
        drop(allocator);
        let delay = outcome.inspect(|_| job.record_success()).unwrap_or_else(|error| job.record_failure(&error));
        // A shortened wait for the next move would end before that move is due.
        if delay == POLL_INTERVAL { ticks::pause(delay).await } else { sleep(delay).await }
    }
}

/// Measures the downtime of nodes. It runs on every node, so that a change of coordinator does not delay repairs.
async fn watch_outages(allocator: Weak<Allocator>) {
    loop {
        ticks::pause(OUTAGE_CHECK_INTERVAL).await;
        let Some(allocator) = allocator.upgrade() else { return };
        allocator.topology(&allocator.node.catalog.latest());
    }
}

/// Returns true if the task may have work in a cluster with this catalog.
pub(super) fn is_enabled(catalog: &Catalog) -> bool {
    catalog.cluster_settings().affect_placement() || catalog.sites().default_groups().next().is_some()
}

#[derive(Default)]
struct Healer {
    /// The last state in which there was nothing to do or to wait for.
    settled: Option<(CatalogVersion, Topology)>,
    last_search: Option<Instant>,
    /// The moves that were attempted within [`MOVE_RETRY_DELAY`].
    attempts: BTreeMap<FragmentId, Instant>,
}

impl Healer {
    /// Starts the next change, if there is one. Returns the time until the next call.
    async fn step(&mut self, allocator: &Allocator) -> Result<Duration> {
        let node = &allocator.node;
        let catalog = allocator.node.catalog.latest();
        let topology = allocator.topology(&catalog);
        // A coordinator that is stopping or was removed would leave in the middle of a change, with its locks held.
        let is_leaving = !topology.is_up(node.coordinator.me().node);
        let state = Some((catalog.version(), topology));
        if is_leaving || !is_enabled(&catalog) || self.settled == state {
            return Ok(POLL_INTERVAL);
        }
        self.settled = None;
        let has_closed_region = !catalog.cluster_settings().closed_regions.is_empty();
        if has_closed_region && let Ok(_exclusive) = allocator.closings.try_write() {
            return super::regions::reopen_all(node).await.map(|()| Duration::ZERO);
        }
        let snapshots = Snapshots::take(allocator, catalog.cluster_settings().auto_rebalance).await?;
        let snapshot = &snapshots.ordinary;
        let mut has_changed = snapshots.change_members(node).await;
        if matches!(has_changed, Ok(false)) {
            has_changed = super::regions::extend_tables(node, &snapshot.topology).await;
        }
        if matches!(has_changed, Ok(false)) {
            has_changed = super::global_tables::follow_groups(node).await;
        }
        // This must not wait for the running statements, because one may be waiting for that copy.
        let is_lost = |node: NodeId| snapshot.topology.is_known_lost(node);
        if !matches!(has_changed, Ok(true)) && moves::cancel_command(&snapshot.catalog, is_lost).is_some() {
            has_changed = moves::cancel_copy(node, Trigger::Automatic, is_lost).await.map(|()| true);
        }
        if !matches!(has_changed, Ok(true))
            && let Some(command) = moves::replace_source_command(&snapshot.catalog, is_lost)
        {
            has_changed = replicas::apply_replica_change(node, command).await.map(|()| true);
        }
        let is_stable = snapshots.iter().all(is_stable);
        if matches!(has_changed, Ok(true)) {
            return Ok(Duration::ZERO);
        }
        if self.last_search.is_none_or(|time| time.elapsed() >= MOVE_INTERVAL)
            && let Ok(_exclusive) = allocator.statements.try_write()
        {
            self.last_search = Some(Instant::now());
            self.attempts.retain(|_, time| time.elapsed() < MOVE_RETRY_DELAY);
            // Member changes that have failed will be retried, so no move for balance may get ahead of them.
            let running = snapshots.running_changes()
                + usize::from(has_changed.is_err())
                + running_moves(allocator, &snapshot.catalog);
            let is_allowed = |fragment: FragmentId| running == 0 && !self.attempts.contains_key(&fragment);
            let realignment = snapshots.iter().find_map(|own| families::next_realignment(node, own, is_allowed));
            if let Some(step) = realignment {
                self.attempts.insert(step.fragment.id, Instant::now());
                start_realignment(node, step).await?;
            } else if let Some(step) = self.next_move(node, &snapshots, running) {
                self.attempts.insert(step.unit.id, Instant::now());
                start_move(node, snapshot, step).await?;
            } else if running == 0 && self.attempts.is_empty() && is_stable && !has_closed_region {
                self.settled = state;
            } else {
                snapshots.drop_retired_group(node).await?;
            }
        }
        let is_waiting = self.settled.is_none() && snapshots.running_changes() == 0 && !is_stable;
        has_changed.map(|_| if is_waiting { MOVE_INTERVAL } else { POLL_INTERVAL })
    }

    /// Returns the most urgent move that may start while `running` other changes copy data.
    fn next_move(&self, node: &NodeContext, snapshots: &Snapshots, running: usize) -> Option<MoveStep> {
        let ClusterSnapshot { catalog, topology, balances, .. } = &snapshots.ordinary;
        if running >= catalog.cluster_settings().max_concurrent_repairs as usize {
            return None;
        }
        let is_lost = |node: NodeId| topology.is_known_lost(node);
        let mut embedded = self.delay_retries(units::on_embedded_sites(node, catalog, Trigger::Automatic, is_lost));
        let repair = MovePlanner::new(topology, &embedded, units::target_sites(topology)).drain_step(is_lost);
        if repair.is_some() || running > 0 {
            return repair;
        }
        let balances = *balances && !topology.expects_node_back();
        let between_groups = snapshots.iter().find_map(|own| {
            let grouped = self.delay_retries(units::in_default_groups(node, catalog, own.locality.as_ref()));
            let planner = MovePlanner::new(topology, &grouped, own.target_groups());
            let retirement = planner.drain_step(|owner| own.is_retiring(owner));
            if retirement.is_none() && balances { planner.balance_step(Trigger::Automatic) } else { retirement }
        });
        if between_groups.is_some() || !balances {
            return between_groups;
        }
        embedded.retain(|unit| unit.replicas.keys().all(|node| topology.is_up(*node)));
        MovePlanner::new(topology, &embedded, units::target_sites(topology)).balance_step(Trigger::Automatic)
    }

    fn delay_retries(&self, mut units: Vec<MoveUnit>) -> Vec<MoveUnit> {
        for unit in &mut units {
            unit.is_movable &= !self.attempts.contains_key(&unit.id);
        }
        units
    }
}

/// Returns true if only a change of the catalog or of a node's state can create work for the default groups.
fn is_stable(snapshot: &ClusterSnapshot) -> bool {
    snapshot.groups.iter().all(|(owner, group)| {
        let is_up = group.members.iter().all(|node| snapshot.topology.is_up(*node));
        is_up && !group.is_changing() && !snapshot.is_retiring(*owner)
    })
}

/// Counts the backfills and repartitions that are copying rows. One that waits for a site must not hold up repairs.
fn running_moves(allocator: &Allocator, catalog: &Catalog) -> usize {
    let mut count = 0;
    for table in catalog.tables().values().filter(|table| catalog.tables().root_of(table).id == table.id) {
        let joining = table.fragments.iter().flat_map(|f| f.joining.keys().map(move |site| (f.id, *site)));
        count += joining.filter(|replica| !replicas::is_blocked(&allocator.replicas, *replica)).count();
        count += usize::from(moves::is_repartition_running(&allocator.node, table));
    }
    count
}

async fn start_move(node: &Arc<NodeContext>, snapshot: &ClusterSnapshot, step: MoveStep) -> Result<()> {
    let catalog = &snapshot.catalog;
    let source = step.unit.replicas[&step.from];
    let (table, position) = catalog.placement().fragment_named(Some(&step.unit.table), &step.unit.fragment)?;
    let from = catalog.sites().name_of(source);
    let to = catalog.sites().name_of(step.to);
    tracing::info!(table = %table.name, fragment = step.unit.fragment, from, to, "moving a fragment automatically");
    let is_down = node_of(catalog, source).is_some_and(|node| !snapshot.topology.is_up(node));
    if is_down && table.fragments[position].replicas.contains(&source) {
        let table = table.name.clone();
        let fragment = step.unit.fragment.clone();
        replicas::apply_replica_change(node, CatalogCommand::RebuildReplica { table, fragment, site: from }).await?;
    }
    let command = moves::begin_command(catalog, &step);
    let id = table.id;
    // A move would abort a layout change that has started since the snapshot.
    change_catalog(node, Trigger::Automatic, |latest| {
        Ok(Vec::from_iter(latest.placement().changing_tables(id).is_empty().then_some(command)))
    })
    .await
}

async fn start_realignment(node: &Arc<NodeContext>, step: Realignment<'_>) -> Result<()> {
    let Realignment { table, operation, .. } = step;
    tracing::info!(table = %table.name, ?operation, "following a related table");
    let step = RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] };
    let command = CatalogCommand::Repartition { table: table.name.clone(), step };
    change_catalog(node, Trigger::Automatic, |latest| {
        let is_unchanged = latest.tables().get(&table.id).is_some_and(|current| **current == *table);
        Ok(Vec::from_iter(is_unchanged.then_some(command)))
    })
    .await
}

impl Allocator {
    /// Creates the allocator. In a cluster, its background task runs whenever this node is the coordinator.
    pub(crate) fn start(node: Arc<NodeContext>, replicas: Arc<ReplicaManager>, splits: Arc<SplitManager>) -> Arc<Self> {
        let outages = Mutex::default();
        let statements = RwLock::default();
        let closings = Arc::default();
        let allocator =
            Arc::new(Allocator { node, replicas, splits, started_at: Instant::now(), outages, statements, closings });
        if allocator.node.role.term.is_some() {
            let watched = Arc::downgrade(&allocator);
            let healed = Arc::downgrade(&allocator);
            supervisor::spawn("outage tracking", move |_| watch_outages(watched.clone()));
            allocator.node.role.spawn_while_coordinator("healing", move |job, _| run(healed.clone(), job));
        }
        allocator
    }
}
