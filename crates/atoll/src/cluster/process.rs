//! What a node of a cluster is to HTTP clients, apart from its database.

use std::sync::Arc;

use async_trait::async_trait;
use atoll_front::{Candidate, Election, NodeMetrics, Process, TableMetrics};
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use atoll_peers::coordinator::Policy;
use atoll_peers::timestamps::ClusterTimestamps;
use atoll_ports::cluster::{Cluster as _, NodeInfo};
use atoll_ports::group::{GroupElection, GroupInfo};

use super::Member;
use super::current::Current;
use super::term::{self, Terms};
use crate::gauges::{self, TransactionCounter};

/// This node.
pub struct ThisNode {
    pub terms: Arc<Terms>,
    pub timestamps: Arc<ClusterTimestamps>,
}

impl ThisNode {
    /// Its database, from the first term on.
    fn current(&self) -> Option<Arc<Current>> {
        self.terms.sessions.lock().as_ref().map(|(current, _)| current.clone())
    }
}

impl Member {
    /// Counts the open transactions of this node in whichever term is current.
    pub fn transaction_counter(&self) -> TransactionCounter {
        let terms = Arc::downgrade(&self.terms);
        Box::new(move || {
            let Some(terms) = terms.upgrade() else { return 0 };
            let node = terms.sessions.lock().as_ref().map(|(current, _)| current.node());
            node.map_or(0, |node| node.open_transactions())
        })
    }
}

#[async_trait]
impl Process for ThisNode {
    async fn status(&self) -> serde_json::Value {
        self.terms.status()
    }

    fn nodes(&self) -> Vec<NodeMetrics> {
        let views = self.terms.members.views();
        let metrics = |info: NodeInfo| {
            let told = views.iter().find(|view| view.node == info.node).map(|view| view.told).unwrap_or_default();
            NodeMetrics::new(info, told.load, told.apply)
        };
        self.terms.nodes().into_iter().map(metrics).collect()
    }

    fn tables(&self) -> Vec<TableMetrics> {
        self.current().map(|current| gauges::tables(&*current)).unwrap_or_default()
    }

    async fn elect(&self, policy: Option<&str>) -> Result<Election> {
        let unknown = |error| Error::new(ErrorKind::InvalidParameterValue, format!("{error}"));
        let policy = match policy {
            Some(name) => name.parse::<Policy>().map_err(unknown)?,
            None => super::policy(self.terms.config.cluster.election),
        };
        let nomination = self.terms.coordination.elect(policy).await?;
        let candidates = nomination.candidates.iter();
        Ok(Election {
            policy: nomination.policy.to_string(),
            nominee: nomination.nominee().map(|node| node.0),
            outcome: nomination.outcome.to_string(),
            candidates: candidates.map(|c| Candidate { node: c.node.0, score: c.score.to_string() }).collect(),
        })
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        let Some(current) = self.current() else { return vec![] };
        current.groups().await
    }

    async fn elect_leader(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.current().ok_or_else(term::vacant)?.elect(group, policy).await
    }

    async fn timestamps(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.timestamps.draw(count).await
    }

    async fn timestamp(&self) -> Option<Timestamp> {
        // A write must not have the servers chosen: a cluster that is still small would keep one for ever.
        self.timestamps.next().await.ok()
    }
}
