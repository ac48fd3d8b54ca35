//! The state that all requests to a node's sites share, and the checks that admit a request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId, Timestamp};
use atoll_ports::calls::{CallOutcome, ShippedCall};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use atoll_ports::task::{TaskScope, delay_point};
use tokio::sync::watch;
use tokio::time::Instant;

use super::commits::CommitOutcomes;
use crate::site::embedded::EmbeddedEngine;
use crate::site::remote::definitions::DefinitionCache;
use crate::site::remote::incarnations::Incarnations;
use crate::site::remote::wire::SenderHeader;

/// The owner of the sites that a `SiteServer` serves.
#[dyn_async]
pub trait SiteHost: Send + Sync {
    /// Starts a query over replicas in this branch. The query sees the branch's state at the time this method returns.
    ///
    /// # Errors
    /// The errors of [`QueryPushdown::query`](atoll_ports::site::QueryPushdown::query).
    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;

    /// Runs a shipped call in this branch, or declines it. Dropping the future cancels the call. If the call
    /// `is_alone` in the branch, declining it may roll the branch back.
    async fn run_call(&self, _branch: &Arc<dyn Branch>, _call: &ShippedCall, _is_alone: bool) -> CallOutcome {
        CallOutcome::default()
    }

    /// Returns true if a shipped call is unlikely to delay the other tasks of its thread.
    fn is_short_call(&self, _call: &ShippedCall) -> bool {
        false
    }

    /// Waits until the branch of a call that has succeeded may vote. The future may be dropped.
    ///
    /// # Errors
    /// Fails if this node cannot commit.
    async fn admit_commit(&self) -> Result<()> {
        Err(Error::unsupported("this site cannot commit a shipped call"))
    }

    /// Returns false if a commit depends on other nodes. A fence then does not wait for it.
    fn commits_locally(&self) -> bool {
        true
    }

    /// Admits a coordinator's epoch. When this returns, older epochs are durably fenced, including their operations in
    /// progress.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has been admitted.
    async fn admit(&self, epoch: u64) -> Result<()>;

    /// Returns a site for use in an admitted epoch. Table definitions passed to an embedded site omit their fragment
    /// lists.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the epoch has ended, or an error from opening the site.
    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>>;

    /// Returns the engine of the sites, unless they are replica groups.
    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>>;
}

/// The state that all streams share.
pub(super) struct SharedState {
    pub(super) host: Arc<dyn SiteHost>,
    pub(super) workers: TaskScope,
    /// A random id that distinguishes this process from earlier ones.
    pub(super) process_id: u64,
    pub(super) definitions: DefinitionCache,
    pub(super) commits: CommitOutcomes,
    /// The newest epoch that this process has admitted.
    pub(super) epoch: watch::Sender<u64>,
    /// Held while an epoch is being admitted.
    pub(super) admission: tokio::sync::Mutex<()>,
    /// The live and ended incarnations. Requests from ended ones are rejected.
    pub(super) incarnations: watch::Sender<Incarnations>,
    /// The last value of `incarnations` for which fencing has completed. The incarnations that it marks as ended have
    /// no operations in progress.
    pub(super) fenced: tokio::sync::Mutex<Incarnations>,
    /// True if requests from other nodes are rejected.
    pub(super) closed: watch::Sender<bool>,
    pub(super) started_at: Instant,
    /// The time of the last message on a stream from each other node, in microseconds since `started_at`.
    pub(super) last_uses: parking_lot::Mutex<BTreeMap<NodeId, Arc<AtomicU64>>>,
    /// The time until which point reads are sent to the workers, in microseconds since `started_at`. Set after a slow
    /// read, which probably went to disk.
    pub(super) offload_reads_until: AtomicU64,
    /// The same time for branches. It also advances with their work on the event loop.
    pub(super) offload_branches_until: AtomicU64,
    /// The time at which the [debt](super::disk_waits) for the waits for the disk is paid off.
    pub(super) disk_debt_until: AtomicU64,
}

impl SharedState {
    /// Admits a request's epoch if it is new, and rejects the request if its epoch is outdated.
    pub(super) async fn admit(&self, epoch: u64) -> Result<()> {
        if epoch > *self.epoch.borrow() {
            let _guard = self.admission.lock().await;
            if epoch > *self.epoch.borrow() {
                self.host.admit(epoch).await?;
                self.epoch.send_replace(epoch);
                // Outcomes from older epochs can no longer be queried.
                self.commits.remove_incarnations(|_| true);
            }
        }
        if epoch < *self.epoch.borrow() { Err(coordinator_changed_error()) } else { Ok(()) }
    }

    /// Commits a branch. A fence either finds the commit in progress, or rejects it.
    pub(super) async fn commit(&self, incarnation: u32, number: u64, branch: &dyn Branch) -> Result<Timestamp> {
        let commit = async {
            if self.incarnations.borrow().has_ended(incarnation) {
                return Err(coordinator_changed_error());
            }
            delay_point("remote branch: between the fence check and the commit").await;
            branch.commit().await
        };
        self.commits.run_commit(incarnation, number, commit).await
    }

    pub(super) async fn fence_incarnations(&self, incarnations: &Incarnations, epoch: u64) -> Result<()> {
        self.incarnations.send_if_modified(|current| {
            let merged = current.merge(incarnations);
            std::mem::replace(current, merged) != *current
        });
        let mut fenced = self.fenced.lock().await;
        let current = self.incarnations.borrow().clone();
        if *fenced != current {
            if self.host.commits_locally() {
                self.commits.wait_for_incarnations(|incarnation| current.has_ended(incarnation)).await;
            }
            // Admit the epoch again as a barrier. Admission goes through the commit queue, so it waits for the other
            // writes that were already accepted.
            self.host.admit(epoch).await?;
            self.commits.remove_incarnations(|incarnation| current.has_ended(incarnation));
            *fenced = current;
        }
        Ok(())
    }

    pub(super) fn check_open(&self) -> Result<()> {
        if *self.closed.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Records that another node has just used the sites.
    pub(super) fn record_use(&self, last_use: &AtomicU64) {
        last_use.store(self.now().max(1), Ordering::Relaxed);
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Waits until the sender's epoch or incarnation has ended.
    pub(super) async fn wait_until_fenced(&self, SenderHeader { epoch, incarnation, .. }: SenderHeader) {
        let mut epochs = self.epoch.subscribe();
        let mut incarnations = self.incarnations.subscribe();
        // These cannot fail, because `self` owns the senders.
        tokio::select! {
            _ = epochs.wait_for(|newest| *newest > epoch) => {}
            _ = incarnations.wait_for(|incarnations| incarnations.has_ended(incarnation)) => {}
        }
    }
}

pub(super) fn coordinator_changed_error() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "another node is now the cluster coordinator")
        .hint("Reconnect and retry the transaction.")
}

pub(super) fn closed() -> Error {
    Error::new(
        ErrorKind::SiteUnavailable,
        "the node cannot reach a majority of the cluster and does not serve its sites to other nodes",
    )
}
