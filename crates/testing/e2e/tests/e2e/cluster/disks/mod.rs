//! Nodes that return with an empty or restored data directory.
//!
//! Invariant under test: a result has every acknowledged row, or the statement fails.

mod resets;
mod resumption;
mod rounds;

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// One table for each kind of replication, with the options that make every acknowledged row visible to every read.
const TABLES: [(&str, &str); 4] = [
    ("catching_up", "replicas = 2, replication = 'all', on_replica_down = 'catch_up'"),
    ("refusing", "replicas = 2, replication = 'all'"),
    ("by_quorum", "replicas = 3, replication = 'quorum'"),
    ("leaderless", "replicas = 3, replication = 'leaderless', write_quorum = 2, read_quorum = 2"),
];

const COUNT_NOT_SERVING_SQL: &str = "SELECT (SELECT count(*) FROM atoll.replicas WHERE state <> 'serving')
    + (SELECT count(*) FROM atoll.group_members WHERE role NOT IN ('leader', 'follower'))
    + (SELECT count(*) FROM atoll.leaderless_copies WHERE in_sync IS NOT TRUE)";

fn create_table(client: &mut Client, table: &str, options: &str) {
    let options = ["fragments = 3", options].join(", ");
    let options = options.trim_end_matches(", ");
    run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) PARTITION BY HASH (id) WITH ({options})"));
}

fn insert(client: &mut Client, table: &str, from: u32, to: u32) {
    run(client, &format!("INSERT INTO {table} SELECT g, 1 FROM generate_series({from}, {to}) g"));
}

/// Starts three nodes with 600 rows in each table, and splits one fragment of each table.
fn cluster_with_tables() -> Cluster {
    let cluster = Cluster::start_unreplicated(3);
    let mut client = connect(&cluster);
    for (table, options) in TABLES {
        create_table(&mut client, table, options);
        insert(&mut client, table, 1, 600);
        run(&mut client, &format!("SPLIT FRAGMENT {table}_0"));
    }
    cluster
}

/// Waits until all replicas are rebuilt and consistent.
fn wait_until_rebuilt(cluster: &Cluster) -> TestResult {
    cluster.eventually("all replicas are serving", |client| {
        Ok(client.query(COUNT_NOT_SERVING_SQL)?.scalar() == Some("0"))
    })?;
    Ok(cluster.eventually("all replicas are consistent", |client| {
        Ok(client.query("VERIFY ALL")?.rows.iter().all(|row| row[3].as_deref() == Some("summary")))
    })?)
}

/// Checks every table's row count and sum through every running node. A read may fail for a while, but must never
/// return a wrong result.
fn assert_totals_on_all_nodes(cluster: &Cluster, count: &str, sum: &str) -> TestResult {
    for id in (1..=cluster.size()).filter(|id| cluster.node(*id).is_running()) {
        for (table, _) in TABLES {
            cluster.eventually("a table can be read", |_| {
                let reply = cluster.node(id).connect()?.query(&format!("SELECT count(*), sum(n) FROM {table}"))?;
                assert_eq!(reply.rows, [[Some(count.to_owned()), Some(sum.to_owned())]], "{table} at node {id}");
                Ok(true)
            })?;
        }
    }
    Ok(())
}

