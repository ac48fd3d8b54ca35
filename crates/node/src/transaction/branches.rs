//! A transaction's branches: one for each participant, opened on first use.
//!
//! Invariant: every savepoint covers every open branch, and no branch is opened after the transaction has ended.
//! Checked in `rollback_to`.

use super::catalog::CatalogView;
use super::early_floor::EarlyFloor;
use super::guest::Guest;
use super::lock_set::LockSet;
use super::snapshot_state::SnapshotState;
use crate::concurrency::admission::AdmissionPermit;
use crate::concurrency::snapshot_registry::Origin;
use crate::shared::context::NodeContext;
use crate::shared::damaged_sites;
use crate::shared::orphans::settle_group;
use crate::sites::{damage, route};
use atoll_model::{
    Catalog, Cause, CommitTime, Error, ErrorKind, RelationId, Result, SiteEngine, SiteId, Table, costly_invariant,
    invariant,
};
use atoll_ports::site::{Branch, BranchOptions, Isolation, ParticipantId, ReadConsistency, Replica, Site};
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// Branches with their participants.
pub(super) type BranchList = Vec<(ParticipantId, Arc<dyn Branch>)>;

/// The open branches of a transaction.
#[derive(Default)]
pub(super) struct BranchSet {
    state: Mutex<BranchSetState>,
    guest: std::sync::OnceLock<Box<Guest>>,
    /// The admission permit, once the transaction uses an external database.
    permit: tokio::sync::Mutex<Option<AdmissionPermit>>,
    /// True if the transaction consists of one read-only statement.
    is_single_read: AtomicBool,
    /// True if the transaction consists of one change, and its commit follows at once.
    is_single_write: AtomicBool,
    /// True if the transaction reads from group leaders even though its options request follower reads.
    requires_leader_reads: AtomicBool,
    /// The rows in the transaction's [phases](super::phase).
    phase_rows: AtomicUsize,
}

#[derive(Default)]
struct BranchSetState {
    branches: BranchList,
    /// The sites of the leaderless replicas in use that a retry would not choose if they turned out to be damaged.
    avoidable_sites: Vec<SiteId>,
    /// For each savepoint of the transaction, the savepoints of its branches.
    savepoints: Vec<Vec<(ParticipantId, u64)>>,
    /// A site that failed in a way that allows the transaction to be retried.
    failed_site: Option<SiteId>,
    /// The participants of each [`CommitWait`].
    commit_waits: Vec<ParticipantId>,
    /// Present until a branch is used again.
    early_floor: Option<EarlyFloor>,
    finished: bool,
}

/// Lists a wait for the commits at some participants until it is dropped.
struct CommitWait<'a>(&'a BranchSet, &'a [ParticipantId]);

impl Drop for CommitWait<'_> {
    fn drop(&mut self) {
        let listed = &mut self.0.state.lock().commit_waits;
        for participant in self.1 {
            if let Some(position) = listed.iter().position(|other| other == participant) {
                listed.swap_remove(position);
            }
        }
    }
}

impl BranchSet {
    /// Awaits the commits of other transactions at `participants`, and shows the wait unless it ends at once.
    pub(super) async fn show_commit_wait<F: Future>(
        &self,
        participants: &[ParticipantId],
        mut commits: Pin<&mut F>,
    ) -> F::Output {
        if let Some(output) = commits.as_mut().now_or_never() {
            return output;
        }
        self.state.lock().commit_waits.extend(participants);
        let _wait = CommitWait(self, participants);
        commits.await
    }

    pub(super) fn commit_waits(&self) -> Vec<ParticipantId> {
        self.state.lock().commit_waits.clone()
    }

    /// Makes a new transaction the guest of another, whose branch it uses.
    pub(super) fn borrow_branch(&self, guest: Guest, participant: ParticipantId, branch: Arc<dyn Branch>) {
        self.guest.get_or_init(|| Box::new(guest));
        self.state.lock().branches.push((participant, branch));
    }

    /// Adds a branch without a snapshot or savepoints. Only the commit may follow.
    pub(super) fn add_for_commit(&self, participant: ParticipantId, branch: Arc<dyn Branch>) {
        self.state.lock().branches.push((participant, branch));
    }

    pub(super) fn guest(&self) -> Option<&Guest> {
        self.guest.get().map(|guest| &**guest)
    }

