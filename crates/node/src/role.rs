//! The role of a node: standalone server, cluster coordinator, follower, or cut off from the majority.
//!
//! Invariant: the role never changes. A new term starts a new [`Node`](crate::Node).

use crate::island::{Remains, without_majority};
use crate::term::{Question, Term};
use atoll_model::Result;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// A node's place in its cluster.
pub(crate) struct ClusterRole {
    /// The current term; `None` for a standalone server.
    pub(crate) term: Option<Arc<Term>>,
    /// Set if the node cannot reach a majority.
    pub(crate) island: Option<Remains>,
}

impl ClusterRole {
    /// Returns true if this node is the coordinator or a standalone server. It then runs the cluster-wide tasks:
    /// replica backfill, purging dropped fragments, and sequence allocation.
    pub(crate) fn leads(&self) -> bool {
        self.follows().is_none()
    }

    /// Returns the term if another node is its coordinator.
    pub(crate) fn follows(&self) -> Option<&Arc<Term>> {
        self.term.as_ref().filter(|term| !term.leads())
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
        self.leads() && self.island.is_none()
    }

    /// Checks that this node's lease is still valid. Call it after a read: if the lease has expired, the result may be
    /// stale.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the lease has expired.
    pub(crate) fn check_term(&self) -> Result<()> {
        self.term.as_ref().map_or(Ok(()), |term| term.check())
    }

    /// Checks that cluster-wide state can be changed.
    ///
    /// # Errors
    /// `CannotConnectNow` in minority mode.
    pub(crate) fn check_majority(&self) -> Result<()> {
        if self.island.is_some() { Err(without_majority()) } else { Ok(()) }
    }

    /// Appends the other nodes' responses to a request to `local`, skipping nodes that do not respond.
    pub(crate) async fn with_others<T: DeserializeOwned>(&self, mut own: Vec<T>, question: &Question) -> Vec<T> {
        if let Some(term) = &self.term {
            let asked = term.others().into_iter().map(|who| term.ask::<Vec<T>>(who.node, question));
            for answer in futures::future::join_all(asked).await {
                own.extend(answer.unwrap_or_default());
            }
        }
        own
    }
}
