//! Driver of [`atoll_protocol::commit`]: runs one distributed commit in its own task.
//!
//! The session that requested the commit may disconnect at any time. The task continues until every participant has
//! applied the decision, and holds the transaction's locks while the outcome is unknown. Requests run concurrently
//! within the task, one per participant.
//!
//! Invariants:
//! - An inconclusive response from a site is reported to the state machine as a lost response.
//!   Checked in `audit::record_outcome`. Test: `commit_does_not_wait_for_failed_postgresql`.
//! - A branch is not rolled back while its `prepare` is in flight, because there would be nothing to roll back yet.
//! - A timestamp that orders the commit is taken after all prepares, so it exceeds every snapshot that has not waited
//!   for them. Checked in `log_decision`.

use super::abandon::{self, DecisionWrite, unknown_outcome_error};
use super::recover::{finish_branch, prepared_name};
use super::{Coordinator, TransactionOptions, log};
use crate::audit;
use crate::cluster::term::{NodeRequest, Term};
use crate::sites::groups::{REGIONAL_DECISION_DELAY, decisions};
use atoll_macros::dyn_async;
use atoll_model::{
    CommitTime, Error, ErrorKind, Outcome, ParticipantId, Result, Timestamp, costly_invariant, invariant, probes,
};
use atoll_ports::site::{Branch, BranchOptions, FinishOutcome, Site};
use atoll_ports::task::{self, delay_point};
use atoll_protocol::commit::{BranchAccess, Commit, Committed, DecisionStorage, Effect, Input, Options, Participant};
use atoll_protocol::{Decision, TransactionId, recovery, snapshot};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A branch of the committing transaction.
pub(crate) struct CommitBranch {
    pub(crate) site: Arc<dyn Site>,
    pub(crate) branch: Arc<dyn Branch>,
    pub(crate) access: BranchAccess,
}

/// Where the decision is stored, and which round trips a commit across regions omits.
#[derive(Clone, Copy, Default)]
pub(crate) struct CommitPlan {
    /// The replica group that stores the decision, if the home site does not.
    pub(crate) agent: Option<ParticipantId>,
    /// True if the agent's leader takes the timestamp, because it is nearer to the service.
    pub(crate) agent_takes_floor: bool,
    /// True if the client may get its response before the prepared branches have the decision. Their reads and locks
    /// must expect it, as in a parallel commit.
    pub(crate) responds_early: bool,
}

/// Node-local work that depends on the outcome. Called once, after the outcome is known and before the client is
/// notified, unless the commit [responds early](CommitPlan::responds_early).
#[dyn_async]
pub(crate) trait OutcomeHook: Send {
    /// Handles the commit or rollback of the transaction.
    async fn on_outcome(self: Box<Self>, committed: bool);
}