    pub(super) fn all(&self) -> BranchList {
        self.state.lock().branches.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().branches.is_empty()
    }

    pub(super) fn has_writes(&self) -> bool {
        self.state.lock().branches.iter().any(|(_, branch)| branch.has_writes())
    }

    /// Ends the statement of a guest that is about to leave work which its caller cannot take over. A huge statement
    /// would otherwise run twice in full.
    pub(super) fn check_not_guest(&self) -> Result<()> {
        self.guest().map_or(Ok(()), |guest| Err(guest.decline()))
    }

    pub(super) fn has_large_branch(&self) -> bool {
        self.state.lock().branches.iter().any(|(_, branch)| branch.is_large())
    }

    /// Returns true if the transaction is open, has neither locks nor writes, and `accepts` all its participants.
    pub(super) fn has_only_read_at(&self, accepts: impl Fn(ParticipantId) -> bool) -> bool {
        let state = self.state.lock();
        let mut branches = state.branches.iter();
        !state.finished && branches.all(|(at, branch)| accepts(*at) && !branch.has_locks() && !branch.has_writes())
    }

    pub(super) fn has_savepoints(&self) -> bool {
        !self.state.lock().savepoints.is_empty()
    }

    pub(super) fn failed_site(&self) -> Option<SiteId> {
        self.state.lock().failed_site
    }

    pub(super) fn add_avoidable_site(&self, site: SiteId) {
        let sites = &mut self.state.lock().avoidable_sites;
        if !sites.contains(&site) {
            sites.push(site);
        }
    }

    /// Adds the rows of a phase, and returns those of all phases.
    pub(super) fn count_phase_rows(&self, rows: usize) -> usize {
        self.phase_rows.fetch_add(rows, Ordering::Relaxed) + rows
    }

    pub(super) fn set_single_read(&self) {
        self.is_single_read.store(true, Ordering::Relaxed);
    }

    pub(super) fn set_single_write(&self) {
        self.is_single_write.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_single_write(&self) -> bool {
        self.is_single_write.load(Ordering::Relaxed)
    }

    pub(super) fn set_early_floor(&self, floor: EarlyFloor) {
        self.state.lock().early_floor = Some(floor);
    }

    pub(super) fn early_floor(&self) -> Option<CommitTime> {
        self.state.lock().early_floor.and_then(EarlyFloor::get)
    }

    /// Makes every branch take a new snapshot.
    pub(super) fn begin_statement(&self) {
        self.state.lock().branches.iter().for_each(|(_, branch)| branch.begin_statement());
    }

    pub(super) fn savepoint(&self) {
        let mut state = self.state.lock();
        let branch_savepoints =
            state.branches.iter().map(|(participant, branch)| (*participant, branch.savepoint())).collect();
        state.savepoints.push(branch_savepoints);
    }

    pub(super) fn release(&self, savepoint: usize) {
        let mut state = self.state.lock();
        let released = state.savepoints.get_mut(savepoint).map(std::mem::take).unwrap_or_default();
        state.savepoints.truncate(savepoint);
        // Consecutive savepoints can share that of a branch.
        let is_shared = |entry: &(ParticipantId, u64)| state.savepoints.last().is_some_and(|last| last.contains(entry));
        for (participant, branch) in &state.branches {
            if let Some(entry) = released.iter().find(|entry| entry.0 == *participant && !is_shared(entry)) {
                branch.release(entry.1);
            }
        }
    }

    pub(super) fn rollback_to(&self, savepoint: usize) {
        let mut state = self.state.lock();
        state.savepoints.truncate(savepoint + 1);
        let Some(branch_savepoints) = state.savepoints.get(savepoint) else { return };
        for (participant, branch) in &state.branches {
            let found = branch_savepoints.iter().find(|(other, _)| other == participant);
            invariant!(found.is_some(), "a savepoint covers the branch at participant {participant}");
            if let Some((_, branch_savepoint)) = found {
                branch.rollback_to(*branch_savepoint);
            }
        }
    }

    /// Ends the transaction and returns its branches, or `None` if it has already ended.
    pub(super) fn finish(&self) -> Option<BranchList> {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.finished, true) {
            return None;
        }
        state.savepoints.clear();
        let branches = std::mem::take(&mut state.branches);
        Some(if self.guest().is_some() { vec![] } else { branches })
    }

