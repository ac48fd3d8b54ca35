//! Commits a transaction, with one durable write at a single participant or an atomic commit across several.
//!
//! A participant takes part in the commit decision if the transaction has written there. It also takes part if the
//! transaction holds locks there on which writes elsewhere may depend, because those locks must last until the
//! decision. The read set of a serializable transaction at an embedded site counts as such a lock, which prevents write
//! skew across nodes. At every other participant the transaction has only read. Such a participant is released or, if
//! its engine validates reads at commit, is committed, and the success of that commit is its vote.
//!
//! A catalog change is a write at the participant of the home site. For a transaction that also changes tables on other
//! sites, the new catalog is therefore written together with the commit decision.
//!
//! Invariant: locks are released once the outcome is known and any committed catalog is published, even if the session
//! has stopped waiting. After a parallel commit or one across regions, the client may get its response first.
//! Checked in `on_outcome`, `release_after`.

use super::branches::{BranchList, dropped_site_error};
use super::capture::Capture;
use super::catalog::CatalogView;
use super::entrance::standby;
use super::outcomes;
use super::pending_catalog::{CatalogOverlay, WrittenChange};
use super::usage::Usage;
use super::{Txn, commit_metrics, region_commit};
use crate::coordinator::{self, CommitBranch, CommitPlan, Committed, OutcomeHook};
use crate::shared::change_log::{CommitTicket, records};
use crate::shared::context::NodeContext;
use crate::shared::serving::ServingGuard;
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, Result, SiteId, Timestamp, costly_invariant};
use atoll_ports::site::{Branch, BranchOptions, CommitTiming, Isolation, ParticipantId};
use atoll_ports::task::{self, Completion, delay_point};
use atoll_protocol::commit::BranchAccess;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Commits the branches of a transaction that has ended.
pub(super) struct Committer<'a> {
    pub(super) owner: &'a Txn,
    pub(super) node: &'a NodeContext,
    pub(super) id: u64,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog: CatalogView<'a>,
    pub(super) usage: Usage<'a>,
    pub(super) capture: Capture<'a>,
}

