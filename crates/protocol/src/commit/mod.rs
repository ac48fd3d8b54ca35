//! The coordinator of one transaction: a state machine for two-phase commit with presumed abort.
//!
//! ```text
//!            all voted              admitted           recorded                all applied
//!  Voting ───────────────► Entering ────────► Logging ─────────► Applying ───────────────────► Done
//!    │  no, lost, timeout     │                  │ lost                                          ▲
//!    ├────────────────────────┘                  ▼        recorded: Applying                     │
//!    │                                       Querying ───► not recorded: Aborting                │
//!    ▼                                                                                           │
//!  Aborting ─────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! * *No writer*: the branches just end.
//! * *One writer*: its one-phase commit is the commit of the transaction.
//! * *Several writers*: all prepare in parallel. When all have voted yes, the decision is recorded durably, and only
//!   then are the prepared branches committed. Commit requests are retried until every participant has acknowledged.
//!   The record is then deleted. Aborts are not recorded.
//! * *Last agent*: one participant that can record decisions does not prepare. After the others have prepared, it
//!   commits and stores the record in the same durable write, so its commit is the decision.
//! * Read-only branches are released immediately. If their engine validates reads, they vote by ending.
//!
//! Invariants:
//! - After [`Effect::Log`] is emitted, the transaction aborts only if it is certain that the record does not exist and
//!   never will. Checked in `abort`. Test: `commit_decision.txt`.
//! - No prepared branch is committed before [`Input::Logged`]. Checked in `commit_prepared_branches`.
//!   Test: `exploration::survives_all_faults`.
//! - The client's response agrees with the decision. Checked in `respond`.
//!
//! The second phase starts with [`Effect::Enter`], which [`crate::snapshot`] must admit. This lets a read across
//! several sites delay commits while it opens its snapshots. With a last agent, admission precedes the record, because
//! the record makes the agent's writes visible. Otherwise it follows the record, to keep the commit window short.
//!
//! The client gets its response when the outcome is the same at all sites, or when `timeout` has elapsed since the
//! start. In the latter case, the response is the decision if it is known, and SQLSTATE 40003 otherwise.

mod plan;
mod text;

pub use plan::{BranchAccess, CannotPrepare, DecisionStorage, Participant};
pub use text::outcome_unknown;

use crate::attempt::Attempt;
use crate::decision::Decision;
use crate::gid::{Gid, TransactionId};
use crate::names::ParticipantNames;
use crate::time::{Backoff, Time};
use atoll_model::{Error, ErrorKind, ParticipantId, Result, invariant, probes};
use plan::Plan;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use text::list;

/// Timeouts and other settings of a commit.
#[derive(Clone, Debug)]
pub struct Options {
    /// The timeout for collecting the votes and for responding to the client, both measured from the start of the
    /// commit. It also applies to each single request.
    pub timeout: Duration,
    /// Backoff between retries.
    pub retry: Backoff,
    /// Participant names for error messages.
    pub names: ParticipantNames,
}

impl Default for Options {
    fn default() -> Self {
        Options { timeout: Duration::from_secs(30), retry: Backoff::default(), names: ParticipantNames::default() }
    }
}

