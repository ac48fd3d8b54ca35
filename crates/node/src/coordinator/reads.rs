//! Snapshots of reads over several participants: the driver of [`atoll_protocol::snapshot`].
//!
//! A reader's task hands the machine what happens to it and takes its turns from a channel; there is no task of the machine's own. What a
//! commit is waiting for, its admission, goes to the commit's channel.
//!
//! Each node knows its own commits. Where there are several, a read asks all of them: each has a reader in its machine, the snapshots are taken when all say so,
//! and are good if none of them had a commit half done meanwhile.
//!
//! Invariant: a reader that is gone, however it went, is known to be gone, so it holds no commit up.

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

/// The machine, and who waits for what it says.
pub(super) struct Reads {
    snapshots: Snapshots,
    ledger: Ledger,
    commits: HashMap<TransactionId, UnboundedSender<()>>,
    readers: HashMap<ReaderId, UnboundedSender<Turn>>,
    next: u64,
}

/// For how many microseconds snapshots are opened with care after some did not go together.
const BUSY: u64 = 100_000;

/// Before a node that was lost is asked again, or is out.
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

    /// Tells the machine, and passes on what it says. The channels hold a few messages per commit and per attempt of a reader.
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
                    // A commit that is not there any more has panicked; its window stays open.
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
        // One that has left is not told.
        if let Some(reader) = self.readers.get(&reader) {
            let _ = reader.send(turn);
        }
    }
}

impl Coordinator {
    /// Tells the machine.
    pub(super) fn read(&self, input: Input) {
        let mut reads = self.reads.lock();
        reads.step(self.now(), input);
    }

    /// A commit asks for its second phase; the channel is told once.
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

    /// Waits until a participant shows everything that clients were told to be committed there.
    ///
    /// # Errors
    /// `SiteUnavailable`, at once if the site is down.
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

    /// Another coordinator is gone that may have left something half done, anywhere. [`Coordinator::takes_over`] has to follow.
    pub(crate) fn loses(self: &Arc<Self>, who: Incarnation) {
        // First, so that nothing that was found before settles a participant again.
        self.recover(recovery::Input::Lost(who));
        for participant in self.sites.participants().into_iter().filter(|p| !self.is_home(*p)) {
            self.read(Input::Unsettled(participant));
        }
    }

    /// Now, as [`Coordinator::fits`] wants it.
    pub(crate) fn moment(&self) -> Moment {
        self.reads.lock().ledger.now()
    }

    /// Whether a snapshot of `new` that was just taken goes with those of others, taken since a moment.
    pub(crate) async fn fits(&self, others: &[ParticipantId], new: ParticipantId, since: Moment) -> bool {
        let question = |of_late| Question::Fits { others: others.to_vec(), new, of_late };
        self.reads.lock().ledger.fits(others, &[new], since) && self.fits_elsewhere(since, question).await
    }

    /// Whether snapshots of these participants, taken since a moment, go together.
    async fn fit_together(&self, participants: &[ParticipantId], since: Moment) -> bool {
        let question = |of_late| Question::FitTogether { participants: participants.to_vec(), of_late };
        self.reads.lock().ledger.fits(participants, participants, since) && self.fits_elsewhere(since, question).await
    }

    async fn fits_elsewhere(&self, since: Moment, question: impl Fn(Duration) -> Question) -> bool {
        let Some(term) = &self.term else { return true };
        let asked = term.others().into_iter().map(async |who| {
            // The other node counts back from when it looks, which is later than now.
            let mut spare = Duration::from_millis(5);
            loop {
                let asked = Instant::now();
                let of_late = since.at.elapsed() + spare;
                match term.ask::<bool>(who.node, &question(of_late)).await {
                    Ok(true) if since.at.elapsed() > of_late => spare = 2 * asked.elapsed(),
                    Ok(fits) => return fits,
                    Err(_) => return false,
                }
            }
        });
        // What recovery has applied for a node that is gone is in nobody's ledger.
        join_all(asked).await.into_iter().all(|fits| fits) && !term.has_lost_since(since.at)
    }

    /// As [`Coordinator::fits`], of this node's commits alone, for another node.
    pub(crate) fn fits_of_late(&self, all: &[ParticipantId], new: &[ParticipantId], of_late: Duration) -> bool {
        self.reads.lock().ledger.fits_of_late(all, new, of_late)
    }

    /// Has snapshots of several participants taken once, and asks afterwards whether they go together: a round less than [`Coordinator::open`], if no
    /// commit comes in between. Where one has of late, another is likely to.
    ///
    /// # Errors
    /// Those of `take`.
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
        // What recovery applies is in nobody's ledger: either nothing is left to it by now, or whoever is lost later is known to be.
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

    /// Has snapshots of several participants taken, again and again (`take` is told which attempt it is), until no commit was half done
    /// meanwhile.
    ///
    /// # Errors
    /// Those of `take`; `SiteUnavailable` when a commit, or a node, cannot be waited for.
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
                // Whoever has begun to take part meanwhile was not asked.
                Ok(()) if self.term.as_ref().is_none_or(|term| term.others() == view) => return Ok(()),
                Ok(()) => {}
                Err(Trouble::Told(error)) => return Err(error),
                // It answers again soon, or is out.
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
                // Nobody says anything meanwhile, unless it cannot be waited for any longer.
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
            // Who is content looks no more, but all have to in the next attempt. The others go on, so that they hold their commits up in the end.
            let renewed = watches.iter_mut().zip(content).filter(|(_, content)| *content);
            try_join_all(renewed.map(async |(watch, _)| {
                *watch = self.watch(watch.whose(), participants).await?;
                Ok(())
            }))
            .await?;
        }
    }

    /// Has a node look after a read, and waits until the snapshots may be taken. `None`: this one.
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

    /// Looks after the read of another node.
    ///
    /// # Errors
    /// It is gone.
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

    /// The next turn, while time goes on.
    async fn turn(&self, turns: &mut UnboundedReceiver<Turn>) -> Result<Turn> {
        loop {
            let wake = self.reads.lock().snapshots.wake_at();
            tokio::select! {
                turn = turns.recv() => {
                    return turn.ok_or_else(|| Error::internal("a reader was forgotten"));
                }
                () = self.until(wake) => self.read(Input::Tick),
            }
        }
    }
}

/// Why snapshots could not be opened.
enum Trouble {
    /// That is the answer.
    Told(Error),
    /// Another node did not answer.
    Lost(Error),
}

/// Who looks whether a commit is half done.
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

    /// The snapshots are taken: whether they are good, or may be taken once more.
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
    Error::internal("a read was told something out of order")
}

/// A reader that the machine knows.
struct Reader {
    id: ReaderId,
    coordinator: Arc<Coordinator>,
    /// The machine has let it go.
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

/// Snapshots that were to be added to others do not go with them.
pub(crate) fn torn() -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        "could not serialize access: a transaction over several sites has committed since the first of them was read",
    )
    .hint("The transaction might succeed if retried.")
}
