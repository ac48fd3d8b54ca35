//! Node 3 is paused, then killed, and restarts while node 2 is down. It must get the writes that it missed from the
//! nodes that are available.

use super::stories::{Cue, Story, tell};
use super::{Bed, NODES};
use crate::leaderless::{NOTHING, THREE, tombstones};
use atoll_e2e::asking::{rows, run};
use atoll_e2e::cluster::Cluster;

const PAUSE: &str = "node 3 is paused";
const DEATH: &str = "node 3 is down";
const EXCHANGE: &str = "node 2 is down and node 3 is back";
const RETURN: &str = "all nodes are up";

const SCENARIOS: &[Story] =
    &[("a commit without acknowledgements", unanswered), ("stand-ins", stand_ins), ("catching up", catching_up)];

#[test]
fn a_copy_that_was_away_catches_up() {
    let bed = Bed::of(Cluster::start(NODES.len()));
    let die = || {
        bed.kill(3);
        bed.await_absence(3);
    };
    let exchange = || {
        bed.kill(2);
        bed.restart(3);
        bed.await_absence(2);
    };
    let come_back = || {
        bed.restart(2);
        bed.await_all();
    };
    let pause = || bed.signal(3, "-STOP");
    tell(&bed, SCENARIOS, &[(PAUSE, &pause), (DEATH, &die), (EXCHANGE, &exchange), (RETURN, &come_back)]);
}

fn unanswered(bed: &Bed, phases: &Cue) {
    bed.run(1, &format!("CREATE TABLE late (id int PRIMARY KEY) WITH ({THREE}, write_quorum = 3)"));
    bed.run(1, "INSERT INTO late VALUES (1)");
    let mut client = bed.session(1);

    phases.after(PAUSE);
    let error =
        client.query("INSERT INTO late VALUES (2)").expect_err("two replicas should not satisfy the write quorum");
    println!("{error} {}", client.advice());
    // On a slow machine, the paused node may be detected before the commit. Either error is valid, but it must match
    // the final outcome.
    let is_written = error.sqlstate() == Some("40003");
    assert!(is_written || error.sqlstate() == Some("08006"), "{error}");
    assert!(!is_written || client.advice().contains("node3"), "{}", client.advice());

    [DEATH, EXCHANGE, RETURN].into_iter().for_each(|act| phases.after(act));
    bed.ends_with("late", "SELECT count(*) FROM late", &[if is_written { "2" } else { "1" }]);
}

fn stand_ins(bed: &Bed, phases: &Cue) {
    const ALL: &str = "SELECT * FROM sloppy ORDER BY id";
    const COPIES: &str = "SELECT site, role FROM atoll.leaderless_copies WHERE table_name = 'sloppy' ORDER BY 1";
    for (table, is_sloppy) in [("sloppy", true), ("exact", false)] {
        let options = "sites = 'node2, node3', replication = 'leaderless', conflict = 'crdt', write_quorum = 2";
        bed.run(
            1,
            &format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, n counter) WITH ({options}, sloppy_quorum = {is_sloppy})"
            ),
        );
        // Write through a node that has no replica.
        let (mut client, _) = bed.done(1, &format!("INSERT INTO {table} VALUES (1, 1), (2, 2), (3, 3)"));
        assert_eq!(rows(&mut client, "SHOW atoll.last_write"), ["natural=2 hinted=0"]);
    }

    phases.after(PAUSE);
    phases.after(DEATH);
    bed.shows(
        &[2],
        "SELECT site FROM atoll.leaderless_copies WHERE table_name = 'exact' AND NOT reachable",
        &["node3"],
    );
    assert_eq!(bed.refused(2, "DELETE FROM exact"), "08006");
    for (id, sql) in [
        (2, "UPDATE sloppy SET n = n + 10 WHERE id = 1"),
        (1, "DELETE FROM sloppy WHERE id = 2"),
        (2, "INSERT INTO sloppy VALUES (4, 4)"),
    ] {
        assert_eq!(rows(&mut bed.done(id, sql).0, "SHOW atoll.last_write"), ["natural=1 hinted=1"], "{sql}");
    }
    bed.shows(&[1, 2], COPIES, &["main,stand-in", "node2,natural", "node3,natural"]);
    // Reads do not use the stand-in, which may lack the unchanged row.
    assert_eq!(bed.run(1, ALL), ["1,11", "3,3", "4,4"]);

    phases.after(EXCHANGE);
    // Of the running nodes, only the stand-in received these writes.
    bed.shows(&[3, 1], ALL, &["1,11", "3,3", "4,4"]);

    phases.after(RETURN);
    bed.shows(&[1], COPIES, &["node2,natural", "node3,natural"]);
    bed.shows(&[1], &tombstones("sloppy"), &NOTHING);
    bed.ends_with("sloppy", ALL, &["1,11", "3,3", "4,4"]);
    bed.ends_with("exact", "SELECT count(*) FROM exact", &["3"]);
}

fn catching_up(bed: &Bed, phases: &Cue) {
    const SUM: &str = "SELECT count(*), sum(n) FROM stock";
    bed.run(1, &format!("CREATE TABLE stock (id int PRIMARY KEY, n counter) WITH ({THREE}, conflict = 'crdt')"));
    bed.run(3, "INSERT INTO stock SELECT g, 1 FROM generate_series(1, 100) g");
    bed.shows(&NODES, SUM, &["100,100"]);

    phases.after(PAUSE);
    phases.after(DEATH);
    let mut client = bed.session(2);
    for _ in 0..20 {
        run(&mut client, "UPDATE stock SET n = n + 1 WHERE id <= 10");
    }
    run(&mut client, "DELETE FROM stock WHERE id > 95");
    bed.shows(&[1], SUM, &["95,295"]);
    let copies = "FROM atoll.leaderless_copies WHERE table_name = 'stock'";
    bed.shows(&[1], &format!("SELECT site {copies} AND reachable AND in_sync ORDER BY 1"), &["main", "node2"]);

    phases.after(EXCHANGE);
    bed.shows(&[3], SUM, &["95,295"]);
    // Each changed row is transferred once, in its latest state.
    bed.shows(&[3], &format!("SELECT received_rows, received_bytes > 0 {copies} AND site = 'node3'"), &["15,t"]);
    // Node 3's contribution to the counter continues from its value before the crash.
    bed.run(3, "UPDATE stock SET n = n + 1");

    phases.after(RETURN);
    bed.ends_with("stock", SUM, &["95,390"]);
    bed.shows(&[2], &format!("SELECT count(DISTINCT clock::text) {copies}"), &["1"]);
    bed.shows(&[2], &tombstones("stock"), &NOTHING);
}
