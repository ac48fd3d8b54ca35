//! Tests with skewed clocks. Node 2 is an hour behind. Node 3 is first a year ahead and later an hour ahead.

use super::{NODES, SharedCluster};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS, tombstones_sql};
use atoll_e2e::cluster::{Cluster, clock_offset};
use atoll_e2e::server::Server as _;

/// Inserts the same key concurrently on two nodes, in the given order. Returns the ID of the node whose row wins.
fn winner_of_concurrent_inserts(cluster: &SharedCluster, key: usize, [first, second]: [usize; 2]) -> Vec<String> {
    let insert = |id: usize| format!("INSERT INTO t VALUES ({key}, {id})");
    cluster.write_concurrently([(first, &insert(first)), (second, &insert(second))]);
    cluster.await_convergence("t");
    cluster.run(first, &format!("SELECT writer FROM t WHERE id = {key}"))
}

#[test]
fn timestamps_order_only_concurrent_writes() -> std::io::Result<()> {
    let clocks = [vec![], clock_offset("-1h")?, clock_offset("+365d")?];
    let cluster =
        SharedCluster::new(Cluster::start_unreplicated_with(NODES.len(), &|node| clocks[node.id - 1].clone()));
    let set_clock = |settings| {
        cluster.kill(3);
        cluster.cluster_mut().set_settings(3, settings);
        cluster.restart(3);
    };
    cluster.run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, writer int) WITH ({THREE_REPLICAS})"));
    cluster.run(1, "INSERT INTO t VALUES (0, 1)");
    cluster.await_rows(&NODES, "SELECT * FROM t", &["0,1"]);
    for sql in ["INSERT INTO t VALUES (1, 3)", "UPDATE t SET writer = 3", "DELETE FROM t"] {
        assert_eq!(cluster.error_sqlstate(3, sql), "55000", "{sql}");
    }
    // Writes are also rejected immediately after a restart.
    set_clock(clocks[2].clone());
    assert_eq!(cluster.error_sqlstate(3, "DELETE FROM t"), "55000");
    cluster.run(3, "INSERT INTO only_at_3 VALUES (1); DELETE FROM only_at_3");
    cluster.run(2, "UPDATE t SET writer = 2");
    cluster.await_rows(&NODES, "SELECT * FROM t", &["0,2"]);

    // Once the clock is corrected, the earlier skew has no lasting effect.
    set_clock(vec![]);
    cluster.await_full_connectivity();
    assert_eq!(winner_of_concurrent_inserts(&cluster, 1, [3, 1]), ["1"]);
    assert_eq!(winner_of_concurrent_inserts(&cluster, 2, [1, 3]), ["3"]);

    set_clock(clock_offset("+1h")?);
    cluster.await_full_connectivity();
    assert_eq!(winner_of_concurrent_inserts(&cluster, 3, [3, 2]), ["3"]);
    for id in [3, 2, 1, 3, 1, 2] {
        cluster.run(id, &format!("UPDATE t SET writer = {id}"));
        cluster.assert_converges_to("t", "SELECT DISTINCT writer FROM t", &[id.to_string()]);
    }
    // The node with the slow clock reinserts a row that the node with the fast clock deleted, both before and after the
    // tombstone is purged.
    for is_purged in [false, true] {
        cluster.run(3, "DELETE FROM t");
        cluster.await_rows(&[2], "SELECT * FROM t", &NO_ROWS);
        if is_purged {
            cluster.await_rows(
                &[2],
                &format!("SELECT * FROM ({}) AS t WHERE site = 'node2'", tombstones_sql("t")),
                &NO_ROWS,
            );
        }
        cluster.run(2, "INSERT INTO t VALUES (0, 2)");
        cluster.assert_converges_to("t", "SELECT * FROM t", &["0,2"]);
    }
    let lost_updates = cluster.run(1, "SELECT key ->> 'id', site FROM atoll.lost_updates ORDER BY 1");
    assert_eq!(lost_updates, ["1,node3", "2,main", "3,node2"]);
    Ok(())
}

#[test]
fn replacement_node_with_a_lagging_clock_loses_no_write() -> std::io::Result<()> {
    let mut cluster = Cluster::start(NODES.len());
    let write =
        |cluster: &Cluster, sql: &str| cluster.eventually(sql, |_| cluster.node(3).connect()?.query(sql).map(|_| true));
    let await_value = |cluster: &Cluster, value: &str| {
        NODES.into_iter().try_for_each(|id| {
            let read = || cluster.node(id).connect()?.query("SELECT n FROM t");
            cluster.eventually("the write arrives", |_| Ok(read()?.scalar() == Some(value)))
        })
    };
    write(&cluster, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) WITH ({THREE_REPLICAS})"))?;
    write(&cluster, "INSERT INTO t VALUES (1, 1)")?;
    await_value(&cluster, "1")?;
    cluster.kill(3);
    cluster.replace_disk(3, None)?;
    cluster.set_settings(3, clock_offset("-1h")?);
    cluster.restart(3)?;
    cluster.eventually("the replica is rebuilt", |_| Ok(cluster.node(3).get("/ready?require=majority")?.0 == 200))?;
    write(&cluster, "UPDATE t SET n = 2")?;
    await_value(&cluster, "2")
}