    pub(super) fn release_admission(&self) {
        // A task that is still waiting for a permit will find that the transaction has ended.
        if let Ok(mut permit) = self.permit.try_lock() {
            *permit = None;
        }
    }
}

/// Opens branches, subject to admission control, and handles the failure of their sites.
pub(crate) struct Branches<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) branch_set: &'a BranchSet,
    pub(super) lock_set: &'a LockSet,
    pub(super) snapshot_state: &'a SnapshotState,
    pub(super) catalog: CatalogView<'a>,
}

impl Branches<'_> {
    /// Returns the branch for a site, opening it if necessary. The branch sees all commits that were acknowledged to
    /// clients. Its snapshot may be inconsistent with the others, so a statement must get its rows through
    /// [`Snapshots`](super::snapshots::Snapshots) instead.
    pub(crate) async fn branch_at(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let participant = self.node.sites.participant(site)?;
        if let Some(branch) = self.existing_branch(participant)? {
            return Ok(branch);
        }
        let coordinator = &self.node.coordinator;
        if !coordinator.has_single_participant() {
            // Record the start time first, so that a node failure in the meantime is detected.
            self.snapshot_state.snapshot_set.lock().begin(|| coordinator.ledger_time());
            self.detect_site_failure(site, self.await_commits_at(participant).await)?;
        }
        self.branch_without_waiting(site).await
    }

    /// Returns the replica from which a backfill reads a fragment, and its branch. The commits that failed nodes have
    /// left there end first, because they may not write to the backfill's target.
    pub(crate) async fn open_backfill_source(
        &self,
        table: &Arc<Table>,
        position: usize,
    ) -> Result<(Replica, Arc<dyn Branch>)> {
        let source = route::first_replica(table, position)?;
        settle_group(self.node, source.site).await?;
        let branch = self.branch_at(source.site).await?;
        Ok((source, branch))
    }

    /// Returns the branch for a site without waiting for unapplied commits.
    pub(super) async fn branch_without_waiting(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let opened = self.open_branch_at(site).await;
        self.detect_site_failure(site, opened)
    }

    async fn open_branch_at(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let site = self.node.sites.site(site)?;
        let participant = site.participant();
        if let Some(branch) = self.existing_branch(participant)? {
            return Ok(branch);
        }
        if self.lock_set.unsettled_groups.if_used(|groups| groups.contains(&site.id())) == Some(true) {
            Box::pin(settle_group(self.node, site.id())).await?;
        }
        if let Some(capacity) = site.capacity()
            && !self.is_single_site_read()
        {
            self.admit(capacity.wait_timeout, false).await?;
        }
        let at = self.timestamp_for(participant).await?;
        let mut options = self.options_at(&*site);
        if at.is_some() && self.options.read_only && options.isolation == Isolation::Serializable {
            // Serializable transactions commit in timestamp order, so every snapshot is serializable.
            options.isolation = Isolation::RepeatableRead;
        }
        let branch = match at {
            Some(at) => site.begin_at(options, at).await?,
            None => site.begin(options).await?,
        };
        if at.is_none() {
            self.catalog.record_later_catalog();
        }
        let mut state = self.branch_set.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        // Another task may have opened a branch first. In that case this one is dropped, which rolls it back.
        if let Some((_, first)) = state.branches.iter().find(|(p, _)| *p == participant) {
            return Ok(first.clone());
        }
        if !state.savepoints.is_empty() {
            let branch_savepoint = branch.savepoint();
            for savepoint in &mut state.savepoints {
                savepoint.push((participant, branch_savepoint));
            }
        }
        if at.is_none() {
            self.record_store_snapshot(participant, &*branch);
        } else if self.options.isolation != Isolation::ReadCommitted {
            costly_invariant!(
                self.snapshot_state.current().map(|current| current.at) == at,
                "all branches of a transaction read at its timestamp"
            );
        }
        state.branches.push((participant, branch.clone()));
        Ok(branch)
    }

    /// Gives a branch a new snapshot in the middle of a `ReadCommitted` statement.
    pub(super) fn renew_snapshot(&self, branch: &dyn Branch) {
        branch.begin_statement();
        self.catalog.record_later_catalog();
    }

    /// Acquires an admission permit unless the transaction already has one. A transaction that holds locks or branches
    /// waits only briefly, and then proceeds without a permit. `may_block_others` forces that behavior even if it holds
    /// neither.
    pub(super) async fn admit(&self, timeout: Duration, may_block_others: bool) -> Result<()> {
        let mut permit = self.branch_set.permit.lock().await;
        if permit.is_none() {
            let may_block_others = may_block_others || !self.lock_set.is_empty() || !self.branch_set.is_empty();
            *permit = Some(self.node.admission.acquire(timeout, may_block_others).await?);
        }
        Ok(())
    }

    /// Acquires an admission permit before locking a table that is stored in an external database.
    /// A transaction that holds nothing yet also waits while a replica group drains.
    pub(super) async fn admit_for(&self, table: RelationId) -> Result<()> {
        let pause = &self.node.sites.hosts.writer_pause;
        if pause.is_active() && self.lock_set.is_empty() && self.branch_set.is_empty() {
            Box::pin(pause.wait()).await;
        }
        if !self.node.admission.is_needed() {
            return Ok(());
        }
        let definitions = self.catalog.definitions();
        let fragments = definitions.tables().get(&table).into_iter().flat_map(|table| &table.fragments);
        let capacity = |site: &SiteId| self.node.sites.get(*site).ok()?.site.capacity();
        match fragments.flat_map(|fragment| &fragment.replicas).find_map(capacity) {
            Some(capacity) => self.admit(capacity.wait_timeout, false).await,
            None => Ok(()),
        }
    }

    /// Returns true if the transaction is a single statement that reads from one participant and waits for nothing
    /// else.
    fn is_single_site_read(&self) -> bool {
        let is_first_access =
            || self.branch_set.is_empty() && self.snapshot_state.snapshot_set.lock().has_single_participant();
        self.branch_set.is_single_read.load(Ordering::Relaxed)
            && self.node.coordinator.needs_consistent_reads(self.options)
            && is_first_access()
    }

    pub(super) fn existing_branch(&self, participant: ParticipantId) -> Result<Option<Arc<dyn Branch>>> {
        let mut state = self.branch_set.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        // Every read, lock and write passes here.
        state.early_floor = None;
        match (state.branches.iter().find(|(p, _)| *p == participant), self.branch_set.guest()) {
            (None, Some(guest)) => Err(guest.decline()),
            (found, _) => Ok(found.map(|(_, branch)| branch.clone())),
        }
    }

    /// Waits until all commits that were acknowledged to clients are visible at `participant`.
    pub(super) async fn wait_for_acknowledged_commits(&self, participant: ParticipantId) -> Result<()> {
        let result = self.await_commits_at(participant).await;
        match self.node.sites.of_participant(participant) {
            Some(site) => self.detect_site_failure(site.id(), result),
            None => result,
        }
    }

    /// Like [`Branches::wait_for_acknowledged_commits`], but does not record a failure of the site.
    pub(super) async fn await_commits_at(&self, participant: ParticipantId) -> Result<()> {
        let commits = pin!(self.node.coordinator.wait_for_acknowledged_commits(participant));
        self.branch_set.show_commit_wait(&[participant], commits).await
    }

    /// Discards a branch that has only taken a snapshot.
    pub(super) fn discard_branch(&self, participant: ParticipantId) {
        let mut state = self.branch_set.state.lock();
        let BranchSetState { branches, savepoints, .. } = &mut *state;
        branches.retain(|(p, _)| *p != participant);
        for savepoint in savepoints {
            savepoint.retain(|(p, _)| *p != participant);
        }
    }

    pub(super) fn site_of(&self, participant: ParticipantId) -> Result<SiteId> {
        let site = self.node.sites.of_participant(participant);
        site.map(|site| site.id()).ok_or_else(|| dropped_site_error(participant))
    }

    /// Returns true if the transaction reads from group followers. Only a read-only transaction with a single snapshot
    /// can.
    pub(super) fn reads_at_followers(&self) -> bool {
        let BranchOptions { isolation, read_only, read_consistency, .. } = *self.options;
        let only_reads = || match isolation {
            Isolation::ReadCommitted => self.branch_set.is_single_read.load(Ordering::Relaxed),
            Isolation::RepeatableRead => read_only,
            Isolation::Serializable => false,
        };
        ((read_consistency == ReadConsistency::Follower && only_reads()) || self.snapshot_state.has_recent())
            && !self.branch_set.requires_leader_reads.load(Ordering::Relaxed)
    }

    /// Returns the options for a branch on `site`.
    pub(super) fn options_at(&self, site: &dyn Site) -> BranchOptions {
        let mut options = BranchOptions { lock_timeout: self.lock_set.timeout.get(), ..*self.options };
        // A read-only transaction can write to temporary tables.
        options.read_only &= self.catalog.private_objects.get().is_none() || site.engine() != SiteEngine::Embedded;
        let is_past = || self.snapshot_state.current().is_some_and(|current| matches!(current.origin, Origin::Past(_)));
        match options.read_consistency {
            _ if site.engine() == SiteEngine::Quorum && (is_past() || self.reads_at_followers()) => {
                BranchOptions { read_consistency: ReadConsistency::Follower, ..options }
            }
            ReadConsistency::Follower => BranchOptions { read_consistency: ReadConsistency::Cluster, ..options },
            _ => options,
        }
    }

    /// Switches to reading from leaders, and closes the branches on followers.
    pub(super) fn switch_to_leader_reads(&self) {
        if !self.reads_at_followers() {
            return;
        }
        self.branch_set.requires_leader_reads.store(true, Ordering::Relaxed);
        for (participant, branch) in self.branch_set.all() {
            let is_group =
                self.node.sites.of_participant(participant).is_some_and(|site| site.engine() == SiteEngine::Quorum);
            if is_group && !branch.has_locks() {
                self.discard_branch(participant);
            }
        }
    }

    /// Returns `outcome`, the result of a call to `site`. If the site is down and its replicas can be marked stale,
    /// requests that they be marked and returns a retryable error instead.
    pub(super) fn detect_site_failure<T>(&self, site: SiteId, outcome: Result<T>) -> Result<T> {
        let Err(error) = outcome else { return outcome };
        if error.kind() == ErrorKind::StoreDamaged {
            return Err(self.avoid_damage(site, error));
        }
        let definitions = self.catalog.definitions();
        if error.kind() == ErrorKind::SerializationFailure && definitions.sites().is_group(site) {
            // The group may have lost its leader, in which case a retry on the next leader can succeed.
            self.branch_set.state.lock().failed_site = Some(site);
        }
        if error.kind() != ErrorKind::SiteUnavailable {
            return Err(error);
        }
        if !definitions.placement().can_mark_site_stale(site, false) {
            return Err(name_unavailable_site(&definitions, site, error));
        }
        self.branch_set.state.lock().failed_site = Some(site);
        self.node.serving.report_down(site);
        let name = definitions.sites().get(&site).map_or("?", |s| s.name.as_str());
        Err(Error::new(
            ErrorKind::SerializationFailure,
            format!("site \"{name}\" is down, and its replicas are being marked stale"),
        )
        .detail(error.message().to_owned())
        .hint("Retry the transaction."))
    }

    /// Returns a retryable error if `error` shows damage at `site`, and other replicas may be able to stand in.
    pub(crate) fn avoid_damage(&self, site: SiteId, error: Error) -> Error {
        let catalog = self.catalog.definitions();
        if error.kind() != ErrorKind::StoreDamaged || catalog.sites().is_group(site) {
            return error;
        }
        if damaged_sites::has_joining_replica(&catalog, site)
            || !damaged_sites::dispensable_replicas(self.node, &catalog, site).is_empty()
        {
            self.node.serving.report_down(site);
        } else if !self.branch_set.state.lock().avoidable_sites.contains(&site) {
            return error;
        }
        self.branch_set.state.lock().failed_site = Some(site);
        damage::retry_error(&error)
    }
}

/// Returns the error for a participant whose sites have been closed since the transaction began to use it.
pub(super) fn dropped_site_error(participant: ParticipantId) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("site {participant} has been dropped"))
}

/// Adds the names of the site and its node to a connection error, which only has the node's address.
pub(super) fn name_unavailable_site(catalog: &Catalog, site: SiteId, error: Error) -> Error {
    let Some((name, node)) = catalog.sites().get(&site).and_then(|site| Some((&site.name, site.node()?))) else {
        return error;
    };
    if error.cause() == Cause::SiteOutage {
        return error;
    }
    let has_hint = error.hint_text().is_some();
    let error = error.at_unavailable_site(name);
    if has_hint {
        error
    } else {
        error.hint(format!(
            "Check that node {node} is running. Default tables and quorum tables survive the loss of a node."
        ))
    }
}
