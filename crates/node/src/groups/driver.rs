//! What the tasks of a group's driver share, for one epoch: the protocol's machine, the batches, and what is known of the members.
//!
//! Entries wait in a queue until a voter has nothing else to store, and then go together as one batch.
//!
//! Invariants: entries are logged in the order of the queue; batches stay in memory until they are committed; members apply no batch before the effects of
//! it and of all earlier ones are in at the leader, so a follower shows nothing that the leader does not.

use super::entry::{self, Batch, Entry, Header, Mark, Work};
use super::epochs::Epochs;
use super::member::Member;
use super::rollback::{RollbackDetector, Watermarks};
use super::store::PORTION;
use super::supervise::Setup;
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::site::PreparedName;
use atoll_protocol::group::{self, Epoch, Index, Progress, Standing};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Bytes of entries after which a batch is full.
const BATCH: usize = 1 << 20;
/// Bytes of committed batches that are kept in memory for members that lag.
const RECENT: u64 = 64 << 20;
/// Batches that a member applies in no time.
const NEAR: Index = 512;
/// What a batch is taken to cost a member beside its bytes.
const OVERHEAD: u64 = 64;

/// The driver.
pub(super) struct Driver {
    pub(super) setup: Arc<Setup>,
    pub(super) epoch: Epoch,
    /// It does nothing more.
    pub(super) over: CancellationToken,
    pub(super) epochs: Arc<Epochs>,
    pub(super) rollbacks: RollbackDetector,
    state: Mutex<State>,
    changed: Notify,
    marks: AtomicU64,
}

/// All that changes.
pub(super) struct State {
    pub(super) log: group::Driver,
    pub(super) members: BTreeMap<SiteId, Known>,
    /// The member that leads, or is about to.
    pub(super) office: Option<Office>,
    /// Transactions that the log has prepared and not ended, with the batch.
    pub(super) in_doubt: BTreeMap<PreparedName, (Index, Arc<Work>)>,
    /// How many want no batch to be made for a moment.
    pub(super) holds: usize,
    /// A member that has committed transactions which the log lacks.
    pub(super) conflict: Option<SiteId>,
    /// The member that has promised a later epoch.
    pub(super) fenced_at: Option<String>,
    queue: VecDeque<Proposal>,
    /// The last batches, each with the bytes of the log before it.
    recent: VecDeque<(u64, Batch)>,
    /// Bytes of this epoch's batches.
    written: u64,
    /// Some batches, each with the bytes of the log up to it, by which the log is bounded.
    milestones: VecDeque<(u64, Index)>,
    waiting: VecDeque<(Index, oneshot::Sender<Index>)>,
    /// How many entries of each batch are not done with at the leader.
    unshown: BTreeMap<Index, usize>,
}

/// What is known of a member, beside its log.
pub(super) struct Known {
    pub(super) member: Arc<Member>,
    /// Ends when it ceases to follow the log.
    pub(super) session: CancellationToken,
    /// Its rows show the batches up to here.
    pub(super) applied: Index,
    /// Why it does not follow the log, or does not apply it.
    pub(super) problem: Option<Error>,
    /// When the last probe that it has answered was sent.
    pub(super) heard: Option<Instant>,
    pub(super) latency: Option<Duration>,
    pub(super) up_since: Option<Instant>,
    pub(super) crashes: u32,
    /// Its last known size limit of a statement.
    pub(super) statement_limit: Option<usize>,
}

/// The time of one member as the leader.
#[derive(Clone)]
pub(super) struct Office {
    pub(super) member: SiteId,
    pub(super) over: CancellationToken,
}

/// An entry that waits for its batch, or the wish for a batch.
pub(super) struct Proposal {
    entry: Option<Entry>,
    bytes: Vec<u8>,
    defines: bool,
    committed: oneshot::Sender<Index>,
}

/// An entry that is committed. Members do not apply its batch before this is dropped.
pub(super) struct Logged<'a> {
    driver: &'a Driver,
    pub(super) index: Index,
}

