//! The layouts that moves and repartitions have replaced. AS OF SYSTEM TIME reads their replicas at earlier times,
//! because a backfill copies no history.
//!
//! Invariants:
//! - The replicas of a stored layout have exactly the table's commits at each time of its period, and are not purged.
//! - A reader holds back the purge before it lists the layouts, and the purge lists them before it looks for readers.
//! - Layouts are written and deleted under the catalog lock, so a deleted one never returns.

use super::retention;
use crate::concurrency::snapshot_registry::{Origin, Snapshot, TablePart};
use crate::metadata::persist::{self, Purge};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogVersion, CommitTime, Fragment, RelationId, Result, SiteId, Table};
use atoll_ports::cluster::SiteInfo as _;
use atoll_ports::site::Branch;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const PREFIX: &[u8] = b"earlier-layout/";
const FORMAT: u32 = 1;
const DESCRIPTION: &str = "earlier layout of a table";

/// Maximum number of fragments in all stored layouts.
const MAX_FRAGMENTS: usize = 8192;

/// How long after the start of a switch a reader waits for its end, and the interval at which it checks.
const SWITCH_WAIT_MICROS: u64 = 2_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct Layout {
    table: Table,
    /// The last catalog that has it.
    version: CatalogVersion,
    since: CommitTime,
    /// The end of its period, exclusive.
    until: CommitTime,
    /// True while `until` is a time before the commit of the switch.
    is_provisional: bool,
}

impl Layout {
    fn replicas(&self) -> Vec<Purge> {
        self.table.fragments.iter().flat_map(|own| own.replicas.iter().map(move |site| (*site, own.id))).collect()
    }

    /// Returns the current definition of the table with this layout, unless a column that places rows is gone.
    fn apply_to(&self, current: &Table) -> Option<Table> {
        let old = &self.table;
        let has_columns = old.placement_positions().iter().all(|at| current.position(old.columns[*at].id).is_some());
        has_columns.then(|| Table {
            fragmentation: old.fragmentation.clone(),
            fragments: old.fragments.clone(),
            replication: old.replication.clone(),
            repartitioning: old.repartitioning.clone(),
            ..current.clone()
        })
    }
}

fn key(table: RelationId, version: CatalogVersion) -> Vec<u8> {
    [PREFIX, format!("{table}/{}", version.0).as_bytes()].concat()
}

async fn list(node: &NodeContext) -> Result<Vec<Layout>> {
    persist::list(&*node.home.branch().await?, DESCRIPTION, PREFIX, FORMAT)
}

/// Returns true if all replicas of a table exist, and can be read at a timestamp.
fn has_history(node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
    let keeps_versions = |site: &SiteId| {
        catalog.sites().is_stored_embedded(*site) && (node.role.term.is_some() || !catalog.sites().is_group(*site))
    };
    table.leaderless().is_none()
        && table.fragments.iter().all(|own| !own.lost && own.replicas.iter().all(keeps_versions))
}

/// Writes the layout that a table has had in `base` since a time to the branch that replaces it.
pub(super) async fn record(
    node: &NodeContext,
    home: &dyn Branch,
    base: &Catalog,
    id: RelationId,
    since: CommitTime,
) -> Result<()> {
    let Some(table) = base.tables().get(&id).filter(|table| has_history(node, base, table)) else { return Ok(()) };
    let until = super::now(node).await?;
    let mut layout = Layout { table: Table::clone(table), version: base.version(), since, until, is_provisional: true };
    layout.table.repartitioning.in_progress = None;
    persist::write(home, &key(id, base.version()), FORMAT, &layout)
}

/// Extends the period of a replaced layout to a time before the first write to its successor.
pub(super) fn extend(home: &dyn Branch, base: &Catalog, table: RelationId, until: CommitTime) -> Result<()> {
    let key = key(table, base.version());
    let Some(layout) = persist::read::<Layout>(home, DESCRIPTION, &key, FORMAT)? else { return Ok(()) };
    persist::write(home, &key, FORMAT, &Layout { until, is_provisional: false, ..layout })
}

/// Returns true if the layout of some table is newer than a snapshot.
pub(crate) fn are_needed(snapshot: &Snapshot) -> bool {
    let Origin::Past(times) = &snapshot.origin else { return false };
    times.iter().any(|((_, part), since)| *part == TablePart::Layout && snapshot.at < *since)
}

