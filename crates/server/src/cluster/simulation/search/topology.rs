//! Finds out which node has which role, so that faults can choose their victims by role.
//!
//! A survey runs in the process of a node, because the controlling thread must not take that node's locks. Its result
//! may be outdated, which only makes a fault less precise.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use atoll_front::Process as _;
use atoll_ports::cluster::{Cluster as _, NodeInfo};
use atoll_ports::group::GroupInfo;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::process::ThisNode;

/// The roles of the nodes. A standalone server has none.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    pub coordinator: Option<u16>,
    pub raft_leader: Option<u16>,
    /// The replica groups that have a leader.
    pub groups: Vec<Group>,
}

#[derive(Clone, Debug)]
pub struct Group {
    pub leader: u16,
    pub followers: Vec<u16>,
    /// The number of committed batches, which shows how busy the group is.
    pub batches: u64,
}

#[derive(Clone, Default)]
pub struct Surveys(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The signal of each node's latest process.
    requests: BTreeMap<u16, Arc<Notify>>,
    latest: Topology,
}

impl Surveys {
    /// Asks a node for a survey, which takes about one round trip.
    pub fn request(&self, node: u16) {
        let signal = self.0.lock().requests.get(&node).cloned();
        if let Some(signal) = signal {
            signal.notify_one();
        }
    }

    pub fn latest(&self) -> Topology {
        self.0.lock().latest.clone()
    }

    /// Answers the requests to one process. Never returns.
    pub async fn serve(self, node: u16, process: Weak<ThisNode>) {
        let signal = Arc::new(Notify::new());
        self.0.lock().requests.insert(node, signal.clone());
        loop {
            signal.notified().await;
            if let Some(topology) = survey(&process).await {
                self.0.lock().latest = topology;
            }
        }
    }
}

async fn survey(process: &Weak<ThisNode>) -> Option<Topology> {
    let process = process.upgrade()?;
    let groups = process.groups().await;
    let current = process.current()?;
    let catalog = current.catalog();
    let node_of = |site: &str| Some(catalog.sites().named(site)?.node()?.0);
    let describe = |group: &GroupInfo| {
        let leader = node_of(group.leader.as_deref()?)?;
        let members = group.members.iter().filter_map(|member| node_of(&member.name));
        Some(Group { leader, followers: members.filter(|node| *node != leader).collect(), batches: group.committed })
    };
    let nodes = current.nodes();
    let find = |has_role: fn(&NodeInfo) -> bool| nodes.iter().find(|info| has_role(info)).map(|info| info.node.0);
    Some(Topology {
        coordinator: find(|info| info.coordinator_epoch.is_some()),
        raft_leader: find(|info| info.is_raft_leader),
        groups: groups.iter().filter_map(describe).collect(),
    })
}
