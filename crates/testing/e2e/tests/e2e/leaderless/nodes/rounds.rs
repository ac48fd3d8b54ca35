//! Randomized rounds in which nodes are partitioned, killed and paused while clients work on all of them. Afterwards
//! the replicas must be identical and consistent with the outcomes that the [clients](super::workers) recorded.
//!
//! `ATOLL_LEADERLESS_ROUNDS` sets the number of rounds. By default each fault occurs once. `ATOLL_LEADERLESS_SEED`
//! reproduces the random choices, but not the timing.

use super::workers::{
    HOT_ROWS, HandoffClient, HandoffLedger, Incrementer, KINDS, Overwriter, QuorumChecker, SiblingWriter,
};
use super::{NODES, SharedCluster, env_value};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS, tombstones_sql};
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::require;
use atoll_e2e::rng::Rng;
use atoll_e2e::workload::{Worker, Workload};
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
enum Fault {
    IsolateOne,
    /// Every node is partitioned from both other nodes.
    IsolateAll,
    Kill,
    Pause,
}

const FAULTS: [Fault; 4] = [Fault::IsolateOne, Fault::IsolateAll, Fault::Kill, Fault::Pause];
const TABLES: [&str; 5] = ["sums", "registers", "drafts", "marks", "letters"];

fn create_tables(cluster: &SharedCluster, rng: &mut Rng) {
    let mut create = |table: &str, columns: &str, extra_options: &str| {
        let options = format!(
            "{THREE_REPLICAS}, replicas = 3, topology = '{}', {extra_options}",
            rng.pick(&["mesh", "ring", "star"])
        );
        println!("{table}: {options}");
        cluster.run(
            1,
            &format!("CREATE TABLE {table} (id bigint PRIMARY KEY, {columns}) PARTITION BY HASH (id) WITH ({options})"),
        );
    };
    create("sums", "n counter", "fragments = 2, conflict = 'crdt'");
    create("registers", "value bigint NOT NULL DEFAULT 0, previous bigint", "fragments = 2");
    create("drafts", "value bigint", "fragments = 1, conflict = 'vector'");
    create("marks", "n bigint DEFAULT 0", "fragments = 2, write_quorum = 2, read_quorum = 2");
    create("letters", "kind int", "fragments = 3");
    cluster.run(1, "CREATE INDEX ON letters (kind)");
    for (table, first, last) in
        [("sums", 0, HOT_ROWS - 1), ("registers", 0, HOT_ROWS - 1), ("drafts", 0, 0), ("marks", 1, 3)]
    {
        cluster.run(1, &format!("INSERT INTO {table} (id) SELECT generate_series({first}, {last})"));
        cluster.await_convergence(table);
    }
}

/// Injects one fault and then repairs it. If `is_brief` is true, the fault ends while the cluster is still reacting to
/// it.
fn run_round(cluster: &SharedCluster, fault: Fault, is_brief: bool, rng: &mut Rng) {
    let id = *rng.pick(&NODES);
    let others = NODES.into_iter().filter(|other| *other != id).collect::<Vec<_>>();
    // The time that the cluster needs to react to the fault: an isolated node starts serving without a majority
    // (minority mode), or the others continue without the node.
    let reaction_ms = if matches!(fault, Fault::IsolateOne | Fault::IsolateAll) { 5000 } else { 2000 };
    let duration =
        Duration::from_millis(if is_brief { rng.bits() % reaction_ms } else { reaction_ms + rng.bits() % 1000 });
    println!("{fault:?} of node {id} for {duration:?}");
    let for_each_link = |action: fn(&Network, usize, usize) -> std::io::Result<()>| {
        cluster.for_each_link(id, action);
        if matches!(fault, Fault::IsolateAll) {
            for (from, to) in [(others[0], others[1]), (others[1], others[0])] {
                action(cluster.cluster().network(), from, to).expect("should reconfigure the link");
            }
        }
    };
    match fault {
        Fault::IsolateOne | Fault::IsolateAll => for_each_link(Network::cut),
        Fault::Kill => cluster.kill(id),
        Fault::Pause => cluster.signal(id, "-STOP"),
    }
    std::thread::sleep(duration);
    match fault {
        Fault::IsolateOne | Fault::IsolateAll => for_each_link(Network::heal),
        Fault::Kill => cluster.cluster_mut().launch(id).expect("node should start"),
        Fault::Pause => cluster.signal(id, "-CONT"),
    }
}

