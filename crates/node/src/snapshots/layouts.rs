//! The layouts that have been replaced, such as by a move or by TRUNCATE. AS OF SYSTEM TIME reads their replicas at
//! earlier times, because new replicas have no history.
//!
//! Invariants:
//! - The replicas of a stored layout have exactly the table's commits at each time of its period, and are not purged.
//! - A reader holds back the purge before it lists the layouts, and the purge lists them before it looks for readers.
//! - Layouts are written and deleted under the catalog lock, so a deleted one never returns.
//!
//! TRUNCATE, a refresh or a change of partitions may write new rows at a timestamp that it does not know in advance.
//! The old layout's period therefore ends just before the commit, and that of the new one begins just after it.
//! If a node crashes during the switch of a layout, the table cannot be read at the times of the following hour.

use super::retention;
use crate::concurrency::snapshot_registry::{Origin, Snapshot, TablePart};
use crate::metadata::persist::{self, Purge};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogVersion, CommitTime, Fragment, RelationId, Result, SiteId, Table, probes};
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

/// Maximum number of stored layouts with [`Cause::NewRows`], which a client can create at a high rate.
const MAX_REPLACED_CONTENTS: usize = 256;

/// How long after the start of a switch a reader waits for its end, and the interval at which it checks.
const SWITCH_WAIT_MICROS: u64 = 2_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a table has new replicas. Above a limit, the layouts with the later cause expire first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Cause {
    /// A move or a repartition has copied the rows.
    #[default]
    NewPlacement,
    /// The table was truncated, refreshed or rewritten, or has gained or lost a partition.
    NewRows,
}

#[derive(Serialize, Deserialize)]
struct Layout {
    #[serde(serialize_with = "Table::serialize_field", deserialize_with = "Table::deserialize_field")]
    table: Table,
    /// The last catalog that has it.
    version: CatalogVersion,
    since: CommitTime,
    /// The end of its period, exclusive.
    until: CommitTime,
    /// True while `until` is a time before the commit of the switch, and will be extended.
    is_provisional: bool,
    #[serde(default)]
    cause: Cause,
}

impl Layout {
    fn replicas(&self) -> Vec<Purge> {
        self.table.fragments.iter().flat_map(|own| replicas_of(&self.table, own)).collect()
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

fn replicas_of(table: &Table, fragment: &Fragment) -> Vec<Purge> {
    fragment.replicas.iter().map(|site| (*site, table.stored_id(fragment.id, *site))).collect()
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

/// A table whose layout a commit replaces.
pub(super) struct Replaced {
    pub(super) table: RelationId,
    /// The time from which it has had that layout.
    pub(super) since: CommitTime,
    pub(super) cause: Cause,
}

/// Writes the layouts that tables have in `base` to the branch that replaces them.
pub(super) async fn record(
    node: &NodeContext,
    home: &dyn Branch,
    base: &Catalog,
    replaced: Vec<Replaced>,
) -> Result<()> {
    let mut kept = Vec::new();
    for Replaced { table, since, cause } in replaced {
        let Some(table) = base.tables().get(&table).filter(|table| has_history(node, base, table)) else { continue };
        if cause == Cause::NewPlacement || !base.schemas().is_temporary(table.name.schema()) {
            kept.push((table, since, cause));
        }
    }
    if kept.is_empty() {
        return Ok(());
    }
    let until = super::now(node).await?;
    for (table, since, cause) in kept {
        // New rows are visible from the commit on, so that period must end before it.
        let is_provisional = cause == Cause::NewPlacement;
        let mut layout =
            Layout { table: Table::clone(table), version: base.version(), since, until, is_provisional, cause };
        layout.table.repartitioning.in_progress = None;
        persist::write(home, &key(table.id, base.version()), FORMAT, &layout)?;
    }
    Ok(())
}

/// Extends the period of a replaced layout to a time before the first write to its successor.
pub(super) fn extend(home: &dyn Branch, base: &Catalog, table: RelationId, until: CommitTime) -> Result<()> {
    let key = key(table, base.version());
    let layout = persist::read::<Layout>(home, DESCRIPTION, &key, FORMAT)?;
    let Some(layout) = layout.filter(|layout| layout.is_provisional) else { return Ok(()) };
    persist::write(home, &key, FORMAT, &Layout { until, is_provisional: false, ..layout })
}

/// Returns true if the layout of some table is newer than a snapshot.
pub(crate) fn are_needed(snapshot: &Snapshot) -> bool {
    let Origin::Past(times) = &snapshot.origin else { return false };
    times.iter().any(|((_, part), since)| *part == TablePart::Layout && snapshot.at < *since)
}

/// Gives a snapshot the layouts of its time. Returns the oldest catalog whose replicas it can then read.
pub(crate) async fn attach(node: &NodeContext, snapshot: &mut Snapshot) -> Result<Option<CatalogVersion>> {
    let at = snapshot.at;
    let mut layouts = list(node).await?;
    for _ in 0..u128::from(SWITCH_WAIT_MICROS) / POLL_INTERVAL.as_micros() {
        let earliest = CommitTime::at(node.role.cluster_time().saturating_sub(SWITCH_WAIT_MICROS));
        if !layouts.iter().any(|own| own.is_provisional && (earliest..=at).contains(&own.until)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        layouts = list(node).await?;
    }
    let latest = node.catalog.latest();
    layouts.retain(|own| (own.since..own.until).contains(&at) && latest.tables().contains_key(&own.table.id));
    for layout in &layouts {
        let table = snapshot.later_catalog.tables().get(&layout.table.id).and_then(|current| layout.apply_to(current));
        probes::rare("snapshot: reads a layout that has been replaced");
        snapshot.earlier_tables.extend(table.map(|table| (table.id, Arc::new(table))));
    }
    Ok(layouts.iter().map(|own| own.version).min())
}

/// Deletes the layouts that have expired or exceed a limit, and returns the replicas of the others.
pub(crate) async fn expire(node: &NodeContext) -> Result<BTreeSet<Purge>> {
    let mut layouts = list(node).await?;
    let catalog = node.catalog.latest();
    layouts.sort_by_key(|own| (own.cause, Reverse(own.until)));
    let dropped: BTreeSet<Purge> = node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
    let mut kept = BTreeSet::<Purge>::new();
    let mut expired = Vec::new();
    let mut total_bytes = 0_u64;
    let mut total_fragments = 0_usize;
    let mut replaced_contents = 0;
    for layout in &layouts {
        let table = &layout.table;
        replaced_contents += usize::from(layout.cause == Cause::NewRows);
        let is_surplus = |own: &&Fragment| {
            replicas_of(table, own).iter().any(|replica| dropped.contains(replica) && !kept.contains(replica))
        };
        let bytes: u64 =
            table.fragments.iter().filter(is_surplus).map(|own| node.sites.statistics(table, own.id).bytes).sum();
        if layout.until > retention::start_of_period(node)
            && catalog.tables().contains_key(&table.id)
            && has_history(node, &catalog, table)
            && total_bytes + bytes <= catalog.cluster_settings().snapshots.disk_limit
            && total_fragments + table.fragments.len() <= MAX_FRAGMENTS
            && replaced_contents <= MAX_REPLACED_CONTENTS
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
