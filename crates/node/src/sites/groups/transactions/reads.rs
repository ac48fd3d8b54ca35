//! Makes the reads of a branch wait for the commits in progress that their snapshot must contain.
//!
//! A statement without a timestamp uses the member's own snapshot. That is possible only while no transaction is
//! prepared, because one may already be visible elsewhere. Otherwise the statement takes a timestamp after all, and
//! waits only for the rows that it reads. It does without if the verdicts arrive first.
//!
//! The caller of a scan does not wait. A scan that cannot start yet is therefore queued, and the branch's later
//! statements and writes take effect after it has started.

use super::leader::Leader;
use crate::cluster::term::TimestampHold;
use crate::sites::groups::log::clock::{Awaited, Scope};
use crate::sites::groups::replication::member_handle::Batches;
use atoll_model::{CommitTime, Error, Result};
use atoll_ports::site::{Branch, CommitWaits, Isolation};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Time that a read waits for a commit of ordinary size.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The snapshot of the member's branch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Snapshot {
    /// The member's own.
    Native,
    /// The member's own, which may lack a committed transaction. Nothing has been read from it.
    Incomplete,
    At(CommitTime),
}

struct Reader {
    leader: Arc<Leader>,
    branch: Arc<dyn Branch>,
    isolation: Isolation,
    snapshot: Mutex<Snapshot>,
    /// The first timestamp that the leader has chosen. A cursor can read at it after its statement has ended.
    oldest: OnceLock<TimestampHold>,
    waits: CommitWaits,
}

impl Reader {
    fn change_snapshot(&self, at: Option<CommitTime>) {
        let mut snapshot = self.snapshot.lock();
        *snapshot = match at {
            Some(at) => {
                self.branch.read_at(at);
                Snapshot::At(at)
            }
            None => self.begin_statement(),
        };
    }

    fn begin_statement(&self) -> Snapshot {
        let has_prepares = self.leader.clock.has_prepares_during(|| self.branch.begin_statement());
        // A member on another node takes its snapshot later.
        if self.leader.handle.is_resident && !has_prepares { Snapshot::Native } else { Snapshot::Incomplete }
    }

    /// Returns the snapshot, after trying to renew an incomplete one.
    fn current(&self) -> Snapshot {
        let mut snapshot = self.snapshot.lock();
        if *snapshot == Snapshot::Incomplete && self.isolation == Isolation::ReadCommitted {
            *snapshot = self.begin_statement();
        }
        *snapshot
    }

    fn is_ready(&self, scope: Scope) -> bool {
        match self.current() {
            Snapshot::Native => true,
            Snapshot::Incomplete => false,
            Snapshot::At(at) => self.leader.clock.admits(Awaited::Through(at), scope),
        }
    }

    /// Replaces an incomplete snapshot.
    async fn complete(&self) -> Result<()> {
        if self.current() == Snapshot::Incomplete {
            let timestamp = Box::pin(self.leader.term()?.hold_now());
            let hold = tokio::select! {
                biased;
                hold = timestamp => hold?,
                true = self.completes_by_verdicts() => return Ok(()),
            };
            let mut snapshot = self.snapshot.lock();
            if *snapshot == Snapshot::Incomplete {
                self.branch.read_at(hold.at);
                *snapshot = Snapshot::At(hold.at);
                self.oldest.get_or_init(|| hold);
            }
        }
        Ok(())
    }

    /// Returns true if the snapshot is complete after the verdicts that are on their way. The last commit of the same
    /// client often has one.
    async fn completes_by_verdicts(&self) -> bool {
        self.leader.clock.wait_for_verdicts().await;
        self.current() != Snapshot::Incomplete
    }

    async fn wait(&self, scope: Scope) -> Result<()> {
        self.complete().await?;
        let Snapshot::At(at) = self.current() else { return Ok(()) };
        self.wait_for_commits(Awaited::Through(at), scope).await
    }

    async fn wait_for_all(&self, scopes: &[Scope]) -> Result<()> {
        for scope in scopes {
            self.wait(*scope).await?;
        }
        Ok(())
    }

    async fn wait_for_commits(&self, awaited: Awaited, scope: Scope) -> Result<()> {
        self.waits.count(pin!(self.leader.wait_for_commits(awaited, scope))).await
    }
}

/// The queued scans and snapshot changes of a branch. A task that awaits a step first runs the earlier steps.
#[derive(Default)]
struct Steps(Mutex<VecDeque<Shared<BoxFuture<'static, ()>>>>);

impl Steps {
    fn push(&self, step: impl Future<Output = ()> + Send + 'static) {
        self.0.lock().push_back(step.boxed().shared());
    }

    fn first(&self) -> Option<Shared<BoxFuture<'static, ()>>> {
        let mut steps = self.0.lock();
        while steps.pop_front_if(|step| step.peek().is_some()).is_some() {}
        steps.front().cloned()
    }

    async fn run(&self) {
        while let Some(step) = self.first() {
            step.await;
        }
    }
}