/// Gives a snapshot the layouts of its time. Returns the oldest catalog whose replicas it can then read.
pub(crate) async fn attach(node: &NodeContext, snapshot: &mut Snapshot) -> Result<Option<CatalogVersion>> {
    let (at, mut layouts) = (snapshot.at, list(node).await?);
    for _ in 0..u128::from(SWITCH_WAIT_MICROS) / POLL_INTERVAL.as_micros() {
        let earliest = CommitTime::at(node.role.cluster_time().saturating_sub(SWITCH_WAIT_MICROS));
        if !layouts.iter().any(|own| own.is_provisional && (earliest..=at).contains(&own.until)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        layouts = list(node).await?;
    }
    layouts.retain(|own| (own.since..own.until).contains(&at));
    for layout in &layouts {
        let table = snapshot.later_catalog.tables().get(&layout.table.id).and_then(|current| layout.apply_to(current));
        snapshot.earlier_tables.extend(table.map(|table| (table.id, Arc::new(table))));
    }
    Ok(layouts.iter().map(|own| own.version).min())
}

/// Deletes the layouts that have expired or exceed a limit, and returns the replicas of the others.
pub(crate) async fn expire(node: &NodeContext) -> Result<BTreeSet<Purge>> {
    let (mut layouts, catalog) = (list(node).await?, node.catalog.latest());
    layouts.sort_by_key(|own| Reverse(own.until));
    let dropped: BTreeSet<Purge> = node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
    let (mut kept, mut expired) = (BTreeSet::<Purge>::new(), Vec::new());
    let (mut total_bytes, mut total_fragments) = (0_u64, 0_usize);
    for layout in &layouts {
        let table = &layout.table;
        let is_surplus = |own: &&Fragment| {
            own.replicas.iter().any(|site| dropped.contains(&(*site, own.id)) && !kept.contains(&(*site, own.id)))
        };
        let bytes: u64 =
            table.fragments.iter().filter(is_surplus).map(|own| node.sites.statistics(table, own.id).bytes).sum();
        if layout.until > retention::start_of_period(node)
            && catalog.tables().contains_key(&table.id)
            && has_history(node, &catalog, table)
            && total_bytes + bytes <= catalog.cluster_settings().snapshots.disk_limit
            && total_fragments + table.fragments.len() <= MAX_FRAGMENTS
        {
            total_bytes += bytes;
            total_fragments += table.fragments.len();
            kept.extend(layout.replicas());
        } else {
            expired.push(key(table.id, layout.version));
        }
    }
    if !expired.is_empty() {
        let _lock = node.catalog.lock().await?;
        delete(node, expired).await?;
    }
    Ok(kept)
}

/// Returns the dropped replicas that are in the way of a catalog, because a store has one copy of each fragment.
pub(crate) fn conflicting_replicas(node: &NodeContext, next: &Catalog) -> Vec<Purge> {
    let mut dropped: Vec<Purge> = node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
    dropped.retain(|(site, fragment)| {
        next.placement().fragment_by_id(*fragment).is_some_and(|(table, position)| {
            let mut stores = table.fragments[position].all_replicas().flat_map(|own| next.sites().storage_sites(own));
            stores.any(|store| next.sites().storage_sites(*site).contains(&store))
        })
    });
    dropped
}

/// Deletes the layouts that keep any of these replicas from being purged. The caller must hold the catalog lock.
pub(crate) async fn release(node: &NodeContext, replicas: Vec<Purge>) -> Result<()> {
    if replicas.is_empty() {
        return Ok(());
    }
    let mut layouts = list(node).await?;
    layouts.retain(|own| own.replicas().iter().any(|replica| replicas.contains(replica)));
    let keys: Vec<Vec<u8>> = layouts.iter().map(|own| key(own.table.id, own.version)).collect();
    if keys.is_empty() { Ok(()) } else { delete(node, keys).await }
}

async fn delete(node: &NodeContext, keys: Vec<Vec<u8>>) -> Result<()> {
    let home = node.home.branch().await?;
    persist::require_durable(&*home)?;
    for key in keys {
        persist::remove(&*home, &key)?;
    }
    home.commit().await.map(drop)
}