/// Commits a transaction that spans several participants.
///
/// # Errors
/// See [`atoll_ports::cluster::CommitControl::commit`].
pub(crate) async fn commit(
    coordinator: &Arc<Coordinator>,
    number: u64,
    branches: BTreeMap<ParticipantId, CommitBranch>,
    plan: CommitPlan,
    outcome_hook: Box<dyn OutcomeHook>,
) -> Result<Timestamp> {
    let agent = plan.agent;
    let mut participants: Vec<Participant> = branches
        .iter()
        .map(|(id, commit_branch)| {
            let decision_storage = match *id {
                id if coordinator.is_home(id) => DecisionStorage::Log,
                id if agent == Some(id) => DecisionStorage::Ledger,
                _ => DecisionStorage::Unsupported,
            };
            let can_prepare = decision_storage == DecisionStorage::Unsupported;
            Participant { id: *id, access: commit_branch.access, can_prepare, decision_storage }
        })
        .collect();
    let has_writer = |is_timestamped: bool| {
        let mut writers = branches.iter().filter(|(_, writer)| writer.access == BranchAccess::Wrote);
        writers.any(|(p, _)| !coordinator.is_home(*p) && coordinator.sites.is_timestamped(*p) == is_timestamped)
    };
    let timestamp_source = coordinator.timestamp_source().filter(|_| agent.is_some() || has_writer(true)).cloned();
    if timestamp_source.is_some() && agent.is_none() && has_writer(false) {
        // Reads of external databases need the timestamp to be taken within the commit's window. The window opens
        // before the decision only if there is a last agent.
        let id = coordinator.home.participant();
        let access = BranchAccess::Wrote;
        participants.retain(|participant| participant.id != id);
        participants.push(Participant { id, access, can_prepare: false, decision_storage: DecisionStorage::Log });
    }
    let id = coordinator.register_commit(number, branches.keys().copied().collect());
    let TransactionOptions { timeout, retry, .. } = coordinator.options;
    let timeout = timeout + branches.values().map(|large| large.branch.commit_allowance()).sum::<Duration>();
    let options = Options { timeout, retry, names: coordinator.participant_names.clone() };
    let (machine, effects) = match Commit::begin(coordinator.now(), id, &participants, options) {
        Ok(started) => started,
        Err(rejection) => {
            coordinator.active.lock().remove(&id);
            branches.values().for_each(|commit_branch| commit_branch.branch.rollback());
            outcome_hook.on_outcome(false).await;
            return Err(Error::unsupported(rejection.to_string()));
        }
    };
    let (client, result) = oneshot::channel();
    let (admission_sender, admission_receiver) = mpsc::unbounded_channel();
    let driver = CommitDriver {
        coordinator: coordinator.clone(),
        id,
        machine,
        plan,
        has_responded_early: false,
        timestamp_source,
        branches,
        votes: BTreeMap::new(),
        timestamp: None,
        decision_write: None,
        in_flight: FuturesUnordered::new(),
        admission_sender,
        admission_receiver,
        client: Some(client),
        outcome_hook: Some(outcome_hook),
        rollback_reason: None,
        in_history: false,
        finished: false,
    };
    task::spawn_unboxed(driver.run(effects));
    // The channel closes without a result only if the task panicked.
    result.await.unwrap_or_else(|_| {
        Err(Error::new(ErrorKind::StatementCompletionUnknown, "the commit was interrupted and its outcome is unknown")
            .hint("Check whether the transaction took effect before retrying it.")
            .indeterminate())
    })
}

/// Maximum time that a commit waits for its timestamp.
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a prepare request.
#[derive(Clone, Debug)]
enum Vote {
    Yes,
    No(Error),
    Unknown,
}

struct CommitDriver {
    coordinator: Arc<Coordinator>,
    id: TransactionId,
    machine: Commit,
    branches: BTreeMap<ParticipantId, CommitBranch>,
    plan: CommitPlan,
    has_responded_early: bool,
    /// Set if the commit needs a timestamp. The decision write then returns its service value.
    timestamp_source: Option<Arc<Term>>,
    /// Prepare requests, in flight or finished.
    votes: BTreeMap<ParticipantId, Shared<BoxFuture<'static, Vote>>>,
    /// The timestamp that any other commit has in the history. It is requested during the prepare phase, so that all
    /// locks are already held and the request adds no latency.
    timestamp: Option<Shared<BoxFuture<'static, Option<Timestamp>>>>,
    decision_write: Option<DecisionWrite>,
    in_flight: FuturesUnordered<BoxFuture<'static, Input>>,
    admission_sender: UnboundedSender<()>,
    admission_receiver: UnboundedReceiver<()>,
    client: Option<oneshot::Sender<Result<Timestamp>>>,
    outcome_hook: Option<Box<dyn OutcomeHook>>,
    /// The reason for the rollback.
    rollback_reason: Option<String>,
    /// True if the outcome was already added to the history when the decision was queued for deletion.
    in_history: bool,
    finished: bool,
}

