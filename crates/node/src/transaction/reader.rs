//! The read path: chooses a replica of each fragment and reads it in the transaction's snapshot.
//!
//! Invariant: a statement reads the same replica of a fragment throughout.

use super::Txn;
use super::branches::Branches;
use super::catalog::{CatalogView, UsedIndexes};
use super::leaderless::{LeaderlessAccess, LeaderlessState};
use super::local_replicas::reading_branch;
use super::snapshots::Snapshots;
use super::statement::ReplicaChoices;
use super::usage::Usage;
use crate::shared::context::NodeContext;
use crate::sites::registry::OpenSite;
use crate::sites::route::{self, Route, missing_fragment_error};
use atoll_model::{ColumnMask, Error, ErrorKind, IndexId, Result, Row, SiteEngine, SiteId, Table, Value};
use atoll_ports::cluster::{FragmentRef, FragmentVersion, ReplicaAccess};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Isolation, RangeScan, ReadConsistency, Replica, RowStream, ScanRequest, Site,
};
use atoll_ports::work::try_join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The time after which a direct read gives way to one that has the transaction's lock timeout.
const MAX_DIRECT_READ_TIME: Duration = Duration::from_secs(1);

/// The batches or rows of a scan.
type Chunks<T> = BoxStream<'static, Result<T>>;

/// Serves lookups, scans and site queries.
pub(super) struct Reader<'a> {
    pub(super) txn: &'a Weak<Txn>,
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) choices: &'a ReplicaChoices,
    pub(super) leaderless_state: &'a Mutex<LeaderlessState>,
    pub(super) catalog: CatalogView<'a>,
    pub(super) branches: Branches<'a>,
    pub(super) snapshots: Snapshots<'a>,
    pub(super) usage: Usage<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
}

