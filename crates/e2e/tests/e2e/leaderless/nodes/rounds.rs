//! Randomized rounds in which nodes are partitioned, killed and paused while clients work on all of them. Afterwards
//! the replicas must be identical and consistent with the outcomes that the [clients](super::workers) recorded.
//!
//! `ATOLL_LEADERLESS_ROUNDS` sets the number of rounds. By default each fault occurs once. `ATOLL_LEADERLESS_SEED`
//! reproduces the random choices, but not the timing.

use super::workers::{Adder, Drafter, HOT, Marker, Overwriter, Post, Postman};
use super::{Bed, NODES, variable};
use crate::leaderless::{NOTHING, THREE, tombstones};
use atoll_e2e::network::Network;
use atoll_e2e::rng::Rng;
use atoll_e2e::workload::{Load, Worker};
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Cut,
    /// Every node is partitioned from both other nodes.
    Shatter,
    Kill,
    Stop,
}

const FAULTS: [Fault; 4] = [Fault::Cut, Fault::Shatter, Fault::Kill, Fault::Stop];
const TABLES: [&str; 5] = ["sums", "registers", "drafts", "marks", "letters"];

fn set_up(bed: &Bed, rng: &mut Rng) {
    let mut create = |table: &str, columns: &str, more: &str| {
        let options = format!("{THREE}, replicas = 3, topology = '{}', {more}", rng.pick(&["mesh", "ring", "star"]));
        println!("{table}: {options}");
        bed.run(
            1,
            &format!("CREATE TABLE {table} (id bigint PRIMARY KEY, {columns}) PARTITION BY HASH (id) WITH ({options})"),
        );
    };
    create("sums", "n counter", "fragments = 2, conflict = 'crdt'");
    create("registers", "value bigint NOT NULL DEFAULT 0, previous bigint", "fragments = 2");
    create("drafts", "value bigint", "fragments = 1, conflict = 'vector'");
    create("marks", "n bigint DEFAULT 0", "fragments = 2, write_quorum = 2, read_quorum = 2");
    create("letters", "kind int", "fragments = 3");
    bed.run(1, "CREATE INDEX ON letters (kind)");
    for (table, first, last) in [("sums", 0, HOT - 1), ("registers", 0, HOT - 1), ("drafts", 0, 0), ("marks", 1, 3)] {
        bed.run(1, &format!("INSERT INTO {table} (id) SELECT generate_series({first}, {last})"));
        bed.settle(table);
    }
}

/// Injects one fault and then repairs it. If `is_brief` is true, the fault ends while the cluster is still reacting to
/// it.
fn round(bed: &Bed, fault: Fault, is_brief: bool, rng: &mut Rng) {
    let id = *rng.pick(&NODES);
    let others = NODES.into_iter().filter(|other| *other != id).collect::<Vec<_>>();
    // Long enough for a node to enter minority mode, or for the others to continue without it.
    let enough = if matches!(fault, Fault::Cut | Fault::Shatter) { 5000 } else { 2000 };
    let lasts = Duration::from_millis(if is_brief { rng.bits() % enough } else { enough + rng.bits() % 1000 });
    println!("{fault:?} of node {id} for {lasts:?}");
    let ways = |does: fn(&Network, usize, usize) -> std::io::Result<()>| {
        bed.ways(id, does);
        if matches!(fault, Fault::Shatter) {
            for (from, to) in [(others[0], others[1]), (others[1], others[0])] {
                does(bed.cluster().network(), from, to).expect("should reconfigure the link");
            }
        }
    };
    match fault {
        Fault::Cut | Fault::Shatter => ways(Network::cut),
        Fault::Kill => bed.kill(id),
        Fault::Stop => bed.signal(id, "-STOP"),
    }
    std::thread::sleep(lasts);
    match fault {
        Fault::Cut | Fault::Shatter => ways(Network::heal),
        Fault::Kill => bed.cluster_mut().launch(id).expect("node should start"),
        Fault::Stop => bed.signal(id, "-CONT"),
    }
}

fn as_workers<T: Worker>(all: &mut [T]) -> impl Iterator<Item = &mut dyn Worker> {
    all.iter_mut().map(|worker| worker as &mut dyn Worker)
}

#[test]
fn nothing_is_lost_in_silence() {
    let Some(bed) = Bed::apart() else { return };
    let seed = variable("ATOLL_LEADERLESS_SEED").unwrap_or_else(Rng::fresh_seed);
    let (count, mut rng) = (variable("ATOLL_LEADERLESS_ROUNDS").unwrap_or(FAULTS.len()), Rng::new(seed));
    println!("ATOLL_LEADERLESS_SEED={seed}");
    set_up(&bed, &mut rng);

    let (marks, post) = (Default::default(), Mutex::new(Post::default()));
    let mut adders = NODES.map(Adder::new);
    let mut overwriters = NODES.map(|_| Overwriter::new(Rng::new(rng.bits())));
    let mut drafters = NODES.map(|_| Drafter::default());
    let mut markers = NODES.map(|id| Marker::new(id, &marks));
    let mut postmen = NODES.map(|_| Postman(&post));
    let workers = (as_workers(&mut adders).chain(as_workers(&mut overwriters)).chain(as_workers(&mut drafters)))
        .chain(as_workers(&mut markers))
        .chain(as_workers(&mut postmen));
    let mut wrong = Load::during(workers.collect(), &|at| bed.connect(NODES[at % NODES.len()]), |load| {
        let mut deck = vec![];
        for n in 0..count {
            if deck.is_empty() {
                deck = FAULTS.to_vec();
            }
            let fault = deck.swap_remove(rng.below(deck.len()));
            round(&bed, fault, n >= FAULTS.len() && rng.chance(40), &mut rng);
            let healed = Instant::now();
            load.goes_on();
            println!("  all clients resumed after {:.1?}", healed.elapsed());
        }
    });

    bed.await_all();
    for table in TABLES {
        bed.settle(table);
        let all = format!("SELECT * FROM {table} ORDER BY id");
        bed.ends_with(table, &all, &bed.run(1, &all));
        bed.shows(&[1], &tombstones(table), &NOTHING);
    }
    let clocks = "SELECT fragment FROM atoll.leaderless_copies GROUP BY 1 HAVING count(DISTINCT clock::text) > 1";
    bed.shows(&[1], clocks, &NOTHING);
    for kind in 0..100 {
        let [indexed, scanned] =
            ["kind", "kind + 0"].map(|of| format!("SELECT count(*) FROM letters WHERE {of} = {kind}"));
        let differs = format!("SELECT 1 WHERE ({indexed}) <> ({scanned})");
        assert_eq!(bed.run(NODES[kind % NODES.len()], &differs), NOTHING, "index and scan differ for kind {kind}");
    }
    wrong.extend(Adder::audit(&bed, &adders));
    wrong.extend(Overwriter::audit(&bed, &overwriters));
    wrong.extend(Drafter::audit(&drafters));
    wrong.extend(markers.into_iter().flat_map(|marker| marker.stale));
    wrong.extend(post.into_inner().expect("mutex should not be poisoned").audit(&bed));
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong[..wrong.len().min(30)].join("\n"));
}
