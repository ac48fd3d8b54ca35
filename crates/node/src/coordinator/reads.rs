//! Driver of [`atoll_protocol::snapshot`]: opens consistent snapshots for reads that span several participants and
//! cannot rely on timestamps, because they include an external database.
//!
//! The state machine has no task of its own. Each reader's task feeds it inputs and receives instructions over a
//! channel. A commit receives its admission over its own channel.
//!
//! Each node tracks only its own commits. Its *ledger* records their *windows*, the periods in which they may be
//! partially applied. In a cluster, a read also registers a reader on all other nodes, and takes the
//! snapshots once they all allow it. The snapshots are valid if no node had a partially applied commit in the meantime.
//!
//! Invariant: a reader is always unregistered when it ends, for whatever reason, so it cannot block a commit.
//! Checked in `drop`.

use super::Coordinator;
use super::ledger::LedgerTime;
use crate::cluster::term::{NodeRequest, ReadInstruction, RemoteReader, RemoteWatch, term_ended};
use atoll_model::{Error, ErrorKind, ParticipantId, Result, costly_invariant};
use atoll_ports::work::try_join_all;
use atoll_protocol::snapshot::{Input, ReaderId};
use atoll_protocol::{Incarnation, TransactionId};
use futures::future::select_all;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

/// Time for which optimistic snapshots are disabled after a conflict, in microseconds.
const CONTENTION_BACKOFF_MICROS: u64 = 100_000;

