//! The snapshot of all sites that a backup reads.
//!
//! The snapshot is taken under the catalog lock, so it matches the catalog. Commits are paused meanwhile, unless a
//! timestamp alone defines the moment. The scans take no table locks. The open transaction delays the purge of replicas
//! that are dropped or moved.
//!
//! Invariant: DDL at an external database ignores snapshots, so a backup is valid only if the columns that it has read
//! there are unchanged.

use crate::cluster::term::Resource;
use crate::shared::change_log::{await_writers, pause_commits};
use crate::shared::context::NodeContext;
use crate::shared::damaged_sites;
use crate::shared::sequences::Peak;
use crate::sites::route;
use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::{
    Catalog, ClusterId, Column, Error, ErrorKind, FragmentId, Result, SiteEngine, SiteId, Table, clock,
    costly_invariant,
};
use atoll_ports::backup::{BackupMoment, BackupSnapshot, BackupSource, has_backed_up_rows};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, FragmentVersion, Release, SequenceAllocator, SiteInfo as _,
    SnapshotControl as _, TransactionSettings as _,
};
use atoll_ports::digest::whole_rows;
use atoll_ports::join::join_all;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, BranchOptions, Isolation, KeyRange, Replica};
use atoll_ports::task::delay_point;
use atoll_protocol::locks::Mode;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of snapshots that are opened at once between regions, while commits may be paused.
const MAX_DISTANT_OPENINGS: usize = 64;

pub(crate) struct BackupService {
    node: Arc<NodeContext>,
    sequences: Arc<dyn SequenceAllocator>,
    /// The local part of the backup lock.
    local_lock: Arc<tokio::sync::Mutex<()>>,
}

impl BackupService {
    pub(crate) fn new(node: Arc<NodeContext>, sequences: Arc<dyn SequenceAllocator>) -> Self {
        BackupService { node, sequences, local_lock: Arc::default() }
    }

    /// Chooses the replica to read for each fragment.
    async fn choose_replicas(&self, catalog: &Catalog) -> Result<Vec<Replica>> {
        let mut replicas = vec![];
        for table in catalog.tables().values() {
            if has_backed_up_rows(catalog, table) {
                for index in 0..table.fragments.len() {
                    replicas.push(route::replica(table, index, self.choose_site(table, index).await?)?);
                }
            }
        }
        Ok(replicas)
    }

    /// Returns the peak of each sequence, in the order of the catalog.
    async fn peaks(&self, catalog: &Catalog) -> Result<Vec<Option<Peak>>> {
        let home = self.node.home.branch().await?;
        catalog.sequences().keys().map(|id| Peak::read(&*home, *id)).collect()
    }

    /// Returns the nearest reachable replica. That of a leaderless fragment first catches up with the other ones.
    async fn choose_site(&self, table: &Table, index: usize) -> Result<SiteId> {
        let sites = &self.node.sites;
        let fragment = &table.fragments[index];
        let unavailable = || {
            let message =
                format!("fragment \"{}\" of table \"{}\" has no available replica", fragment.name, table.name);
            Error::new(ErrorKind::SiteUnavailable, message)
        };
        if table.leaderless().is_none() {
            return sites.nearest(&sites.reachable(&fragment.replicas)).ok_or_else(unavailable);
        }
        let replicator = self.node.replicator()?;
        let mut clock = Clock::default();
        let mut responsive = vec![];
        let catalog = self.node.catalog.latest();
        for site in replicator.usable_replicas(fragment, |site| !damaged_sites::is_damaged(&self.node, &catalog, site))
        {
            if let Ok(progress) = replicator.fetch_progress((fragment.id, site)).await {
                clock.join(&progress.clock);
                responsive.push(site);
            }
        }
        let site = sites.nearest(&responsive).ok_or_else(unavailable)?;
        replicator.catch_up((fragment.id, site), clock).await.map(|_| site)
    }
}

#[dyn_async]
impl BackupSource for BackupService {
    fn cluster(&self) -> ClusterId {
        self.node.coordinator.cluster()
    }

    async fn lock(&self) -> Result<Box<dyn Send + Sync>> {
        self.node.role.check_majority()?;
        let local_guard = self.local_lock.clone().lock_owned().await;
        let cluster_guard = match &self.node.role.term {
            Some(term) => Some(term.lock(Resource::Backup, Mode::Exclusive, Duration::ZERO).await?),
            None => None,
        };
        Ok(Box::new((cluster_guard, local_guard)) as Box<dyn Send + Sync>)
    }