/// An event for the coordinator. An input that does not apply to the current state, such as a duplicate response, is
/// ignored.
#[derive(Clone, Debug)]
pub enum Input {
    /// A read-only branch whose engine validates reads ended successfully.
    Ended(ParticipantId),
    /// The branch is prepared: it is durable and guaranteed to be able to commit.
    Prepared(ParticipantId),
    /// The branch could not end, prepare or commit in one phase, and is certainly rolled back.
    Rejected(ParticipantId, Error),
    /// The last request will get no response, so its outcome is unknown.
    Lost(ParticipantId),
    /// The branch is durably committed and visible to every later snapshot.
    Committed(ParticipantId),
    /// The branch is rolled back.
    Aborted(ParticipantId),
    /// There is no prepared branch of this name.
    Missing(ParticipantId),
    /// The second phase may begin.
    Admitted,
    /// The decision is recorded durably; with a last agent, its branch is committed as well.
    Logged,
    /// The decision is not recorded and never will be. The last agent's branch, if any, is rolled back.
    LogRejected(Error),
    /// It is unknown whether the decision is recorded.
    LogLost,
    /// The response to [`Effect::QueryLog`]: true if the decision is recorded.
    LogQueried(bool),
    /// The client requests an abort. Ignored once the decision may have been recorded.
    Cancel,
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Release the read-only branch. No response is expected.
    Release(ParticipantId),
    /// End the read-only branch. Responses: `Ended`, `Rejected` or `Lost`.
    End(ParticipantId),
    /// Prepare the branch under the name [`Commit::gid`]. Responses: `Prepared`, `Rejected` or `Lost`.
    Prepare(ParticipantId),
    /// Commit the branch without preparing it. Responses: `Committed`, `Rejected` or `Lost`. After a timeout, the
    /// branch's connection must not be reused.
    CommitOnePhase(ParticipantId),
    /// Request permission to start the second phase at these participants. Response: [`Input::Admitted`].
    Enter(Vec<ParticipantId>),
    /// Record the decision durably, atomically with the commit of the last agent if there is one. Responses:
    /// [`Input::Logged`], `LogRejected` or `LogLost`.
    Log {
        /// The decision record.
        decision: Decision,
        /// The participant whose branch commits in the same durable write.
        last_agent: Option<ParticipantId>,
    },
    /// Check whether the decision is recorded. Responses: `LogQueried`, or `LogLost` if the check fails.
    ///
    /// The result must be final: after a negative result, a write that is still in flight must never succeed. The
    /// node's own log orders the query after the write. A ledger (a table of decisions at a participant) is queried by
    /// writing the record's key, which waits for the write in flight or makes it fail.
    QueryLog(Decision),
    /// Commit the prepared branch. Responses: `Committed`, `Missing` or `Lost`.
    Commit(ParticipantId),
    /// Roll back the branch, whether or not it is prepared. Responses: `Aborted`, `Missing` or `Lost`.
    Abort(ParticipantId),
    /// Report that the transaction is now visible to every new snapshot at this participant.
    Applied(ParticipantId),
    /// Withdraw the `Enter` request, because the second phase will not run.
    Withdraw,
    /// Send the result to the client.
    Respond(Result<Committed>),
    /// Warn the operator that the prepared branch was resolved externally, with an unknown outcome.
    ResolvedExternally(ParticipantId),
    /// Schedule a recovery scan, because a prepared branch may remain at this participant or appear there late.
    Sweep(ParticipantId),
    /// Delete the decision record. The deletion need not be durable.
    DeleteDecision(Decision),
    /// Remove the transaction from the driver's set of active transactions. This is the last effect.
    Done,
}

/// A committed transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Committed {
    /// Participants that have not applied the commit yet. The decision is durable, and they commit as soon as they are
    /// reachable.
    pub pending: Vec<ParticipantId>,
}

/// The coordinator of one transaction.
#[derive(Debug)]
pub struct Commit {
    id: TransactionId,
    options: Options,
    plan: Plan,
    branches: BTreeMap<ParticipantId, Branch>,
    phase: Phase,
    deadline: Time,
    responded: bool,
    resolved_externally: bool,
}

#[derive(Debug)]
enum Phase {
    Voting,
    Entering { logged: bool },
    Logging,
    Querying(Attempt),
    Applying,
    Aborting { cause: Error, abort_deadline: Time },
    SingleWriter,
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Branch {
    /// The branch of the only writer or of the last agent. Its commit decides the transaction.
    Deciding,
    /// An end request is in flight.
    Ending,
    /// A prepare request is in flight.
    Preparing,
    Prepared,
    Committing(Attempt),
    /// A rollback request is in flight. If the branch has not voted, its prepare may still succeed later.
    Aborting {
        voted: bool,
    },
    Finished,
}

impl Commit {
    /// Starts the commit. The transaction must be in the driver's set of active transactions from before this call
    /// until [`Effect::Done`].
    ///
    /// # Errors
    /// Fails if several participants wrote, and one of them can neither prepare nor be the last agent. No effects are
    /// produced, and the caller must roll back.
    pub fn begin(
        now: Time,
        id: TransactionId,
        participants: &[Participant],
        options: Options,
    ) -> Result<(Commit, Vec<Effect>), CannotPrepare> {
        let plan = Plan::of(participants)?;
        let deadline = now + options.timeout;
        let mut commit = Commit {
            id,
            options,
            plan,
            branches: BTreeMap::new(),
            phase: Phase::Voting,
            deadline,
            responded: false,
            resolved_externally: false,
        };
        let mut out = vec![];
        for participant in participants {
            let p = participant.id;
            let branch = match participant.access {
                BranchAccess::Read => {
                    out.push(Effect::Release(p));
                    continue;
                }
                BranchAccess::ValidatedRead => {
                    out.push(Effect::End(p));
                    Branch::Ending
                }
                BranchAccess::Wrote if commit.decider() == Some(p) => Branch::Deciding,
                BranchAccess::Wrote => {
                    out.push(Effect::Prepare(p));
                    Branch::Preparing
                }
            };
            commit.branches.insert(p, branch);
        }
        commit.decide_if_all_voted(&mut out);
        Ok((commit, out))
    }

