//! Driver of [`atoll_protocol::commit`]: runs one distributed commit in its own task.
//!
//! The session that requested the commit may disconnect at any time. The task continues until every participant has
//! applied the decision, and holds the transaction's locks while the outcome is unknown. Requests run concurrently
//! within the task, one per participant.
//!
//! Invariants: an inconclusive response from a site is reported to the state machine as lost. A branch is not rolled
//! back while its `prepare` is in flight, because there would be nothing to roll back yet.

use super::recover::name;
use super::{Coordinator, TransactionOptions, log};
use crate::term::Question;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Outcome, ParticipantId, Result, Timestamp};
use atoll_ports::site::{Branch, BranchOptions, Finished, Site};
use atoll_protocol::commit::{Commit, Committed, Effect, Input, Options, Participant, Records, Work};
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

/// A branch of the committing transaction.
pub(crate) struct Part {
    pub(crate) site: Arc<dyn Site>,
    pub(crate) branch: Arc<dyn Branch>,
    pub(crate) work: Work,
}

/// Node-local work that depends on the outcome. Called once, after the outcome is known and before the client is
/// notified.
#[dyn_async]
pub(crate) trait Ending: Send {
    /// Handles the commit or rollback of the transaction.
    async fn end(self: Box<Self>, committed: bool);
}

/// Commits a transaction that spans several participants.
///
/// # Errors
/// See [`atoll_ports::cluster::Transaction::commit`].
pub(crate) async fn commit(
    coordinator: &Arc<Coordinator>,
    number: u64,
    parts: BTreeMap<ParticipantId, Part>,
    ending: Box<dyn Ending>,
) -> Result<Timestamp> {
    let participants: Vec<Participant> = parts
        .iter()
        .map(|(id, part)| {
            let home = coordinator.is_home(*id);
            let records = if home { Records::Log } else { Records::Nowhere };
            Participant { id: *id, work: part.work, prepares: !home, records }
        })
        .collect();
    let id = coordinator.activate(number, parts.keys().copied().collect());
    let TransactionOptions { timeout, retry, .. } = coordinator.options;
    let options = Options { timeout, retry, names: coordinator.names.clone() };
    let (machine, effects) = match Commit::begin(coordinator.now(), id, &participants, options) {
        Ok(begun) => begun,
        Err(refused) => {
            coordinator.active.lock().remove(&id);
            parts.values().for_each(|part| part.branch.rollback());
            ending.end(false).await;
            return Err(Error::unsupported(refused.to_string()));
        }
    };
    let (client, answer) = oneshot::channel();
    let (admit, admitted) = mpsc::unbounded_channel();
    let drive = Drive {
        coordinator: coordinator.clone(),
        id,
        machine,
        parts,
        votes: BTreeMap::new(),
        stamp: None,
        decided: None,
        under_way: FuturesUnordered::new(),
        admit,
        admitted,
        client: Some(client),
        ending: Some(ending),
        failure: None,
        forgets: false,
        over: false,
    };
    tokio::spawn(drive.run(effects));
    // The channel closes without a result only if the task panicked.
    answer.await.unwrap_or_else(|_| {
        Err(Error::new(ErrorKind::StatementCompletionUnknown, "the commit was interrupted and its outcome is unknown")
            .hint("Check whether the transaction took effect before retrying it.")
            .indeterminate())
    })
}

/// Maximum time that a commit waits for its timestamp.
const STAMP: Duration = Duration::from_secs(1);

/// Maximum wait for an in-flight decision log write after the term has ended.
const FATE: Duration = Duration::from_secs(5);

/// Time after which every node has detected that a term has ended or that this node has left it. Covers one lease plus
/// the time that external databases need to fence the node.
const SETTLES: Duration = Duration::from_millis(2500);

/// The result of a prepare request.
#[derive(Clone, Debug)]
enum Vote {
    Yes,
    No(Error),
    Unknown,
}

struct Drive {
    coordinator: Arc<Coordinator>,
    id: TransactionId,
    machine: Commit,
    parts: BTreeMap<ParticipantId, Part>,
    /// Prepare requests, in flight or finished.
    votes: BTreeMap<ParticipantId, Shared<BoxFuture<'static, Vote>>>,
    /// The cluster-wide commit timestamp. It is requested during the prepare phase, so that all locks are already held
    /// and the request adds no latency.
    stamp: Option<Shared<BoxFuture<'static, Option<Timestamp>>>>,
    /// The write that records the decision. Resolves to the time of that write.
    decided: Option<Shared<BoxFuture<'static, Result<Timestamp>>>>,
    under_way: FuturesUnordered<BoxFuture<'static, Input>>,
    admit: UnboundedSender<()>,
    admitted: UnboundedReceiver<()>,
    client: Option<oneshot::Sender<Result<Timestamp>>>,
    ending: Option<Box<dyn Ending>>,
    /// The reason for the rollback.
    failure: Option<String>,
    /// True if the outcome was already added to the history when the decision was queued for deletion.
    forgets: bool,
    over: bool,
}

