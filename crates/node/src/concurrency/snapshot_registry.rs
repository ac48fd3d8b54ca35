//! Snapshots of embedded data, and what a node remembers on their behalf.
//!
//! Invariant: a replica that serves both in a transaction's catalog and in [`Snapshot::later_catalog`] has every commit
//! of the snapshot. A change of layout reaches all nodes before any writer uses it.
//! Test: `random_scenarios_keep_all_guarantees`.

use crate::coordinator::LedgerTime;
use crate::metadata::indexed_catalog::IndexedCatalog;
use atoll_model::{CatalogVersion, CommitTime, NodeId, RelationId, Table};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which another node's hold expires unless it is renewed.
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for which recent snapshots are taken after a reader has asked for one.
const DEMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot of all embedded data.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) at: CommitTime,
    /// A catalog that was current after the timestamp was issued.
    pub(crate) later_catalog: Arc<IndexedCatalog>,
    /// The last incarnation that had joined by then. A later one may have written to its unreplicated sites in
    /// minority mode, without timestamps.
    pub(crate) last_incarnation: u32,
    pub(crate) origin: Origin,
    /// The tables of `later_catalog` that have new replicas since, with the layouts that they had.
    pub(crate) earlier_tables: BTreeMap<RelationId, Arc<Table>>,
    /// The committed catalog of the statement that has saved the snapshot. Its routines may load newer ones.
    pub(crate) statement_catalog: Option<Arc<IndexedCatalog>>,
}

/// Where a snapshot comes from.
#[derive(Clone)]
pub(crate) enum Origin {
    /// The transaction has requested the timestamp.
    Own,
    /// The branch on a standalone server's store has taken the snapshot itself.
    Store,
    /// Another transaction has exported it.
    Imported,
    /// The node has requested it for the readers that accept a [recent](RecentSnapshot) one.
    Recent,
    /// AS OF SYSTEM TIME. The catalog is newer than the snapshot.
    Past(Arc<DefinitionTimes>),
}

impl Snapshot {
    pub(crate) fn new(
        at: CommitTime,
        later_catalog: Arc<IndexedCatalog>,
        last_incarnation: u32,
        origin: Origin,
    ) -> Self {
        Snapshot {
            at,
            later_catalog,
            last_incarnation,
            origin,
            earlier_tables: BTreeMap::new(),
            statement_catalog: None,
        }
    }

    /// Returns true if `table` is one of [`Snapshot::earlier_tables`].
    pub(crate) fn is_earlier(&self, table: &Arc<Table>) -> bool {
        self.earlier_tables.get(&table.id).is_some_and(|earlier| Arc::ptr_eq(earlier, table))
    }

    /// Returns true if the snapshot is older than its transaction.
    pub(crate) fn is_adopted(&self) -> bool {
        matches!(self.origin, Origin::Imported | Origin::Past(_))
    }

    /// Returns true if a part of a table's definition is newer than the snapshot.
    pub(crate) fn predates(&self, table: RelationId, part: TablePart) -> bool {
        matches!(&self.origin, Origin::Past(times) if times.get(&(table, part)).is_some_and(|since| self.at < *since))
    }
}

/// A snapshot with the committed catalog that its transaction sees.
#[derive(Clone)]
pub(crate) struct ExportedSnapshot {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) catalog: Arc<IndexedCatalog>,
}

/// A snapshot for the readers that accept some staleness.
pub(crate) struct RecentSnapshot {
    pub(crate) snapshot: Snapshot,
    /// A time before the request for its timestamp.
    pub(crate) requested: LedgerTime,
}

/// How often readers need a recent snapshot, and when one last needed it that often.
struct Demand {
    interval: Duration,
    requested_at: Instant,
}

/// A node's recent snapshot. A task renews it for as long as there is a demand.
#[derive(Default)]
struct Recent {
    snapshot: Option<Arc<RecentSnapshot>>,
    demand: Option<Demand>,
}

/// A part of a table that DDL can create anew.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(crate) enum TablePart {
    Rows,
    Indexes,
    /// The fragments and their replicas, if the earlier ones can still be read with the same columns.
    Layout,
}

/// The timestamps from which the current definitions of tables can be read. A missing entry sets no limit.
pub(crate) type DefinitionTimes = HashMap<(RelationId, TablePart), CommitTime>;

/// The state that the snapshots on a node share.
#[derive(Default)]
pub(crate) struct SnapshotRegistry {
    /// The oldest snapshot of each other node, and the time of its last report.
    holds: Mutex<HashMap<NodeId, (CommitTime, Instant)>>,
    /// The stored times for one version of the catalog.
    pub(crate) definition_times: Mutex<Option<(CatalogVersion, Arc<DefinitionTimes>)>>,
    recent: Mutex<Recent>,
}

impl SnapshotRegistry {
    pub(crate) fn recent(&self) -> Option<Arc<RecentSnapshot>> {
        self.recent.lock().snapshot.clone()
    }

    pub(crate) fn offer_recent(&self, snapshot: RecentSnapshot) {
        self.recent.lock().snapshot = Some(Arc::new(snapshot));
    }

    /// Asks for a recent snapshot at each interval. Returns true if the caller must start the task that takes them.
    pub(crate) fn request_recent(&self, interval: Duration) -> bool {
        let mut recent = self.recent.lock();
        let is_first = recent.demand.is_none();
        // A stricter demand lasts until shortly before it would end the task.
        let is_stricter =
            |known: &Demand| known.interval < interval && known.requested_at.elapsed() < DEMAND_TIMEOUT / 2;
        if !recent.demand.as_ref().is_some_and(is_stricter) {
            recent.demand = Some(Demand { interval, requested_at: Instant::now() });
        }
        is_first
    }

    /// Returns the interval until the next recent snapshot, or `None` if the task that takes them must end.
    pub(crate) fn continue_recent(&self) -> Option<Duration> {
        let mut recent = self.recent.lock();
        let demand = recent.demand.as_ref().filter(|demand| demand.requested_at.elapsed() < DEMAND_TIMEOUT);
        let interval = demand.map(|demand| demand.interval);
        if interval.is_none() {
            *recent = Recent::default();
        }
        interval
    }

    /// Records another node's oldest open snapshot.
    pub(crate) fn hold_for(&self, node: NodeId, oldest: Option<CommitTime>) {
        let mut holds = self.holds.lock();
        holds.remove(&node);
        holds.extend(oldest.map(|oldest| (node, (oldest, Instant::now()))));
    }

    /// Returns the oldest snapshot that another node has reported.
    pub(crate) fn oldest_hold(&self) -> Option<CommitTime> {
        let mut holds = self.holds.lock();
        holds.retain(|_, (_, reported_at)| reported_at.elapsed() < HOLD_TIMEOUT);
        holds.values().map(|(oldest, _)| *oldest).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hold_lasts_until_it_is_released_or_expires() {
        let registry = SnapshotRegistry::default();
        registry.hold_for(NodeId(1), Some(CommitTime::at(5)));
        tokio::time::advance(HOLD_TIMEOUT / 2).await;
        registry.hold_for(NodeId(2), Some(CommitTime::at(7)));
        assert_eq!(registry.oldest_hold(), Some(CommitTime::at(5)));
        tokio::time::advance(HOLD_TIMEOUT / 2).await;
        assert_eq!(registry.oldest_hold(), Some(CommitTime::at(7)));
        registry.hold_for(NodeId(2), None);
        assert_eq!(registry.oldest_hold(), None);
    }
}