impl Committer<'_> {
    /// Commits the transaction's branches and releases its locks.
    pub(super) async fn commit_branches(
        &self,
        mut branches: BranchList,
        ddl: Option<CatalogOverlay>,
    ) -> Result<Timestamp> {
        let changes_catalog = ddl.as_ref().is_some_and(CatalogOverlay::has_changes);
        let has_writes = changes_catalog || branches.iter().any(|(_, branch)| branch.has_writes());
        let admitted = if has_writes { self.admit_writer(&branches, ddl.as_ref()).await } else { Ok((None, None)) };
        let (_serving, ticket) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                self.owner.release(ddl);
                return Err(error);
            }
        };
        let is_voter = |branch: &Arc<dyn Branch>| has_writes && branch.has_locks();
        let home = self.node.home.site.participant();
        let mut voters = branches.iter().filter(|(_, branch)| is_voter(branch)).map(|(p, _)| *p);
        let is_one_phase = match (voters.next(), voters.next()) {
            (_, Some(_)) => false,
            (Some(only), None) => !changes_catalog || only == home,
            (None, None) => true,
        };
        if has_writes {
            commit_metrics::count(!is_one_phase);
        }
        let is_across_regions = !is_one_phase
            && !changes_catalog
            && region_commit::spans_regions(self.node, &branches)
            && self.can_commit_in_groups(&branches, true);
        let is_in_groups =
            has_writes && !changes_catalog && !is_across_regions && self.can_commit_in_groups(&branches, is_one_phase);
        if is_in_groups || (is_one_phase && !changes_catalog) {
            let outcome = if is_in_groups {
                let floor = ticket.as_ref().map_or_else(|| self.early_floor(), |ticket| ticket.floor);
                match self.commit_in_groups(branches, floor).await {
                    Ok(Committed { timestamp, verdicts: Some(verdicts) }) => {
                        self.release_after(verdicts, ticket).await;
                        return Ok(timestamp);
                    }
                    result => result.map(|committed| committed.timestamp),
                }
            } else {
                let timed = if has_writes { self.set_floor(&branches).await } else { Ok(()) };
                match timed {
                    Ok(()) => commit_one_phase(branches, is_voter).await,
                    Err(error) => Err(error),
                }
            };
            self.usage.handle_unknown_outcome(&outcome);
            if let Some(ticket) = ticket {
                ticket.finish_with(&outcome);
            }
            self.owner.release(ddl.filter(|_| outcome.is_err()));
            return outcome;
        }
        let written = match self.prepare_catalog(&mut branches, ddl.as_ref(), ticket.as_ref()).await {
            Ok(written) => written,
            Err(error) => {
                self.owner.release(ddl);
                return Err(error);
            }
        };
        let Some(txn) = self.owner.this.upgrade() else {
            return Err(Error::internal("transaction was dropped during its commit"));
        };
        let finalizer = Box::new(CommitFinalizer { txn, ddl, written, ticket });
        if is_one_phase {
            // Use a separate task, so that a committed catalog is published even if the caller is cancelled.
            let task = task::spawn_unboxed(async move {
                delay_point("one-phase commit: before the write of the catalog").await;
                let is_voter = |branch: &Arc<dyn Branch>| branch.has_locks();
                let outcome = commit_one_phase(branches, is_voter).await;
                finalizer.txn.usage().handle_unknown_outcome(&outcome);
                finalizer.on_outcome(outcome.is_ok()).await;
                outcome
            });
            return task.write_result().await;
        }
        let mut commit_branches = match self.commit_participants(branches, is_voter) {
            Ok(commit_branches) => commit_branches,
            Err(error) => {
                finalizer.on_outcome(false).await;
                return Err(error);
            }
        };
        let agent = self.choose_agent(&commit_branches);
        let plan = if is_across_regions {
            Box::pin(region_commit::plan(self.node, self.id, self.options, &mut commit_branches, agent)).await
        } else {
            CommitPlan { agent, ..CommitPlan::default() }
        };
        let outcome = coordinator::commit(&self.node.coordinator, self.id, commit_branches, plan, finalizer).await;
        if plan.responds_early && outcome.is_ok() {
            // LOCK ... NOWAIT fails at once if it meets an access.
            self.owner.lock_set.release_accesses();
        }
        outcome
    }

    /// Returns the early floor, raised above any snapshot that has since listed the transaction as running.
    fn early_floor(&self) -> Option<CommitTime> {
        let floor = self.owner.branch_set.early_floor()?;
        Some(if self.owner.public_id.initialized() { floor.max(self.node.recent.commit_floor()) } else { floor })
    }

    /// Returns true if groups of embedded members decide the commit by their votes.
    fn can_commit_in_groups(&self, branches: &BranchList, has_one_voter: bool) -> bool {
        if self.node.coordinator.timestamp_source().is_none() {
            return false;
        }
        let catalog = self.node.catalog.current.load();
        // The loss of one node must not leave the other participants in doubt.
        let is_replicated =
            |group: ParticipantId| has_one_voter || catalog.sites().storage_sites(SiteId(group.0)).len() >= 3;
        let mut voters = branches.iter().filter(|(_, branch)| branch.has_locks()).peekable();
        voters.peek().is_some() && voters.all(|(p, _)| self.node.sites.is_timestamped_group(*p) && is_replicated(*p))
    }

    async fn commit_in_groups(&self, branches: BranchList, floor: Option<CommitTime>) -> Result<Committed> {
        let (voters, readers): (BranchList, BranchList) =
            branches.into_iter().partition(|(_, branch)| branch.has_locks());
        for (_, reader) in readers {
            costly_invariant!(!reader.has_writes(), "a branch that has written votes");
            if self.options.isolation == Isolation::Serializable {
                reader.commit().await?;
            } else {
                reader.rollback();
            }
        }
        self.node.coordinator.commit_in_groups(self.id, voters, floor).await
    }

    /// Releases a committed transaction once its groups have applied it. The client does not wait for that. The table
    /// locks are kept that long, so that DDL and moves find the rows in place.
    async fn release_after(&self, verdicts: Completion<()>, ticket: Option<CommitTicket>) {
        let txn = self.owner.this.upgrade();
        let released = async move {
            verdicts.await;
            if let Some(ticket) = ticket {
                ticket.finish();
            }
            if let Some(txn) = txn {
                costly_invariant!(!txn.is_released.load(Ordering::Relaxed), "a commit keeps its locks until applied");
                txn.release(None);
            }
        };
        // Until the verdict, a read set makes the writers of those rows fail, even the same client's next transaction.
        if self.options.isolation == Isolation::Serializable {
            return released.await;
        }
        self.owner.leaderless().update_session_clock();
        // LOCK ... NOWAIT fails at once if it meets an access.
        self.owner.lock_set.release_accesses();
        task::spawn_unboxed(released);
    }

    /// Gives a one-phase commit at a node's unreplicated sites the timestamp that it must exceed.
    async fn set_floor(&self, branches: &BranchList) -> Result<()> {
        let Some(term) = self.node.coordinator.timestamp_source() else { return Ok(()) };
        let writer = branches.iter().find(|(p, branch)| branch.has_writes() && self.node.sites.is_timestamped(*p));
        if let Some((_, branch)) = writer.filter(|_| !self.writes_only_unversioned_tables()) {
            branch.set_commit_timing(CommitTiming::After(Box::pin(term.now()).await?));
            delay_point("one-phase commit: after the floor").await;
        }
        Ok(())
    }

    /// Returns true if all written tables are leaderless or private, and thus work without the timestamp service.
    fn writes_only_unversioned_tables(&self) -> bool {
        let catalog = self.node.catalog.current.load();
        let locked = self.catalog.lock_set.locked_tables();
        !locked.is_empty()
            && locked.iter().all(|id| catalog.tables().get(id).is_none_or(|table| table.leaderless().is_some()))
    }

    /// Returns the replica group that stores the decision, or `None` if the home site does.
    fn choose_agent(&self, branches: &BTreeMap<ParticipantId, CommitBranch>) -> Option<ParticipantId> {
        let home = self.node.home.site.participant();
        let agents = self.node.coordinator.agents.as_ref().filter(|_| !branches.contains_key(&home))?;
        let writers = branches.iter().filter(|(_, b)| b.access == BranchAccess::Wrote && b.branch.has_writes());
        let writers: Vec<ParticipantId> = writers.map(|(p, _)| *p).collect();
        agents.choose(&self.node.catalog.current.load(), &writers, self.id)
    }

    /// Waits until a transaction that has written may commit. If it is logged, also writes its commit records.
    async fn admit_writer(
        &self,
        branches: &BranchList,
        ddl: Option<&CatalogOverlay>,
    ) -> Result<(Option<ServingGuard<'_>>, Option<CommitTicket>)> {
        costly_invariant!(self.catalog.lock_set.has_cluster_locks(self.node), "a writer has its cluster-wide locks");
        let needs_primary = {
            let captured = self.capture.state.lock();
            captured.needs_primary || (captured.has_rows() && !self.options.is_replay)
        };
        let must_wait = needs_primary && self.node.fence.must_wait(&self.node.catalog.current.load());
        if must_wait {
            Box::pin(standby::await_fence(self.node)).await;
        }
        let serving = self.lock_serving_replicas(ddl).await?;
        let ddl = ddl.filter(|ddl| ddl.has_changes());
        let has_logged_rows = self.capture.state.lock().has_rows();
        let ticket = if has_logged_rows || ddl.is_some_and(|ddl| ddl.shared.change_log().is_some()) {
            let catalog = ddl.map_or_else(|| self.node.catalog.latest(), |ddl| ddl.shared.catalog.clone());
            let needs_floor = ddl.is_none() && self.can_commit_in_groups(branches, true);
            let ticket =
                Box::pin(self.capture.begin_commit(branches, &catalog, needs_floor, outcomes::logged_ids(self.owner)))
                    .await?;
            ticket.report_to_audit(self.id);
            Some(ticket)
        } else {
            let _lock = self.node.commits.lock_shared().await?;
            None
        };
        delay_point("commit: before the check of the lease").await;
        self.node.role.confirm_term().await?;
        if needs_primary && let Err(error) = standby::admit(self.node, self.capture.state) {
            ticket.into_iter().for_each(CommitTicket::finish);
            return Err(error);
        }
        if let Some(audit) = self.node.role.term.as_ref().and_then(|term| term.audit()) {
            audit.check_catalog(self.node.catalog.latest().version());
        }
        Ok((serving, ticket))
    }

    /// Locks the set of serving replicas for the commit of a serializable writer, and checks that it has not changed.
    ///
    /// Reads are validated on the replicas where they ran. Validation would miss a conflict with a transaction that
    /// writes to a replica that has started serving since then.
    /// A transaction that changes the set itself locks it exclusively.
    async fn lock_serving_replicas(&self, ddl: Option<&CatalogOverlay>) -> Result<Option<ServingGuard<'_>>> {
        let is_serializable = self.options.isolation == Isolation::Serializable;
        let guard = if ddl.is_some_and(CatalogOverlay::spreads_parent) {
            Box::pin(self.node.serving.lock_serving_exclusive()).await?
        } else if is_serializable {
            self.node.serving.lock_serving_shared(self.owner.lock_set.timeout.get()).await?
        } else {
            return Ok(None);
        };
        if is_serializable {
            self.catalog.check_replicas_unchanged()?;
        }
        Ok(Some(guard))
    }

    /// Writes the changed catalog to the home participant's branch.
    async fn prepare_catalog(
        &self,
        branches: &mut BranchList,
        ddl: Option<&CatalogOverlay>,
        ticket: Option<&CommitTicket>,
    ) -> Result<WrittenChange> {
        let Some(ddl) = ddl.filter(|ddl| ddl.has_changes()) else { return Ok(WrittenChange::default()) };
        let has_written = branches.iter().any(|(_, branch)| branch.has_writes());
        let home = self.node.home.site.participant();
        let branch = match branches.iter().find(|(p, _)| *p == home) {
            Some((_, branch)) => branch.clone(),
            None => {
                let branch = self.node.home.site.begin(*self.options).await?;
                branches.push((home, branch.clone()));
                branch
            }
        };
        if let Some(agents) = &self.node.coordinator.agents {
            Box::pin(agents.preserve(&self.node.catalog.latest(), &ddl.shared, &*branch)).await?;
        }
        let effects = std::mem::take(&mut self.capture.state.lock().effects);
        let stamp = ticket.map(|ticket| ticket.stamp);
        Box::pin(records::write_change(self.node, &*branch, &ddl.shared, stamp, effects)).await?;
        ddl.write(self.node, &*branch, has_written).await
    }

    /// Converts the branches to the form that the coordinator needs.
    fn commit_participants(
        &self,
        branches: BranchList,
        is_voter: impl Fn(&Arc<dyn Branch>) -> bool,
    ) -> Result<BTreeMap<ParticipantId, CommitBranch>> {
        let committed = self.node.catalog.current.load();
        let mut recoverable = vec![self.node.home.site.participant()];
        for id in committed.sites().keys() {
            recoverable.push(self.node.sites.participant(*id)?);
        }
        let mut commit_branches = BTreeMap::new();
        for (p, branch) in branches {
            let access = if is_voter(&branch) {
                BranchAccess::Wrote
            } else if self.options.isolation == Isolation::Serializable {
                BranchAccess::ValidatedRead
            } else {
                BranchAccess::Read
            };
            costly_invariant!(access == BranchAccess::Wrote || !branch.has_writes(), "the writer at {p} prepares");
            if access == BranchAccess::Wrote && !recoverable.contains(&p) {
                // After a crash, recovery would not find a branch prepared on a site that is not in the committed
                // catalog.
                return Err(Error::unsupported(
                    "creating a site and writing to it in one transaction is not supported",
                )
                .hint("Commit the creation of the site first."));
            }
            let site = self.node.coordinator.site(p);
            let site = site.ok_or_else(|| dropped_site_error(p))?;
            commit_branches.insert(p, CommitBranch { site, branch, access });
        }
        Ok(commit_branches)
    }
}