/// Waits until a node rejects clients with a message that contains `words`.
fn wait_until_rejecting(cluster: &Cluster, id: usize, words: &str) -> TestResult {
    let started = std::time::Instant::now();
    loop {
        match cluster.node(id).connect() {
            Err(error) if error.to_string().contains(words) => break,
            other => assert!(started.elapsed().as_secs() < 60, "node {id}: {:?}", other.map(drop)),
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    assert_eq!(cluster.node(id).get("/ready")?.0, 503);
    Ok(())
}

#[test]
fn replaced_disks_are_rebuilt_one_at_a_time() -> TestResult {
    let mut cluster = cluster_with_tables();
    // Node 1 founded the cluster and has no join address. After the loop, no original replica remains.
    for id in [3, 1, 2] {
        cluster.kill(id);
        cluster.replace_disk(id, None)?;
        cluster.restart(id)?;
        assert_totals_on_all_nodes(&cluster, "600", "600")?;
        wait_until_rebuilt(&cluster)?;
    }
    let mut client = connect(&cluster);
    for (table, _) in TABLES {
        run(&mut client, &format!("MERGE FRAGMENTS {table}_0, {table}_3"));
    }
    assert_totals_on_all_nodes(&cluster, "600", "600")
}

#[test]
fn empty_nodes_rejoin_after_a_long_absence() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    cluster.add()?;
    let mut client = connect(cluster.node(1));
    create_table(&mut client, "t", "replicas = 2, replication = 'all'");
    insert(&mut client, "t", 1, 100);
    // Node 3 was started with `--join` and node 4 with `--spare`. Each stays down until its peers' last comparison of
    // high-water marks with it has expired. A high-water mark records how far a node's store has advanced.
    for id in [3, 4] {
        cluster.kill(id);
        cluster.replace_disk(id, None)?;
        std::thread::sleep(std::time::Duration::from_secs(7));
        cluster.restart(id)?;
        wait_until_rebuilt(&cluster)?;
    }
    let mut client = connect(cluster.node(1));
    run(&mut client, "REMOVE NODE 4");
    cluster.kill(4);
    cluster.replace_disk(4, None)?;
    cluster.launch(4)?;
    cluster.wait_for_log_line(4, &["waiting for a cluster"])?;
    run(&mut client, &format!("ADD NODE '{}'", cluster.node(4).peers_address()));
    assert_eq!(rows(&mut connect(cluster.node(4)), "SELECT count(*) FROM t"), ["100"]);
    Ok(())
}

#[test]
fn founder_restored_from_single_node_backup_rejoins() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(1);
    cluster.stop(1)?;
    let backup = cluster.copy_disk(1)?;
    cluster.restart(1)?;
    cluster.add()?;
    cluster.add()?;
    let mut client = connect(cluster.node(2));
    create_table(&mut client, "t", "replicas = 2, replication = 'all'");
    insert(&mut client, "t", 1, 100);
    cluster.kill(1);
    cluster.replace_disk(1, Some(&backup))?;
    cluster.restart(1)?;
    wait_until_rebuilt(&cluster)?;
    assert_eq!(rows(&mut connect(cluster.node(1)), "SELECT count(*) FROM t"), ["100"]);
    Ok(())
}

#[test]
fn rejects_clone_of_running_node() -> TestResult {
    let mut cluster = cluster_with_tables();
    let mut other = Cluster::start_unreplicated(3);
    cluster.stop(3)?;
    let backup = cluster.copy_disk(3)?;
    cluster.restart(3)?;
    // Start a clone of node 3's data directory at another address.
    (1..=3).for_each(|id| other.kill(id));
    other.replace_disk(3, Some(&backup))?;
    other.launch(3)?;
    assert!(!other.wait_for_exit(3)?);
    other.wait_for_log_line(3, &["node 3 of this cluster is already running"])?;
    assert_totals_on_all_nodes(&cluster, "600", "600")?;
    assert!(!cluster.logs().contains("has lost data"), "{}", cluster.logs());
    Ok(())
}

#[test]
fn restored_node_serves_no_stale_rows() -> TestResult {
    let mut cluster = cluster_with_tables();
    cluster.stop(3)?;
    let backup = cluster.copy_disk(3)?;
    cluster.restart(3)?;
    wait_until_rebuilt(&cluster)?;
    let mut client = connect(cluster.node(1));
    for (table, _) in TABLES {
        run(&mut client, &format!("UPDATE {table} SET n = 2"));
        run(&mut client, &format!("DELETE FROM {table} WHERE id > 500"));
    }
    cluster.stop(3)?;
    cluster.replace_disk(3, Some(&backup))?;
    cluster.restart(3)?;
    assert_totals_on_all_nodes(&cluster, "500", "1000")?;
    wait_until_rebuilt(&cluster)?;
    cluster.kill(1);
    assert_totals_on_all_nodes(&cluster, "500", "1000")
}