impl CommitDriver {
    async fn run(mut self, effects: Vec<Effect>) {
        let started_at = Instant::now();
        self.apply_effects(effects).await;
        while !self.finished {
            let input = tokio::select! {
                Some(input) = self.in_flight.next(), if !self.in_flight.is_empty() => input,
                Some(()) = self.admission_receiver.recv() => Input::Admitted,
                () = self.coordinator.sleep_until(self.machine.wake_at()) => Input::Tick,
                () = self.coordinator.wait_until_abandoned() => return self.abandon().await,
            };
            if let Input::Lost(p) = input {
                self.acknowledge_if_down(p).await;
            }
            let is_decided = matches!(input, Input::Logged);
            let effects = self.machine.step(self.coordinator.now(), input);
            self.apply_effects(effects).await;
            // Locks that must not wait allow only so much time for the decision.
            if is_decided && self.plan.responds_early && started_at.elapsed() < REGIONAL_DECISION_DELAY * 3 / 4 {
                self.respond_early();
            }
        }
    }

    /// Tells the client of a decided commit. The transaction keeps its table locks until the branches have applied it.
    fn respond_early(&mut self) {
        let Some(at) = self.commit_timestamp() else { return };
        if let Some(client) = self.client.take() {
            self.has_responded_early = true;
            // The client may have disconnected.
            let _ = client.send(Ok(at));
        }
    }

    /// Acknowledges the commit to the client early if it is decided and participant `p` is down. The participant
    /// applies the commit when it recovers, and neither the client nor the transaction's locks wait for that.
    async fn acknowledge_if_down(&mut self, p: ParticipantId) {
        let is_down = self.branches.get(&p).is_some_and(|commit_branch| commit_branch.site.is_down());
        let is_awaited = self.client.is_some() || (self.has_responded_early && self.outcome_hook.is_some());
        if is_down && is_awaited && self.commit_timestamp().is_some() {
            probes::rare("two-phase commit: acknowledged while a participant is down");
            let pending = self.coordinator.pending_participants(self.id);
            self.reply_to_client(Ok(Committed { pending })).await;
        }
    }

    /// Abandons the commit after this node has left its term. The cluster's coordinator resolves the prepared branches.
    async fn abandon(mut self) {
        probes::rare("two-phase commit: the term has ended during the commit");
        self.run_outcome_hook().await;
        if let Some(client) = self.client.take() {
            let _ = client.send(abandon::result(&self.coordinator, self.decision_write.take()).await);
        }
    }

