//! Tests that the groups of the last release move to the node log under load, although nodes crash meanwhile.

use super::TestResult;
use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Worker, Workload};
use std::io;
use std::time::{Duration, Instant};

/// The log lines that mark the steps of the switch, each with the number of times that one node must log it.
const STEPS: [(&str, usize); 5] = [
    ("all nodes are upgraded", 1),
    ("is switching to the node log", 1),
    ("has switched to the node log", 1),
    ("moved a member to the node log", 1),
    ("moved a member to the node log", 3),
];

/// The nodes that are killed at a step.
#[derive(Clone, Copy, Debug)]
enum Victims {
    /// The node that has logged the step.
    Actor,
    /// Another node, which stays down until the others commit again.
    Bystander,
    All,
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_survives_a_crash_of_the_host_at_each_step() -> TestResult {
    STEPS.into_iter().try_for_each(|step| check_switch(step, Victims::Actor))
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_survives_a_crash_of_other_members() -> TestResult {
    check_switch(STEPS[1], Victims::Bystander)?;
    check_switch(STEPS[3], Victims::All)
}

fn check_switch(step: (&str, usize), victims: Victims) -> TestResult {
    println!("killing {victims:?} at {step:?}");
    let mut cluster = Cluster::start_earlier(3);
    let mut client = connect(&cluster);
    // The last release spreads each of these tables over all default groups.
    for sql in bank::setup(false, 3) {
        run(&mut client, &sql);
    }
    let mut tellers = [0, 1, 2].map(|number| Teller::new(number, 7));
    let workers = tellers.iter_mut().map(|teller| teller as &mut dyn Worker).collect();
    let addresses = [1, 2, 3].map(|id| cluster.node(id).address());
    // A client falls back to the next node, so that all make progress while one node is down.
    let connect_to = |index: usize| Client::connect(addresses[index % 3], "atoll", "atoll");
    let connect_worker = |index: usize| connect_to(index).or_else(|_| connect_to(index + 1));
    let mut violations = Workload::run_during(workers, &connect_worker, |workload| {
        upgrade_with_crash(&mut cluster, workload, step, victims).unwrap_or_else(|error| panic!("{error}"));
    });
    wait_and_audit(&cluster, &tellers)?;
    violations.extend(rows(&mut connect(&cluster), "VERIFY ALL").into_iter().filter(|row| !row.contains(",summary,")));
    assert!(violations.is_empty(), "{violations:#?}");

    cluster.kill(2);
    cluster.set_earlier_version(2, true);
    cluster.launch(2)?;
    assert!(!cluster.wait_for_exit(2)?, "the last release must refuse the data directory");
    cluster.wait_for_log_line(2, &["FORMAT", "is not supported"])?;
    // A former follower now serves the rows and index entries that it has applied from its log.
    cluster.eventually("the bank is audited without node 2", |client| {
        assert_eq!(bank::audit(client, &tellers)?, Vec::<String>::new());
        Ok(true)
    })?;
    cluster.upgrade(2)?;
    Ok(wait_and_audit(&cluster, &tellers)?)
}

fn upgrade_with_crash(
    cluster: &mut Cluster,
    workload: &Workload,
    step: (&str, usize),
    victims: Victims,
) -> io::Result<()> {
    for id in 1..=2 {
        cluster.kill(id);
        cluster.upgrade(id)?;
        workload.wait_for_progress();
    }
    assert!(!(1..=3).any(|id| has_node_log(cluster, id)), "a group has switched before all nodes were upgraded");
    cluster.kill(3);
    cluster.set_earlier_version(3, false);
    cluster.launch(3)?;

    let actor = await_step(cluster, step);
    let killed = match victims {
        Victims::Actor => vec![actor],
        Victims::Bystander => vec![actor % 3 + 1],
        Victims::All => vec![1, 2, 3],
    };
    killed.iter().for_each(|id| cluster.kill(*id));
    if matches!(victims, Victims::Bystander) {
        workload.wait_for_progress();
    }
    killed.iter().try_for_each(|id| cluster.launch(*id))?;
    cluster.eventually("every node has a node log", |_| Ok((1..=3).all(|id| has_node_log(cluster, id))))?;
    cluster.wait_for_default_groups()
}

/// Returns the first node that logs a step. It polls quickly, because the steps are milliseconds apart.
fn await_step(cluster: &Cluster, (line, count): (&str, usize)) -> usize {
    let started = Instant::now();
    loop {
        if let Some(id) = (1..=3).find(|id| cluster.node(*id).log_output().matches(line).count() >= count) {
            return id;
        }
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "no node has logged {line:?} {count} times");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn has_node_log(cluster: &Cluster, id: usize) -> bool {
    cluster.node(id).data().join("wal").exists()
}