impl Drive {
    async fn run(mut self, effects: Vec<Effect>) {
        self.carry_out(effects).await;
        while !self.over {
            let input = tokio::select! {
                Some(input) = self.under_way.next(), if !self.under_way.is_empty() => input,
                Some(()) = self.admitted.recv() => Input::Admitted,
                () = self.coordinator.until(self.machine.wake_at()) => Input::Tick,
                () = self.coordinator.is_abandoned() => return self.give_up().await,
            };
            if let Input::Lost(p) = input {
                self.spare(p).await;
            }
            let effects = self.machine.step(self.coordinator.now(), input);
            self.carry_out(effects).await;
        }
    }

    /// Acknowledges a decided commit early if participant `p` is down. The participant applies the commit when it
    /// recovers, and neither the client nor the transaction's locks wait for that.
    async fn spare(&mut self, p: ParticipantId) {
        let is_down = self.parts.get(&p).is_some_and(|part| part.site.is_down());
        if is_down && self.client.is_some() && self.committed().is_some() {
            let pending = self.coordinator.pending(self.id);
            self.answer(Ok(Committed { pending })).await;
        }
    }

    /// Abandons the commit after a coordinator change. The new coordinator resolves the prepared branches from the
    /// decision log.
    async fn give_up(mut self) {
        self.end_here().await;
        if let Some(client) = self.client.take() {
            let fate = fate(self.decided.take()).await;
            if fate.is_ok() {
                // Until their leases expire, other nodes may be unaware of the unapplied commit, and their reads would
                // miss it.
                tokio::select! {
                    () = self.coordinator.is_outlived() => {}
                    () = tokio::time::sleep(SETTLES) => {}
                }
            }
            let _ = client.send(fate);
        }
    }

