//! The coordinator's side of [`atoll_protocol::parallel`]: commits a transaction whose participants are all groups of
//! embedded members. It stores nothing and retries nothing, because the groups resolve what it leaves prepared.
//!
//! Invariants:
//! - Only the votes decide. Checked in `decide`, `audit::record_outcome`. Test: `lost_commit_responses_are_resolved`.
//! - The client can be told of a commit before the leaders have its verdict, because their reads and locks wait for it.
//!   Tests: `read_waits_for_the_commits_that_write_its_rows`, `random_scenarios_keep_all_guarantees`.

use super::Coordinator;
use super::agents::is_rejection;
use super::recover::prepared_name;
use crate::audit;
use crate::cluster::term::{Term, term_ended};
use crate::sites::groups::Inquiry;
use atoll_model::{
    CommitTime, Error, ErrorKind, Outcome, ParticipantId, Result, SiteId, Timestamp, VoteStatus, costly_invariant,
    invariant, probes,
};
use atoll_ports::calls::CallCommit;
use atoll_ports::group::VoteRequest;
use atoll_ports::site::Branch;
use atoll_ports::task::{Completion, delay_point, run_to_completion};
use atoll_protocol::commit::outcome_unknown;
use atoll_protocol::parallel::{OUTCOME_RETENTION, Tally, VERDICT_DELAY, Verdict};
use atoll_protocol::{Gid, TransactionId, recovery};
use futures::FutureExt as _;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time that the client of an aborted transaction waits for the release of its locks.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A transaction that its groups have committed.
pub(crate) struct Committed {
    pub(crate) timestamp: Timestamp,
    /// Ends once the leaders have applied the rows and released the locks, if that is still going on.
    pub(crate) verdicts: Option<Completion<()>>,
}

/// A commit in progress. The groups keep its outcome until it is dropped.
struct GroupCommit {
    coordinator: Arc<Coordinator>,
    term: Arc<Term>,
    id: TransactionId,
    branches: Vec<(ParticipantId, Arc<dyn Branch>)>,
}

impl Coordinator {
    /// Returns the term if commits have timestamps.
    pub(crate) fn timestamp_source(&self) -> Option<&Arc<Term>> {
        self.term.as_ref().filter(|term| term.uses_timestamps())
    }

    /// Returns the sequence number up to which no commit of this module is in progress, given a registered commit.
    pub(super) fn finished_through(&self, id: TransactionId) -> u64 {
        self.voting.lock().first().map_or(id.sequence, |oldest| id.sequence.min(*oldest)) - 1
    }

    /// Commits the branches in one round of replication. The caller may already have obtained the floor.
    ///
    /// # Errors
    /// See [`atoll_ports::cluster::CommitControl::commit`].
    pub(crate) async fn commit_in_groups(
        self: &Arc<Self>,
        number: u64,
        branches: Vec<(ParticipantId, Arc<dyn Branch>)>,
        floor: Option<CommitTime>,
    ) -> Result<Committed> {
        run_to_completion(self.begin_group_commit(number, branches)?.run(floor)).await
    }

    /// Has the host of a group commit the next call of a branch, and recovers the outcome if the response is lost. See
    /// [`Shipping::commit_next_call`](atoll_ports::site::Shipping::commit_next_call).
    ///
    /// # Errors
    /// As [`Coordinator::commit_in_groups`].
    pub(crate) async fn commit_next_call(
        self: &Arc<Self>,
        number: u64,
        (group, branch): (ParticipantId, Arc<dyn Branch>),
        terms: CallCommit,
    ) -> Result<Option<CommitTime>> {
        let commit = self.begin_group_commit(number, vec![(group, branch.clone())])?;
        let vote = VoteRequest {
            id: commit.id.commit_id(),
            floor: CommitTime::default(),
            peers: vec![],
            is_parallel: false,
            finished_through: self.finished_through(commit.id),
            allowance: Duration::ZERO,
        };
        let sent_at = Instant::now();
        match branch.commit_next_call(vote, terms).await {
            Err(error) if !is_rejection(&error) => {
                probes::rare("shipped call: the response to its vote is lost");
                let result = Box::pin(commit.inquire(Tally::new([group]), sent_at)).await;
                commit.report_to_audit(&result);
                result.map(Some)
            }
            result => result,
        }
    }