impl Driver {
    pub(super) fn new(
        setup: Arc<Setup>,
        log: group::Driver,
        members: Vec<Arc<Member>>,
        over: CancellationToken,
        epochs: Arc<Epochs>,
        rollbacks: RollbackDetector,
    ) -> Arc<Self> {
        let known = |member: Arc<Member>| Known {
            member,
            session: over.child_token(),
            applied: 0,
            problem: None,
            heard: None,
            latency: None,
            up_since: None,
            crashes: 0,
            statement_limit: None,
        };
        let epoch = log.epoch();
        let state = Mutex::new(State {
            log,
            members: members.into_iter().map(|member| (member.id(), known(member))).collect(),
            office: None,
            in_doubt: BTreeMap::new(),
            holds: 0,
            conflict: None,
            fenced_at: None,
            queue: VecDeque::new(),
            recent: VecDeque::new(),
            written: 0,
            milestones: VecDeque::new(),
            waiting: VecDeque::new(),
            unshown: BTreeMap::new(),
        });
        Arc::new(Driver {
            setup,
            epoch,
            over,
            epochs,
            rollbacks,
            state,
            changed: Notify::new(),
            marks: AtomicU64::new(0),
        })
    }

    /// The group's name.
    pub(super) fn name(&self) -> &str {
        &self.setup.group.name
    }

    /// Looks at the state.
    pub(super) fn look<T>(&self, at: impl FnOnce(&State) -> T) -> T {
        at(&self.state.lock())
    }

    /// Changes the state, and tells those who wait.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = change(&mut state);
        state.settle();
        if state.log.is_over() {
            self.over.cancel();
        }
        drop(state);
        self.changed.notify_waiters();
        outcome
    }

    /// Waits until something is found in the state.
    pub(super) async fn until<T>(&self, mut find: impl FnMut(&State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = self.look(&mut find) {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until a member's rows show a batch.
    ///
    /// # Errors
    /// Why they will not soon.
    pub(super) async fn applied(&self, member: SiteId, index: Index) -> Result<()> {
        let outcome = |state: &State| {
            let known = &state.members[&member];
            if known.applied >= index {
                return Some(Ok(()));
            }
            known.member.awaited.notify_one();
            known.problem.clone().map(Err)
        };
        self.over
            .run_until_cancelled(self.until(outcome))
            .await
            .unwrap_or_else(|| Err(self.unavailable("its driver is restarting")))
    }

    /// Raises the members' watermarks to what they have acknowledged by now, and returns them.
    pub(super) fn update_watermarks(&self) -> Watermarks {
        self.look(|state| self.rollbacks.update(&state.log, state.members.keys().copied()))
    }

    /// A mark that no other entry has.
    pub(super) fn mark(&self) -> Mark {
        Mark { epoch: self.epoch, number: self.marks.fetch_add(1, Ordering::Relaxed) }
    }

    /// Logs an entry, or only a batch behind all that were proposed before, unless `office` is over. Waits for as long as the driver lasts; the
    /// caller must too.
    ///
    /// # Errors
    /// `SerializationFailure`: the office is over; `StatementCompletionUnknown`: the driver is.
    pub(super) async fn log(&self, office: &CancellationToken, entry: Option<Entry>) -> Result<Logged<'_>> {
        let bytes = entry.as_ref().map(|entry| entry::write(entry, vec![])).transpose()?.unwrap_or_default();
        let ((committed, index), defines) = (oneshot::channel(), entry.as_ref().is_some_and(Entry::defines));
        self.change(|state| {
            // With the lock, so that the next leader's first batch comes behind it.
            if office.is_cancelled() {
                return Err(self.leader_lost());
            }
            state.queue.push_back(Proposal { entry, bytes, defines, committed });
            Ok(())
        })?;
        match self.over.run_until_cancelled(index).await {
            Some(Ok(index)) => Ok(Logged { driver: self, index }),
            _ => Err(self.unknown("its driver has ended")),
        }
    }

    /// Waits until a batch is committed that comes behind all that was proposed before.
    pub(super) async fn barrier(self: &Arc<Self>) -> Result<Index> {
        let driver = self.clone();
        to_its_end(async move { Ok(driver.log(&driver.over, None).await?.index) }).await
    }

    /// 08006
    pub(super) fn unavailable(&self, why: impl std::fmt::Display) -> Error {
        unavailable(self.name(), why)
    }

    /// 40001: nothing of the transaction is in the log.
    pub(super) fn leader_lost(&self) -> Error {
        let message = format!(
            "the member of replica group \"{}\" at which the transaction ran was lost or replaced",
            self.name()
        );
        Error::new(ErrorKind::SerializationFailure, message).hint("Run the transaction again.")
    }

    /// 40003
    pub(super) fn unknown(&self, why: &str) -> Error {
        let message = format!("the outcome of a commit at replica group \"{}\" is not known: {why}", self.name());
        Error::new(ErrorKind::StatementCompletionUnknown, message)
            .hint("Look at its effects before running it again.")
            .indeterminate()
    }
}

/// 08006
pub(super) fn unavailable(group: &str, why: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("replica group \"{group}\" is unavailable: {why}"))
        .hint("SELECT * FROM atoll.group_members shows what is wrong with which member.")
}

