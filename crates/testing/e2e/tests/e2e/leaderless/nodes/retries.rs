//! Tests that a request takes effect once even if its fragment is split, moved or merged before the retry, and that
//! undoing a duplicate does not resurrect a deleted row.

use super::{NODES, SharedCluster};
use crate::leaderless::THREE_REPLICAS;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::run;

const COUNTERS: usize = 30;

fn increment(round: usize, id: usize) -> String {
    format!("SET atoll.request_id = 'round-{round}-{id}'; UPDATE sums SET n = n + 1 WHERE id = {id}")
}

#[test]
fn request_ids_follow_their_rows() {
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    let options = "fragments = 2, replicas = 1, sites = 'main, node2', replication = 'leaderless', conflict = 'crdt'";
    cluster
        .run(1, &format!("CREATE TABLE sums (id int PRIMARY KEY, n counter) PARTITION BY HASH (id) WITH ({options})"));
    cluster.run(1, &format!("INSERT INTO sums SELECT g, 0 FROM generate_series(1, {COUNTERS}) g"));
    // Each change moves rows to a site that did not execute their requests.
    let changes = ["SPLIT FRAGMENT sums_0", "MOVE FRAGMENT sums_2 TO node3", "MERGE FRAGMENTS sums_0, sums_2"];
    for (round, change) in changes.into_iter().enumerate() {
        for id in 1..=COUNTERS {
            cluster.run(1, &increment(round, id));
        }
        cluster.run(3, change);
        for id in 1..=COUNTERS {
            for earlier in 0..=round {
                assert_eq!(cluster.error_sqlstate(2, &increment(earlier, id)), "23505", "counter {id} after {change}");
            }
        }
    }
    cluster.assert_converges_to("sums", "SELECT count(*), min(n), max(n) FROM sums", &[format!("{COUNTERS},3,3")]);
}

#[test]
fn undoing_duplicate_does_not_resurrect_deleted_row() {
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    cluster.run(
        1,
        &format!("CREATE TABLE hits (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    cluster.run(1, "INSERT INTO hits VALUES (1, 5), (2, 5)");
    cluster.await_convergence("hits");
    // Both nodes write before either commits, so neither can detect the duplicate request.
    let [mut original, mut duplicate] = [1, 2].map(|id| cluster.run_once(id, "SET atoll.request_id = 'once'").0);
    run(&mut original, "BEGIN; UPDATE hits SET n = n + 1; DELETE FROM hits WHERE id = 1");
    run(&mut duplicate, "BEGIN; UPDATE hits SET n = n + 1");
    run(&mut original, "COMMIT");
    run(&mut duplicate, "COMMIT");
    cluster.assert_converges_to("hits", "SELECT id, n FROM hits", &["2,6"]);
    cluster.run(2, "INSERT INTO hits VALUES (1, 3)");
    cluster.assert_converges_to("hits", "SELECT id, n FROM hits ORDER BY id", &["1,3", "2,6"]);
}
