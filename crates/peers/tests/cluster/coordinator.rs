//! Tests that at most one node is the coordinator at a time, under all failures.

use super::process::Process;
use super::registry::{Log, Replica};
use super::{TestResult, eventually};
use atoll_adapters::transport::memory::Network;
use atoll_model::NodeId;
use atoll_peers::coordinator::{Coordination, Options, Role};
use atoll_protocol::election::nomination::{Outcome, Policy, Score};
use atoll_protocol::membership::Told;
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
        let (lease, review) = (Duration::from_millis(600), Duration::from_millis(200));
        let mut cluster = Cluster {
            network: Network::default(),
            dir: tempfile::tempdir()?,
            log: Log::default(),
            options: Options { lease, review, policy, ..Options::default() },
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
            let _inside = handle.enter();
            let replica = Replica::begin(&self.log, &[1, 2, 3]);
            (replica.clone(), Coordination::begin(self.options, replica, process.members.clone()))
        };
        self.observer.watch(node, coordination.clone());
        self.nodes.insert(node, Node { coordination, replica, process });
        Ok(())
    }

    fn holder(&self) -> Option<u16> {
        self.nodes.iter().find(|(_, node)| node.coordination.holds().is_some()).map(|(id, _)| *id)
    }

    /// Waits until a coordinator that satisfies `predicate` is elected and all running nodes follow it.
    fn settled(&self, what: &str, is_right: impl Fn(u16) -> bool) -> Result<u16, Box<dyn std::error::Error>> {
        let mut found = None;
        eventually(what, || {
            found = self.holder().filter(|holder| is_right(*holder));
            found.is_some_and(|holder| {
                self.nodes.iter().all(|(id, node)| match *node.coordination.role().borrow() {
                    Role::Coordinator { .. } => *id == holder,
                    Role::Follows { node, .. } => node == NodeId(holder),
                    Role::Vacant => false,
                })
            })
        })?;
        found.ok_or_else(|| what.to_owned().into())
    }
}

type Watched = Arc<Mutex<Vec<(u16, Arc<Coordination>)>>>;

/// Continuously polls all nodes for the coordinator role. Killed nodes are included, because they could equally be
/// paused.
struct Observer {
    watched: Watched,
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<(u64, u16)>>>,
}

impl Observer {
    fn begin() -> Observer {
        let (watched, over) = (Watched::default(), Arc::<AtomicBool>::default());
        let thread = std::thread::spawn({
            let (watched, over) = (watched.clone(), over.clone());
            move || {
                let mut seen = vec![];
                while !over.load(Ordering::Relaxed) {
                    for (node, coordination) in watched.lock().iter() {
                        seen.extend(coordination.holds().map(|epoch| (epoch, *node)));
                        seen.dedup();
                    }
                    std::thread::sleep(Duration::from_micros(200));
                }
                seen
            }
        });
        Observer { watched, over, thread: Some(thread) }
    }

    fn watch(&self, node: u16, coordination: Arc<Coordination>) {
        self.watched.lock().push((node, coordination));
    }

    /// Stops polling and checks that the observed epochs only increase. If two leases overlapped, the earlier epoch
    /// would appear again after the later one.
    fn end(mut self) -> TestResult {
        self.over.store(true, Ordering::Relaxed);
        let seen = self.thread.take().map(JoinHandle::join).ok_or("the observer was already stopped")?;
        let seen = seen.map_err(|_| "the observer panicked")?;
        let in_order = seen.is_sorted_by(|(before, _), (after, _)| before < after);
        if in_order && !seen.is_empty() {
            Ok(())
        } else {
            Err(format!("observed (epoch, node) sequence: {seen:?}").into())
        }
    }
}

#[test]
fn another_coordinates_when_the_coordinator_is_killed() -> TestResult {
    let mut cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.settled("a coordinator is elected", |_| true)?;
    cluster.nodes.remove(&first);
    let second = cluster.settled("another node is the coordinator", |node| node != first)?;
    cluster.start(first)?;
    cluster.settled("the restarted node follows the new coordinator", |node| node == second)?;
    cluster.observer.end()
}