/// Goes on whether or not anybody waits: what is logged has to be seen through.
pub(super) async fn to_its_end<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    tokio::spawn(work).await.unwrap_or_else(|panic| Err(Error::internal(panic.to_string()).indeterminate()))
}

impl Drop for Logged<'_> {
    fn drop(&mut self) {
        let mut state = self.driver.state.lock();
        let left = state.unshown.entry(self.index).or_insert(1);
        *left -= 1;
        if *left == 0 {
            state.unshown.remove(&self.index);
            drop(state);
            self.driver.changed.notify_waiters();
        }
    }
}

impl State {
    /// What is known of one of the driver's members.
    pub(super) fn known(&mut self, member: SiteId) -> &mut Known {
        self.members.get_mut(&member).expect("a driver's members are fixed, and only they have tasks")
    }

    /// The members of which something holds, by the protocol.
    pub(super) fn those(&self, holds: fn(&Progress) -> bool) -> impl Iterator<Item = &Known> {
        self.members.values().filter(move |known| self.log.progress(known.member.id()).is_some_and(holds))
    }

    /// Returns true if the member answers, but its data is lost or stale and its rebuild has not started.
    pub(super) fn lacks_data(&self, member: SiteId) -> bool {
        self.log.progress(member).is_some_and(Progress::lacks_data)
    }

    /// The member that leads, or is about to.
    pub(super) fn leader(&self) -> Option<SiteId> {
        self.office.as_ref().filter(|office| !office.over.is_cancelled()).map(|office| office.member)
    }

    /// The last batch that members may apply.
    pub(super) fn shown(&self) -> Index {
        self.unshown.keys().next().map_or(Index::MAX, |index| index - 1).min(self.log.committed())
    }

    /// Whether a member is to make a batch, now that it has nothing else to do.
    pub(super) fn is_batch_due(&self, member: SiteId) -> bool {
        !self.queue.is_empty() && self.holds == 0 && self.log.progress(member).is_some_and(Progress::votes)
    }

    /// Makes a batch of what waits.
    pub(super) fn cut(&mut self, max_log: u64) -> Result<()> {
        let (mut count, mut bytes) = (0, 0);
        for (at, proposal) in self.queue.iter().enumerate() {
            if at > 0 && (bytes >= BATCH || proposal.defines || self.queue[0].defines) {
                break;
            }
            (count, bytes) = (at + 1, bytes + proposal.bytes.len());
        }
        let Some(index) = (count > 0).then(|| self.log.propose()).flatten() else { return Ok(()) };
        let proposals: Vec<Proposal> = self.queue.drain(..count).collect();
        proposals.iter().filter_map(|proposal| proposal.entry.as_ref()).for_each(|entry| self.note(index, entry));
        let header = Header {
            epoch: self.log.epoch(),
            leader: self.office.as_ref().map(|office| office.member),
            checkpoint: self.in_doubt.values().map(|(prepared, _)| prepared - 1).min().unwrap_or(index),
            defines: proposals[0].defines,
        };
        let batch = Batch::new(index, &header, proposals.iter().map(|proposal| proposal.bytes.as_slice()))?;
        self.unshown.insert(index, count);
        self.waiting.extend(proposals.into_iter().map(|proposal| (index, proposal.committed)));
        let before = self.written;
        self.written += batch.body.len() as u64 + OVERHEAD;
        self.recent.push_back((before, batch));
        self.bound_log(index, max_log);
        Ok(())
    }

