//! Tests that at most one node is the coordinator at a time, under all failures.

use super::process::Process;
use super::registry::{Log, Replica};
use super::{TestResult, eventually};
use atoll_adapters::transport::memory::Network;
use atoll_model::NodeId;
use atoll_peers::consensus::Registry as _;
use atoll_peers::coordinator::{Coordination, Options, Role};
use atoll_protocol::election::nomination::{Outcome, Policy, Score};
use atoll_protocol::membership::NodeStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tempfile::TempDir;

/// A test cluster of three nodes.
struct Cluster {
    network: Network,
    dir: TempDir,
    log: Log,
    options: Options,
    nodes: BTreeMap<u16, Node>,
    observer: Observer,
}

struct Node {
    coordination: Arc<Coordination>,
    replica: Arc<Replica>,
    process: Process,
}

impl Cluster {
    fn of(policy: Policy) -> Result<Cluster, Box<dyn std::error::Error>> {
        let lease = Duration::from_millis(600);
        let review_interval = Duration::from_millis(200);
        let mut cluster = Cluster {
            network: Network::default(),
            dir: tempfile::tempdir()?,
            log: Log::default(),
            options: Options { lease, review_interval, policy, ..Options::default() },
            nodes: BTreeMap::new(),
            observer: Observer::begin(),
        };
        for node in 1..=3 {
            cluster.start(node)?;
        }
        eventually("all nodes have discovered each other", || {
            cluster.nodes.values().all(|node| node.process.members.views().len() == 3)
        })?;
        Ok(cluster)
    }

    fn start(&mut self, node: u16) -> TestResult {
        let process = Process::start(&self.network, node, self.dir.path())?;
        let (replica, coordination) = {
            let handle = process.handle();
            let _runtime_guard = handle.enter();
            let replica = Replica::begin(&self.log, &[1, 2, 3]);
            (replica.clone(), Coordination::start(self.options, replica, process.members.clone()))
        };
        self.observer.watch(node, coordination.clone());
        self.nodes.insert(node, Node { coordination, replica, process });
        Ok(())
    }

    fn lease_holder(&self) -> Option<u16> {
        self.nodes.iter().find(|(_, node)| node.coordination.held_epoch().is_some()).map(|(id, _)| *id)
    }

    /// Waits until a coordinator that satisfies `predicate` is elected and all running nodes follow it.
    fn wait_for_coordinator(
        &self,
        description: &str,
        predicate: impl Fn(u16) -> bool,
    ) -> Result<u16, Box<dyn std::error::Error>> {
        let mut coordinator = None;
        eventually(description, || {
            coordinator = self.lease_holder().filter(|holder| predicate(*holder));
            coordinator.is_some_and(|holder| {
                self.nodes.iter().all(|(id, node)| match *node.coordination.role().borrow() {
                    Role::Coordinator { .. } => *id == holder,
                    Role::Follower { node, .. } => node == NodeId(holder),
                    Role::Vacant => false,
                })
            })
        })?;
        coordinator.ok_or_else(|| description.to_owned().into())
    }
}

type WatchedNodes = Arc<Mutex<Vec<(u16, Arc<Coordination>)>>>;

/// Continuously polls all nodes for the coordinator role. Killed nodes are included, because their peers cannot
/// distinguish them from paused nodes.
struct Observer {
    watched: WatchedNodes,
    stopped: Arc<AtomicBool>,
    has_seen_holder: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<(u64, u16)>>>,
}

impl Observer {
    fn begin() -> Observer {
        let watched = WatchedNodes::default();
        let stopped = Arc::<AtomicBool>::default();
        let has_seen_holder = Arc::<AtomicBool>::default();
        let thread = std::thread::spawn({
            let has_seen_holder = has_seen_holder.clone();
            let watched = watched.clone();
            let stopped = stopped.clone();
            move || {
                let mut observations = vec![];
                while !stopped.load(Ordering::Relaxed) {
                    for (node, coordination) in watched.lock().iter() {
                        observations.extend(coordination.held_epoch().map(|epoch| (epoch, *node)));
                        observations.dedup();
                    }
                    has_seen_holder.store(!observations.is_empty(), Ordering::Relaxed);
                    std::thread::sleep(Duration::from_micros(200));
                }
                observations
            }
        });
        Observer { watched, stopped, has_seen_holder, thread: Some(thread) }
    }

    fn watch(&self, node: u16, coordination: Arc<Coordination>) {
        self.watched.lock().push((node, coordination));
    }

    /// Stops polling and checks that the observed epochs only increase. If two leases overlapped, the earlier epoch
    /// would appear again after the later one.
    fn end(mut self) -> TestResult {
        self.stopped.store(true, Ordering::Relaxed);
        let observations = self.thread.take().map(JoinHandle::join).ok_or("the observer was already stopped")?;
        let observations = observations.map_err(|_| "the observer panicked")?;
        let in_order = observations.is_sorted_by(|(before, _), (after, _)| before < after);
        if in_order && !observations.is_empty() {
            Ok(())
        } else {
            Err(format!("observed (epoch, node) sequence: {observations:?}").into())
        }
    }
}

#[test]
fn elects_new_coordinator_after_kill() -> TestResult {
    let mut cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
    cluster.nodes.remove(&first);
    let second = cluster.wait_for_coordinator("another node is the coordinator", |node| node != first)?;
    cluster.start(first)?;
    cluster.wait_for_coordinator("the restarted node follows the new coordinator", |node| node == second)?;
    cluster.observer.end()
}