    /// Returns the name under which a participant's branch is prepared.
    pub fn gid(&self, participant: ParticipantId) -> Gid {
        self.id.branch(participant, self.ledger())
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        match input {
            Input::Ended(p) => self.on_vote(p, Branch::Ending, Branch::Finished, &mut out),
            Input::Prepared(p) => self.on_vote(p, Branch::Preparing, Branch::Prepared, &mut out),
            Input::Rejected(p, error) => self.on_rejected(now, p, error, &mut out),
            Input::Lost(p) => self.on_lost(now, p, &mut out),
            Input::Committed(p) => self.on_committed(p, &mut out),
            Input::Aborted(p) => self.on_aborted(p, false, &mut out),
            Input::Missing(p) => self.on_missing(p, &mut out),
            Input::Admitted => self.on_admitted(now, &mut out),
            Input::Logged => self.on_logged(now, &mut out),
            Input::LogRejected(error) => self.on_log_rejected(now, error, &mut out),
            Input::LogLost => self.on_log_lost(now, &mut out),
            Input::LogQueried(is_recorded) => match (&self.phase, is_recorded) {
                (Phase::Querying(_), true) => self.on_logged(now, &mut out),
                (Phase::Querying(_), false) => self.abort(now, text::not_recorded(), &mut out),
                _ => {}
            },
            Input::Cancel => {
                if matches!(self.phase, Phase::Voting | Phase::Entering { logged: false }) {
                    self.abort(now, Error::new(ErrorKind::QueryCanceled, "commit was canceled"), &mut out);
                }
            }
            Input::Tick => self.tick(now, &mut out),
        }
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let response = (!self.responded).then_some(self.deadline);
        let attempt = match &self.phase {
            Phase::Done => return None,
            Phase::Voting | Phase::Entering { .. } | Phase::Logging | Phase::SingleWriter => None,
            Phase::Querying(attempt) => Some(attempt.wake_at()),
            Phase::Aborting { abort_deadline, .. } => Some(*abort_deadline),
            Phase::Applying => self.branches.values().filter_map(Branch::wake_at).min(),
        };
        response.into_iter().chain(attempt).min()
    }

    fn decider(&self) -> Option<ParticipantId> {
        match self.plan {
            Plan::OnePhase(p) | Plan::LastAgent(p, _) => Some(p),
            Plan::ReadOnly | Plan::TwoPhase => None,
        }
    }

    fn ledger(&self) -> Option<ParticipantId> {
        match self.plan {
            Plan::LastAgent(p, DecisionStorage::Ledger) => Some(p),
            _ => None,
        }
    }

    fn is_logged(&self) -> bool {
        matches!(self.phase, Phase::Entering { logged: true } | Phase::Applying)
    }

    fn decision(&self) -> Decision {
        let prepared = self.branches.keys().copied().filter(|p| self.decider() != Some(*p));
        Decision { transaction: self.id, prepared: prepared.collect(), ledger: self.ledger(), timestamp: None }
    }

    fn on_vote(&mut self, p: ParticipantId, expected: Branch, next: Branch, out: &mut Vec<Effect>) {
        if let (Phase::Voting, Some(branch)) = (&self.phase, self.branches.get_mut(&p))
            && *branch == expected
        {
            *branch = next;
            self.decide_if_all_voted(out);
        }
    }

    fn decide_if_all_voted(&mut self, out: &mut Vec<Effect>) {
        if self.branches.values().any(|b| matches!(b, Branch::Ending | Branch::Preparing)) {
            return;
        }
        // Branches that have ended take no further part in the commit.
        self.branches.retain(|_, branch| *branch != Branch::Finished);
        match self.plan {
            Plan::ReadOnly => self.finish(Ok(Committed::default()), out),
            Plan::OnePhase(p) => {
                self.phase = Phase::SingleWriter;
                out.push(Effect::CommitOnePhase(p));
            }
            Plan::LastAgent(..) => self.request_admission(false, out),
            Plan::TwoPhase => self.log_decision(out),
        }
    }