    fn begin_group_commit(
        self: &Arc<Self>,
        number: u64,
        branches: Vec<(ParticipantId, Arc<dyn Branch>)>,
    ) -> Result<GroupCommit> {
        let term = self.term.clone().ok_or_else(term_ended)?;
        let id = {
            let mut voting = self.voting.lock();
            let id = match branches.len() {
                1 => self.next_transaction_id(),
                _ => self.register_commit(number, branches.iter().map(|(p, _)| *p).collect()),
            };
            voting.insert(id.sequence);
            id
        };
        audit::report(|audit| audit.record_voting(number, id));
        Ok(GroupCommit { coordinator: self.clone(), term, id, branches })
    }
}

impl GroupCommit {
    fn is_parallel(&self) -> bool {
        self.branches.len() > 1
    }

    fn groups(&self) -> Vec<ParticipantId> {
        self.branches.iter().map(|(group, _)| *group).collect()
    }

    fn allowance(&self) -> Duration {
        self.branches.iter().map(|(_, branch)| branch.commit_allowance()).sum()
    }

    fn timeout(&self) -> Duration {
        self.coordinator.options.timeout + self.allowance()
    }

    /// Returns the floor, or zero if the leader of the only group takes it.
    async fn floor(&self, known: Option<CommitTime>) -> Result<CommitTime> {
        match known {
            Some(floor) => Ok(floor),
            None if !self.is_parallel() => Ok(CommitTime::default()),
            None => self.term.now().await,
        }
    }

    async fn run(self, floor: Option<CommitTime>) -> Result<Committed> {
        let floor = match self.floor(floor).await {
            Ok(floor) => floor,
            Err(error) => {
                self.branches.iter().for_each(|(_, branch)| branch.rollback());
                return Err(error);
            }
        };
        delay_point("group commit: between the floor and the votes").await;
        let started_at = Instant::now();
        let result = self.decide(floor).await;
        self.report_to_audit(&result);
        let mut verdicts = None;
        if self.is_parallel() {
            self.coordinator.record_timestamp(self.id, Some(Timestamp(floor.micros)));
            // Locks that must not wait allow only so much time for a verdict.
            let is_prompt = started_at.elapsed() < VERDICT_DELAY / 2;
            match result {
                Ok(at) if is_prompt => verdicts = self.begin_finish(at),
                _ => self.finish(&result).await,
            }
        }
        result.map(|at| Committed { timestamp: Timestamp(at.micros), verdicts })
    }

    fn report_to_audit(&self, result: &Result<CommitTime>) {
        audit::report(|audit| match result {
            Ok(at) => {
                audit.record_outcome(self.id, true);
                audit.record_commit_time(self.id, *at);
            }
            Err(error) if error.outcome() == Outcome::Indeterminate => {}
            Err(_) => audit.record_outcome(self.id, false),
        });
    }

    /// Sends the verdicts of a commit now, so that they are ahead of the client's next requests.
    fn begin_finish(self, at: CommitTime) -> Option<Completion<()>> {
        let mut verdicts = run_to_completion(async move { self.finish(&Ok(at)).await });
        (&mut verdicts).now_or_never().is_none().then_some(verdicts)
    }

