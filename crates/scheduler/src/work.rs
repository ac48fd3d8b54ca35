//! What the tasks of one statement or job have in common: their owner, their time and their admission.
//!
//! Invariant: the owner is first asked when the work leaves its runtime or becomes bulk, so short work pays nothing.

use crate::account::RoleAccount;
use crate::fair_queue::Group;
use crate::wait_events::Waits;
use atoll_model::probes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The time for which the tasks of a statement run before it is bulk work.
const BULK_AFTER: Duration = Duration::from_millis(10);
/// The time after which it also needs admission. That wait can be long, so a short statement must not incur it only
/// because it has lost its processor or has read from the disk.
pub(crate) const ADMISSION_AFTER: Duration = Duration::from_millis(100);

thread_local! {
    static CURRENT: RefCell<Option<Work>> = const { RefCell::new(None) };
    /// The owner that an [`OwnerHandle`] has lent for the current poll.
    static LENT_OWNER: RefCell<Option<Arc<dyn Owner>>> = const { RefCell::new(None) };
    /// True if the current poll has ended inside a commit.
    static IS_COMMITTING: Cell<bool> = const { Cell::new(false) };
}

/// What a bulk statement holds until its last task has ended.
pub type Ticket = Arc<dyn Send + Sync>;

/// The session for which a statement runs. Its methods are called on any thread, while the statement runs.
pub trait Owner: Send + Sync {
    /// Returns the group whose share the statement uses. It is called at most once for a statement.
    fn group(&self) -> Group;

    /// Is called once, when the statement has been bulk work for a while. Returns `None` if it can simply continue.
    ///
    /// Otherwise its tasks await the future in [`admitted`](crate::admitted), and keep their locks. The future must
    /// therefore also complete if the statement is cancelled, times out or blocks others. A session can have several
    /// tickets at once, for example while a portal is suspended.
    fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>>;

    /// Returns true if another transaction waits for a lock of the statement's transaction.
    fn blocks_others(&self) -> bool;

    /// Returns the account of the role for which the statement runs.
    fn account(&self) -> Option<&Arc<RoleAccount>>;

    /// Returns where the statement's waits are shown.
    fn waits(&self) -> Option<&Arc<Waits>>;

    /// Returns the process ID under which other nodes [report](crate::waits::host) the statement's waits.
    fn client_process_id(&self) -> Option<i32>;
}

/// Returns the owner for which the calling code works.
pub fn current_owner() -> Option<Arc<dyn Owner>> {
    let of_work = || CURRENT.with_borrow(|work| work.as_ref().map(|work| work.owner().clone()));
    LENT_OWNER.with_borrow(Clone::clone).or_else(of_work)
}

/// Makes an owner current for a statement that may have no [`Work`]. The reference moves to the thread and back, so a
/// short statement needs no atomic operation for that.
pub struct OwnerHandle(Option<Arc<dyn Owner>>);

impl OwnerHandle {
    /// Creates the handle of an owner.
    pub fn new(owner: Arc<dyn Owner>) -> OwnerHandle {
        OwnerHandle(Some(owner))
    }

    /// Polls `future` on behalf of the owner.
    pub fn run<F: Future + Unpin>(&mut self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |context| self.enter(|| future.poll_unpin(context)))
    }

    /// Calls `function` on behalf of the owner.
    #[inline]
    pub fn enter<T>(&mut self, function: impl FnOnce() -> T) -> T {
        self.swap();
        let _loan = Loan(self);
        function()
    }

    #[inline]
    fn swap(&mut self) {
        self.0 = LENT_OWNER.replace(self.0.take());
    }
}

/// Drop guard that takes a lent owner back, also after a panic.
struct Loan<'a>(&'a mut OwnerHandle);

impl Drop for Loan<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.swap();
    }
}

/// The owner of work without a session.
struct Anonymous {
    group: Group,
    account: Option<Arc<RoleAccount>>,
}

impl Owner for Anonymous {
    fn group(&self) -> Group {
        self.group
    }

    fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>> {
        None
    }

    fn blocks_others(&self) -> bool {
        false
    }

    fn account(&self) -> Option<&Arc<RoleAccount>> {
        self.account.as_ref()
    }

    fn waits(&self) -> Option<&Arc<Waits>> {
        None
    }

    fn client_process_id(&self) -> Option<i32> {
        None
    }
}

pub(crate) type Admission = Shared<BoxFuture<'static, Ticket>>;

/// A statement or a job. Clones are the same work.
#[derive(Clone)]
pub struct Work(Arc<State>);

struct State {
    owner: Arc<dyn Owner>,
    group: OnceLock<Group>,
    /// False for a job, which uses any amount of time over its life without being heavy.
    is_judged_by_time: bool,
    /// The time for which the tasks have run, in nanoseconds.
    used: AtomicU64,
    /// True if the tasks belong in the pool, whatever their time.
    must_move: AtomicBool,
    /// Is set when the work asks for admission. It keeps the ticket.
    admission: OnceLock<Option<Admission>>,
    /// See [`crate::fair_queue`].
    position: Arc<AtomicU64>,
    /// The waits of the [hosted](crate::waits::host) statement that the work is running.
    hosted_waits: Mutex<Weak<Waits>>,
}

