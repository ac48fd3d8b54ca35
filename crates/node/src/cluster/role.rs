//! The role of a node: standalone server, cluster coordinator, follower, or a node in minority mode, which cannot reach
//! a majority of the cluster and serves only local data.
//!
//! Invariant: a node can become the coordinator and step down during its term. Any other change of role starts a new
//! [`Node`](crate::Node).

use super::minority::{MinorityState, no_majority_error};
use super::term::{NodeRequest, Term, term_ended};
use atoll_model::{ErrorKind, NodeId, Result};
use atoll_ports::cluster::Release;
use atoll_ports::supervisor::{JobHandle, JobId, supervise};
use atoll_ports::task;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::runtime::Handle;

/// A node's role in its cluster.
pub(crate) struct ClusterRole {
    /// The current term; `None` for a standalone server.
    pub(crate) term: Option<Arc<Term>>,
    /// Set if the node cannot reach a majority.
    pub(crate) minority: Option<MinorityState>,
    /// See [`Environment::background_runtime`](crate::Environment::background_runtime).
    pub(crate) background: Option<Handle>,
}

impl ClusterRole {
    /// Returns true if this node is the coordinator or a standalone server. It then runs the cluster-wide tasks:
    /// replica backfill, purging dropped fragments, and sequence allocation.
    pub(crate) fn is_coordinator(&self) -> bool {
        self.follower_term().is_none()
    }

    /// Returns this node's epoch while it is the coordinator, or 0 on a standalone server.
    pub(crate) fn coordinator_epoch(&self) -> Option<u64> {
        self.term.as_ref().map_or(Some(0), |term| term.role.epoch())
    }

    /// See [`Term::all_nodes_run`]. True on a standalone server.
    pub(crate) fn all_nodes_run(&self, release: Release) -> bool {
        self.term.as_ref().is_none_or(|term| term.all_nodes_run(release))
    }