    fn request_admission(&mut self, logged: bool, out: &mut Vec<Effect>) {
        self.phase = Phase::Entering { logged };
        out.push(Effect::Enter(self.branches.keys().copied().collect()));
    }

    fn on_admitted(&mut self, now: Time, out: &mut Vec<Effect>) {
        match self.phase {
            Phase::Entering { logged: false } => self.log_decision(out),
            Phase::Entering { logged: true } => self.commit_prepared_branches(now, out),
            _ => {}
        }
    }

    fn log_decision(&mut self, out: &mut Vec<Effect>) {
        let has_voted = |branch: &Branch| matches!(branch, Branch::Prepared | Branch::Deciding);
        invariant!(self.branches.values().all(has_voted), "a decision is logged only after all votes: {self:?}");
        self.phase = Phase::Logging;
        out.push(Effect::Log { decision: self.decision(), last_agent: self.decider() });
    }

    fn on_logged(&mut self, now: Time, out: &mut Vec<Effect>) {
        if !matches!(self.phase, Phase::Logging | Phase::Querying(_)) {
            return;
        }
        match self.decider() {
            Some(decider) => {
                self.branches.insert(decider, Branch::Finished);
                out.push(Effect::Applied(decider));
                self.commit_prepared_branches(now, out);
            }
            None => self.request_admission(true, out),
        }
    }

    fn on_log_rejected(&mut self, now: Time, error: Error, out: &mut Vec<Effect>) {
        if matches!(self.phase, Phase::Logging | Phase::Querying(_)) {
            probes::rare("two-phase commit: the write of the decision has failed");
            if let Some(decider) = self.decider() {
                self.branches.insert(decider, Branch::Finished);
            }
            self.abort(now, error, out);
        }
    }

    fn on_log_lost(&mut self, now: Time, out: &mut Vec<Effect>) {
        match &mut self.phase {
            Phase::Logging => {
                probes::rare("two-phase commit: the result of writing the decision is unknown");
                self.phase = Phase::Querying(Attempt::sent(now, self.options.timeout));
                out.push(Effect::QueryLog(self.decision()));
            }
            Phase::Querying(attempt) => attempt.record_failure(now, self.options.retry),
            _ => {}
        }
    }

    fn commit_prepared_branches(&mut self, now: Time, out: &mut Vec<Effect>) {
        let is_logged = match self.decider() {
            Some(last_agent) => self.branches.get(&last_agent) == Some(&Branch::Finished),
            None => matches!(self.phase, Phase::Entering { logged: true }),
        };
        invariant!(is_logged, "branches commit only after the decision is logged: {self:?}");
        self.phase = Phase::Applying;
        for (p, branch) in &mut self.branches {
            if *branch == Branch::Prepared {
                *branch = Branch::Committing(Attempt::sent(now, self.options.timeout));
                out.push(Effect::Commit(*p));
            }
        }
    }

    fn on_committed(&mut self, p: ParticipantId, out: &mut Vec<Effect>) {
        match self.phase {
            Phase::SingleWriter if self.decider() == Some(p) => self.finish(Ok(Committed::default()), out),
            Phase::Applying => self.on_applied(p, out),
            _ => {}
        }
    }

    fn on_missing(&mut self, p: ParticipantId, out: &mut Vec<Effect>) {
        match (&self.phase, self.branches.get(&p)) {
            (Phase::Applying, Some(Branch::Committing(attempt))) => {
                // If an earlier attempt got no response, assume that it committed the branch.
                if attempt.is_first() {
                    self.resolved_externally = true;
                    out.push(Effect::ResolvedExternally(p));
                }
                self.on_applied(p, out);
            }
            (Phase::Aborting { .. }, _) => self.on_aborted(p, true, out),
            _ => {}
        }
    }

    fn on_applied(&mut self, p: ParticipantId, out: &mut Vec<Effect>) {
        let Some(branch @ Branch::Committing(_)) = self.branches.get_mut(&p) else { return };
        *branch = Branch::Finished;
        out.push(Effect::Applied(p));
        if self.branches.values().all(|b| *b == Branch::Finished) {
            out.push(Effect::DeleteDecision(self.decision()));
            let response =
                if self.resolved_externally { Err(text::resolved_externally()) } else { Ok(Committed::default()) };
            self.finish(response, out);
        }
    }