impl Reader<'_> {
    pub(super) async fn get(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        self.record_read(fragment);
        self.node.meters.count_key(&fragment.table, fragment.position, key);
        let replica = self.replica_for_read(fragment)?.needing(needed).projecting(projection);
        let branch = self.snapshots.branch_for_read(replica.site).await?;
        self.catalog.confirm_serves(&fragment.table, fragment.position, replica.site).await?;
        let branch = reading_branch(self.snapshots.snapshot_state, replica.site, branch);
        let is_deferred = self.catalog.may_defer_snapshot(replica.site);
        let row = self.branches.detect_site_failure(replica.site, branch.get(&replica, key).await)?;
        if is_deferred {
            self.catalog.check_again(|catalog| {
                catalog.check_serves(&fragment.table, fragment.position, replica.site, UsedIndexes::None)
            })?;
        }
        Ok(row)
    }

    pub(super) async fn get_single_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        columns: &[usize],
    ) -> Result<Option<Row>> {
        self.record_read(fragment);
        // While reads are being recorded, the recorded fragment versions refer to the transaction's snapshot, so a read
        // outside the transaction is not allowed. The exception is a standalone server, which tracks the versions of
        // external databases itself.
        let may_read_directly = !self.usage.is_recording() || self.node.role.term.is_none();
        if may_read_directly
            && let Some((site, replica)) = self.site_for_direct_read(fragment)?
            && !(self.must_check_for_commits(&*site, &replica)
                && Box::pin(self.branches.has_commit_in_progress(replica.site)).await?)
        {
            self.node.meters.count_key(&fragment.table, fragment.position, key);
            match self.read_committed(&*site, &replica, key, columns).await {
                Err(error) if error.kind() == ErrorKind::LockTimeout && self.waits_in_branch(&*site) => {}
                result => {
                    let row = self.branches.detect_site_failure(replica.site, result)?;
                    self.catalog.record_later_catalog();
                    self.catalog.confirm_serves(&fragment.table, fragment.position, replica.site).await?;
                    return Ok(row);
                }
            }
        }
        self.snapshots.set_reads_announced(true);
        let columns = ColumnMask::of(columns.iter().copied());
        self.get(fragment, key, columns, columns).await
    }

    /// Chooses the replica of a fragment to read. The choice is stable within a statement.
    pub(super) fn choose_replica(&self, table: &Table, fragment_index: usize) -> Option<SiteId> {
        if table.leaderless().is_some() {
            return self.leaderless.chosen_site(table, fragment_index);
        }
        let fragment = table.fragments.get(fragment_index)?;
        let reads = Route::for_fragment(table, fragment_index)?.reads;
        if let [only] = reads {
            return Some(*only);
        }
        let mut choices = self.choices.lock();
        if let Some((_, site)) = choices.iter().find(|(f, site)| *f == fragment.id && reads.contains(site)) {
            return Some(*site);
        }
        if table.is_global() {
            let site = self.branches.copy_to_read(table)?;
            choices.push((fragment.id, site));
            return Some(site);
        }
        let serving = self.node.sites.reachable(reads);
        // Prefer a site that the statement already reads from, so that joins can be pushed down.
        let co_located = serving.iter().find(|site| choices.iter().any(|(_, chosen)| chosen == *site)).copied();
        // Fragment versions are not comparable across replicas, so always use the same replica when reads are recorded.
        let is_recording = self.usage.is_recording();
        let fixed_choice =
            || serving.get(fragment.id.0 as usize % serving.len().max(1)).copied().filter(|_| is_recording);
        let site = co_located.or_else(fixed_choice).or_else(|| self.node.sites.balance_read(table, &serving))?;
        choices.push((fragment.id, site));
        Some(site)
    }

    pub(super) fn replica_for_read(&self, fragment: &FragmentRef) -> Result<Replica> {
        let site = self
            .choose_replica(&fragment.table, fragment.position)
            .ok_or_else(|| missing_fragment_error(&fragment.table, fragment.position))?;
        route::replica(&fragment.table, fragment.position, site)
    }

    pub(super) fn scan_replica<T: Send + 'static>(
        &self,
        fragment: &FragmentRef,
        request: ScanRequest,
        needed: ColumnMask,
        scan: impl FnOnce(&dyn Branch, &Replica, ScanRequest) -> Result<Chunks<T>> + Send + 'static,
    ) -> Result<(SiteId, Chunks<T>)> {
        self.check_index(&fragment.table, request.index)?;
        self.record_read(fragment);
        self.node.meters.count_scan(&fragment.table, fragment.position, Some(&request));
        let replica = self.replica_for_read(fragment)?.needing(needed);
        let site = replica.site;
        let open = self.node.sites.get(site)?;
        let table = fragment.table.clone();
        let fragment_index = fragment.position;
        let indexes = UsedIndexes::of(&request);
        let check_serves = move |catalog: &CatalogView<'_>| catalog.check_serves(&table, fragment_index, site, indexes);
        let batches = self.read_at(&open, check_serves, move |branch| scan(branch, &replica, request))?;
        if fragment.table.fragments[fragment.position].replicas.len() == 1 && open.site.engine() != SiteEngine::Quorum {
            return Ok((site, batches));
        }
        Ok((site, self.track_scan(&open, batches)))
    }

    /// Scans ranges of the fragments that the statement reads at `site`.
    pub(super) fn scan_ranges(
        &self,
        table: &Arc<Table>,
        site: SiteId,
        mut scan: RangeScan,
        needed: ColumnMask,
    ) -> Result<RowStream> {
        self.check_index(table, scan.index)?;
        let mut positions: Vec<usize> = scan.sequences.iter().map(|sequence| sequence.position as usize).collect();
        positions.dedup();
        let mut replica = None;
        for position in &positions {
            let fragment = FragmentRef { table: table.clone(), position: *position };
            let chosen = self.replica_for_read(&fragment)?;
            if chosen.site != site {
                return Err(Error::internal("the ranges of a scan are on different sites"));
            }
            self.record_read(&fragment);
            replica = Some(chosen.needing(needed));
        }
        let Some(replica) = replica else { return Ok(stream::empty().boxed()) };
        for sequence in &mut scan.sequences {
            sequence.fragment = table.stored_id(sequence.fragment, site);
            self.node.meters.count_ranges(table, sequence.position as usize, scan.index, &sequence.ranges);
        }
        let open = self.node.sites.get(site)?;
        let table = table.clone();
        let indexes = scan.index.map_or(UsedIndexes::None, UsedIndexes::One);
        let check_serves = move |catalog: &CatalogView<'_>| {
            positions.iter().try_for_each(|position| catalog.check_serves(&table, *position, site, indexes))
        };
        let chunks = self.read_at(&open, check_serves, move |branch| branch.scan_ranges(&replica, scan))?;
        Ok(self.track_scan(&open, chunks))
    }

    fn check_index(&self, table: &Table, index: Option<IndexId>) -> Result<()> {
        if index.is_some_and(|index| !self.catalog.can_use_index(table.id, index)) {
            return Err(Error::internal("the plan uses an index that is newer than its snapshot"));
        }
        Ok(())
    }

    /// Runs a query that is pushed down to a site.
    pub(super) fn query_replicas(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream> {
        let open = self.node.sites.get(site)?;
        let fragments: Vec<(Arc<Table>, usize)> = query
            .sources
            .iter()
            .flat_map(|source| source.fragments().map(|id| (&source.replica.table, id)))
            .filter_map(|(table, id)| Some((table.clone(), table.fragment_position(id)?)))
            .collect();
        for (table, fragment_index) in &fragments {
            table.check_not_lost(&table.fragments[*fragment_index])?;
            self.record_read(&FragmentRef { table: table.clone(), position: *fragment_index });
            self.node.meters.count_scan(table, *fragment_index, None);
        }
        let check_serves = move |catalog: &CatalogView<'_>| {
            fragments.iter().try_for_each(|(table, fragment_index)| {
                catalog.check_serves(table, *fragment_index, site, UsedIndexes::Any)
            })
        };
        let batches = self.read_at(&open, check_serves, move |branch| branch.query(query))?;
        Ok(self.track_scan(&open, batches))
    }

    /// Wraps a scan of a replicated fragment, so that it counts towards the site's load and a failure of the site is
    /// reported.
    fn track_scan<T: Send + 'static>(&self, open: &OpenSite, batches: Chunks<T>) -> Chunks<T> {
        let this = self.txn.clone();
        let site = open.site.id();
        let scan_guard = ScanGuard::start(open.active_scans.clone());
        let report_failure = move |batch: Result<_>| {
            let _ = &scan_guard;
            if batch.is_err()
                && let Some(txn) = this.upgrade()
            {
                txn.branches().detect_site_failure(site, batch)
            } else {
                batch
            }
        };
        batches.map(report_failure).boxed()
    }

    /// Runs a read on a site's branch, which is opened if this is the first access to the participant.
    fn read_at<T: Send + 'static>(
        &self,
        open: &OpenSite,
        check_serves: impl Fn(&CatalogView<'_>) -> Result<()> + Send + 'static,
        read: impl FnOnce(&dyn Branch) -> Result<Chunks<T>> + Send + 'static,
    ) -> Result<Chunks<T>> {
        let site = open.site.id();
        let may_read = self.leaderless_state.lock().may_read();
        if let Some(branch) = self.snapshots.ready_branch(open.site.participant())?.filter(|_| may_read)
            && self.node.role.term.as_ref().is_none_or(|term| term.check_lease().is_ok())
        {
            check_serves(&self.catalog)?;
            let chunks = read(&*reading_branch(self.snapshots.snapshot_state, site, branch))?;
            if !self.catalog.may_defer_snapshot(site) {
                return Ok(chunks);
            }
            let this = self.txn.upgrade().ok_or_else(Error::transaction_ended)?;
            return Ok(checked_again(this, chunks, check_serves));
        }
        let this = self.txn.upgrade().ok_or_else(Error::transaction_ended)?;
        let opened = async move {
            let branch = this.snapshots().branch_for_read(site).await?;
            this.node.role.confirm_term().await?;
            check_serves(&this.catalog_view())?;
            let chunks = read(&*reading_branch(&this.snapshot_state, site, branch))?;
            let is_deferred = this.catalog_view().may_defer_snapshot(site);
            Ok::<_, Error>(if is_deferred { checked_again(this, chunks, check_serves) } else { chunks })
        };
        Ok(stream::once(opened).try_flatten().boxed())
    }

    /// Returns the site from which a row can be read outside the transaction with the same result. That holds in
    /// `ReadCommitted` if the transaction has no locks or writes there.
    fn site_for_direct_read(&self, fragment: &FragmentRef) -> Result<Option<(Arc<dyn Site>, Replica)>> {
        if self.options.isolation != Isolation::ReadCommitted {
            return Ok(None);
        }
        // At the home site, this saves only the opening of a branch. The result cache and leaderless tables need one.
        let is_alone = self.node.coordinator.has_single_participant();
        let is_first_read = || self.branches.branch_set.is_empty() && !self.usage.is_recording();
        if is_alone && (!is_first_read() || fragment.table.leaderless().is_some()) {
            return Ok(None);
        }
        let replica = self.replica_for_read(fragment)?;
        let site = self.node.sites.site(replica.site)?;
        let needs_branch = if self.node.coordinator.is_home(site.participant()) {
            !is_alone
        } else {
            self.branches.options_at(&*site).read_consistency == ReadConsistency::Follower
        };
        if needs_branch {
            return Ok(None);
        }
        let branch = self.branches.existing_branch(site.participant())?;
        Ok(branch.is_none_or(|b| !b.has_writes() && !b.has_locks()).then_some((site, replica)))
    }

    /// Returns true if a direct read would pass a prepared transaction that is already visible elsewhere. Another
    /// node checks that itself, within the request.
    fn must_check_for_commits(&self, site: &dyn Site, replica: &Replica) -> bool {
        site.engine() == SiteEngine::Embedded
            && site.local_store().is_some()
            && replica.table.leaderless().is_none()
            && self.branches.waits_only_at_timestamp(site.participant())
    }

    /// Reads a row outside the transaction. The read sees all commits that were acknowledged to clients.
    async fn read_committed(
        &self,
        site: &dyn Site,
        replica: &Replica,
        key: &[Value],
        columns: &[usize],
    ) -> Result<Option<Row>> {
        self.leaderless.catch_up(false).await?;
        if self.node.coordinator.needs_consistent_reads(self.options) {
            self.branches.await_commits_at(site.participant()).await?;
        }
        let read = site.read(replica, key, columns);
        if !self.has_other_lock_timeout(site) {
            return read.await;
        }
        let outcome = Box::pin(tokio::time::timeout(MAX_DIRECT_READ_TIME, read)).await;
        outcome.unwrap_or_else(|_| Err(Error::new(ErrorKind::LockTimeout, "a read may be waiting for a lock")))
    }

    /// Returns true if a branch must repeat a direct read that has met a lock. On embedded storage, only a branch can
    /// wait for a prepared transaction without delaying other reads.
    fn waits_in_branch(&self, site: &dyn Site) -> bool {
        matches!(site.engine(), SiteEngine::Quorum | SiteEngine::Embedded) || self.has_other_lock_timeout(site)
    }

    /// Returns true if a direct read could wait for a table lock with another timeout than the transaction's.
    fn has_other_lock_timeout(&self, site: &dyn Site) -> bool {
        matches!(site.engine(), SiteEngine::Postgres | SiteEngine::Mysql)
            && self.branches.lock_set.timeout.get() != BranchOptions::LOCK_TIMEOUT
    }

    /// Records that the statement reads a fragment.
    pub(super) fn record_read(&self, fragment: &FragmentRef) {
        if let Some(site) = self.choose_replica(&fragment.table, fragment.position) {
            let fragment = fragment.table.fragments[fragment.position].id;
            let is_at_follower = self.snapshots.snapshot_state.local_branch(site).is_some()
                || (self.branches.reads_at_followers() && self.node.sites.hosts.has_follower(site));
            self.usage.record(ReplicaAccess { fragment, site, writes: false, is_at_follower });
        }
        self.usage.record_fragment(fragment);
    }

    pub(super) async fn versions_of(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>> {
        for fragment in fragments {
            if let Some(site) = self.choose_replica(&fragment.table, fragment.position) {
                self.snapshots.announce(site);
            }
        }
        Ok(try_join_all(fragments.iter().map(|fragment| self.version_of(fragment))).await?.into_iter().collect())
    }

    async fn version_of(&self, fragment: &FragmentRef) -> Result<Option<FragmentVersion>> {
        if self.catalog.earlier_layout(&fragment.table).is_some() {
            return Ok(None);
        }
        let replica = self.replica_for_read(fragment)?;
        let site = replica.site;
        let number = if self.catalog.definitions().sites().is_stored_embedded(site) {
            let branch = self.snapshots.branch_for_read(site).await?;
            self.catalog.confirm_serves(&fragment.table, fragment.position, site).await?;
            self.branches.detect_site_failure(site, branch.version(&replica).await)?
        } else if self.node.role.term.is_none() {
            self.usage.external_version(replica.fragment)
        } else {
            // Other nodes also write to this database, so its version is unknown.
            None
        };
        Ok(number.map(|number| FragmentVersion { site, number }))
    }
}

/// Applies [`CatalogView::check_again`] before the first chunk of a scan, or before its end if it has none.
fn checked_again<T: Send + 'static>(
    txn: Arc<Txn>,
    mut chunks: Chunks<T>,
    check_serves: impl FnOnce(&CatalogView<'_>) -> Result<()> + Send + 'static,
) -> Chunks<T> {
    let checked = async move {
        let first = chunks.try_next().await?;
        txn.catalog_view().check_again(check_serves)?;
        let all: Chunks<T> = match first {
            Some(first) => stream::iter([Ok(first)]).chain(chunks).boxed(),
            None => stream::empty().boxed(),
        };
        Ok::<_, Error>(all)
    };
    stream::once(checked).try_flatten().boxed()
}

/// Counts a scan as in progress until its stream is dropped.
pub(super) struct ScanGuard(Arc<AtomicUsize>);

impl ScanGuard {
    pub(super) fn start(scans: Arc<AtomicUsize>) -> Self {
        scans.fetch_add(1, Ordering::Relaxed);
        ScanGuard(scans)
    }
}

impl Drop for ScanGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