    async fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            tracing::trace!(transaction = %self.id, %effect);
            match effect {
                Effect::Release(p) => {
                    if let Some(part) = self.parts.remove(&p) {
                        part.branch.rollback();
                    }
                }
                Effect::End(p) => self.end(p),
                Effect::Prepare(p) => {
                    self.draw();
                    self.prepare(p);
                }
                Effect::CommitOnePhase(p) => self.commit_one_phase(p),
                Effect::Enter(participants) => self.coordinator.enter(self.id, participants, self.admit.clone()),
                Effect::Log { decision, with } => self.log(&decision, with),
                Effect::AskLog(_) => self.ask_log(),
                Effect::Commit(p) => {
                    self.coordinator.decided(self.id, p, true);
                    self.finish(p, true);
                }
                Effect::Abort(p) => {
                    self.coordinator.decided(self.id, p, false);
                    self.abort(p);
                }
                Effect::Applied(p) => {
                    self.coordinator.applied(self.id, p);
                    self.coordinator.read(snapshot::Input::Applied(self.id, p));
                }
                Effect::Withdraw => self.coordinator.withdraw(self.id),
                Effect::Answer(answer) => self.answer(answer).await,
                Effect::FinishedElsewhere(p) => {
                    tracing::error!(
                        transaction = %self.machine.gid(p), participant = %p,
                        "a prepared transaction was resolved outside this coordinator; check the sites for inconsistencies"
                    );
                }
                Effect::Sweep(p) => self.coordinator.recover(recovery::Input::Sweep(p)),
                Effect::Forget(decision) => {
                    self.coordinator.note_end(self.id, true, None);
                    self.forgets = true;
                    self.coordinator.forgotten.add(decision);
                }
                Effect::Done => self.done().await,
            }
        }
    }

    /// Starts a request whose result becomes an input to the state machine.
    fn ask(&mut self, request: impl Future<Output = Input> + Send + 'static) {
        self.under_way.push(request.boxed());
    }

    fn end(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        self.ask(async move {
            match branch.commit().await {
                Ok(_) => Input::Ended(p),
                Err(error) if is_lost(&error) => Input::Lost(p),
                Err(error) => Input::Refused(p, error),
            }
        });
    }

    fn prepare(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        self.coordinator.sites.ownership.require_mark(p);
        let name = name(self.machine.gid(p));
        let vote = async move {
            let name = match name {
                Ok(name) => name,
                Err(error) => return Vote::No(error),
            };
            match branch.prepare(&name).await {
                Ok(()) => Vote::Yes,
                // After an unclassified error, the state of the branch is unknown.
                Err(error) if is_lost(&error) || error.kind() == ErrorKind::Internal => {
                    tracing::debug!(%name, %error, "the result of prepare is unknown");
                    Vote::Unknown
                }
                Err(error) => Vote::No(error),
            }
        };
        let vote = vote.boxed().shared();
        self.votes.insert(p, vote.clone());
        self.ask(vote.map(move |vote| match vote {
            Vote::Yes => Input::Prepared(p),
            Vote::No(error) => Input::Refused(p, error),
            Vote::Unknown => Input::Lost(p),
        }));
    }

    /// Requests the commit timestamp. The commit proceeds without one if none is available, and does not wait for it if
    /// the previous request failed.
    fn draw(&mut self) {
        let Some(term) = self.coordinator.term.clone().filter(|_| self.stamp.is_none()) else { return };
        let coordinator = self.coordinator.clone();
        let drawing = tokio::spawn(async move {
            let drawn = tokio::time::timeout(STAMP, term.links().timestamp()).await;
            let timestamp = drawn.ok().and_then(Result::ok);
            coordinator.has_timestamps.store(timestamp.is_some(), Ordering::Relaxed);
            timestamp
        });
        self.stamp = Some(drawing.map(|drawn| drawn.ok().flatten()).boxed().shared());
    }

    fn commit_one_phase(&mut self, p: ParticipantId) {
        let Some(branch) = self.branch(p) else { return };
        let decided = async move { branch.commit().await }.boxed().shared();
        self.decided = Some(decided.clone());
        self.ask(decided.map(move |outcome| match outcome {
            Ok(_) => Input::Committed(p),
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::Lost(p),
            Err(error) => Input::Refused(p, error),
        }));
    }

    /// Writes the decision record, atomically with the home participant's branch if there is one.
    fn log(&mut self, decision: &Decision, with: Option<ParticipantId>) {
        let (branch, home) = (with.and_then(|p| self.branch(p)), self.coordinator.home.clone());
        let (mut decision, stamp, id) = (decision.clone(), self.stamp.clone(), self.id);
        let coordinator = self.coordinator.clone();
        let decided = async move {
            decision.timestamp = match stamp {
                Some(stamp) if coordinator.has_timestamps.load(Ordering::Relaxed) => stamp.await,
                Some(stamp) => stamp.now_or_never().flatten(),
                None => None,
            };
            coordinator.stamped(id, decision.timestamp);
            let branch = match branch {
                Some(branch) => branch,
                None => home.begin(BranchOptions::default()).await?,
            };
            log::write(&*branch, &decision)?;
            branch.commit().await
        };
        let decided = decided.boxed().shared();
        self.decided = Some(decided.clone());
        self.ask(decided.map(|outcome| match outcome {
            Ok(_) => Input::Logged,
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::LogLost,
            Err(error) => Input::LogRefused(error),
        }));
    }

    /// Reports whether the decision was recorded. The record was submitted to the journal exactly once, so the result
    /// of that write is final. After an indeterminate result the journal rejects all writes, and the outcome is
    /// determined when the node restarts.
    fn ask_log(&mut self) {
        let Some(decided) = self.decided.clone() else { return };
        self.ask(decided.map(|outcome| match outcome {
            Ok(_) => Input::LogHas(true),
            Err(error) if error.outcome() == Outcome::Indeterminate => Input::LogLost,
            Err(_) => Input::LogHas(false),
        }));
    }

    fn finish(&mut self, p: ParticipantId, commit: bool) {
        let Some(part) = self.parts.get(&p) else { return };
        // The site's connection options may have changed since the transaction began.
        let site = self.coordinator.site(p).unwrap_or_else(|| part.site.clone());
        let name = name(self.machine.gid(p));
        // Use a separate task so that the decision is applied even while the driver waits for something else.
        let finishing = tokio::spawn(async move {
            let finished = match name {
                Ok(name) => site.finish(&name, commit).await,
                Err(error) => Err(error),
            };
            match finished {
                Ok(Finished::Now) if commit => Input::Committed(p),
                Ok(Finished::Now) => Input::Aborted(p),
                Ok(Finished::Missing) => Input::Missing(p),
                Err(error) => {
                    tracing::debug!(participant = %p, %error, commit, "could not resolve prepared branch");
                    Input::Lost(p)
                }
            }
        });
        self.ask(finishing.map(move |finished| finished.unwrap_or(Input::Lost(p))));
    }

    fn abort(&mut self, p: ParticipantId) {
        let Some(part) = self.parts.get(&p) else { return };
        let Some(vote) = self.votes.get(&p).cloned() else {
            part.branch.rollback();
            self.ask(std::future::ready(Input::Aborted(p)));
            return;
        };
        let (site, branch, name) = (part.site.clone(), part.branch.clone(), name(self.machine.gid(p)));
        self.ask(async move {
            if let Vote::No(_) = vote.await {
                branch.rollback();
                return Input::Aborted(p);
            }
            let Ok(name) = name else { return Input::Lost(p) };
            match site.finish(&name, false).await {
                Ok(Finished::Now) => Input::Aborted(p),
                Ok(Finished::Missing) => Input::Missing(p),
                Err(_) => Input::Lost(p),
            }
        });
    }

    fn branch(&self, p: ParticipantId) -> Option<Arc<dyn Branch>> {
        self.parts.get(&p).map(|part| part.branch.clone())
    }

    /// Returns the commit timestamp if the transaction has committed.
    fn committed(&self) -> Option<Timestamp> {
        self.decided.as_ref()?.peek()?.as_ref().ok().copied()
    }

    async fn answer(&mut self, answer: Result<Committed>) {
        let answer = match answer {
            Ok(committed) => {
                if !committed.pending.is_empty() {
                    tracing::warn!(
                        transaction = %self.id, pending = ?committed.pending,
                        "transaction committed, but some participants have not applied it yet"
                    );
                    self.coordinator.read(snapshot::Input::Overdue(self.id));
                    if let Some(term) = &self.coordinator.term {
                        // Notify all nodes before the client, so that its next read sees the commit on any node.
                        term.tell_all(&Question::Overdue(committed.pending)).await;
                    }
                }
                Ok(self.committed().unwrap_or(Timestamp(0)))
            }
            Err(error) => {
                self.failure = Some(format!("{}: {}", error.kind().sqlstate(), error.message()));
                Err(error)
            }
        };
        let open = answer.as_ref().is_err_and(|e| e.outcome() == Outcome::Indeterminate) && self.committed().is_none();
        if !open {
            self.end_here().await;
        }
        if let Some(client) = self.client.take() {
            // The client may have disconnected.
            let _ = client.send(answer);
        }
    }

    /// Runs the outcome hook, unless it has already run.
    async fn end_here(&mut self) {
        if let Some(ending) = self.ending.take() {
            ending.end(self.committed().is_some()).await;
        }
    }

    async fn done(&mut self) {
        self.end_here().await;
        if !self.forgets {
            self.coordinator.note_end(self.id, self.committed().is_some(), self.failure.take());
        }
        self.coordinator.active.lock().remove(&self.id);
        self.over = true;
    }
}

