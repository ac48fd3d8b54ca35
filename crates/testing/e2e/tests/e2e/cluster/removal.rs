//! Tests that `REMOVE NODE` needs no retry if the node crashed too recently to be reported as down.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;

fn remove_after_crash(on_replica_down: &str) -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    let options = format!("fragments = 3, replicas = 2, replication = 'all', on_replica_down = '{on_replica_down}'");
    client.query(&format!("CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY HASH (id) WITH ({options})"))?;
    client.query("INSERT INTO t SELECT g, 0 FROM generate_series(1, 100) g")?;
    // A failover would interrupt the statement, so the coordinator stays up.
    let follower = client.query("SELECT max(node) FROM atoll.nodes WHERE NOT is_coordinator")?;
    let follower: usize = follower.scalar().ok_or("there is no follower")?.parse()?;
    cluster.kill(follower);
    if on_replica_down == "catch_up" {
        cluster.eventually("a write has marked the replicas stale", |client| {
            client.query("UPDATE t SET n = 1").map(|_| true)
        })?;
    }
    client.query(&format!("REMOVE NODE {follower}"))?;
    let serving = "SELECT count(*) FROM atoll.replicas WHERE table_name = 't' AND state = 'serving'";
    assert_eq!(client.query(serving)?.scalar(), Some("6"));
    assert_eq!(client.query("SELECT sum(id) FROM t")?.scalar(), Some("5050"));
    cluster.eventually("the node is no longer listed", |client| {
        Ok(client.query("SELECT count(*) FROM atoll.nodes")?.scalar() == Some("2"))
    })?;
    Ok(())
}

#[test]
fn removes_crashed_node_whose_replicas_are_stale() -> TestResult {
    remove_after_crash("catch_up")
}

#[test]
fn removes_crashed_node_whose_replicas_are_still_serving() -> TestResult {
    remove_after_crash("refuse")
}