    /// Collects the votes, and returns the commit timestamp.
    async fn decide(&self, floor: CommitTime) -> Result<CommitTime> {
        let id = self.id.commit_id();
        let is_parallel = self.is_parallel();
        let finished_through = self.coordinator.finished_through(self.id);
        let allowance = self.allowance();
        let sent_at = Instant::now();
        let mut votes = vec![];
        for (group, branch) in &self.branches {
            let mut peers = self.groups();
            peers.retain(|peer| peer != group);
            votes.push(async move {
                if is_parallel {
                    delay_point("parallel commit: before one vote").await;
                }
                branch.vote(VoteRequest { id, floor, peers, is_parallel, finished_through, allowance }).await
            });
        }
        let votes = join_all(votes).await;
        let mut tally = Tally::new(self.groups());
        for ((group, _), vote) in self.branches.iter().zip(&votes) {
            match vote {
                Ok(proposal) => {
                    costly_invariant!(*proposal >= floor, "proposal {proposal} is not below its floor {floor}");
                    tally.record(*group, VoteStatus::Prepared(*proposal));
                }
                Err(error) if is_rejection(error) => return Err(error.clone()),
                Err(error) => tracing::debug!(transaction = %self.id, %error, "the result of a vote is unknown"),
            }
        }
        match tally.verdict() {
            Some(Verdict::Commit(at)) => {
                let allows_commit = |vote: &Result<CommitTime>| vote.as_ref().is_ok_and(|proposal| *proposal <= at);
                invariant!(votes.iter().all(allows_commit), "all votes allow the commit at {at}: {votes:?}");
                Ok(at)
            }
            _ => Box::pin(self.inquire(tally, sent_at)).await,
        }
    }

    /// Recovers the votes whose responses were lost.
    async fn inquire(&self, tally: Tally, sent_at: Instant) -> Result<CommitTime> {
        // A branch whose vote has not arrived holds its locks until its stream is closed.
        self.branches.iter().for_each(|(_, branch)| branch.rollback());
        let sites = self.coordinator.sites.clone();
        let home = self.coordinator.home.clone();
        let inquiry = Inquiry { sites, home, term: self.term.clone(), transaction: self.id };
        let verdict = tokio::select! {
            verdict = inquiry.decide(tally, self.timeout()) => verdict,
            () = self.term.ended() => Err(term_ended()),
        };
        if let Verdict::Commit(at) = verdict.map_err(|error| outcome_unknown().detail(error.message().to_owned()))? {
            probes::rare("group commit: an inquiry has found the commit");
            return Ok(at);
        }
        // The groups may have forgotten a commit by now. The lease shows that this machine was not suspended.
        if sent_at.elapsed() > OUTCOME_RETENTION / 2 || self.term.confirm_lease().await.is_err() {
            return Err(outcome_unknown());
        }
        probes::rare("group commit: an inquiry has found no vote");
        let message = "the transaction was rolled back because a replica group lost its commit request";
        Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."))
    }

    /// Sends the verdict, if it is known, and records it in the history.
    async fn finish(&self, result: &Result<CommitTime>) {
        let (at, limit, reason) = match result {
            Ok(at) => (Some(*at), self.timeout(), None),
            Err(error) if error.outcome() == Outcome::Indeterminate => {
                probes::rare("parallel commit: the verdict is left to the groups");
                return;
            }
            Err(error) => (None, ABORT_TIMEOUT, Some(format!("{}: {}", error.kind().sqlstate(), error.message()))),
        };
        let mut requests = vec![];
        for group in self.groups() {
            self.coordinator.record_decision_sent(self.id, group, at.is_some());
            requests.push(self.finish_branch(group, at));
        }
        self.coordinator.record_outcome(self.id, at.is_some(), reason, true);
        let _ = timeout(limit, join_all(requests)).await;
        for group in self.coordinator.pending_participants(self.id) {
            probes::rare("parallel commit: a group has not acknowledged the verdict");
            self.coordinator.recover(recovery::Input::Sweep(group));
        }
    }

    async fn finish_branch(&self, group: ParticipantId, at: Option<CommitTime>) -> Result<()> {
        let name = prepared_name(self.id.branch(group, Gid::PARALLEL))?;
        delay_point("parallel commit: before one verdict").await;
        let site = self.coordinator.sites.get(SiteId(group.0))?.site;
        match at {
            Some(at) => site.finish_at(&name, at).await?,
            None => site.finish(&name, false).await?,
        };
        self.coordinator.record_applied(self.id, group);
        Ok(())
    }
}

impl Drop for GroupCommit {
    fn drop(&mut self) {
        let was_listed = self.coordinator.voting.lock().remove(&self.id.sequence);
        invariant!(was_listed, "the groups keep the outcome of {} until its commit ends", self.id);
        if self.is_parallel() {
            self.coordinator.active.lock().remove(&self.id);
        }
    }
}