    async fn snapshot(&self) -> Result<Arc<dyn BackupSnapshot>> {
        let node = &self.node;
        await_writers(node).await?;
        let _catalog_lock = node.catalog.lock().await?;
        let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..Default::default() };
        let txn = Txn::begin(node, options);
        let catalog = txn.catalog();
        let replicas = self.choose_replicas(&catalog).await?;
        let earlier_peaks = self.peaks(&catalog).await?;
        let open = Box::pin(open_branches(&txn, &replicas));
        let paused_at = Instant::now();
        let ((branches, opened_at), log, pause) = if needs_pause(node, &catalog, &replicas) {
            let (opened, log) = pause_commits(node, open).await?;
            (opened, log, paused_at.elapsed())
        } else {
            (open.await?, None, Duration::ZERO)
        };
        costly_invariant!(
            log.is_none_or(|position| position.log < position.stamp),
            "a backup follows the start of its log"
        );
        delay_point("backup: after the snapshot").await;
        let mut sequences = BTreeMap::new();
        for id in catalog.sequences().keys() {
            sequences.insert(*id, self.sequences.sequence_position(*id).await?);
        }
        // A `setval` since the snapshot may have moved a sequence behind the rows of the snapshot.
        for ((sequence, peak), earlier) in
            catalog.sequences().values().zip(self.peaks(&catalog).await?).zip(earlier_peaks)
        {
            if let Some(peak) = peak.filter(|_| peak != earlier) {
                sequences.entry(sequence.id).and_modify(|position| *position = peak.advance(sequence, *position));
            }
        }
        let mut state = ScanState::default();
        let mut estimated_rows = 0;
        for (replica, branch) in replicas.iter().zip(branches) {
            if replica.table.leaderless().is_some() {
                node.replicator()?.check_not_stale((replica.fragment, replica.site))?;
            }
            let fragment = replica.table.fragment_id(replica.fragment);
            estimated_rows += node.sites.statistics(&replica.table, fragment).rows;
            if is_external(&catalog, replica.site) {
                state.external_tables.insert(replica.table.id, replica.table.clone());
            }
            state.unread.insert(fragment, (replica.site, branch));
        }
        let taken_at = log.map_or(opened_at, |position| position.stamp.time);
        let moment = BackupMoment { cluster: self.cluster(), taken_at, catalog, sequences, log, pause };
        Ok(Arc::new(Snapshot { txn, moment, estimated_rows, state: Mutex::new(state) }) as Arc<dyn BackupSnapshot>)
    }
}

/// Returns false if a timestamp defines the moment of a backup. It does not define a position in the change log.
fn needs_pause(node: &NodeContext, catalog: &Catalog, replicas: &[Replica]) -> bool {
    !node.role.uses_timestamps()
        || catalog.logging().archive().is_some()
        || replicas.iter().any(|replica| replica.table.leaderless().is_some() || is_external(catalog, replica.site))
}

/// Opens mutually consistent snapshots. Returns the branch of each replica, and the time.
async fn open_branches(txn: &Txn, replicas: &[Replica]) -> Result<(Vec<Arc<dyn Branch>>, i64)> {
    let node = txn.node();
    replicas.iter().for_each(|replica| txn.snapshots().announce(replica.site));
    txn.fix_snapshot().await?;
    let time = clock::now();
    // A branch that reads at a timestamp sees the latest leaderless rows, even while their replica is rebuilt.
    let key_of =
        |replica: &Replica| (replica.site, replica.table.leaderless().is_some() && node.role.uses_timestamps());
    let keys: Vec<(SiteId, bool)> = replicas.iter().map(key_of).collect();
    let mut seen = BTreeSet::new();
    let distinct: Vec<(SiteId, bool)> = keys.iter().copied().filter(|key| seen.insert(*key)).collect();
    let mut opened = BTreeMap::new();
    for chunk in distinct.chunks(if node.role.is_distant() { MAX_DISTANT_OPENINGS } else { 1 }) {
        let mut openings = vec![];
        for (site, needs_own_branch) in chunk {
            openings.push(open_branch(txn, *site, *needs_own_branch));
        }
        for (key, branch) in chunk.iter().zip(join_all(openings).await) {
            opened.insert(*key, branch?);
        }
    }
    Ok((keys.iter().map(|key| opened[key].clone()).collect(), time))
}

async fn open_branch(txn: &Txn, site: SiteId, needs_own_branch: bool) -> Result<Arc<dyn Branch>> {
    let branch = if needs_own_branch {
        let site = txn.node().sites.get(site)?.site;
        site.begin(txn.options()).await?
    } else {
        txn.snapshots().branch_for_read(site).await?
    };
    branch.take_snapshot().await?;
    Ok(branch)
}

/// Returns true if a site is an external database, or a replica group with such a member.
fn is_external(catalog: &Catalog, site: SiteId) -> bool {
    let is_embedded = |id: &SiteId| catalog.sites().get(id).is_some_and(|site| site.engine == SiteEngine::Embedded);
    !catalog.sites().storage_sites(site).iter().all(is_embedded)
}

struct Snapshot {
    txn: Arc<Txn>,
    moment: BackupMoment,
    estimated_rows: u64,
    state: Mutex<ScanState>,
}