    fn on_rejected(&mut self, now: Time, p: ParticipantId, error: Error, out: &mut Vec<Effect>) {
        match (&self.phase, self.branches.get_mut(&p)) {
            (Phase::Voting, Some(branch @ (Branch::Ending | Branch::Preparing))) => {
                *branch = Branch::Finished;
                self.abort(now, error, out);
            }
            (Phase::SingleWriter, Some(Branch::Deciding)) => self.finish(Err(error), out),
            (Phase::Aborting { .. }, _) => self.on_aborted(p, false, out),
            _ => {}
        }
    }

    fn on_lost(&mut self, now: Time, p: ParticipantId, out: &mut Vec<Effect>) {
        match (&self.phase, self.branches.get_mut(&p)) {
            (Phase::Voting, Some(Branch::Ending | Branch::Preparing)) => {
                probes::rare("two-phase commit: a vote is lost");
                self.abort(now, text::participant_lost(&self.options.names.of(p)), out)
            }
            (Phase::SingleWriter, Some(Branch::Deciding)) => self.finish(Err(outcome_unknown()), out),
            (Phase::Applying, Some(Branch::Committing(attempt))) => {
                probes::rare("two-phase commit: a participant has not acknowledged the decision");
                attempt.record_failure(now, self.options.retry);
            }
            (Phase::Aborting { .. }, Some(branch @ Branch::Aborting { .. })) => {
                probes::rare("two-phase commit: a rollback is left to recovery");
                *branch = Branch::Finished;
                out.push(Effect::Sweep(p));
                self.finish_abort(out);
            }
            _ => {}
        }
    }

    fn abort(&mut self, now: Time, cause: Error, out: &mut Vec<Effect>) {
        invariant!(!self.is_logged(), "a transaction with a logged decision never aborts: {self:?}");
        if let (Plan::LastAgent(..), Phase::Entering { .. } | Phase::Logging | Phase::Querying(_)) =
            (self.plan, &self.phase)
        {
            out.push(Effect::Withdraw);
        }
        for (p, branch) in &mut self.branches {
            if *branch != Branch::Finished {
                *branch = Branch::Aborting { voted: *branch != Branch::Preparing };
                out.push(Effect::Abort(*p));
            }
        }
        if now >= self.deadline {
            self.respond(Err(cause.clone()), out);
        }
        self.phase = Phase::Aborting { cause, abort_deadline: now + self.options.timeout };
        self.finish_abort(out);
    }

    /// Handles a branch that was rolled back, or not found prepared if `missing` is true. In the latter case, a delayed
    /// prepare could still succeed.
    fn on_aborted(&mut self, p: ParticipantId, missing: bool, out: &mut Vec<Effect>) {
        if let (Phase::Aborting { .. }, Some(branch)) = (&self.phase, self.branches.get_mut(&p))
            && let Branch::Aborting { voted } = *branch
        {
            *branch = Branch::Finished;
            if missing && !voted {
                out.push(Effect::Sweep(p));
            }
            self.finish_abort(out);
        }
    }

    fn finish_abort(&mut self, out: &mut Vec<Effect>) {
        if let Phase::Aborting { cause, .. } = &self.phase
            && self.branches.values().all(|b| *b == Branch::Finished)
        {
            let cause = cause.clone();
            self.finish(Err(cause), out);
        }
    }

    fn finish(&mut self, response: Result<Committed>, out: &mut Vec<Effect>) {
        let has_ended = |branch: &Branch| matches!(branch, Branch::Finished | Branch::Deciding);
        invariant!(self.branches.values().all(has_ended), "a commit outlives its prepared branches: {self:?}");
        self.respond(response, out);
        self.phase = Phase::Done;
        out.push(Effect::Done);
    }