    /// Returns true if the nodes may be in several regions.
    pub(crate) fn is_distant(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.links().is_distant())
    }

    /// Returns true if a node is known to have a damaged store. False on a standalone server.
    pub(crate) fn is_damaged(&self, node: NodeId) -> bool {
        self.term.as_ref().is_some_and(|term| term.links().is_damaged(node))
    }

    /// See [`Term::uses_timestamps`]. False on a standalone server, whose store assigns the timestamps.
    pub(crate) fn uses_timestamps(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.uses_timestamps())
    }

    /// Returns the time that the cluster's clocks show, in microseconds since the Unix epoch.
    pub(crate) fn cluster_time(&self) -> u64 {
        self.term.as_ref().map_or_else(|| atoll_model::clock::now().unsigned_abs(), |term| term.links().cluster_time())
    }

    /// Calls `spawn`, whose tasks then run apart from those that keep the node in its cluster.
    pub(crate) fn in_background(&self, spawn: impl FnOnce()) {
        let _context = self.background.as_ref().map(Handle::enter);
        spawn();
    }

    /// Starts a job with the coordinator's epoch each time that this node becomes the coordinator, and cancels it when
    /// the node steps down. It never runs in minority mode.
    pub(crate) fn spawn_while_coordinator<F>(
        &self,
        kind: &'static str,
        start: impl Fn(JobHandle, u64) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.in_background(|| self.spawn_urgent_while_coordinator(kind, start));
    }

    /// Like [`ClusterRole::spawn_while_coordinator`], for a light job that a failover needs. It waits for no other job.
    pub(crate) fn spawn_urgent_while_coordinator<F>(
        &self,
        kind: &'static str,
        start: impl Fn(JobHandle, u64) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = move |epoch: u64| {
            let start = start.clone();
            supervise(kind.into(), move |job| start(job, epoch))
        };
        match &self.term {
            None => drop(task::spawn(task(0))),
            Some(_) if self.minority.is_some() => {}
            Some(term) => term.role.spawn_in_every_epoch(Box::new(task)),
        }
    }

    /// Starts a job if this node is the coordinator, and cancels it when the node steps down.
    pub(crate) fn spawn_as_coordinator<F>(&self, id: JobId, start: impl FnMut(JobHandle) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = supervise(id, start);
        match (&self.term, self.coordinator_epoch()) {
            (None, _) => drop(task::spawn(task)),
            (Some(term), Some(epoch)) => self.in_background(|| term.role.spawn(epoch, task)),
            (Some(_), None) => {}
        }
    }

    /// Checks that no coordinator has been active since the one of `epoch`, which is this node.
    ///
    /// # Errors
    /// `CoordinatorChanged`.
    pub(crate) async fn confirm_coordinator(&self, epoch: u64) -> Result<()> {
        self.confirm_term().await?;
        if self.coordinator_epoch() == Some(epoch) { Ok(()) } else { Err(term_ended()) }
    }

    /// Runs `local` with the coordinator's epoch if this node is the coordinator. If it is not, or has been replaced by
    /// the time that `local` returns, sends `request` to the coordinator.
    ///
    /// # Errors
    /// Any error from `local` or [`Term::call_coordinator`].
    pub(crate) async fn at_coordinator<T: DeserializeOwned, F: Future<Output = Result<T>>>(
        &self,
        request: &NodeRequest,
        local: impl FnOnce(u64) -> F,
    ) -> Result<T> {
        let Some(term) = &self.term else { return local(0).await };
        if let Some(epoch) = term.role.epoch() {
            let result = local(epoch).await;
            term.confirm_lease().await?;
            let is_rejected = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::CoordinatorChanged);
            let is_replaced = is_rejected && term.links().coordinator().epoch > epoch;
            if term.role.epoch() == Some(epoch) && !is_replaced {
                return result;
            }
        }
        term.call_coordinator(request).await
    }

    /// Returns the term unless this node is its active coordinator.
    pub(crate) fn follower_term(&self) -> Option<&Arc<Term>> {
        self.term.as_ref().filter(|term| !term.is_coordinator())
    }

    /// Resolves when the node leaves its term. It never resolves for a standalone server.
    pub(crate) async fn term_ended(&self) {
        match &self.term {
            Some(term) => term.ended().await,
            None => std::future::pending().await,
        }
    }

    /// Returns true if this node runs the cluster's background tasks, which need the current catalog.
    pub(crate) fn runs_maintenance(&self) -> bool {
        self.is_coordinator() && self.minority.is_none()
    }

    /// See [`Term::confirm_lease`].
    pub(crate) async fn confirm_term(&self) -> Result<()> {
        match &self.term {
            Some(term) => term.confirm_lease().await,
            None => Ok(()),
        }
    }

    /// Checks that cluster-wide state can be changed.
    ///
    /// # Errors
    /// `CannotConnectNow` in minority mode.
    pub(crate) fn check_majority(&self) -> Result<()> {
        if self.minority.is_some() { Err(no_majority_error()) } else { Ok(()) }
    }

    /// Like [`ClusterRole::check_majority`], for an action other than a change of the catalog or a sequence.
    pub(crate) fn check_majority_to(&self, action: &str) -> Result<()> {
        if self.minority.is_some() { Err(super::minority::needs_majority_error(action)) } else { Ok(()) }
    }

    /// Sends a request to the other nodes and appends their responses to `local`. Nodes that do not respond are
    /// skipped.
    pub(crate) async fn gather_from_peers<T: DeserializeOwned>(
        &self,
        mut local: Vec<T>,
        request: &NodeRequest,
    ) -> Vec<T> {
        if let Some(term) = &self.term {
            let requests = term.other_members().into_iter().map(|peer| term.call::<Vec<T>>(peer.node, request));
            for response in futures::future::join_all(requests).await {
                local.extend(response.unwrap_or_default());
            }
        }
        local
    }
}