#[test]
fn a_coordinator_that_stands_still_has_lost_its_role_before_it_wakes() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.settled("a coordinator is elected", |_| true)?;
    let stopped = &cluster.nodes[&first];
    let go_on = stopped.process.stop()?;
    eventually("another node is the coordinator", || cluster.holder().is_some_and(|node| node != first))?;
    // None of the node's tasks has run since the pause, but the lease check reads the clock.
    assert_eq!(stopped.coordination.holds(), None);
    drop(go_on);
    cluster.settled("the old coordinator follows the new one", |node| node != first)?;
    cluster.observer.end()
}

#[test]
fn a_coordinator_that_is_cut_off_gives_up() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.settled("a coordinator is elected", |_| true)?;
    let lonely = &cluster.nodes[&first];
    lonely.replica.cut.store(true, Ordering::Relaxed);
    let mut role = lonely.coordination.role();
    let handle = lonely.process.handle();
    let lost = role.wait_for(|role| *role == Role::Vacant);
    handle.block_on(async { tokio::time::timeout(Duration::from_secs(30), lost).await.map(drop) })?;
    eventually("another node is the coordinator", || cluster.holder().is_some_and(|node| node != first))?;
    lonely.replica.cut.store(false, Ordering::Relaxed);
    cluster.settled("the old coordinator follows the new one", |node| node != first)?;
    cluster.observer.end()
}

#[test]
fn an_election_hands_over_in_order() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    cluster.settled("a coordinator is elected", |_| true)?;
    let elect = |at: u16, policy| {
        let node = &cluster.nodes[&at];
        node.process.handle().block_on(node.coordination.elect(policy))
    };
    // The result must not depend on the current coordinator or on the node that gets the request.
    for at in [1, 3] {
        let nomination = elect(at, Policy::Bully)?;
        assert_eq!(nomination.nominee(), Some(NodeId(3)), "{nomination}");
        let scores: Vec<Score> = nomination.candidates.iter().map(|scored| scored.score).collect();
        assert_eq!(scores.len(), 3);
        assert!(scores.iter().all(|score| matches!(score, Score::Id(_))), "{nomination}");
        cluster.settled("the highest ID is the coordinator", |node| node == 3)?;

        let three = &cluster.nodes[&3];
        three.process.handle().block_on(three.coordination.resign());
        let successor = cluster.settled("another node is the coordinator", |node| node != 3)?;
        let nomination = elect(at, Policy::Raft)?;
        assert_eq!(nomination.outcome, Outcome::Stays(NodeId(successor)), "{nomination}");
    }
    cluster.observer.end()
}

/// A resigning coordinator does not wait for a successor that is stopping too.
#[test]
fn all_nodes_may_be_stopped_at_once() -> TestResult {
    let cluster = Cluster::of(Policy::Raft)?;
    let first = cluster.settled("a coordinator is elected", |_| true)?;
    for (_, other) in cluster.nodes.iter().filter(|(id, _)| **id != first) {
        other.replica.cut.store(true, Ordering::Relaxed);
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
fn by_bully_the_highest_id_that_lives_coordinates() -> TestResult {
    let mut cluster = Cluster::of(Policy::Bully)?;
    cluster.settled("the highest ID is the coordinator", |node| node == 3)?;
    cluster.nodes.remove(&3);
    cluster.settled("the second highest ID is the coordinator", |node| node == 2)?;
    cluster.start(3)?;
    cluster.settled("the highest ID is the coordinator again", |node| node == 3)?;
    cluster.observer.end()
}

#[test]
fn by_seer_a_slow_coordinator_yields() -> TestResult {
    let cluster = Cluster::of(Policy::Seer)?;
    for _ in 0..2 {
        let slow = cluster.settled("a coordinator is elected", |_| true)?;
        for (id, node) in &cluster.nodes {
            let apply = Duration::from_millis(if *id == slow { 500 } else { 1 });
            let handle = node.process.handle();
            let _inside = handle.enter();
            node.process.members.tell(Told { apply, ..Told::default() });
        }
        cluster.settled("a faster node is the coordinator", |node| node != slow)?;
    }
    cluster.observer.end()
}