/// Delay before retrying after a node failed to respond.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Coordinator {
    /// Feeds an input to the snapshot state machine.
    pub(super) fn step_snapshots(&self, input: Input) {
        let mut reads = self.reads.lock();
        reads.step(self.now(), input);
    }

    /// Requests admission to the second phase of a commit. `admission_sender` receives one message when it is granted.
    pub(super) fn request_admission(
        &self,
        id: TransactionId,
        participants: Vec<ParticipantId>,
        admission_sender: UnboundedSender<()>,
    ) {
        let mut reads = self.reads.lock();
        reads.commits.insert(id, admission_sender);
        reads.step(self.now(), Input::Enter(id, participants));
    }

    pub(super) fn withdraw(&self, id: TransactionId) {
        let mut reads = self.reads.lock();
        reads.commits.remove(&id);
        reads.step(self.now(), Input::Withdraw(id));
    }

    /// Waits until all commits that were acknowledged to clients are visible at `participant`.
    ///
    /// # Errors
    /// `SiteUnavailable`, immediately if the site is down.
    pub(crate) async fn wait_for_acknowledged_commits(self: &Arc<Self>, participant: ParticipantId) -> Result<()> {
        if self.waits_by_itself(participant) {
            return Ok(());
        }
        let unapplied_version = self.term.as_ref().map_or(0, |term| term.unapplied_version(participant));
        if self.has_single_participant() || self.has_applied_acknowledged_commits(participant) {
            return Ok(());
        }
        if let Some(site) = self.site(participant) {
            site.in_doubt().await?;
        }
        self.open_snapshots(vec![participant], |_| async { Ok(()) }).await?;
        if let Some(term) = &self.term {
            term.mark_applied(participant, unapplied_version);
        }
        Ok(())
    }

    /// Returns true if the reads and locks at a participant wait for the transactions that are prepared there.
    fn waits_by_itself(&self, participant: ParticipantId) -> bool {
        self.term.as_ref().is_some_and(|term| term.uses_timestamps()) && self.sites.is_timestamped_group(participant)
    }

    /// Ensures that later reads and locks at each participant see the commits that one of the others has applied.
    ///
    /// # Errors
    /// As [`Coordinator::open_snapshots`].
    pub(crate) async fn wait_for_partial_commits(self: &Arc<Self>, participants: Vec<ParticipantId>) -> Result<()> {
        if participants.iter().all(|p| self.waits_by_itself(*p)) {
            return Ok(());
        }
        self.open_snapshots(participants, |_| async { Ok(()) }).await
    }

    fn has_applied_acknowledged_commits(&self, participant: ParticipantId) -> bool {
        self.term.as_ref().is_none_or(|term| term.unapplied_version(participant) == 0)
            && self.reads.lock().snapshots.can_read_immediately(participant)
    }

    /// Returns the current time, for use with [`Coordinator::is_consistent`].
    pub(crate) fn ledger_time(&self) -> LedgerTime {
        self.reads.lock().ledger.now()
    }

    /// Returns true if the snapshot just taken of `new` is consistent with the snapshots of `others`, which were taken
    /// after `since`.
    pub(crate) async fn is_consistent(&self, others: &[ParticipantId], new: ParticipantId, since: LedgerTime) -> bool {
        let request = |max_age| NodeRequest::CheckConsistency { others: others.to_vec(), new, max_age };
        self.reads.lock().ledger.is_consistent(others, &[new], since)
            && match self.term.as_ref().filter(|_| others.iter().any(|p| *p != new)) {
                Some(term) => Box::pin(term.confirm_read(since.instant, request)).await,
                None => true,
            }
    }

    /// Returns true if the snapshots of `participants`, all taken after `since`, are mutually consistent.
    async fn are_mutually_consistent(&self, participants: &[ParticipantId], since: LedgerTime) -> bool {
        let request = |max_age| NodeRequest::CheckMutualConsistency { participants: participants.to_vec(), max_age };
        self.reads.lock().ledger.is_consistent(participants, participants, since)
            && match &self.term {
                Some(term) => Box::pin(term.confirm_read(since.instant, request)).await,
                None => true,
            }
    }

    fn other_nodes(&self) -> BTreeSet<Incarnation> {
        self.term.iter().flat_map(|term| term.other_members()).collect()
    }

    /// Like [`Coordinator::is_consistent`], but checks only this node's commits, on behalf of another node.
    pub(crate) fn is_consistent_within(&self, all: &[ParticipantId], new: &[ParticipantId], max_age: Duration) -> bool {
        self.reads.lock().ledger.is_consistent_within(all, new, max_age)
    }

    /// Takes snapshots of several participants optimistically, and returns true if they turn out to be consistent.
    ///
    /// Saves one round trip over [`Coordinator::open_snapshots`] if no commit interferes. After a recent conflict
    /// another is likely, so this returns false without trying.
    ///
    /// # Errors
    /// Any error from `take`.
    pub(crate) async fn try_open_snapshots(
        &self,
        participants: &[ParticipantId],
        take: impl Future<Output = Result<()>>,
    ) -> Result<bool> {
        let now = || u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        if now() < self.contended_until.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let since = self.ledger_time();
        // Commits applied by recovery are not in any ledger, so recovery must have no work left at this point. The
        // consistency check detects any later node failure.
        if !participants.iter().all(|p| self.waits_by_itself(*p) || self.has_applied_acknowledged_commits(*p)) {
            return Ok(false);
        }
        take.await?;
        let consistent = self.are_mutually_consistent(participants, since).await;
        if !consistent {
            self.contended_until.store(now().saturating_add(CONTENTION_BACKOFF_MICROS), Ordering::Relaxed);
        }
        Ok(consistent)
    }

    /// Takes snapshots of several participants, retrying until no commit was partially applied in the meantime. `take`
    /// receives the attempt number.
    ///
    /// # Errors
    /// Any error from `take`, or `SiteUnavailable` if waiting for a commit or a node fails.
    pub(crate) async fn open_snapshots<F>(
        self: &Arc<Self>,
        participants: Vec<ParticipantId>,
        take: impl Fn(u32) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let deadline = Instant::now() + self.options.timeout;
        let mut attempt = 0;
        loop {
            let others = self.other_nodes();
            match self.open_once(&participants, &others, &mut attempt, &take).await {
                Ok(()) if others == self.other_nodes() => return Ok(()),
                // A node has joined or left in the meantime.
                Ok(()) => {}
                Err(SnapshotError::Fatal(error)) => return Err(error),
                // The node will soon either respond again or be removed from the term.
                Err(SnapshotError::NoResponse(error)) if Instant::now() > deadline => return Err(error),
                Err(SnapshotError::NoResponse(_)) => tokio::time::sleep(RETRY_DELAY).await,
            }
            if let Some(term) = &self.term {
                term.confirm_lease().await?;
            }
        }
    }

    /// Takes snapshots that this node and `others` accept.
    async fn open_once<F>(
        self: &Arc<Self>,
        participants: &[ParticipantId],
        others: &BTreeSet<Incarnation>,
        attempt: &mut u32,
        take: impl Fn(u32) -> F,
    ) -> Result<(), SnapshotError>
    where
        F: Future<Output = Result<()>>,
    {
        let all = std::iter::once(None).chain(others.clone().into_iter().map(Some));
        let mut watches = try_join_all(all.map(|peer| self.start_watch(peer, participants))).await?;
        loop {
            *attempt += 1;
            {
                let mut snapshots = pin!(take(*attempt));
                // The only message expected while the snapshots are being taken is a failure.
                let failure = select_all(watches.iter_mut().map(|watch| Box::pin(watch.next_instruction(self))));
                tokio::select! {
                    result = &mut snapshots => result.map_err(SnapshotError::Fatal)?,
                    (instruction, ..) = failure => match instruction? {
                        ReadInstruction::Fail(error) => return Err(SnapshotError::Fatal(error)),
                        ReadInstruction::Open | ReadInstruction::Use => return Err(SnapshotError::Fatal(out_of_order_error())),
                    },
                }
            }
            let accepted = try_join_all(watches.iter_mut().map(|watch| watch.report_opened(self))).await?;
            if accepted.iter().all(|accepted| *accepted) {
                return Ok(());
            }
            // A node that accepted the snapshots has unregistered its reader, so register again for the next attempt.
            // The other nodes keep their readers, so that after repeated conflicts they delay new commits.
            let renewed = watches.iter_mut().zip(accepted).filter(|(_, accepted)| *accepted);
            try_join_all(renewed.map(async |(watch, _)| {
                *watch = self.start_watch(watch.remote_node(), participants).await?;
                Ok(())
            }))
            .await?;
        }
    }

    /// Registers a reader on a node (`None` for this node) and waits until the snapshots may be taken.
    async fn start_watch(
        self: &Arc<Self>,
        peer: Option<Incarnation>,
        participants: &[ParticipantId],
    ) -> Result<CommitWatch, SnapshotError> {
        let mut watch = match (peer, &self.term) {
            (Some(peer), Some(term)) => {
                CommitWatch::Remote(term.watch_commits_on(peer, participants).await.map_err(SnapshotError::NoResponse)?)
            }
            _ => CommitWatch::Local(self.register_reader(participants)),
        };
        match watch.next_instruction(self).await? {
            ReadInstruction::Open => Ok(watch),
            ReadInstruction::Fail(error) => Err(SnapshotError::Fatal(error)),
            ReadInstruction::Use => Err(SnapshotError::Fatal(out_of_order_error())),
        }
    }

    /// Watches this node's commits on behalf of a read on another node.
    ///
    /// # Errors
    /// Fails if the requesting node has disconnected.
    pub(crate) async fn serve_remote_reader(
        self: &Arc<Self>,
        participants: Vec<ParticipantId>,
        mut requester: RemoteReader,
    ) -> Result<()> {
        let (mut reader, mut instructions) = self.register_reader(&participants);
        loop {
            let instruction = self.next_instruction(&mut instructions).await?;
            requester.send(&instruction).await?;
            match instruction {
                ReadInstruction::Open => {}
                ReadInstruction::Use => {
                    reader.is_unregistered = true;
                    return Ok(());
                }
                ReadInstruction::Fail(_) => return Ok(()),
            }
            tokio::select! {
                result = requester.wait_until_opened() => {
                    result?;
                    self.step_snapshots(Input::Opened(reader.id));
                }
                instruction = self.next_instruction(&mut instructions) => return requester.send(&instruction?).await,
            }
        }
    }

    fn register_reader(
        self: &Arc<Self>,
        participants: &[ParticipantId],
    ) -> (SnapshotReader, UnboundedReceiver<ReadInstruction>) {
        let (sender, instructions) = mpsc::unbounded_channel();
        let mut reads = self.reads.lock();
        let id = ReaderId(reads.next_reader_id);
        reads.next_reader_id += 1;
        reads.readers.insert(id, sender);
        reads.step(self.now(), Input::Read(id, participants.to_vec()));
        (SnapshotReader { id, coordinator: self.clone(), is_unregistered: false }, instructions)
    }

    /// Waits for the reader's next instruction, firing the state machine's timers in the meantime.
    async fn next_instruction(&self, instructions: &mut UnboundedReceiver<ReadInstruction>) -> Result<ReadInstruction> {
        loop {
            let wake_time = self.reads.lock().snapshots.wake_at();
            tokio::select! {
                biased;
                instruction = instructions.recv() => {
                    return instruction.ok_or_else(|| Error::internal("snapshot reader was unregistered unexpectedly"));
                }
                // The windows of abandoned commits never close.
                () = self.wait_until_abandoned() => return Err(term_ended()),
                () = self.sleep_until(wake_time) => self.step_snapshots(Input::Tick),
            }
        }
    }
}

