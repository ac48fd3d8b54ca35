//! The coordinator's job that spreads the unspread tables that exceed `spread_threshold`, saturate their leader or have
//! `auto_split`.
//!
//! Invariant: spreading yields to clients. It requests a table's lock only while the table has no writers. DDL on the
//! table aborts it, and the job tries again later.

use super::drain::{CHECK_INTERVAL, Drain};
use super::{SplitManager, execute, layout, load, saturation};
use crate::cluster::saturation::Saturation;
use crate::cluster::term::NodeRequest;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, Error, ErrorKind, LayoutRequest, RelationId, Result, SiteId, SpreadCause, SpreadThreshold, Table, clock,
};
use atoll_ports::cluster::{SiteInfo as _, TransactionInfo};
use atoll_ports::site::Isolation;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The longest pause after an aborted attempt. The pause doubles with each attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Interval between readings of the nodes' processor counters.
const CPU_INTERVAL: Duration = Duration::from_secs(5);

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
}

/// The state of the job.
#[derive(Default)]
struct Spreader {
    backoffs: BTreeMap<RelationId, Backoff>,
    /// The tables that are due, but have writers.
    drains: BTreeMap<RelationId, Drain>,
    saturation: Saturation,
    measured_at: Option<Instant>,
    /// The tables that saturated their leaders at that time.
    busy_tables: Vec<RelationId>,
}

/// Runs the job until the node is dropped.
pub(super) async fn run(manager: Weak<SplitManager>, job: JobHandle) {
    let mut spreader = Spreader::default();
    let mut delay = CHECK_INTERVAL;
    loop {
        ticks::pause(delay).await;
        let Some(manager) = manager.upgrade() else { return };
        if spreader.measured_at.is_none_or(|time| time.elapsed() >= CPU_INTERVAL) {
            spreader.busy_tables = spreader.find_busy_tables(&manager.node).await;
            spreader.measured_at = Some(Instant::now());
        }
        delay = job.record_round(spreader.start_due_tables(&manager.node).await, CHECK_INTERVAL);
    }
}

impl Spreader {
    async fn start_due_tables(&mut self, node: &Arc<NodeContext>) -> Result<()> {
        let catalog = node.catalog.latest();
        self.backoffs
            .retain(|id, _| catalog.tables().get(id).is_some_and(|table| catalog.placement().is_unspread(table)));
        let mut running = 0;
        for table in catalog.tables().values().filter(|table| table.is_spreading_automatically()) {
            self.backoffs.entry(table.id).and_modify(|backoff| backoff.since = Instant::now());
            running += 1;
        }
        let mut drains = std::mem::take(&mut self.drains);
        let mut outcome = Ok(());
        for table in catalog.tables().values() {
            if running >= catalog.cluster_settings().max_concurrent_repairs || !self.is_due(node, &catalog, table) {
                continue;
            }
            let mut drain = drains.remove(&table.id).unwrap_or_default();
            let has_begun = drain.try_run(node, &[table.id], Box::pin(begin(node, table))).await;
            match has_begun {
                Ok(true) => running += 1,
                Ok(false) => {
                    self.drains.insert(table.id, drain);
                    continue;
                }
                Err(error) => outcome = Err(error),
            }
            // The next table spreads only if this one has not relieved the node.
            self.saturation = Saturation::default();
            let delay = 2 * self.backoffs.get(&table.id).map_or(CHECK_INTERVAL, |backoff| backoff.delay);
            self.backoffs.insert(table.id, Backoff { delay: delay.min(MAX_RETRY_DELAY), since: Instant::now() });
        }
        outcome
    }

    fn is_due(&self, node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
        let Some(group) = catalog.placement().unspread_group(table) else { return false };
        let size = catalog.placement().spread_size();
        let is_large = size.is_some_and(|size| stored_bytes(node, catalog, table, group) > size);
        let is_enabled = catalog.cluster_settings().spread_threshold != SpreadThreshold::Off;
        (table.repartitioning.auto || is_large || (is_enabled && self.busy_tables.contains(&table.id)))
            && self.backoffs.get(&table.id).is_none_or(|backoff| backoff.since.elapsed() >= backoff.delay)
            && can_begin(node, catalog, table)
    }

    /// Returns the table to spread for each saturated node.
    async fn find_busy_tables(&mut self, node: &Arc<NodeContext>) -> Vec<RelationId> {
        let catalog = node.catalog.latest();
        // A copy in progress would count as load.
        let is_needed = catalog.tables().values().any(|table| catalog.placement().is_unspread(table))
            && !catalog.tables().values().any(|table| table.is_spreading_automatically());
        let mut counters = if is_needed { load::cpu_counters(node) } else { vec![] };
        if !counters.is_empty() {
            counters = node.role.gather_from_peers(counters, &NodeRequest::CpuCounters).await;
        }
        let saturated = self.saturation.step(counters.into_iter().collect());
        if saturated.is_empty() {
            return vec![];
        }
        let loads = load::gather(node, None).await;
        let mut by_leader: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for table in catalog.tables().values() {
            for fragment in &table.fragments {
                let leader = fragment.replicas.first().and_then(|group| node.sites.hosts.routed_node(*group));
                let Some((leader, load)) = leader.zip(loads.get(&fragment.id)) else { continue };
                let is_divisible = load.dominant_key().is_none() && catalog.placement().can_spread(table);
                by_leader.entry(leader).or_default().push((is_divisible.then_some(table.id), load.per_second));
            }
        }
        saturated.iter().filter_map(|leader| saturation::choose_table(by_leader.get(leader)?)).collect()
    }
}

fn can_begin(node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
    table.change_id().is_none()
        && catalog.placement().can_spread(table)
        && catalog.sites().default_groups().all(|group| !node.sites.is_down(group.id))
}

/// Returns the size of an unspread table. A member on this node knows it without a request.
fn stored_bytes(node: &NodeContext, catalog: &Catalog, table: &Table, group: SiteId) -> u64 {
    let me = node.coordinator.me().node;
    let is_local = |member: &SiteId| catalog.sites().get(member).is_some_and(|site| site.node() == Some(me));
    let site = catalog.sites().storage_sites(group).into_iter().find(is_local).unwrap_or(group);
    node.sites.get(site).map_or(0, |open| open.site.statistics(table.fragments[0].id).bytes)
}

async fn begin(node: &Arc<NodeContext>, table: &Table) -> Result<()> {
    let txn = Txn::begin_yielding(node);
    layout::begin_in(node, txn, table, LayoutRequest::spreading(SpreadCause::Automatic)).await?;
    tracing::info!(table = %table.name, "spreading a table over all nodes");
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
    if can_begin(node, &catalog, table) && node.deadlocks().writers(&tables_of_switch(&catalog, id)).await.is_empty() {
        outcome = begin(node, table).await;
    }
    // A concurrent load may have begun the change instead.
    let started = node.catalog.latest().tables().get(&id).filter(|table| table.is_spreading_automatically()).cloned();
    let Some(started) = started else { return outcome };
    tokio::time::timeout(MAX_LOAD_DELAY, execute::wait_for_change(manager, &started)).await.unwrap_or(Ok(()))
}

/// Returns the tables that the switch of `table` locks.
pub(super) fn tables_of_switch(catalog: &Catalog, table: RelationId) -> Vec<RelationId> {
    let all = catalog.tables().values();
    let locked = all.filter(|other| other.id == table || other.foreign_keys.iter().any(|key| key.parent == table));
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