/// Commits a transaction in which at most one participant takes part in the commit decision. The read-only branches
/// commit first, because they can still fail serialization checks.
async fn commit_one_phase(branches: BranchList, is_voter: impl Fn(&Arc<dyn Branch>) -> bool) -> Result<Timestamp> {
    let mut timestamp = Timestamp(0);
    let (writers, readers): (BranchList, BranchList) = branches.into_iter().partition(|(_, branch)| is_voter(branch));
    costly_invariant!(writers.len() <= 1, "a one-phase commit has at most one voter");
    costly_invariant!(readers.iter().all(|(_, reader)| !reader.has_writes()), "only the voter has written");
    for (_, branch) in readers.into_iter().chain(writers) {
        timestamp = branch.commit().await?;
    }
    Ok(timestamp)
}

/// Publishes a committed catalog and releases the transaction's locks once the outcome is known.
struct CommitFinalizer {
    txn: Arc<Txn>,
    ddl: Option<CatalogOverlay>,
    written: WrittenChange,
    ticket: Option<CommitTicket>,
}

#[dyn_async]
impl OutcomeHook for CommitFinalizer {
    async fn on_outcome(self: Box<Self>, committed: bool) {
        let CommitFinalizer { txn, ddl, written, ticket } = *self;
        costly_invariant!(!txn.is_released.load(Ordering::Relaxed), "a commit keeps its locks until its outcome");
        match ddl {
            Some(ddl) if committed => {
                if ddl.has_changes() {
                    delay_point("commit: before publishing the catalog").await;
                    ddl.publish(&txn.node, written).await;
                }
                txn.release(None);
            }
            ddl => txn.release(ddl),
        }
        if let Some(ticket) = ticket {
            ticket.finish();
        }
    }
}
