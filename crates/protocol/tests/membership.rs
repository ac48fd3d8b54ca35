//! Simulation tests for membership, with message loss, duplication and delay, pauses, crashes, restarts, graceful
//! leaves, and links cut in one or both directions.
//!
//! Checked at every step: a node's claims (versioned statements) about the state of its peers only increase, an
//! incarnation that has left never returns, and message sizes are bounded. After the faults stop, every live node must
//! have the correct state for all nodes within [`Options::convergence_time`].
//!
//! See [`explore`] for how to replay a run.

mod cluster;

use atoll_model::{ClusterId, NodeId};
use atoll_protocol::membership::{Address, Effect, Input, MAX_MEMBERS, Membership, Options, State};
use atoll_protocol::{Incarnation, Time};
use atoll_sim::{Campaign, ExplorationResult, Rng, Run, Trace, explore};
use cluster::{Cluster, Counts, Faults, Size};
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn fast_options() -> Result<Options, Box<dyn std::error::Error>> {
    Ok(Options::new(Duration::from_secs(1), Duration::from_secs(3))?)
}

fn run(test: &str, make: impl Fn(&mut Rng) -> (Size, Faults)) -> Result<ExplorationResult<Counts>, String> {
    let campaign =
        Campaign { package: "atoll-protocol", target: "--test membership", test, regressions: "", seconds: 3 };
    explore(
        campaign,
        |_| true,
        |Run { seed, trace }| {
            let (size, faults) = make(&mut Rng::new(seed ^ 0x5eed));
            let mut cluster = Cluster::new(seed, size, faults, trace == Trace::Printed);
            cluster.run();
            Ok(cluster.counts)
        },
    )
}

#[test]
fn survives_all_faults() -> TestResult {
    let options = fast_options()?;
    let ExplorationResult { total, runs, .. } = run("survives_all_faults", |rng| {
        let size = Size { nodes: 3 + rng.below(5), options, seconds: 60 + rng.below(120) as u64 };
        let faults = Faults {
            loss: rng.below(300),
            duplicates: rng.below(100),
            delays: rng.below(50),
            pauses: rng.below(20),
            crashes: rng.below(20),
            leaves: rng.below(10),
            cuts: rng.below(100),
            skew: rng.below(10_000),
            refuses_connections: rng.chance(300),
            ..Faults::default()
        };
        (size, faults)
    })?;
    let event_counts =
        [total.refuted, total.correctly_down, total.left, total.restarts, total.pauses, total.wrongly_down];
    let min_count = runs / 2;
    // A small number of runs may happen to contain few faults.
    assert!(
        runs < 10 || event_counts.iter().all(|count| *count >= min_count),
        "too little activity in {runs} runs: {total:?}"
    );
    Ok(())
}

/// With the default settings and 10% message loss, false suspicions are rare and no node is marked down. A suspicion
/// costs only a few messages.
#[test]
fn a_tenth_of_the_messages_is_lost() -> TestResult {
    let size = Size { nodes: 5, options: Options::default(), seconds: 3600 };
    let faults = Faults { loss: 100, duplicates: 20, skew: 100, ..Faults::default() };
    let ExplorationResult { total, runs, .. } = run("a_tenth_of_the_messages_is_lost", |_| (size, faults))?;
    let hours = runs as f64 * size.nodes as f64;
    println!(
        "wrongly suspected: {:.2} per node-hour, down: {}",
        total.wrongly_suspected as f64 / hours,
        total.wrongly_down
    );
    assert_eq!(total.wrongly_down, 0, "{total:?}");
    assert!((total.wrongly_suspected as f64) < hours, "{total:?}");
    Ok(())
}

/// A node that resumes after a pause does not suspect its peers because of the heartbeats that it missed.
#[test]
fn paused_node_does_not_suspect_its_peers() -> TestResult {
    let options = fast_options()?;
    let ExplorationResult { total, .. } = run("paused_node_does_not_suspect_its_peers", |rng| {
        let size = Size { nodes: 2 + rng.below(4), options, seconds: 600 };
        (size, Faults { pauses: 50, pausing_node: Some(rng.below(size.nodes)), ..Faults::default() })
    })?;
    assert!(total.pauses > 0 && total.wrongly_down > 0, "{total:?}");
    assert_eq!(total.false_positives_without_pause, 0, "{total:?}");
    Ok(())
}

