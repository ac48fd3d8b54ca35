//! Driver of [`atoll_protocol::snapshot`]: opens consistent snapshots for reads that span several participants.
//!
//! The state machine has no task of its own. Each reader's task feeds it inputs and receives instructions over a
//! channel. A commit receives its admission over its own channel.
//!
//! Each node tracks only its own commits. In a cluster, a read registers a reader on every node and takes the snapshots
//! once all nodes allow it. The snapshots are valid if no node had a partially applied commit in the meantime.
//!
//! Invariant: a reader is always unregistered when it ends, for whatever reason, so it cannot block a commit.

use super::Coordinator;
use super::ledger::{Ledger, Moment};
use crate::term::{Asker, Elsewhere, Question, Turn};
use atoll_model::{Error, ErrorKind, ParticipantId, Result};
use atoll_protocol::snapshot::{Effect, Input, Options, ReaderId, Snapshots};
use atoll_protocol::{Incarnation, TransactionId, recovery};
use futures::future::{join_all, select_all, try_join_all};
use std::collections::HashMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

/// The snapshot state machine, and the channels of the commits and readers that wait on it.
pub(super) struct Reads {
    snapshots: Snapshots,
    ledger: Ledger,
    commits: HashMap<TransactionId, UnboundedSender<()>>,
    readers: HashMap<ReaderId, UnboundedSender<Turn>>,
    next: u64,
}

/// Time for which optimistic snapshots are disabled after a conflict, in microseconds.
const BUSY: u64 = 100_000;

/// Delay before retrying after a node failed to respond.
const PAUSE: Duration = Duration::from_millis(20);

impl Reads {
    pub(super) fn new(options: Options, unsettled: impl IntoIterator<Item = ParticipantId>) -> Self {
        Reads {
            snapshots: Snapshots::new(options, unsettled),
            ledger: Ledger::default(),
            commits: HashMap::new(),
            readers: HashMap::new(),
            next: 0,
        }
    }

    /// Feeds an input to the state machine and delivers its effects. Each channel holds only a few messages per commit
    /// or read attempt.
    fn step(&mut self, now: atoll_protocol::Time, input: Input) {
        match &input {
            Input::Enter(id, participants) => self.ledger.enter(*id, participants),
            Input::Applied(id, participant) => self.ledger.applied(*id, *participant),
            Input::Withdraw(id) => self.ledger.withdraw(*id),
            _ => {}
        }
        for effect in self.snapshots.step(now, input) {
            match effect {
                Effect::Admit(id) => {
                    self.ledger.admit(id);
                    // The receiver is missing only if the commit task panicked. Its window then stays open.
                    if let Some(commit) = self.commits.remove(&id) {
                        let _ = commit.send(());
                    }
                }
                Effect::Open { reader, .. } => self.tell(reader, Turn::Open),
                Effect::Use(reader) => self.tell(reader, Turn::Use),
                Effect::Fail(reader, error) => self.tell(reader, Turn::Fail(error)),
            }
        }
    }

    fn tell(&self, reader: ReaderId, turn: Turn) {
        // The reader may already have left.
        if let Some(reader) = self.readers.get(&reader) {
            let _ = reader.send(turn);
        }
    }
}

impl Coordinator {
    /// Feeds an input to the snapshot state machine.
    pub(super) fn read(&self, input: Input) {
        let mut reads = self.reads.lock();
        reads.step(self.now(), input);
    }

