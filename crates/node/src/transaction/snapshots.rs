//! Consistent snapshots for statements that read from several participants.
//!
//! Embedded participants all read at one timestamp, so a read can add one at any time. A `ReadCommitted` statement
//! needs no timestamp if it is known to read only one of them, and no transaction is prepared there.
//!
//! External databases have no timestamps. Planning announces every fragment that the statement will scan, and the
//! coordinator opens their snapshots together, so that no commit is partially visible. A participant that is added
//! later is accepted if its snapshot is consistent with the existing ones. Otherwise the read fails with 40001.
//!
//! In `ReadCommitted`, a transaction that has locked or written rows on a PostgreSQL site reads there with one snapshot
//! per scan (see [`atoll_ports::site`]). For such a transaction, the guarantee covers only the other participants.
//!
//! Invariant: the snapshots of all opened participants are mutually consistent.
//! Test: `query_sees_all_of_a_transfer_or_none`.

use super::branches::{BranchSet, Branches};
use super::leaderless::LeaderlessAccess;
use super::snapshot_state::SnapshotState;
use crate::coordinator::torn_read_error;
use crate::shared::context::NodeContext;
use atoll_model::{Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Isolation, ParticipantId};
use atoll_ports::task::delay_point;
use atoll_ports::work::{self, try_join_all};
use std::pin::pin;
use std::sync::Arc;

/// Opens mutually consistent snapshots at the participants that a statement reads.
pub(crate) struct Snapshots<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) branch_set: &'a BranchSet,
    pub(super) snapshot_state: &'a SnapshotState,
    pub(super) branches: Branches<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
}