    /// Takes note of an entry of the log.
    pub(super) fn note(&mut self, index: Index, entry: &Entry) {
        match entry {
            Entry::Prepare(name, work) => drop(self.in_doubt.insert(name.clone(), (index, work.clone()))),
            Entry::Commit { resolves: Some(name), .. } | Entry::Abort(name) => drop(self.in_doubt.remove(name)),
            Entry::Commit { resolves: None, .. } => {}
        }
    }

    fn bound_log(&mut self, last: Index, max_log: u64) {
        if self.milestones.back().is_none_or(|(bytes, _)| self.written - bytes > max_log / 16) {
            self.milestones.push_back((self.written, last));
        }
        // One that is being built would be left behind again and again.
        let is_being_built = |p: &Progress| p.is_rebuilding() || p.follows() && p.standing == Standing::Learner;
        let waits = self.those(is_being_built).next().is_some();
        while let Some((_, index)) = self.milestones.pop_front_if(|(bytes, _)| self.written - *bytes > max_log) {
            if !waits {
                self.log.expire(index);
            }
        }
    }

    /// Batches from `first` on, up to `last` and about a [`PORTION`], if the first one is in memory.
    pub(super) fn recent(&self, first: Index, last: Index) -> Option<Vec<Batch>> {
        let mut bytes = 0;
        let fits = |batch: &&Batch| {
            let before = bytes;
            bytes += batch.body.len();
            batch.index <= last && before < PORTION
        };
        Some(self.recent.range(self.place(first)?..).map(|(_, batch)| batch).take_while(fits).cloned().collect())
    }

    fn place(&self, index: Index) -> Option<usize> {
        let place = usize::try_from(index.checked_sub(self.recent.front()?.1.index)?).ok()?;
        (place < self.recent.len()).then_some(place)
    }

    /// By how many batches a member's rows are behind those of the best voter; 0 where that is little.
    pub(super) fn lag(&self, known: &Known) -> Index {
        let voters = self.those(Progress::votes).filter(|other| other.problem.is_none());
        let Some(best) = voters.max_by_key(|other| other.applied) else { return 0 };
        let (batches, bytes) =
            (best.applied.saturating_sub(known.applied), self.backlog(known).saturating_sub(self.backlog(best)));
        if batches <= NEAR && bytes <= BATCH as u64 { 0 } else { batches }
    }

    /// Bytes in memory that a member has yet to apply.
    pub(super) fn backlog(&self, known: &Known) -> u64 {
        let first = self.recent.front().map_or(0, |(_, batch)| batch.index);
        let next = self.place(first.max(known.applied + 1));
        next.map_or(0, |place| self.written - self.recent[place].0)
    }

    /// Answers for what is committed, and forgets batches that nobody is about to need.
    fn settle(&mut self) {
        let committed = self.log.committed();
        while let Some((index, waiter)) = self.waiting.pop_front_if(|(index, _)| *index <= committed) {
            // Whoever has proposed waits for as long as the driver lasts.
            let _ = waiter.send(index);
        }
        let applied = self.those(Progress::follows).map(|known| known.applied).min().unwrap_or(0);
        let written = self.written;
        let is_spare = |(before, batch): &mut (u64, Batch)| {
            batch.index <= committed && (batch.index <= applied || written - *before > RECENT + batch.body.len() as u64)
        };
        while self.recent.pop_front_if(is_spare).is_some() {}
    }
}

impl Known {
    /// Whether it has answered a probe of late, and nothing is known against it.
    pub(super) fn is_well(&self, patience: Duration) -> bool {
        let is_heard = self.heard.is_some_and(|sent| sent.elapsed() < patience + 2 * self.latency.unwrap_or_default());
        is_heard && self.problem.is_none() && !self.member.site.is_down()
    }
}