    /// Requests admission to the second phase of a commit. `admitted` receives one message when it is granted.
    pub(super) fn enter(&self, id: TransactionId, participants: Vec<ParticipantId>, admitted: UnboundedSender<()>) {
        let mut reads = self.reads.lock();
        reads.commits.insert(id, admitted);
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
    pub(crate) async fn clear(self: &Arc<Self>, participant: ParticipantId) -> Result<()> {
        let doubt = self.term.as_ref().map_or(0, |term| term.last_doubt(participant));
        if self.is_alone() || self.is_clear(participant) {
            return Ok(());
        }
        if let Some(site) = self.site(participant) {
            site.in_doubt().await?;
        }
        self.open(vec![participant], |_| async { Ok(()) }).await?;
        if let Some(term) = &self.term {
            term.cleared(participant, doubt);
        }
        Ok(())
    }

    fn is_clear(&self, participant: ParticipantId) -> bool {
        self.term.as_ref().is_none_or(|term| term.last_doubt(participant) == 0)
            && self.reads.lock().snapshots.is_clear(participant)
    }

    /// Records the failure of another coordinator, which may have left partially applied commits at any participant.
    /// The caller must call [`Coordinator::take_over`] afterwards.
    pub(crate) fn loses(self: &Arc<Self>, who: Incarnation) {
        // Notify recovery first, so that the result of an earlier scan cannot mark a participant as resolved again.
        self.recover(recovery::Input::Lost(who));
        for participant in self.sites.participants().into_iter().filter(|p| !self.is_home(*p)) {
            self.read(Input::Unsettled(participant));
        }
    }

    /// Returns the current time, for use with [`Coordinator::is_consistent`].
    pub(crate) fn moment(&self) -> Moment {
        self.reads.lock().ledger.now()
    }

    /// Returns true if the snapshot just taken of `new` is consistent with the snapshots of `others`, which were taken
    /// after `since`.
    pub(crate) async fn fits(&self, others: &[ParticipantId], new: ParticipantId, since: Moment) -> bool {
        let question = |of_late| Question::Fits { others: others.to_vec(), new, of_late };
        self.reads.lock().ledger.fits(others, &[new], since) && self.fits_elsewhere(since, question).await
    }

    /// Returns true if the snapshots of `participants`, all taken after `since`, are mutually consistent.
    async fn fit_together(&self, participants: &[ParticipantId], since: Moment) -> bool {
        let question = |of_late| Question::FitTogether { participants: participants.to_vec(), of_late };
        self.reads.lock().ledger.fits(participants, participants, since) && self.fits_elsewhere(since, question).await
    }

    async fn fits_elsewhere(&self, since: Moment, question: impl Fn(Duration) -> Question) -> bool {
        let Some(term) = &self.term else { return true };
        let asked = term.others().into_iter().map(async |who| {
            // The other node measures the age from when it handles the request, so add a margin for the delay.
            let mut spare = Duration::from_millis(5);
            loop {
                let sent_at = Instant::now();
                let of_late = since.at.elapsed() + spare;
                match term.ask::<bool>(who.node, &question(of_late)).await {
                    Ok(true) if since.at.elapsed() > of_late => spare = 2 * sent_at.elapsed(),
                    Ok(fits) => return fits,
                    Err(_) => return false,
                }
            }
        });
        // Commits that recovery applied for a failed node are not in any ledger.
        join_all(asked).await.into_iter().all(|fits| fits) && !term.has_lost_since(since.at)
    }

    /// Like [`Coordinator::is_consistent`], but checks only this node's commits, on behalf of another node.
    pub(crate) fn fits_of_late(&self, all: &[ParticipantId], new: &[ParticipantId], of_late: Duration) -> bool {
        self.reads.lock().ledger.fits_of_late(all, new, of_late)
    }

    /// Takes snapshots of several participants optimistically, and returns true if they turn out to be consistent.
    ///
    /// Saves one round trip over [`Coordinator::open_snapshots`] if no commit interferes. After a recent conflict another is
    /// likely, so this returns false without trying.
    ///
    /// # Errors
    /// Any error from `take`.
    pub(crate) async fn opens_at_once(
        &self,
        participants: &[ParticipantId],
        take: impl Future<Output = Result<()>>,
    ) -> Result<bool> {
        let now = || u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        if now() < self.busy_until.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let since = self.moment();
        // Commits applied by recovery are not in any ledger. So require that recovery has no work left now. A node
        // failure after this point is detected by the consistency check.
        if !participants.iter().all(|p| self.is_clear(*p)) {
            return Ok(false);
        }
        take.await?;
        let fits = self.fit_together(participants, since).await;
        if !fits {
            self.busy_until.store(now().saturating_add(BUSY), Ordering::Relaxed);
        }
        Ok(fits)
    }

    /// Takes snapshots of several participants, retrying until no commit was partially applied in the meantime. `take`
    /// receives the attempt number.
    ///
    /// # Errors
    /// Any error from `take`, or `SiteUnavailable` if waiting for a commit or a node fails.
    pub(crate) async fn open<F>(
        self: &Arc<Self>,
        participants: Vec<ParticipantId>,
        take: impl Fn(u32) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let until = Instant::now() + self.options.timeout;
        let mut attempt = 0;
        loop {
            let view = self.term.as_ref().map(|term| term.others()).unwrap_or_default();
            match self.open_once(&participants, &mut attempt, &take).await {
                // Retry if the membership changed, because a node that joined in the meantime was not consulted.
                Ok(()) if self.term.as_ref().is_none_or(|term| term.others() == view) => return Ok(()),
                Ok(()) => {}
                Err(Trouble::Told(error)) => return Err(error),
                // The node will soon either respond again or be removed from the term.
                Err(Trouble::Lost(error)) if Instant::now() > until => return Err(error),
                Err(Trouble::Lost(_)) => tokio::time::sleep(PAUSE).await,
            }
            if let Some(term) = &self.term {
                term.check()?;
            }
        }
    }

    async fn open_once<F>(
        self: &Arc<Self>,
        participants: &[ParticipantId],
        attempt: &mut u32,
        take: impl Fn(u32) -> F,
    ) -> Result<(), Trouble>
    where
        F: Future<Output = Result<()>>,
    {
        let others = self.term.as_ref().map(|term| term.others()).unwrap_or_default();
        let all = std::iter::once(None).chain(others.into_iter().map(Some));
        let mut watches = try_join_all(all.map(|who| self.watch(who, participants))).await?;
        loop {
            *attempt += 1;
            {
                let mut taking = pin!(take(*attempt));
                // The only message expected while the snapshots are being taken is a failure.
                let failing = select_all(watches.iter_mut().map(|watch| Box::pin(watch.turn(self))));
                tokio::select! {
                    taken = &mut taking => taken.map_err(Trouble::Told)?,
                    (turn, ..) = failing => match turn? {
                        Turn::Fail(error) => return Err(Trouble::Told(error)),
                        Turn::Open | Turn::Use => return Err(Trouble::Told(out_of_order())),
                    },
                }
            }
            let content = try_join_all(watches.iter_mut().map(|watch| watch.opened(self))).await?;
            if content.iter().all(|content| *content) {
                return Ok(());
            }
            // A node that accepted the snapshots has stopped watching, so register with it again for the next attempt.
            // The other nodes keep their readers, so that they eventually hold back their commits.
            let renewed = watches.iter_mut().zip(content).filter(|(_, content)| *content);
            try_join_all(renewed.map(async |(watch, _)| {
                *watch = self.watch(watch.whose(), participants).await?;
                Ok(())
            }))
            .await?;
        }
    }

    /// Registers a read on a node (`None` for this node) and waits until the snapshots may be taken.
    async fn watch(
        self: &Arc<Self>,
        who: Option<Incarnation>,
        participants: &[ParticipantId],
    ) -> Result<Watch, Trouble> {
        let mut watch = match (who, &self.term) {
            (Some(who), Some(term)) => Watch::There(term.read_at(who, participants).await.map_err(Trouble::Lost)?),
            _ => Watch::Here(self.reader(participants)),
        };
        match watch.turn(self).await? {
            Turn::Open => Ok(watch),
            Turn::Fail(error) => Err(Trouble::Told(error)),
            Turn::Use => Err(Trouble::Told(out_of_order())),
        }
    }

    /// Watches this node's commits on behalf of a read on another node.
    ///
    /// # Errors
    /// Fails if the requesting node has disconnected.
    pub(crate) async fn read_for(self: &Arc<Self>, participants: Vec<ParticipantId>, mut asker: Asker) -> Result<()> {
        let (mut reader, mut turns) = self.reader(&participants);
        loop {
            let turn = self.turn(&mut turns).await?;
            asker.tell(&turn).await?;
            match turn {
                Turn::Open => {}
                Turn::Use => {
                    reader.done = true;
                    return Ok(());
                }
                Turn::Fail(_) => return Ok(()),
            }
            tokio::select! {
                opened = asker.has_opened() => {
                    opened?;
                    self.read(Input::Opened(reader.id));
                }
                failed = self.turn(&mut turns) => return asker.tell(&failed?).await,
            }
        }
    }

    fn reader(self: &Arc<Self>, participants: &[ParticipantId]) -> (Reader, UnboundedReceiver<Turn>) {
        let (sender, turns) = mpsc::unbounded_channel();
        let mut reads = self.reads.lock();
        let id = ReaderId(reads.next);
        reads.next += 1;
        reads.readers.insert(id, sender);
        reads.step(self.now(), Input::Read(id, participants.to_vec()));
        (Reader { id, coordinator: self.clone(), done: false }, turns)
    }

    /// Waits for the reader's next instruction, firing the state machine's timers in the meantime.
    async fn turn(&self, turns: &mut UnboundedReceiver<Turn>) -> Result<Turn> {
        loop {
            let wake = self.reads.lock().snapshots.wake_at();
            tokio::select! {
                turn = turns.recv() => {
                    return turn.ok_or_else(|| Error::internal("snapshot reader was unregistered unexpectedly"));
                }
                () = self.until(wake) => self.read(Input::Tick),
            }
        }
    }
}

/// The reason why snapshots could not be opened.
enum Trouble {
    /// An error to return to the caller without retrying.
    Told(Error),
    /// Another node did not respond.
    Lost(Error),
}

/// A reader, on this or another node, that watches for partially applied commits.
enum Watch {
    Here((Reader, UnboundedReceiver<Turn>)),
    There(Elsewhere),
}

impl Watch {
    async fn turn(&mut self, coordinator: &Coordinator) -> Result<Turn, Trouble> {
        match self {
            Watch::Here((_, turns)) => coordinator.turn(turns).await.map_err(Trouble::Told),
            Watch::There(elsewhere) => elsewhere.turn().await.map_err(Trouble::Lost),
        }
    }