impl Snapshots<'_> {
    /// Records that the statement will read from `site`.
    pub(crate) fn announce(&self, site: SiteId) {
        if self.node.coordinator.needs_consistent_reads(self.options)
            && let Ok(participant) = self.node.sites.participant(site)
        {
            let mut snapshot_set = self.snapshot_state.snapshot_set.lock();
            if !snapshot_set.planned_participants.contains(&participant) {
                snapshot_set.planned_participants.push(participant);
            }
        }
    }

    pub(super) fn set_reads_announced(&self, are_announced: bool) {
        if self.node.role.term.is_some() {
            *self.snapshot_state.snapshot_set.lock().are_reads_announced.get_or_insert(true) &= are_announced;
        }
    }

    /// Returns a participant's branch if it is open and its snapshot is ready for reading.
    pub(super) fn ready_branch(&self, participant: ParticipantId) -> Result<Option<Arc<dyn Branch>>> {
        // A guest reads only one branch, in that branch's own snapshot.
        if self.node.coordinator.needs_consistent_reads(self.options)
            && self.branch_set.guest().is_none()
            && !self.snapshot_state.snapshot_set.lock().open_participants.contains(&participant)
        {
            return Ok(None);
        }
        self.branches.existing_branch(participant)
    }

    /// Returns the branch for reading from a site, with a snapshot that is consistent with the others.
    pub(crate) async fn branch_for_read(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        self.leaderless.catch_up(true).await?;
        if !self.node.coordinator.needs_consistent_reads(self.options) {
            return self.branches.branch_without_waiting(site).await;
        }
        self.open(site).await
    }

    /// Returns the branch for locking or updating rows by key at `site`. `replicas` are all sites that lock the rows.
    ///
    /// A lock compares a row with its own participant's snapshot, which must therefore be consistent with what the
    /// transaction has read. A transaction that keeps a lock on every row that it has seen needs no such check,
    /// because none of those rows can change.
    pub(super) async fn branch_for_locking(&self, site: SiteId, replicas: &[SiteId]) -> Result<Arc<dyn Branch>> {
        let has_read = || !self.snapshot_state.snapshot_set.lock().open_participants.is_empty();
        if self.are_per_transaction() && (has_read() || self.branch_set.has_savepoints()) {
            self.open_any(replicas).await?;
        }
        self.branches.branch_at(site).await
    }

    /// Treats a lock that has found no row as a read, because a site need not lock a missing key.
    pub(super) async fn confirm_absence(&self, replicas: &[SiteId]) -> Result<()> {
        if self.are_per_transaction() { self.open_any(replicas).await } else { Ok(()) }
    }

    /// Returns true if all statements of the transaction share one set of consistent snapshots.
    fn are_per_transaction(&self) -> bool {
        self.options.isolation != Isolation::ReadCommitted && self.node.coordinator.needs_consistent_reads(self.options)
    }

    /// Ensures that one of a fragment's replicas has a consistent snapshot.
    async fn open_any(&self, replicas: &[SiteId]) -> Result<()> {
        for site in replicas {
            if self.ready_branch(self.node.sites.participant(*site)?)?.is_some() {
                return Ok(());
            }
        }
        let Some(first) = replicas.first() else { return Ok(()) };
        Box::pin(self.open(*first)).await.map(drop)
    }

    async fn open(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let participant = self.node.sites.participant(site)?;
        if let Some(branch) = self.ready_branch(participant)? {
            return Ok(branch);
        }
        let _guard = self.snapshot_state.opening.lock().await;
        if let Some(branch) = self.ready_branch(participant)? {
            return Ok(branch);
        }
        let opened = work::shared(self.open_more(participant, site)).await?;
        self.snapshot_state.snapshot_set.lock().open_participants.extend(opened);
        self.branches.branch_at(site).await
    }

    fn is_per_statement(&self) -> bool {
        self.options.isolation == Isolation::ReadCommitted
    }

    /// Opens the snapshot at a participant, with the other planned ones if it is the first. Returns all that it opened.
    async fn open_more(&self, participant: ParticipantId, site: SiteId) -> Result<Vec<ParticipantId>> {
        let (mut participants, is_first, are_announced) = {
            let set = self.snapshot_state.snapshot_set.lock();
            (set.planned_participants.clone(), set.open_participants.is_empty(), set.are_reads_announced == Some(true))
        };
        if !participants.contains(&participant) {
            participants.push(participant);
        }
        let are_timestamped = participants.iter().all(|p| self.branches.is_timestamped(*p));
        let is_final = self.snapshot_state.timestamp.lock().is_final();
        // An existing branch cannot take a new snapshot, unless snapshots are per statement.
        let can_begin = self.is_per_statement() || (self.branch_set.is_empty() && (are_timestamped || !is_final));
        if !is_first || !can_begin {
            return Box::pin(self.open_additional(participant, site)).await.map(|()| vec![participant]);
        }
        if !are_timestamped {
            Box::pin(self.open_together(&participants)).await?;
            return Ok(participants);
        }
        let mut needs_timestamp = participants.len() > 1 || !are_announced || self.branches.reads_at_followers();
        // The statement may never read from another region, and must then not fail if that is lost. If it does,
        // `open_additional` waits for the commits there. The timestamp already exceeds those that were acknowledged.
        participants.retain(|p| *p == participant || !self.branches.is_in_other_region(SiteId(p.0)));
        for p in &participants {
            self.branches.wait_for_acknowledged_commits(*p).await?;
        }
        if !needs_timestamp && self.is_per_statement() && self.branches.waits_only_at_timestamp(participant) {
            needs_timestamp = !Box::pin(self.try_open_latest(participant, site)).await?;
        }
        if needs_timestamp {
            self.branches.ensure_timestamp().await?;
            try_join_all(participants.iter().map(|p| self.read_at_timestamp(*p))).await?;
        }
        Ok(participants)
    }

    /// Lets a statement use the participant's own snapshot. Returns false if that may lack a commit that an earlier
    /// statement has seen elsewhere.
    async fn try_open_latest(&self, participant: ParticipantId, site: SiteId) -> Result<bool> {
        // Leaderless tables promise no such order, and must stay readable without the timestamp service.
        if self.leaderless.leaderless_state.lock().has_used_replicas() {
            return Ok(true);
        }
        if self.snapshot_state.current().is_some() || self.branches.has_commit_in_progress(site).await? {
            return Ok(false);
        }
        // A commit may have finished since the statement began.
        if let Some(branch) = self.branches.existing_branch(participant)? {
            self.branches.renew_snapshot(&*branch);
        }
        Ok(true)
    }

    async fn read_at_timestamp(&self, participant: ParticipantId) -> Result<()> {
        let at = self.branches.ensure_timestamp().await?.at;
        delay_point("snapshot: between the timestamp and a participant's read").await;
        let branch = self.branches.branch_at(self.branches.site_of(participant)?).await?;
        // At the other levels, every branch begins with the timestamp.
        if self.is_per_statement() {
            branch.read_at(at);
        }
        Ok(())
    }

    /// Opens the first snapshots, of which some have no timestamp.
    async fn open_together(&self, participants: &[ParticipantId]) -> Result<()> {
        let coordinator = &self.node.coordinator;
        // An external database can only be read at the present.
        self.snapshot_state.refuse_recent();
        if !self.is_per_statement() {
            self.snapshot_state.discard_timestamp();
            self.snapshot_state.snapshot_set.lock().since = None;
        }
        self.snapshot_state.snapshot_set.lock().begin(|| coordinator.ledger_time());
        for p in participants {
            self.branches.wait_for_acknowledged_commits(*p).await?;
        }
        if participants.len() > 1
            && !coordinator.try_open_snapshots(participants, self.take_snapshots(participants, 1)).await?
        {
            let take = |attempt: u32| self.take_snapshots(participants, attempt + 1);
            let opening = pin!(coordinator.open_snapshots(participants.to_vec(), take));
            self.branches.branch_set.show_commit_wait(participants, opening).await?;
        }
        Ok(())
    }

    async fn take_snapshots(&self, participants: &[ParticipantId], attempt: u32) -> Result<()> {
        if attempt > 1 {
            // From the second attempt on, commits may be blocked while snapshots are opened. Stop reading from replica
            // group followers, so that those commits do not wait for a follower to catch up.
            self.branches.switch_to_leader_reads();
        }
        // A commit takes its timestamp within its window, so the attempt must take its own too.
        self.snapshot_state.discard_timestamp();
        if participants.iter().any(|p| self.branches.is_timestamped(*p)) {
            self.branches.ensure_timestamp().await?;
        }
        try_join_all(participants.iter().map(|p| self.take_snapshot(*p, attempt))).await.map(|_| ())
    }

    async fn take_snapshot(&self, participant: ParticipantId, attempt: u32) -> Result<()> {
        if attempt > 1 && !self.is_per_statement() {
            self.branches.discard_branch(participant);
        }
        if self.branches.is_timestamped(participant) {
            return self.read_at_timestamp(participant).await;
        }
        let branch = self.branches.branch_at(self.branches.site_of(participant)?).await?;
        if self.is_per_statement() {
            self.branches.renew_snapshot(&*branch);
        }
        branch.take_snapshot().await
    }

    /// Opens a snapshot at a further participant, and fails unless it is consistent with the snapshots that are already
    /// open.
    async fn open_additional(&self, participant: ParticipantId, site: SiteId) -> Result<()> {
        self.branches.wait_for_acknowledged_commits(participant).await?;
        let is_timestamped = self.branches.is_timestamped(participant);
        if is_timestamped {
            self.read_at_timestamp(participant).await?;
        } else {
            self.branches.detect_site_failure(site, self.branches.branch_at(site).await?.take_snapshot().await)?;
        }
        let mut others: Vec<ParticipantId> = match self.options.isolation {
            Isolation::ReadCommitted => self.snapshot_state.snapshot_set.lock().open_participants.clone(),
            _ => self.branch_set.all().into_iter().map(|(p, _)| p).collect(),
        };
        others.retain(|p| !(is_timestamped && self.branches.is_timestamped(*p)));
        let since = self.snapshot_state.snapshot_set.lock().since;
        match since {
            _ if others.is_empty() => Ok(()),
            Some(since) if self.node.coordinator.is_consistent(&others, participant, since).await => Ok(()),
            _ => Err(torn_read_error()),
        }
    }
}
