//! Access to a member for as long as it leads its group, and the branches that are open there.

use std::collections::{HashMap, HashSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{Branch, BranchOptions, PreparedName};
use atoll_protocol::group::Progress;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::driver::Driver;
use super::member::Member;

/// Interval between scans for orphaned prepared branches.
const ORPHAN_SWEEP_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type Batches<T> = BoxStream<'static, Result<T>>;

/// A handle for running branches on a member, valid until the member loses its role.
#[derive(Clone)]
pub(crate) struct MemberHandle {
    pub(crate) driver: Arc<Driver>,
    pub(crate) member: Arc<Member>,
    pub(crate) ended: CancellationToken,
    /// True if the member is an embedded site of this node in a cluster. Its branches cannot lose their locks
    /// while other branches still acquire them.
    pub(crate) is_resident: bool,
    pub(crate) open_branches: Arc<OpenBranches>,
}

impl MemberHandle {
    pub(crate) fn new(driver: Arc<Driver>, member: Arc<Member>, ended: CancellationToken) -> MemberHandle {
        let is_resident = driver.is_resident(member.id());
        MemberHandle { driver, member, ended, is_resident, open_branches: Arc::default() }
    }

    /// Begins a branch.
    pub(crate) async fn begin(&self, options: BranchOptions) -> Result<BranchGuard> {
        // A local member may commit asynchronously, because the log restores a commit that a crash undoes. A remote
        // server must still commit synchronously: it could restart and lose the commit, and the driver might not detect
        // that before the next read.
        let synchronous_commit = !self.is_resident && !self.driver.latest_setup().is_local(self.member.id());
        let branch = self.call(self.member.site.begin(BranchOptions { synchronous_commit, ..options })).await?;
        let number = self.open_branches.next_number.fetch_add(1, Ordering::Relaxed);
        self.open_branches
            .by_number
            .lock()
            .insert(number, OpenBranch { branch: branch.clone(), origin: options.origin });
        let guard = BranchGuard { branch, registry: self.open_branches.clone(), number };
        self.check(Ok(guard))
    }

    /// Awaits a call to the member. Fails if the member loses its role, or this node its lease, before the call returns.
    pub(crate) async fn call<T>(&self, result: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.ended.run_until_cancelled(result).await.unwrap_or_else(|| Err(self.driver.leader_lost()));
        self.driver.setup.confirm_lease().await?;
        self.check(result)
    }

    /// Returns `result`, unless the member has lost its role. An unavailable member is reported as a leader change,
    /// because the group may still be available.
    pub(crate) fn check<T>(&self, result: Result<T>) -> Result<T> {
        match result {
            _ if self.ended.is_cancelled() => Err(self.driver.leader_lost()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => {
                self.member.probe_requested.notify_one();
                Err(self.driver.leader_lost().detail(error.message()))
            }
            Err(error) if error.kind() == ErrorKind::StoreDamaged => Err(self.give_way(error)),
            result => result,
        }
    }

    /// Deposes a damaged member, and reports a leader change. If no intact member can take over, it keeps serving what
    /// it can read, and `damage` is returned.
    #[cold]
    pub(crate) fn give_way(&self, damage: Error) -> Error {
        self.driver.record_damage(&self.member, &damage);
        let has_successor = self.driver.with_state(|state| {
            state.members_where(Progress::votes).any(|other| other.damage.is_none() && other.problem.is_none())
        });
        if !has_successor {
            return damage;
        }
        self.depose(&damage);
        self.driver.leader_lost().detail(damage.message())
    }

    /// Returns the backlog by which writers are [throttled](atoll_protocol::group::throttle).
    pub(crate) fn follower_backlog(&self) -> u64 {
        self.driver.with_state(|state| state.follower_backlog(self.member.id()))
    }

    /// Wraps a member's result stream so that it fails when the member loses its role.
    pub(crate) fn guard_stream<T: Send + 'static>(&self, batches: Result<Batches<T>>) -> Result<Batches<T>> {
        let next = async |(handle, mut batches): (MemberHandle, Batches<T>)| {
            let batch = handle.call(async { batches.next().await.transpose() }).await?;
            Ok(batch.map(|batch| (batch, (handle, batches))))
        };
        Ok(stream::try_unfold((self.clone(), self.check(batches)?), next).boxed())
    }

    /// Registers or unregisters the name of a branch that is prepared, or about to be prepared, on the member.
    pub(crate) fn set_prepared_name_in_use(&self, name: &PreparedName, is_in_use: bool) {
        let mut names = self.open_branches.prepared_names.lock();
        if is_in_use {
            names.insert(name.clone())
        } else {
            names.remove(name)
        };
    }

    /// Periodically rolls back orphaned prepared branches on the member. A prepare can complete after its caller has
    /// abandoned it. Never returns.
    pub(crate) async fn abort_orphans(&self) {
        if self.driver.uses_node_log {
            return std::future::pending().await;
        }
        let site = &self.member.site;
        let prefix = self.member.prepared_name_prefix();
        loop {
            sleep(ORPHAN_SWEEP_INTERVAL).await;
            // Failures are retried in the next round, and the probe detects a failed member.
            let mut names = site.in_doubt().await.unwrap_or_default();
            names.retain(|name| {
                name.as_str().starts_with(&prefix) && !self.open_branches.prepared_names.lock().contains(name)
            });
            for name in names {
                let _ = site.finish(&name, false).await;
            }
        }
    }

    /// Returns the other members that count toward the quorum.
    pub(crate) fn voting_followers(&self) -> Vec<Arc<Member>> {
        self.driver.with_state(|state| {
            let voters = state.members_where(Progress::votes).map(|voter| voter.member.clone());
            voters.filter(|voter| voter.id() != self.member.id()).collect()
        })
    }

    /// Returns the number of open branches.
    pub(crate) fn open_branch_count(&self) -> usize {
        self.open_branches.by_number.lock().len()
    }

    /// Returns the numbers of the open branches. A later branch has a higher number.
    pub(crate) fn open_branch_numbers(&self) -> Vec<u64> {
        self.open_branches.by_number.lock().keys().copied().collect()
    }

    /// Ends the leadership because of `error`.
    pub(crate) fn depose(&self, error: &Error) {
        if !self.ended.is_cancelled() {
            tracing::warn!(group = self.driver.name(), member = self.member.name, %error, "deposed a leader");
            self.ended.cancel();
            self.member.probe_requested.notify_one();
        }
    }
}

#[derive(Default)]
pub(crate) struct OpenBranches {
    next_number: AtomicU64,
    pub(crate) by_number: Mutex<HashMap<u64, OpenBranch>>,
    /// Names under which branches are prepared, or about to be prepared, on the member.
    prepared_names: Mutex<HashSet<PreparedName>>,
}

pub(crate) struct OpenBranch {
    pub(crate) branch: Arc<dyn Branch>,
    /// See [`BranchOptions::origin`].
    pub(crate) origin: u32,
}

/// A branch on a member that is rolled back on drop.
pub(crate) struct BranchGuard {
    pub(crate) branch: Arc<dyn Branch>,
    registry: Arc<OpenBranches>,
    number: u64,
}

impl BranchGuard {
    /// Stops counting the branch as open. Only dropping the guard then rolls it back.
    pub(crate) fn unregister(&self) {
        self.registry.by_number.lock().remove(&self.number);
    }

    /// Returns the branch. It is usable only while `self` is alive.
    pub(crate) fn clone_branch(&self) -> Arc<dyn Branch> {
        self.branch.clone()
    }
}

impl Deref for BranchGuard {
    type Target = dyn Branch;

    fn deref(&self) -> &Self::Target {
        &*self.branch
    }
}

impl Drop for BranchGuard {
    fn drop(&mut self) {
        self.unregister();
        self.branch.rollback();
    }
}