    async fn apply_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            tracing::trace!(transaction = %self.id, %effect);
            costly_invariant!(
                self.coordinator.active.lock().contains_key(&self.id),
                "{} is active until its last effect",
                self.id
            );
            match effect {
                Effect::Release(p) => {
                    if let Some(commit_branch) = self.branches.remove(&p) {
                        commit_branch.branch.rollback();
                    }
                }
                Effect::End(p) => self.end_branch(p),
                Effect::Prepare(p) => {
                    self.request_timestamp();
                    self.prepare(p);
                }
                Effect::CommitOnePhase(p) => self.commit_one_phase(p),
                Effect::Enter(participants) => {
                    self.coordinator.request_admission(self.id, participants, self.admission_sender.clone())
                }
                Effect::Log { decision, last_agent } => self.log_decision(&decision, last_agent),
                Effect::QueryLog(_) => self.check_decision_logged(),
                Effect::Commit(p) => {
                    self.coordinator.record_decision_sent(self.id, p, true);
                    self.commit_prepared(p);
                }
                Effect::Abort(p) => {
                    self.coordinator.record_decision_sent(self.id, p, false);
                    self.abort(p);
                }
                Effect::Applied(p) => {
                    self.coordinator.record_applied(self.id, p);
                    self.coordinator.step_snapshots(snapshot::Input::Applied(self.id, p));
                }
                Effect::Withdraw => self.coordinator.withdraw(self.id),
                Effect::Respond(result) => self.reply_to_client(result).await,
                // Another node recovers the transactions of a node that has lost its lease.
                Effect::ResolvedExternally(_)
                    if self.coordinator.term.as_ref().is_some_and(|term| term.check_lease().is_err()) => {}
                Effect::ResolvedExternally(p) => {
                    tracing::error!(
                        transaction = %self.machine.gid(p), participant = %p,
                        "a prepared transaction was resolved outside this coordinator; check the sites for inconsistencies"
                    );
                }
                Effect::Sweep(p) => self.coordinator.recover(recovery::Input::Sweep(p)),
                Effect::DeleteDecision(decision) => {
                    self.coordinator.record_outcome(self.id, true, None, decision.ledger.is_some());
                    self.in_history = true;
                    if self.plan.agent.is_none() {
                        self.coordinator.delete_decision(decision);
                    }
                }
                Effect::Done => self.complete().await,
            }
        }
    }

    /// Starts a request whose result becomes an input to the state machine.
    fn start_request(&mut self, request: impl Future<Output = Input> + Send + 'static) {
        self.in_flight.push(request.boxed());
    }

    fn end_branch(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        self.start_request(async move {
            match branch.commit().await {
                Ok(_) => Input::Ended(p),
                Err(error) if is_inconclusive(&error) => Input::Lost(p),
                Err(error) => Input::Rejected(p, error),
            }
        });
    }

    fn prepare(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        self.coordinator.sites.ownership.require_marker(p);
        let name = prepared_name(self.machine.gid(p));
        let vote = async move {
            let name = match name {
                Ok(name) => name,
                Err(error) => return Vote::No(error),
            };
            delay_point("two-phase commit: before a prepare").await;
            match branch.prepare(&name).await {
                Ok(()) => Vote::Yes,
                // After an unclassified error, the state of the branch is unknown.
                Err(error) if is_inconclusive(&error) || error.kind() == ErrorKind::Internal => {
                    tracing::debug!(%name, %error, "the result of prepare is unknown");
                    Vote::Unknown
                }
                Err(error) => Vote::No(error),
            }
        };
        let vote = vote.boxed().shared();
        self.votes.insert(p, vote.clone());
        self.start_request(vote.map(move |vote| match vote {
            Vote::Yes => Input::Prepared(p),
            Vote::No(error) => Input::Rejected(p, error),
            Vote::Unknown => Input::Lost(p),
        }));
    }

    /// Requests the commit timestamp. The commit proceeds without one if none is available, and does not wait for it if
    /// the previous request failed.
    fn request_timestamp(&mut self) {
        let is_needed = self.timestamp.is_none() && self.timestamp_source.is_none();
        let Some(term) = self.coordinator.term.clone().filter(|_| is_needed) else { return };
        let coordinator = self.coordinator.clone();
        let request = task::spawn_unboxed(async move {
            let result = tokio::time::timeout(TIMESTAMP_TIMEOUT, term.links().timestamp()).await;
            let timestamp = result.ok().and_then(Result::ok);
            coordinator.has_timestamps.store(timestamp.is_some(), Ordering::Relaxed);
            timestamp
        });
        self.timestamp = Some(request.map(|result| result.ok().flatten()).boxed().shared());
    }

    fn commit_one_phase(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        let decision_write = async move { branch.commit().await }.boxed().shared();
        self.decision_write = Some(decision_write.clone());
        self.start_request(decision_write.map(move |outcome| match outcome {
            Ok(_) => Input::Committed(p),
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::Lost(p),
            Err(error) => Input::Rejected(p, error),
        }));
    }

    /// Writes the decision record, atomically with the last agent's branch if there is one.
    fn log_decision(&mut self, decision: &Decision, last_agent: Option<ParticipantId>) {
        let is_prepared = |vote: &Shared<BoxFuture<'static, Vote>>| matches!(vote.peek(), Some(Vote::Yes));
        invariant!(
            self.votes.values().all(is_prepared),
            "all branches of {} are prepared before its decision",
            self.id
        );
        invariant!(self.decision_write.is_none(), "the decision of {} is written only once", self.id);
        let is_listed = |p: &ParticipantId| self.votes.contains_key(p) && decision.prepared.contains(p);
        let mut writers = self.branches.iter().filter(|(_, writer)| writer.access == BranchAccess::Wrote);
        costly_invariant!(
            writers.all(|(p, _)| last_agent == Some(*p) || is_listed(p)),
            "each writer of {} commits with the decision, or is prepared and listed in it",
            self.id
        );
        let branch = last_agent.and_then(|p| self.branch(p));
        let home = self.coordinator.home.clone();
        let mut decision = decision.clone();
        let timestamp_request = self.timestamp.clone();
        let id = self.id;
        let coordinator = self.coordinator.clone();
        let timestamp_source = self.timestamp_source.clone();
        let agent_takes_floor = self.plan.agent_takes_floor;
        let decision_write = async move {
            delay_point("two-phase commit: after the prepares").await;
            let floor = match timestamp_source {
                Some(_) if agent_takes_floor => Some(CommitTime::default()),
                Some(term) => Some(term.now().await.inspect_err(|_| branch.iter().for_each(|agent| agent.rollback()))?),
                None => None,
            };
            decision.timestamp = match timestamp_request {
                Some(timestamp_request) if coordinator.has_timestamps.load(Ordering::Relaxed) => {
                    timestamp_request.await
                }
                Some(timestamp_request) => timestamp_request.now_or_never().flatten(),
                None => floor.filter(|_| !agent_takes_floor).map(|floor| Timestamp(floor.micros)),
            };
            coordinator.record_timestamp(id, decision.timestamp);
            delay_point("two-phase commit: between the timestamp and the decision").await;
            let branch = match branch {
                Some(branch) => branch,
                None => home.begin(BranchOptions::default()).await?,
            };
            if let Some((agents, agent)) = coordinator.agents.as_ref().zip(decision.ledger) {
                let floor = floor.ok_or_else(|| Error::internal("a commit with a last agent has no timestamp"))?;
                let at = agents.vote(&*branch, agent, decision, floor, coordinator.finished_through(id)).await?;
                if agent_takes_floor {
                    coordinator.record_timestamp(id, Some(at));
                }
                return Ok(at);
            }
            log::write(&*branch, &decision)?;
            branch.commit().await.map(|written_at| floor.map_or(written_at, |floor| Timestamp(floor.micros)))
        };
        let decision_write = decision_write.boxed().shared();
        self.decision_write = Some(decision_write.clone());
        self.start_request(decision_write.map(|outcome| match outcome {
            Ok(_) => Input::Logged,
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::LogLost,
            Err(error) => Input::LogRejected(error),
        }));
    }

    /// Reports whether the decision was recorded. The record was submitted to the journal exactly once, so the result
    /// of that write is final. After an indeterminate result the journal rejects all writes, and the outcome is
    /// determined when the node restarts.
    fn check_decision_logged(&mut self) {
        // A write in progress reports its own result.
        let Some(decision_write) = self.decision_write.clone().filter(|write| write.peek().is_some()) else { return };
        self.start_request(decision_write.map(|outcome| match outcome {
            Ok(_) => Input::LogQueried(true),
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::LogLost,
            Err(_) => Input::LogQueried(false),
        }));
    }

    fn commit_prepared(&mut self, p: ParticipantId) {
        invariant!(self.commit_timestamp().is_some(), "the branches of {} follow its decision", self.id);
        let Some(commit_branch) = self.branches.get(&p) else { return };
        // The site's connection options may have changed since the transaction began.
        let open_site = self.coordinator.site(p);
        let is_closed = open_site.is_none();
        let site = open_site.unwrap_or_else(|| commit_branch.site.clone());
        let name = prepared_name(self.machine.gid(p));
        let at = self.timestamp_source.as_ref().and(self.commit_timestamp()).map(decisions::commit_time);
        // Use a separate task so that the decision is applied even while the driver waits for something else.
        let task = task::spawn_unboxed(async move {
            delay_point("two-phase commit: between the decision and a participant's commit").await;
            let result = match name {
                Ok(name) => finish_branch(&*site, &name, true, at).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(FinishOutcome::Resolved) => Input::Committed(p),
                Ok(FinishOutcome::Missing) => Input::Missing(p),
                // A dropped site has no replicas, so nothing depends on its branch.
                Err(error) if is_closed => {
                    tracing::warn!(participant = %p, %error, "a commit omits a participant whose site was dropped");
                    Input::Committed(p)
                }
                Err(error) => {
                    tracing::debug!(participant = %p, %error, "could not commit prepared branch");
                    Input::Lost(p)
                }
            }
        });
        self.start_request(task.map(move |result| result.unwrap_or(Input::Lost(p))));
    }

    fn abort(&mut self, p: ParticipantId) {
        invariant!(self.commit_timestamp().is_none(), "{} is rolled back only without a decision", self.id);
        let Some(commit_branch) = self.branches.get(&p) else {
            return self.start_request(std::future::ready(Input::Aborted(p)));
        };
        let Some(vote) = self.votes.get(&p).cloned() else {
            commit_branch.branch.rollback();
            self.start_request(std::future::ready(Input::Aborted(p)));
            return;
        };
        let site = commit_branch.site.clone();
        let branch = commit_branch.branch.clone();
        let name = prepared_name(self.machine.gid(p));
        self.start_request(async move {
            if let Vote::No(_) = vote.await {
                branch.rollback();
                return Input::Aborted(p);
            }
            let Ok(name) = name else { return Input::Lost(p) };
            delay_point("two-phase commit: before the rollback of a prepared branch").await;
            match site.finish(&name, false).await {
                Ok(FinishOutcome::Resolved) => Input::Aborted(p),
                Ok(FinishOutcome::Missing) => Input::Missing(p),
                Err(_) => Input::Lost(p),
            }
        });
    }

    fn branch(&self, p: ParticipantId) -> Option<Arc<dyn Branch>> {
        self.branches.get(&p).map(|commit_branch| commit_branch.branch.clone())
    }

    /// Returns the commit timestamp if the transaction has committed.
    fn commit_timestamp(&self) -> Option<Timestamp> {
        self.decision_write.as_ref()?.peek()?.as_ref().ok().copied()
    }

    async fn reply_to_client(&mut self, result: Result<Committed>) {
        let result = match result {
            Ok(committed) => {
                let mut is_visible = true;
                if !committed.pending.is_empty() {
                    tracing::warn!(
                        transaction = %self.id, pending = ?committed.pending,
                        "transaction committed, but some participants have not applied it yet"
                    );
                    self.coordinator.step_snapshots(snapshot::Input::Overdue(self.id));
                    if let Some(term) = &self.coordinator.term {
                        // Notify all nodes before the client, so that the client's next read sees the commit on any
                        // node.
                        term.broadcast(&NodeRequest::UnappliedCommits(committed.pending)).await;
                        is_visible = !term.has_ended();
                    }
                }
                if is_visible {
                    Ok(self.commit_timestamp().unwrap_or(Timestamp(0)))
                } else {
                    Err(unknown_outcome_error())
                }
            }
            Err(error) => {
                self.rollback_reason = Some(format!("{}: {}", error.kind().sqlstate(), error.message()));
                Err(error)
            }
        };
        if !result.as_ref().is_err_and(|error| error.outcome() == Outcome::Indeterminate) {
            audit::report(|audit| audit.record_outcome(self.id, result.is_ok()));
        }
        let is_undecided =
            result.as_ref().is_err_and(|e| e.outcome() == Outcome::Indeterminate) && self.commit_timestamp().is_none();
        if !is_undecided {
            self.run_outcome_hook().await;
        }
        if let Some(client) = self.client.take() {
            // The client may have disconnected.
            let _ = client.send(result);
        }
    }

    /// Runs the outcome hook, unless it has already run.
    async fn run_outcome_hook(&mut self) {
        if let Some(outcome_hook) = self.outcome_hook.take() {
            outcome_hook.on_outcome(self.commit_timestamp().is_some()).await;
        }
    }

    async fn complete(&mut self) {
        self.run_outcome_hook().await;
        if !self.in_history {
            let committed = self.commit_timestamp().is_some();
            let reason = self.rollback_reason.take();
            self.coordinator.record_outcome(self.id, committed, reason, self.plan.agent.is_some());
        }
        self.coordinator.active.lock().remove(&self.id);
        self.finished = true;
    }
}

/// Returns true if the error leaves the effect of the request unknown.
fn is_inconclusive(error: &Error) -> bool {
    error.outcome() == Outcome::Indeterminate || error.kind() == ErrorKind::SiteUnavailable
}