#[test]
fn fragment_without_current_replica_fails_until_loss_is_accepted() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE TABLE single (id int PRIMARY KEY, n int) TABLESPACE node3");
    let options = "sites = 'node2, node3', replication = 'all', on_replica_down = 'catch_up'";
    run(&mut client, &format!("CREATE TABLE pair (id int PRIMARY KEY, n int) WITH ({options})"));
    run(&mut client, &format!("CREATE TABLE tied (id int PRIMARY KEY, n int) WITH ({options})"));
    insert(&mut client, "single", 1, 10);
    insert(&mut client, "tied", 1, 10);
    cluster.stop(3)?;
    let backup = cluster.copy_disk(3)?;
    cluster.restart(3)?;
    wait_until_rebuilt(&cluster)?;
    let mut client = connect(cluster.node(1));
    insert(&mut client, "single", 11, 20);
    insert(&mut client, "pair", 1, 30);
    run(&mut client, "UPDATE tied SET n = 2");
    // The replica of `pair` on node 2 misses one row, so node 3 has the only current replica.
    cluster.stop(2)?;
    // An attempt whose outcome is unknown may have committed.
    for sql in ["INSERT INTO pair VALUES (31, 1) ON CONFLICT DO NOTHING", "UPDATE tied SET n = 3"] {
        cluster.eventually("a write succeeds without node 2", |client| client.query(sql).map(|_| true))?;
    }
    cluster.kill(3);
    cluster.replace_disk(3, Some(&backup))?;
    cluster.launch(2)?;
    cluster.restart(3)?;

    for id in 1..=3 {
        cluster.eventually("the node accepts connections", |_| cluster.node(id).connect().map(|_| true))?;
        let mut client = connect(cluster.node(id));
        for sql in [
            "SELECT count(*) FROM single",
            "SELECT n FROM single WHERE id = 15",
            "SELECT * FROM single a JOIN single b USING (id)",
            "INSERT INTO single VALUES (15, 1)",
            "UPDATE single SET n = 2 WHERE id = 1",
            "MOVE FRAGMENT single_0 TO node2",
        ] {
            let (state, message) = expect_sql_error(&mut client, sql);
            assert_eq!((state.as_str(), message.contains("\"single_0\"")), ("XX001", true), "{sql}: {message}");
        }
        assert_eq!(expect_sql_error(&mut client, "SELECT count(*) FROM pair").0, "XX001");
        let hint = client.detail_and_hint();
        let (first_advice, _) = hint.split_once("ACCEPT DATA LOSS").expect("hint should name the statement");
        assert!(first_advice.contains("original data directory"), "{hint}");
    }
    let mut client = connect(cluster.node(2));
    let lost_tables_sql = "SELECT table_name FROM atoll.replicas WHERE state = 'lost' ORDER BY 1";
    assert_eq!(rows(&mut client, lost_tables_sql), ["pair", "single", "tied"]);
    assert!(cluster.node(1).get("/metrics")?.1.contains("atoll_table_lost_fragments{table=\"single\"} 1"));
    await_query_result(&mut client, "SELECT count(*) FROM atoll.site_states WHERE state = 'down'", &["0"]);
    let mut coordinator = connect(cluster.node(cluster.coordinator()?));
    await_query_result(&mut coordinator, "SELECT count(*) FROM atoll.site_states WHERE state = 'down'", &["0"]);
    assert_eq!(
        expect_sql_error(&mut client, "ACCEPT DATA LOSS FOR TABLE tied").0,
        "55000",
        "replicas have the same row count but different rows"
    );
    run(&mut client, "ACCEPT DATA LOSS FOR FRAGMENT tied USING node2");
    assert_eq!(rows(&mut client, "SELECT sum(n) FROM tied"), ["20"]);
    run(&mut client, "ACCEPT DATA LOSS ON SITE node3");
    let notice_mentions = |name: &str| format!("{:?}", client.notices()).contains(name);
    assert!(notice_mentions("single") && notice_mentions("pair"), "{:?}", client.notices());
    assert_eq!(rows(&mut client, "SELECT count(*) FROM single"), ["10"], "the restored rows");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM pair"), ["30"], "the rows of the replica with the most rows");
    insert(&mut client, "single", 11, 20);
    wait_until_rebuilt(&cluster)
}

#[test]
fn every_replica_kind_can_be_rebuilt() -> TestResult {
    let cluster = cluster_with_tables();
    let mut client = connect(cluster.node(2));
    for (table, _) in TABLES {
        run(&mut client, &format!("REBUILD FRAGMENT {table}_1 AT node3"));
    }
    assert_totals_on_all_nodes(&cluster, "600", "600")?;
    wait_until_rebuilt(&cluster)
}