    fn respond(&mut self, response: Result<Committed>, out: &mut Vec<Effect>) {
        let needs_no_log = matches!(self.plan, Plan::ReadOnly | Plan::OnePhase(_));
        let agrees = response.is_ok() == self.is_logged() || self.resolved_externally;
        invariant!(needs_no_log || agrees, "the response {response:?} agrees with the decision: {self:?}");
        if !self.responded {
            self.responded = true;
            out.push(Effect::Respond(response));
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Options { timeout, retry, .. } = self.options;
        let timed_out = now >= self.deadline;
        match &mut self.phase {
            Phase::Voting if timed_out => self.abort(now, self.vote_timeout_error(), out),
            Phase::Entering { logged: false } if timed_out => self.abort(now, text::admission_timeout(timeout), out),
            Phase::Entering { logged: true } if timed_out => self.respond_with_pending(out),
            Phase::Logging if timed_out => {
                self.respond(Err(outcome_unknown()), out);
                self.on_log_lost(now, out);
            }
            Phase::SingleWriter if timed_out => self.finish(Err(outcome_unknown()), out),
            Phase::Querying(attempt) => {
                if attempt.poll(now, timeout, retry) {
                    out.push(Effect::QueryLog(self.decision()));
                }
                if timed_out {
                    self.respond(Err(outcome_unknown()), out);
                }
            }
            Phase::Applying => {
                for (p, branch) in &mut self.branches {
                    if let Branch::Committing(attempt) = branch
                        && attempt.poll(now, timeout, retry)
                    {
                        out.push(Effect::Commit(*p));
                    }
                }
                if timed_out {
                    self.respond_with_pending(out);
                }
            }
            Phase::Aborting { cause, abort_deadline } => {
                let cause = cause.clone();
                let abort_timed_out = now >= *abort_deadline;
                if timed_out {
                    self.respond(Err(cause), out);
                }
                if abort_timed_out {
                    self.give_up_aborting(out);
                }
            }
            Phase::Voting | Phase::Entering { .. } | Phase::Logging | Phase::SingleWriter | Phase::Done => {}
        }
    }

    fn respond_with_pending(&mut self, out: &mut Vec<Effect>) {
        let pending = self.branches.iter().filter(|(_, b)| **b != Branch::Finished).map(|(p, _)| *p).collect();
        self.respond(Ok(Committed { pending }), out);
    }

    /// Leaves the remaining branches to recovery, which aborts them because there is no decision record.
    fn give_up_aborting(&mut self, out: &mut Vec<Effect>) {
        for (p, branch) in &mut self.branches {
            if *branch != Branch::Finished {
                *branch = Branch::Finished;
                out.push(Effect::Sweep(*p));
            }
        }
        self.finish_abort(out);
    }

    fn vote_timeout_error(&self) -> Error {
        let unresponsive = self.branches.iter().filter(|(_, b)| matches!(b, Branch::Ending | Branch::Preparing));
        text::vote_timeout(unresponsive.map(|(p, _)| self.options.names.of(*p)), self.options.timeout)
    }
}

impl Branch {
    fn wake_at(&self) -> Option<Time> {
        match self {
            Branch::Committing(attempt) => Some(attempt.wake_at()),
            _ => None,
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Release(p) => write!(f, "release {p}"),
            Effect::End(p) => write!(f, "end {p}"),
            Effect::Prepare(p) => write!(f, "prepare {p}"),
            Effect::CommitOnePhase(p) => write!(f, "commit {p} in one phase"),
            Effect::Enter(participants) => write!(f, "enter at {}", list(participants)),
            Effect::Log { decision, last_agent } => {
                write!(f, "log commit of {}", list(&decision.prepared))?;
                last_agent.map_or(Ok(()), |p| write!(f, " with the branch at {p}"))?;
                decision.ledger.map_or(Ok(()), |p| write!(f, ", in the ledger of {p}"))
            }
            Effect::QueryLog(_) => write!(f, "query log"),
            Effect::Commit(p) => write!(f, "commit {p}"),
            Effect::Abort(p) => write!(f, "abort {p}"),
            Effect::Applied(p) => write!(f, "applied {p}"),
            Effect::Withdraw => write!(f, "withdraw"),
            Effect::Respond(Ok(committed)) if committed.pending.is_empty() => write!(f, "respond committed"),
            Effect::Respond(Ok(committed)) => write!(f, "respond committed, pending at {}", list(&committed.pending)),
            Effect::Respond(Err(error)) => write!(f, "respond {} {error}", error.kind().sqlstate()),
            Effect::ResolvedExternally(p) => write!(f, "resolved externally {p}"),
            Effect::Sweep(p) => write!(f, "sweep {p}"),
            Effect::DeleteDecision(_) => write!(f, "delete decision"),
            Effect::Done => write!(f, "done"),
        }
    }
}