    fn whose(&self) -> Option<Incarnation> {
        match self {
            Watch::Here(_) => None,
            Watch::There(elsewhere) => Some(elsewhere.who),
        }
    }

    /// Reports that the snapshots were taken. Returns true if they are valid, or false if they must be taken again.
    async fn opened(&mut self, coordinator: &Coordinator) -> Result<bool, Trouble> {
        match self {
            Watch::Here((reader, _)) => coordinator.read(Input::Opened(reader.id)),
            Watch::There(elsewhere) => elsewhere.opened().await.map_err(Trouble::Lost)?,
        }
        match self.turn(coordinator).await? {
            Turn::Open => Ok(false),
            Turn::Fail(error) => Err(Trouble::Told(error)),
            Turn::Use => {
                if let Watch::Here((reader, _)) = self {
                    reader.done = true;
                }
                Ok(true)
            }
        }
    }
}

fn out_of_order() -> Error {
    Error::internal("snapshot reader received a message out of order")
}

/// A reader registered with the state machine. Unregisters itself on drop.
struct Reader {
    id: ReaderId,
    coordinator: Arc<Coordinator>,
    /// True if the state machine has already removed the reader.
    done: bool,
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut reads = self.coordinator.reads.lock();
        reads.readers.remove(&self.id);
        if !self.done {
            let now = self.coordinator.now();
            reads.step(now, Input::Leave(self.id));
        }
    }
}

/// Returns the error for a new snapshot that is inconsistent with the transaction's earlier snapshots.
pub(crate) fn torn() -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        "could not serialize access due to a concurrent commit on multiple sites",
    )
    .hint("The transaction might succeed if retried.")
}