/// One node cannot reach another, but a third node can reach both.
#[test]
fn one_path_is_cut_in_one_direction() -> TestResult {
    let options = fast_options()?;
    let ExplorationResult { total, .. } = run("one_path_is_cut_in_one_direction", |rng| {
        let size = Size { nodes: 3 + rng.below(4), options, seconds: 300 };
        let from = rng.below(size.nodes);
        let to = (from + 1 + rng.below(size.nodes - 1)) % size.nodes;
        (size, Faults { cut: Some((from, to)), skew: 100, ..Faults::default() })
    })?;
    assert_eq!((total.wrongly_suspected, total.wrongly_down), (0, 0), "{total:?}");
    Ok(())
}

/// With the default settings, a killed process is detected much sooner than by the heartbeat timeout.
#[test]
fn a_killed_process_is_down_everywhere_within_two_seconds() {
    for seed in 0..50 {
        let size = Size { nodes: 5, options: Options::default(), seconds: 0 };
        let mut cluster = Cluster::new(seed, size, Faults { refuses_connections: true, ..Faults::default() }, false);
        cluster.advance(20_000 + seed * 137);
        let node = (seed % 5) as usize;
        let victim = NodeId(node as u16 + 1);
        assert_eq!(cluster.observed_states(victim), [Some((1, State::Alive))].into());
        cluster.crash(node);
        cluster.advance(2000);
        assert_eq!(cluster.observed_states(victim), [Some((1, State::Down))].into(), "seed {seed}");
    }
}

/// The cluster has more nodes than fit in one gossip message.
#[test]
fn twenty_nodes_agree_in_time() -> TestResult {
    let size = Size { nodes: 20, options: fast_options()?, seconds: 2 };
    let mut cluster = Cluster::new(1, size, Faults { loss: 200, leaves: 50, ..Faults::default() }, false);
    cluster.run();
    println!("{:?}", cluster.counts);
    assert!(cluster.counts.left > 0, "{:?}", cluster.counts);
    Ok(())
}

#[test]
fn monitors_detect_failures_with_linearly_many_messages() -> TestResult {
    let size = Size { nodes: 20, options: fast_options()?, seconds: 0 };
    let mut cluster = Cluster::new(1, size, Faults::default(), false);
    cluster.set_monitors(0..2);
    cluster.advance(8000);
    let before = cluster.counts.messages;
    cluster.advance(5000);
    // In each round, both nodes of a monitored pair send a ping and an ack.
    assert!(cluster.counts.messages - before <= 5 * 4 * 2 * 20, "{before}, {:?}", cluster.counts);
    cluster.set_monitors(2..4);
    cluster.crash(19);
    cluster.advance(8000);
    assert_eq!(cluster.observed_states(NodeId(20)), [Some((1, State::Down))].into());
    assert_eq!(cluster.observed_states(NodeId(19)), [Some((1, State::Alive))].into());
    assert_eq!(cluster.counts.wrongly_suspected, 0);
    Ok(())
}

#[test]
fn departed_nodes_do_not_count_toward_the_limit() {
    let address = |node: u16| Address(format!("n{node}:1"));
    let start = |node: u16| {
        let me = Incarnation { node: NodeId(node), number: 1 };
        Membership::begin(Time(0), Options::default(), ClusterId(1), me, address(node), 0)
    };
    let joins = |seed: &mut Membership, node: u16| {
        for effect in start(node).step(Time(0), Input::Join(vec![address(0)])) {
            if let Effect::Send(_, message) = effect {
                seed.step(Time(0), Input::Received(message));
            }
        }
        seed.claim(NodeId(node)).is_some()
    };
    let mut seed = start(0);
    let limit = MAX_MEMBERS as u16;
    assert!((1..=limit).all(|node| joins(&mut seed, node)));
    assert!(!joins(&mut seed, limit + 1));
    seed.step(Time(0), Input::Remove(NodeId(7)));
    assert!(joins(&mut seed, limit + 1));
    assert!(!joins(&mut seed, limit + 2));
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.messages += other.messages;
        self.wrongly_suspected += other.wrongly_suspected;
        self.wrongly_down += other.wrongly_down;
        self.false_positives_without_pause += other.false_positives_without_pause;
        self.refuted += other.refuted;
        self.correctly_down += other.correctly_down;
        self.left += other.left;
        self.restarts += other.restarts;
        self.pauses += other.pauses;
    }
}
