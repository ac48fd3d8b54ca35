//! The role of a node: standalone server, cluster coordinator, follower, or a node in minority mode, which cannot reach
//! a majority of the cluster and serves only local data.
//!
//! Invariant: the role never changes. A new term starts a new [`Node`](crate::Node).

use crate::minority::{MinorityState, no_majority_error};
use crate::term::{NodeRequest, Term};
use atoll_model::Result;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// A node's role in its cluster.
pub(crate) struct ClusterRole {
    /// The current term; `None` for a standalone server.
    pub(crate) term: Option<Arc<Term>>,
    /// Set if the node cannot reach a majority.
    pub(crate) minority: Option<MinorityState>,
}

impl ClusterRole {
    /// Returns true if this node is the coordinator or a standalone server. It then runs the cluster-wide tasks:
    /// replica backfill, purging dropped fragments, and sequence allocation.
    pub(crate) fn is_coordinator(&self) -> bool {
        self.follower_term().is_none()
    }

    /// Returns the term if another node is its coordinator.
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

    /// Returns true if this node runs the background tasks that change the catalog.
    pub(crate) fn runs_maintenance(&self) -> bool {
        self.is_coordinator() && self.minority.is_none()
    }

    /// Checks that this node's lease is still valid. Call it after a read: if the lease has expired, the result may be
    /// stale.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the lease has expired.
    pub(crate) fn check_term(&self) -> Result<()> {
        self.term.as_ref().map_or(Ok(()), |term| term.check_lease())
    }

    /// Checks that cluster-wide state can be changed.
    ///
    /// # Errors
    /// `CannotConnectNow` in minority mode.
    pub(crate) fn check_majority(&self) -> Result<()> {
        if self.minority.is_some() { Err(no_majority_error()) } else { Ok(()) }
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