#[derive(Default)]
struct ScanState {
    unread: BTreeMap<FragmentId, (SiteId, Arc<dyn Branch>)>,
    /// The branch of the last scan. A scan ends when its branch is dropped, and the transaction does not own them all.
    scanned_branch: Option<Arc<dyn Branch>>,
    /// The branch of the last scan at an external database, and the savepoint before that scan.
    last_scan: Option<(Arc<dyn Branch>, u64)>,
    /// The tables at external databases whose definitions have yet to be validated.
    external_tables: BTreeMap<atoll_model::RelationId, Arc<Table>>,
}

impl ScanState {
    /// Releases the table lock that the last scan holds at its database, and the snapshot if it is no longer needed.
    fn end_last_scan(&mut self) {
        let Some((branch, savepoint)) = self.last_scan.take() else { return };
        if self.unread.values().any(|(_, other)| Arc::ptr_eq(other, &branch)) {
            branch.rollback_to(savepoint);
        } else {
            branch.rollback();
        }
    }
}

#[dyn_async]
impl BackupSnapshot for Snapshot {
    fn moment(&self) -> &BackupMoment {
        &self.moment
    }

    fn estimated_rows(&self) -> u64 {
        self.estimated_rows
    }

    async fn version(&self, table: &Arc<Table>, fragment: FragmentId) -> Option<FragmentVersion> {
        let (site, branch) = {
            let mut state = self.state.lock();
            // The lock of the last scan must not be held while fragments are skipped.
            state.end_last_scan();
            state.unread.get(&fragment).cloned()?
        };
        // The versions of release 0.5.0 can recur after a disk is restored. Other programs can write to an external
        // database, and the rows of a leaderless table do not belong to the snapshot's time.
        if !self.txn.node().role.all_nodes_run(Release::V0_6)
            || is_external(&self.moment.catalog, site)
            || table.leaderless().is_some()
        {
            return None;
        }
        // After an error the fragment is scanned, which fails too if the cause remains.
        let number = branch.version(&Replica::new(site, fragment, table.clone())).await.ok()??;
        delay_point("backup: after the version of a fragment").await;
        Some(FragmentVersion { site, number })
    }

    async fn scan(&self, table: &Arc<Table>, fragment: FragmentId) -> Result<BatchStream> {
        self.txn.node().role.confirm_term().await?;
        let mut state = self.state.lock();
        state.end_last_scan();
        let unknown = || Error::internal(format!("fragment {fragment} is not in the snapshot"));
        let (site, branch) = state.unread.remove(&fragment).ok_or_else(unknown)?;
        state.scanned_branch = Some(branch.clone());
        let replica = Replica::new(site, fragment, table.clone());
        let request = whole_rows(&replica, &KeyRange::ALL);
        if !is_external(&self.moment.catalog, site) {
            return branch.scan(&replica, request);
        }
        // The final check cannot tell whether a table that has been dropped was altered before.
        if self.txn.node().catalog.latest().tables().get(&table.id).is_none_or(|new| !keeps_columns(table, new)) {
            return Err(altered_error(table));
        }
        state.last_scan = Some((branch.clone(), branch.savepoint()));
        let txn = self.txn.clone();
        let table = table.clone();
        let explain = move |error: Error| {
            let is_unchanged = txn.node().catalog.latest().tables().get(&table.id) == Some(&table);
            // The site can see a change before this node's catalog has it.
            let is_unrelated = is_unchanged && error.kind() != ErrorKind::UndefinedColumn;
            if is_unrelated { error } else { altered_error(&table).detail(error.message()) }
        };
        Ok(branch.scan(&replica, request)?.map_err(explain).boxed())
    }

    async fn validate(&self) -> Result<()> {
        let node = self.txn.node();
        let tables = std::mem::take(&mut *self.state.lock()).external_tables;
        // The holder of the catalog lock may be waiting for a lock that a scan has left.
        self.txn.rollback();
        if !tables.is_empty() {
            let _catalog_lock = node.catalog.lock().await?;
            let latest = node.catalog.latest();
            for (id, old) in &tables {
                if latest.tables().get(id).is_some_and(|new| !keeps_columns(old, new)) {
                    return Err(altered_error(old));
                }
            }
        }
        node.role.confirm_term().await
    }
}

/// Returns true if every column of `old` is still stored in the same way.
fn keeps_columns(old: &Table, new: &Table) -> bool {
    let is_same = |a: &Column, b: &Column| (a.id, &a.name, &a.ty) == (b.id, &b.name, &b.ty);
    old.key == new.key && old.columns.iter().all(|column| new.columns.iter().any(|other| is_same(column, other)))
}

fn altered_error(table: &Table) -> Error {
    Error::new(ErrorKind::SerializationFailure, format!("table \"{}\" was altered during the backup", table.name))
        .hint("Repeat the backup. It reuses the data that has been written.")
}