#[test]
fn paused_coordinator_loses_role_before_resuming() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
    let stopped = &cluster.nodes[&first];
    let resume = stopped.process.pause()?;
    eventually("another node is the coordinator", || cluster.lease_holder().is_some_and(|node| node != first))?;
    // None of the node's tasks has run since the pause, but the lease check reads the clock and so detects the expiry.
    assert_eq!(stopped.coordination.held_epoch(), None);
    drop(resume);
    cluster.wait_for_coordinator("the old coordinator follows the new one", |node| node != first)?;
    cluster.observer.end()
}

#[test]
fn partitioned_coordinator_steps_down() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
    let isolated = &cluster.nodes[&first];
    isolated.replica.is_partitioned.store(true, Ordering::Relaxed);
    let mut role = isolated.coordination.role();
    let handle = isolated.process.handle();
    let lost = role.wait_for(|role| *role == Role::Vacant);
    handle.block_on(async { tokio::time::timeout(Duration::from_secs(30), lost).await.map(drop) })?;
    eventually("another node is the coordinator", || cluster.lease_holder().is_some_and(|node| node != first))?;
    isolated.replica.is_partitioned.store(false, Ordering::Relaxed);
    cluster.wait_for_coordinator("the old coordinator follows the new one", |node| node != first)?;
    cluster.observer.end()
}

#[test]
fn coordinator_needs_no_log_entries_while_it_reaches_a_majority() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    cluster.nodes.values().for_each(|node| node.replica.allows_early_takeover.store(true, Ordering::Relaxed));
    eventually("a lease outlasts its last renewal", || {
        let before = cluster.nodes[&1].replica.position();
        std::thread::sleep(cluster.options.lease);
        cluster.lease_holder().is_some() && cluster.nodes[&1].replica.position() == before
    })?;
    let first = cluster.wait_for_coordinator("all nodes follow the coordinator", |_| true)?;
    cluster.nodes[&first].replica.is_partitioned.store(true, Ordering::Relaxed);
    eventually("another node is the coordinator", || cluster.lease_holder().is_some_and(|node| node != first))?;
    // Leases may overlap in this mode.
    cluster.observer.stopped.store(true, Ordering::Relaxed);
    Ok(())
}

#[test]
fn requested_election_hands_over_gracefully() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
    let elect = |requester: u16, policy| {
        let node = &cluster.nodes[&requester];
        node.process.handle().block_on(node.coordination.elect(policy))
    };
    // The result must not depend on the current coordinator or on the node that gets the request.
    for requester in [1, 3] {
        let nomination = elect(requester, Policy::Bully)?;
        assert_eq!(nomination.nominee(), Some(NodeId(3)), "{nomination}");
        let scores: Vec<Score> = nomination.candidates.iter().map(|scored| scored.score).collect();
        assert_eq!(scores.len(), 3);
        assert!(scores.iter().all(|score| matches!(score, Score::Id(_))), "{nomination}");
        cluster.wait_for_coordinator("the highest ID is the coordinator", |node| node == 3)?;

        let three = &cluster.nodes[&3];
        three.process.handle().block_on(three.coordination.resign());
        let successor = cluster.wait_for_coordinator("another node is the coordinator", |node| node != 3)?;
        let nomination = elect(requester, Policy::Raft)?;
        assert_eq!(nomination.outcome, Outcome::IncumbentRetained(NodeId(successor)), "{nomination}");
    }
    cluster.observer.end()
}

/// A resigning coordinator does not wait for a successor that is stopping too.
#[test]
fn all_nodes_may_be_stopped_at_once() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
    // The resignation can otherwise end the only lease before the observer's next poll.
    eventually("the observer has seen the lease", || cluster.observer.has_seen_holder.load(Ordering::Relaxed))?;
    for (_, other) in cluster.nodes.iter().filter(|(id, _)| **id != first) {
        other.replica.is_partitioned.store(true, Ordering::Relaxed);
        let members = other.process.members.clone();
        other.process.handle().spawn(async move {
            tokio::time::sleep(Duration::from_millis(300)).await;
            members.leave().await;
        });
    }
    let last = &cluster.nodes[&first];
    let resigned = async { tokio::time::timeout(Duration::from_secs(15), last.coordination.resign()).await };
    last.process.handle().block_on(resigned)?;
    cluster.observer.end()
}

#[test]
fn bully_policy_elects_highest_live_id() -> TestResult {
    let mut cluster = Cluster::of(Policy::Bully)?;
    cluster.wait_for_coordinator("the highest ID is the coordinator", |node| node == 3)?;
    cluster.nodes.remove(&3);
    cluster.wait_for_coordinator("the second highest ID is the coordinator", |node| node == 2)?;
    cluster.start(3)?;
    cluster.wait_for_coordinator("the highest ID is the coordinator again", |node| node == 3)?;
    cluster.observer.end()
}

#[test]
fn seer_policy_replaces_slow_coordinator() -> TestResult {
    let cluster = Cluster::of(Policy::Seer)?;
    for _ in 0..2 {
        let slow = cluster.wait_for_coordinator("a coordinator is elected", |_| true)?;
        for (id, node) in &cluster.nodes {
            let apply_time = Duration::from_millis(if *id == slow { 500 } else { 1 });
            let handle = node.process.handle();
            let _runtime_guard = handle.enter();
            node.process.members.set_stats(NodeStats { apply_time, ..NodeStats::default() });
        }
        cluster.wait_for_coordinator("a faster node is the coordinator", |node| node != slow)?;
    }
    cluster.observer.end()
}
