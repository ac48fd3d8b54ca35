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
    /// Whether this node sees to what is seen to once for all: copies that are built, what was dropped, sequences.
    pub(crate) fn leads(&self) -> bool {
        self.follows().is_none()
    }

    /// The term, if another node leads it.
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

    /// Makes sure that what was just read is what others had not changed without this node.
    ///
    /// # Errors
    /// `CoordinatorChanged`.
    pub(crate) fn check_term(&self) -> Result<()> {
        self.term.as_ref().map_or(Ok(()), |term| term.check())
    }

    /// Whether something can be changed that concerns all nodes.
    ///
    /// # Errors
    /// `CannotConnectNow`: not by an island.
    pub(crate) fn check_majority(&self) -> Result<()> {
        if self.island.is_some() { Err(without_majority()) } else { Ok(()) }
    }

    /// What all nodes answer to a question, those that do not answer left out.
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