impl Work {
    /// Returns the work of a statement. It becomes bulk once it has run for a few milliseconds.
    pub fn statement(owner: Arc<dyn Owner>) -> Work {
        Work::new(owner, true)
    }

    /// Like [`Work::statement`], for work without a session.
    pub fn anonymous(group: Group) -> Work {
        Work::statement(Arc::new(Anonymous { group, account: None }))
    }

    /// Returns the work of a part of another node's statement. It needs no slot, because that statement waits for one.
    pub fn remote(account: Option<Arc<RoleAccount>>) -> Work {
        let group = account.as_ref().map_or(Group::REMOTE, |account| account.group());
        Work::statement(Arc::new(Anonymous { group, account }))
    }

    /// Returns the work of a background job. It becomes bulk when it first calls [`pace`](crate::pace), so a light job
    /// never waits for a turn.
    pub fn job() -> Work {
        Work::new(Arc::new(Anonymous { group: Group::BACKGROUND, account: None }), false)
    }

    fn new(owner: Arc<dyn Owner>, is_judged_by_time: bool) -> Work {
        Work(Arc::new(State {
            owner,
            group: OnceLock::new(),
            is_judged_by_time,
            used: AtomicU64::new(0),
            must_move: AtomicBool::new(false),
            admission: OnceLock::new(),
            position: Arc::default(),
            hosted_waits: Mutex::default(),
        }))
    }

    /// Returns the work whose task is being polled.
    pub fn current() -> Option<Work> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Returns the owner.
    pub fn owner(&self) -> &Arc<dyn Owner> {
        &self.0.owner
    }

    /// Calls `poll` as a part of this work. Also returns true if it has ended inside a commit.
    pub(crate) fn enter<T>(&self, poll: impl FnOnce() -> T) -> (T, bool) {
        let _guard = RestoreCurrent(CURRENT.replace(Some(self.clone())));
        IS_COMMITTING.set(false);
        let output = poll();
        (output, IS_COMMITTING.get())
    }

    /// Records the time of a poll. Returns the time of all polls, or zero for a job.
    pub(crate) fn record_poll(&self, time: Duration) -> Duration {
        if !self.0.is_judged_by_time {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.0.used.fetch_add(time.as_nanos() as u64, Relaxed)) + time
    }

    pub(crate) fn make_bulk(&self) {
        self.record_poll(ADMISSION_AFTER);
    }

    /// Returns the admission that the current work must await, if it has used enough time to need one.
    pub(crate) fn current_admission() -> Option<Admission> {
        CURRENT.with_borrow(|work| work.as_ref()?.admission().cloned())
    }

    fn admission(&self) -> Option<&Admission> {
        let limit = probes::threshold("scheduler: time until admission", Duration::ZERO, ADMISSION_AFTER);
        if self.used() < limit {
            return None;
        }
        let admit = || self.0.owner.clone().admit().map(|admission| admission.shared());
        self.0.admission.get_or_init(admit).as_ref()
    }

    pub(crate) fn request_move(&self) {
        self.0.must_move.store(true, Relaxed);
    }

    pub(crate) fn must_move(&self) -> bool {
        let limit = probes::threshold("scheduler: time until a statement is bulk", Duration::ZERO, BULK_AFTER);
        self.0.must_move.load(Relaxed) || self.used() >= limit
    }

    fn used(&self) -> Duration {
        Duration::from_nanos(self.0.used.load(Relaxed))
    }

    pub(crate) fn group(&self) -> Group {
        *self.0.group.get_or_init(|| self.0.owner.group())
    }

    pub(crate) fn blocks_others(&self) -> bool {
        self.0.owner.blocks_others()
    }

    pub(crate) fn host(&self, waits: &Arc<Waits>) {
        *self.0.hosted_waits.lock() = Arc::downgrade(waits);
    }

    pub(crate) fn hosted_waits(&self) -> Option<Arc<Waits>> {
        self.0.hosted_waits.lock().upgrade()
    }

    pub(crate) fn position(&self) -> Arc<AtomicU64> {
        self.0.position.clone()
    }
}

/// Drop guard that restores the outer work, also after a panic.
struct RestoreCurrent(Option<Work>);

impl Drop for RestoreCurrent {
    fn drop(&mut self) {
        drop(CURRENT.replace(self.0.take()));
    }
}

/// Declares that the current poll ends inside a commit. The task then stays where it is, and continues before other
/// bulk work.
#[inline]
pub fn mark_committing() {
    IS_COMMITTING.set(true);
}

/// Returns true if the last poll of any work on this thread has ended inside a commit.
pub(crate) fn was_committing() -> bool {
    IS_COMMITTING.get()
}
