//! Tests with skewed clocks. Node 2 is an hour behind. Node 3 is first a year ahead and later an hour ahead.

use super::{Bed, NODES};
use crate::leaderless::{NOTHING, THREE, tombstones};
use atoll_e2e::cluster::{Cluster, clock};

/// Inserts the same key concurrently on two nodes, in the given order. Returns the ID of the node whose row wins.
fn race(bed: &Bed, key: usize, [first, second]: [usize; 2]) -> Vec<String> {
    let insert = |id: usize| format!("INSERT INTO t VALUES ({key}, {id})");
    bed.race([(first, &insert(first)), (second, &insert(second))]);
    bed.settle("t");
    bed.run(first, &format!("SELECT writer FROM t WHERE id = {key}"))
}

#[test]
fn time_decides_only_between_strangers() -> std::io::Result<()> {
    let clocks = [vec![], clock("-1h")?, clock("+365d")?];
    let bed = Bed::of(Cluster::start_with(NODES.len(), &|node| clocks[node.id - 1].clone()));
    let set_clock = |settings| {
        bed.kill(3);
        bed.cluster_mut().set(3, settings);
        bed.restart(3);
    };
    bed.run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, writer int) WITH ({THREE})"));
    bed.run(1, "INSERT INTO t VALUES (0, 1)");
    bed.shows(&NODES, "SELECT * FROM t", &["0,1"]);
    for sql in ["INSERT INTO t VALUES (1, 3)", "UPDATE t SET writer = 3", "DELETE FROM t"] {
        assert_eq!(bed.refused(3, sql), "55000", "{sql}");
    }
    // Writes are also rejected immediately after a restart.
    set_clock(clocks[2].clone());
    assert_eq!(bed.refused(3, "DELETE FROM t"), "55000");
    bed.run(3, "INSERT INTO only_at_3 VALUES (1); DELETE FROM only_at_3");
    bed.run(2, "UPDATE t SET writer = 2");
    bed.shows(&NODES, "SELECT * FROM t", &["0,2"]);

    // Once the clock is corrected, the earlier skew has no lasting effect.
    set_clock(vec![]);
    bed.await_all();
    assert_eq!(race(&bed, 1, [3, 1]), ["1"]);
    assert_eq!(race(&bed, 2, [1, 3]), ["3"]);

    set_clock(clock("+1h")?);
    bed.await_all();
    assert_eq!(race(&bed, 3, [3, 2]), ["3"]);
    for id in [3, 2, 1, 3, 1, 2] {
        bed.run(id, &format!("UPDATE t SET writer = {id}"));
        bed.ends_with("t", "SELECT DISTINCT writer FROM t", &[id.to_string()]);
    }
    // The node with the slow clock reinserts a row that the node with the fast clock deleted, both before and after the
    // tombstone is purged.
    for is_forgotten in [false, true] {
        bed.run(3, "DELETE FROM t");
        bed.shows(&[2], "SELECT * FROM t", &NOTHING);
        if is_forgotten {
            bed.shows(&[2], &format!("SELECT * FROM ({}) AS t WHERE site = 'node2'", tombstones("t")), &NOTHING);
        }
        bed.run(2, "INSERT INTO t VALUES (0, 2)");
        bed.ends_with("t", "SELECT * FROM t", &["0,2"]);
    }
    let lost = bed.run(1, "SELECT key ->> 'id', site FROM atoll.lost_updates ORDER BY 1");
    assert_eq!(lost, ["1,node3", "2,main", "3,node2"]);
    Ok(())
}