/// The reason why snapshots could not be opened.
enum SnapshotError {
    /// An error to return to the caller without retrying.
    Fatal(Error),
    /// Another node did not respond.
    NoResponse(Error),
}

/// A reader, on this or another node, that detects partially applied commits.
enum CommitWatch {
    Local((SnapshotReader, UnboundedReceiver<ReadInstruction>)),
    Remote(RemoteWatch),
}

impl CommitWatch {
    async fn next_instruction(&mut self, coordinator: &Coordinator) -> Result<ReadInstruction, SnapshotError> {
        match self {
            CommitWatch::Local((_, instructions)) => {
                coordinator.next_instruction(instructions).await.map_err(SnapshotError::Fatal)
            }
            CommitWatch::Remote(remote) => remote.next_instruction().await.map_err(SnapshotError::NoResponse),
        }
    }

    fn remote_node(&self) -> Option<Incarnation> {
        match self {
            CommitWatch::Local(_) => None,
            CommitWatch::Remote(remote) => Some(remote.incarnation),
        }
    }

    /// Reports that the snapshots were taken. Returns true if they are valid, or false if they must be taken again.
    async fn report_opened(&mut self, coordinator: &Coordinator) -> Result<bool, SnapshotError> {
        match self {
            CommitWatch::Local((reader, _)) => coordinator.step_snapshots(Input::Opened(reader.id)),
            CommitWatch::Remote(remote) => remote.report_opened().await.map_err(SnapshotError::NoResponse)?,
        }
        match self.next_instruction(coordinator).await? {
            ReadInstruction::Open => Ok(false),
            ReadInstruction::Fail(error) => Err(SnapshotError::Fatal(error)),
            ReadInstruction::Use => {
                if let CommitWatch::Local((reader, _)) = self {
                    reader.is_unregistered = true;
                }
                Ok(true)
            }
        }
    }
}

fn out_of_order_error() -> Error {
    Error::internal("snapshot reader received a message out of order")
}

/// A reader registered with the state machine. Unregisters itself on drop.
struct SnapshotReader {
    id: ReaderId,
    coordinator: Arc<Coordinator>,
    /// True if the state machine has already removed the reader.
    is_unregistered: bool,
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        let mut reads = self.coordinator.reads.lock();
        reads.readers.remove(&self.id);
        if !self.is_unregistered {
            let now = self.coordinator.now();
            reads.step(now, Input::Leave(self.id));
        }
        // The state machine has a deadline for each of its readers.
        costly_invariant!(
            !reads.readers.is_empty() || reads.snapshots.wake_at().is_none(),
            "the state machine keeps no reader that has ended"
        );
    }
}

/// Returns the error for a new snapshot that is inconsistent with the transaction's earlier snapshots.
pub(crate) fn torn_read_error() -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        "could not serialize access due to a concurrent commit on multiple sites",
    )
    .hint("The transaction might succeed if retried.")
}