fn as_workers<T: Worker>(workers: &mut [T]) -> impl Iterator<Item = &mut dyn Worker> {
    workers.iter_mut().map(|worker| worker as &mut dyn Worker)
}

#[test]
fn no_write_is_silently_lost() {
    let cluster = require!(SharedCluster::start_partitionable(), NAMESPACES);
    let seed = env_value("ATOLL_LEADERLESS_SEED").unwrap_or_else(Rng::fresh_seed);
    let count = env_value("ATOLL_LEADERLESS_ROUNDS").unwrap_or(FAULTS.len());
    let mut rng = Rng::new(seed);
    println!("ATOLL_LEADERLESS_SEED={seed}");
    create_tables(&cluster, &mut rng);

    let acknowledged_values = Default::default();
    let ledger = Mutex::new(HandoffLedger::default());
    let mut adders = NODES.map(Incrementer::new);
    let mut overwriters = NODES.map(|_| Overwriter::new(Rng::new(rng.bits())));
    let mut sibling_writers = NODES.map(|_| SiblingWriter::default());
    let mut quorum_checkers = NODES.map(|id| QuorumChecker::new(id, &acknowledged_values));
    let mut handoff_clients = NODES.map(|_| HandoffClient(&ledger));
    let workers = (as_workers(&mut adders).chain(as_workers(&mut overwriters)).chain(as_workers(&mut sibling_writers)))
        .chain(as_workers(&mut quorum_checkers))
        .chain(as_workers(&mut handoff_clients));
    let mut violations = Workload::run_during(
        workers.collect(),
        &|worker_index| cluster.connect(NODES[worker_index % NODES.len()]),
        |workload| {
            let mut remaining_faults = vec![];
            for n in 0..count {
                if remaining_faults.is_empty() {
                    remaining_faults = FAULTS.to_vec();
                }
                let fault = remaining_faults.swap_remove(rng.below(remaining_faults.len()));
                run_round(&cluster, fault, n >= FAULTS.len() && rng.chance(40), &mut rng);
                let healed_at = Instant::now();
                workload.wait_for_progress();
                println!("  all clients resumed after {:.1?}", healed_at.elapsed());
            }
        },
    );

    cluster.await_full_connectivity();
    for table in TABLES {
        cluster.await_convergence(table);
        let select_sql = format!("SELECT * FROM {table} ORDER BY id");
        cluster.assert_converges_to(table, &select_sql, &cluster.run(1, &select_sql));
        cluster.await_rows(&[1], &tombstones_sql(table), &NO_ROWS);
    }
    let diverging_clocks_sql =
        "SELECT fragment FROM atoll.leaderless_copies GROUP BY 1 HAVING count(DISTINCT clock::text) > 1";
    cluster.await_rows(&[1], diverging_clocks_sql, &NO_ROWS);
    for kind in 0..KINDS as usize {
        let [indexed, scanned] =
            ["kind", "kind + 0"].map(|expression| format!("SELECT count(*) FROM letters WHERE {expression} = {kind}"));
        let mismatch_sql = format!("SELECT 1 WHERE ({indexed}) <> ({scanned})");
        assert_eq!(
            cluster.run(NODES[kind % NODES.len()], &mismatch_sql),
            NO_ROWS,
            "index and scan differ for kind {kind}"
        );
    }
    violations.extend(Incrementer::audit(&cluster, &adders));
    violations.extend(Overwriter::audit(&cluster, &overwriters));
    violations.extend(SiblingWriter::audit(&sibling_writers));
    violations.extend(quorum_checkers.into_iter().flat_map(|checker| checker.stale_reads));
    violations.extend(ledger.into_inner().expect("mutex should not be poisoned").audit(&cluster));
    assert!(
        violations.is_empty(),
        "{} violations:\n{}",
        violations.len(),
        violations[..violations.len().min(30)].join("\n")
    );
}
