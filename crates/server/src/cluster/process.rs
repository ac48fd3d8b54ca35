//! The `Process` implementation of a cluster node: the status and operations that HTTP exposes besides the database.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_front::{Candidate, Election, NodeMetrics, Process, TableMetrics};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_peers::coordinator::{Policy, Role};
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::cluster::{Cluster as _, NodeInfo};
use atoll_ports::group::{GroupElection, GroupInfo};

use super::current::CurrentNode;
use super::term::{self, TermManager};
use crate::{components, config, gauges};

/// The process-wide state of this cluster node.
pub struct ThisNode {
    pub me: NodeId,
    pub marks: Arc<HighWaterMarks>,
    /// Set once the node has validated its store and become a cluster member.
    pub terms: OnceLock<Arc<TermManager>>,
}

impl ThisNode {
    fn terms(&self) -> Result<&TermManager> {
        let not_joined = || Error::new(ErrorKind::SiteUnavailable, "this node has not joined its cluster yet");
        self.terms.get().map(|terms| &**terms).ok_or_else(not_joined)
    }

    /// Returns the handle to the current `Node`, which exists once the first term has been joined.
    pub(super) fn current(&self) -> Option<Arc<CurrentNode>> {
        self.terms.get()?.sessions.lock().as_ref().map(|(current, _)| current.clone())
    }

    /// Returns true once this node's embedded site and the default groups exist and, if `needs_password` is true, a
    /// role has a password.
    pub(super) fn is_set_up(&self, needs_password: bool) -> bool {
        let Some(catalog) = self.current().map(|current| current.catalog()) else { return false };
        let is_witness = self.terms.get().is_some_and(|terms| terms.config.witness);
        (is_witness || catalog.sites().values().any(|site| site.node() == Some(self.me)))
            && (!needs_password || catalog.roles().has_password())
            && atoll_node::membership::default_groups_are_built(&catalog, |key| self.terms.get()?.consensus.value(key))
    }

    /// Returns the members of the cluster. Until the failure detector runs, a member counts as alive if this node
    /// exchanges high-water marks with it (the records of store progress that nodes compare to detect a stale store).
    fn members(&self) -> Vec<NodeInfo> {
        if let Some(terms) = self.terms.get() {
            return terms.nodes();
        }
        let voters = self.marks.roster().voters;
        let info = |(node, address)| NodeInfo {
            node,
            is_local: node == self.me,
            address,
            state: if node == self.me || self.marks.is_in_contact(node) { NodeInfo::ALIVE } else { "unknown" },
            coordinator_epoch: None,
            is_raft_leader: false,
            is_voter: voters.contains(&node),
            holds_timestamp_lease: false,
            zone: None,
            region: None,
            is_witness: false,
            lag: None,
            round_trip: None,
            round_trips: Default::default(),
            uptime: Duration::ZERO,
            crashes: 0,
        };
        self.marks.roster().addresses.into_iter().map(info).collect()
    }
}

#[dyn_async]
impl Process for ThisNode {
    async fn status(&self) -> serde_json::Value {
        let node = |info: NodeInfo| {
            serde_json::json!({
                "node": info.node,
                "address": info.address,
                "state": info.state,
                "coordinates": info.coordinator_epoch.is_some(),
                "leads": info.is_raft_leader,
                "votes": info.is_voter,
                "zone": info.zone,
                "region": info.region,
                "lag": info.lag,
                "round_trip_us": info.round_trip.map(|time| time.as_micros() as u64),
                "uptime_s": info.uptime.as_secs(),
                "crashes": info.crashes,
            })
        };
        let epoch = self.terms.get().and_then(|terms| match *terms.coordination.role().borrow() {
            Role::Coordinator { epoch } | Role::Follower { epoch, .. } => Some(epoch),
            Role::Vacant => None,
        });
        serde_json::json!({
            "version": env!("CARGO_PKG_VERSION"),
            "node": self.me,
            "cluster": self.marks.cluster().map(|cluster| cluster.to_string()),
            "epoch": epoch,
            "nodes": self.members().into_iter().map(node).collect::<Vec<_>>(),
            "sites": self.current().map(|current| components::sites(&current.catalog())),
        })
    }

    fn check_ready(&self) -> Result<()> {
        self.terms()?.disk.probe().request();
        self.terms()?.disk.probe().check()?;
        self.terms()?.catch_up.check()
    }

    fn check_majority(&self) -> Result<()> {
        self.terms()?.catch_up.check_majority()
    }

    fn record_refusal(&self) {
        let Some(terms) = self.terms.get() else { return };
        if let Some((_, database)) = &*terms.sessions.lock() {
            database.record_refusal();
        }
    }

    fn is_disk_degraded(&self) -> bool {
        self.terms.get().is_some_and(|terms| terms.disk.is_degraded())
    }

    fn nodes(&self) -> Vec<NodeMetrics> {
        let views = self.terms.get().map(|terms| terms.members.views()).unwrap_or_default();
        let metrics = |info: NodeInfo| {
            let reported = views.iter().find(|view| view.node == info.node).map(|view| view.stats).unwrap_or_default();
            NodeMetrics::new(info, reported.load, reported.apply_time)
        };
        self.members().into_iter().map(metrics).collect()
    }

    fn tables(&self, groups: &[GroupInfo]) -> Vec<TableMetrics> {
        self.current().map(|current| gauges::tables(&*current, groups)).unwrap_or_default()
    }

    async fn elect(&self, policy: Option<&str>) -> Result<Election> {
        let terms = self.terms()?;
        let invalid_policy = |error| Error::new(ErrorKind::InvalidParameterValue, format!("{error}"));
        let policy = match policy {
            Some(name) => name.parse::<Policy>().map_err(invalid_policy)?,
            None => configured_policy(terms.config.cluster.election),
        };
        let nomination = terms.coordination.elect(policy).await?;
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
        current.views().groups().await
    }

    async fn elect_leader(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.current().ok_or_else(term::no_coordinator)?.maintenance().elect(group, policy).await
    }

    async fn timestamps(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.terms()?.timestamps.generate(count).await
    }

    async fn timestamp(&self) -> Option<Timestamp> {
        self.terms.get()?.timestamps.next().await.ok()
    }
}

pub(super) fn configured_policy(election: config::Election) -> Policy {
    match election {
        config::Election::Raft => Policy::Raft,
        config::Election::Bully => Policy::Bully,
        config::Election::Seer => Policy::Seer,
    }
}