/// The reads of a branch on the leader of a cluster's embedded group.
pub(crate) struct BranchReads {
    reader: Arc<Reader>,
    steps: Arc<Steps>,
}

impl BranchReads {
    /// `had_prepares` is true if a transaction was prepared just before the branch began.
    pub(crate) fn new(leader: Arc<Leader>, branch: Arc<dyn Branch>, isolation: Isolation, had_prepares: bool) -> Self {
        let is_incomplete =
            had_prepares || leader.clock.prepared_in(Scope::Group).is_some() || !leader.handle.is_resident;
        let snapshot = if is_incomplete { Snapshot::Incomplete } else { Snapshot::Native };
        let reader = Arc::new(Reader {
            leader,
            branch,
            isolation,
            snapshot: Mutex::new(snapshot),
            oldest: OnceLock::new(),
            waits: CommitWaits::default(),
        });
        BranchReads { reader, steps: Arc::default() }
    }

    /// Reads at a timestamp, or begins a `READ COMMITTED` statement.
    pub(crate) fn change_snapshot(&self, at: Option<CommitTime>) {
        if self.steps.first().is_none() {
            return self.reader.change_snapshot(at);
        }
        let reader = self.reader.clone();
        self.steps.push(async move { reader.change_snapshot(at) });
    }

    /// Starts the queued scans, which must not see a following write.
    pub(crate) async fn start_scans(&self) {
        self.steps.run().await;
    }

    pub(crate) async fn fix_snapshot(&self) -> Result<()> {
        self.steps.run().await;
        Box::pin(self.reader.complete()).await
    }

    /// Waits until `scope` may be read.
    pub(crate) async fn wait(&self, scope: Scope) -> Result<()> {
        self.steps.run().await;
        if self.reader.is_ready(scope) { Ok(()) } else { Box::pin(self.reader.wait(scope)).await }
    }

    /// Waits until the awaited commits that write within `scope` have ended.
    pub(crate) async fn wait_for_commits(&self, awaited: Awaited, scope: Scope) -> Result<()> {
        if self.reader.leader.clock.admits(awaited, scope) {
            return Ok(());
        }
        Box::pin(self.reader.wait_for_commits(awaited, scope)).await
    }

    /// See [`CommitWaits::blocker`].
    pub(crate) fn blocker(&self) -> Option<u64> {
        self.reader.waits.blocker()
    }

    /// Calls `start` with the member's branch as soon as all `scopes` may be read.
    pub(crate) fn scan<T: Send + 'static>(
        &self,
        scopes: impl AsRef<[Scope]> + Send + Sync + 'static,
        start: impl FnOnce(&dyn Branch) -> Result<Batches<T>> + Send + 'static,
    ) -> Result<Batches<T>> {
        let reader = self.reader.clone();
        if self.steps.first().is_none() && scopes.as_ref().iter().all(|scope| reader.is_ready(*scope)) {
            return reader.leader.handle.guard_stream(start(&*reader.branch));
        }
        let (mut sender, receiver) = oneshot::channel::<Result<Batches<T>>>();
        self.steps.push(async move {
            let waited = tokio::select! {
                waited = reader.wait_for_all(scopes.as_ref()) => waited,
                () = sender.closed() => return,
            };
            // The caller may have dropped the scan.
            let _ = sender.send(waited.and_then(|()| reader.leader.handle.guard_stream(start(&*reader.branch))));
        });
        let steps = self.steps.clone();
        let started: BoxFuture<'static, Result<Batches<T>>> = Box::pin(async move {
            steps.run().await;
            receiver.await.unwrap_or_else(|_| Err(Error::internal("a queued scan was dropped")))
        });
        Ok(stream::once(started).try_flatten().boxed())
    }
}

impl Leader {
    async fn wait_for_commits(&self, awaited: Awaited, scope: Scope) -> Result<()> {
        let Leader { handle, clock, .. } = self;
        let waiting = async {
            timeout(WAIT_TIMEOUT, clock.wait(awaited, scope)).await.is_ok()
                || timeout(clock.extra_wait(awaited, scope), clock.wait(awaited, scope)).await.is_ok()
        };
        if handle.call(waiting.map(Ok)).await? {
            return Ok(());
        }
        let error = handle.driver.unavailable("a transaction that has written the requested rows is in doubt");
        Err(error.hint("Run SELECT * FROM atoll.in_doubt to see the prepared transactions."))
    }
}