/// Determines the transaction's outcome after this node has lost the right to record decisions. An unrecorded decision
/// will never be recorded, and recovery rolls back the prepared branches.
async fn fate(decided: Option<Shared<BoxFuture<'static, Result<Timestamp>>>>) -> Result<Timestamp> {
    let recorded = match decided {
        None => Some(None),
        // The result of the log write is final.
        Some(decided) => match tokio::time::timeout(FATE, decided).await {
            Ok(Ok(timestamp)) => Some(Some(timestamp)),
            Ok(Err(error)) if error.outcome() == Outcome::Determinate => Some(None),
            _ => None,
        },
    };
    match recorded {
        Some(Some(timestamp)) => Ok(timestamp),
        Some(None) => {
            let why = "the transaction was rolled back because the coordinator changed";
            Err(Error::new(ErrorKind::CoordinatorChanged, why).hint("Retry the transaction."))
        }
        None => {
            let why = "the outcome of the commit is unknown because the coordinator changed";
            let error = Error::new(ErrorKind::StatementCompletionUnknown, why);
            Err(error.hint("Check whether the transaction took effect before retrying it.").indeterminate())
        }
    }
}

/// Returns true if the error leaves the effect of the request unknown.
fn is_lost(error: &Error) -> bool {
    error.outcome() == Outcome::Indeterminate || error.kind() == ErrorKind::SiteUnavailable
}