#[test]
fn stale_node_does_not_vote_while_node_with_its_commits_is_down() -> TestResult {
    let mut cluster = cluster_with_tables();
    cluster.stop(3)?;
    let backup = cluster.copy_disk(3)?;
    cluster.restart(3)?;
    wait_until_rebuilt(&cluster)?;
    cluster.stop(2)?;
    cluster.eventually("a write succeeds without node 2", |c| c.query("UPDATE by_quorum SET n = 2").map(|_| true))?;
    cluster.kill(1);
    cluster.kill(3);
    cluster.replace_disk(3, Some(&backup))?;
    cluster.launch(2)?;
    cluster.launch(3)?;
    for id in [2, 3] {
        wait_until_rejecting(&cluster, id, "the data directory of node 3 is empty or older")?;
    }
    cluster.restart(1)?;
    wait_until_rebuilt(&cluster)?;
    for id in 1..=3 {
        assert_eq!(rows(&mut connect(cluster.node(id)), "SELECT sum(n) FROM by_quorum"), ["1200"]);
    }
    Ok(())
}

#[test]
fn stale_majority_stops_when_up_to_date_node_returns() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = connect(&cluster);
    create_table(&mut client, "t", "replicas = 3, replication = 'quorum'");
    insert(&mut client, "t", 1, 10);
    cluster.stop(3)?;
    cluster.stop(2)?;
    let backup = cluster.copy_disk(3)?;
    cluster.restart(3)?;
    cluster.eventually("a write succeeds without node 2", |c| c.query("UPDATE t SET n = 2").map(|_| true))?;
    cluster.stop(3)?;
    cluster.stop(1)?;
    cluster.replace_disk(3, Some(&backup))?;

    // No running node can detect that node 3 was restored to an older state.
    cluster.launch(2)?;
    cluster.restart(3)?;
    cluster.eventually("a write succeeds without node 1", |c| c.query("UPDATE t SET n = 3").map(|_| true))?;
    cluster.launch(1)?;
    for id in 1..=3 {
        wait_until_rejecting(&cluster, id, "node 3 has run with an outdated data directory")?;
    }
    assert!(!cluster.node(1).log_output().contains("runs transactions"), "{}", cluster.node(1).log_output());

    // The operator keeps the data of nodes 2 and 3, and discards that of node 1.
    (1..=3).try_for_each(|id| cluster.stop(id))?;
    cluster.replace_disk(1, None)?;
    (2..=3).try_for_each(|id| cluster.launch(id))?;
    cluster.wait_for_log_line(2, &["runs transactions"])?;
    cluster.restart(1)?;
    wait_until_rebuilt(&cluster)?;
    await_query_result(&mut connect(cluster.node(1)), "SELECT sum(n) FROM t", &["30"]);
    Ok(())
}

#[test]
fn founder_that_formed_second_cluster_stops_serving() -> TestResult {
    let mut cluster = Cluster::start(3);
    (1..=3).try_for_each(|id| cluster.stop(id))?;
    cluster.replace_disk(1, None)?;
    cluster.restart(1)?;
    cluster.wait_for_log_line(1, &["founded a cluster"])?;
    cluster.set_settings(2, vec![("ATOLL_JOIN", cluster.node(1).peers_address().to_string())]);
    cluster.launch(2)?;
    wait_until_rejecting(&cluster, 1, "another cluster has a node 1")?;
    cluster.launch(3)?;
    cluster.eventually("node 2 accepts connections", |_| cluster.node(2).connect().map(|_| true))?;
    Ok(())
}

#[test]
fn restores_whole_cluster_from_consistent_backups() -> TestResult {
    let mut cluster = cluster_with_tables();
    (1..=3).try_for_each(|id| cluster.stop(id))?;
    let backups = (1..=3).map(|id| cluster.copy_disk(id)).collect::<Result<Vec<_>, _>>()?;
    (1..=3).try_for_each(|id| cluster.launch(id))?;
    cluster.eventually("a write succeeds", |client| client.query("DELETE FROM by_quorum").map(|_| true))?;
    (1..=3).for_each(|id| cluster.kill(id));

    cluster.replace_disk(3, Some(&backups[1]))?;
    cluster.launch(3)?;
    assert!(!cluster.wait_for_exit(3)?);
    cluster.wait_for_log_line(3, &["the data directory belongs to node 2"])?;

    (1..=3).try_for_each(|id| cluster.replace_disk(id, Some(&backups[id - 1])))?;
    (1..=3).try_for_each(|id| cluster.launch(id))?;
    assert_totals_on_all_nodes(&cluster, "600", "600")?;
    wait_until_rebuilt(&cluster)
}
