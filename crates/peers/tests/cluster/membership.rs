//! Tests for node discovery and failure detection.

use super::process::{Process, address};
use super::{TestResult, eventually};
use atoll_adapters::transport::memory::Network;
use atoll_model::{ClusterId, NodeId};
use atoll_peers::membership::{State, View};
use atoll_protocol::Incarnation;
use std::time::Duration;

fn view(observer: &Process, node: u16) -> Option<View> {
    observer.members.views().into_iter().find(|view| view.node == NodeId(node))
}

/// Returns true if every one of the given nodes reports `state` for the incarnation.
fn all_see<'a>(observers: impl IntoIterator<Item = &'a Process>, incarnation: Incarnation, state: State) -> bool {
    observers.into_iter().all(|observers| {
        view(observers, incarnation.node.0)
            .is_some_and(|view| (view.state, view.incarnation) == (state, incarnation.number))
    })
}

fn all_see_all(nodes: &[Process]) -> bool {
    nodes.iter().all(|node| all_see(nodes, node.members.me(), State::Alive))
}

#[test]
fn detects_killed_and_restarted_nodes() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let mut nodes = vec![];
    for node in 1..=3 {
        nodes.push(Process::start(&network, node, dir.path())?);
    }
    eventually("all nodes see each other as alive", || all_see_all(&nodes))?;
    eventually("round trips are measured", || view(&nodes[0], 3).is_some_and(|view| view.round_trip.is_some()))?;

    let first = nodes[2].members.me();
    drop(nodes.pop());
    eventually("node 3 is down", || all_see(&nodes, first, State::Down))?;
    nodes.push(Process::start(&network, 3, dir.path())?);
    let second = Incarnation { number: first.number + 1, ..first };
    eventually("node 3 is alive in its second incarnation", || all_see(&nodes, second, State::Alive))?;
    eventually("the crash of node 3 is counted", || view(&nodes[0], 3).is_some_and(|view| view.crashes == 1))
}

#[test]
fn partitioned_node_is_down_until_reachable_again() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let nodes = [1, 2, 3].map(|node| Process::start(&network, node, dir.path()));
    let nodes = nodes.into_iter().collect::<Result<Vec<_>, _>>()?;
    eventually("all nodes see each other as alive", || all_see_all(&nodes))?;

    // Cut the link between two nodes. Indirect probes through the third keep both alive.
    network.cut(&address(2), &address(3));
    network.cut(&address(3), &address(2));
    eventually("node 2 sees node 3 as alive without direct contact", || {
        view(&nodes[1], 3).is_some_and(|view| !view.is_directly_reachable && view.state == State::Alive)
    })?;

    network.cut(&address(1), &address(3));
    network.cut(&address(3), &address(1));
    eventually("the other nodes see node 3 as down", || all_see(&nodes[..2], nodes[2].members.me(), State::Down))?;
    eventually("node 3 sees the other nodes as down", || {
        nodes[..2].iter().all(|node| all_see(&nodes[2..], node.members.me(), State::Down))
    })?;
    network.heal();
    eventually("all nodes are alive again", || all_see_all(&nodes))
}

#[test]
fn node_can_leave_and_rejoin() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let one = Process::start(&network, 1, dir.path())?;
    let two = Process::start(&network, 2, dir.path())?;
    let first = two.members.me();
    eventually("both nodes have discovered each other", || {
        all_see([&one], first, State::Alive) && all_see([&two], one.members.me(), State::Alive)
    })?;
    assert!(!two.members.is_terminated());
    two.handle().block_on(two.members.leave());
    assert!(two.members.is_terminated());
    eventually("node 2 has left", || all_see([&one], first, State::Left))?;
    drop(two);
    let two = Process::start(&network, 2, dir.path())?;
    eventually("node 2 is back", || {
        all_see([&one, &two], Incarnation { number: first.number + 1, ..first }, State::Alive)
    })
}

#[test]
fn rejects_node_of_another_cluster() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let one = Process::start(&network, 1, dir.path())?;
    let two = Process::start(&network, 2, dir.path())?;
    let foreign_node = Process::start_in(ClusterId(8), &network, 3, dir.path())?;
    eventually("nodes 1 and 2 have discovered each other", || all_see([&one, &two], two.members.me(), State::Alive))?;
    // Check for the duration of several heartbeats.
    for _ in 0..100 {
        assert_eq!((view(&one, 3), foreign_node.members.views().len()), (None, 1));
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}
