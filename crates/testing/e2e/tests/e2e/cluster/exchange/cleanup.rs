//! Tests that a distributed query leaves no task, view or memory on any node, however it ends.

use crate::cluster::TestResult;
use atoll_e2e::bank::{is_interrupted, is_transient};
use atoll_e2e::distributed::{DistributingCluster, MODES};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};
use std::thread::JoinHandle;
use std::time::Duration;

/// A join of 10^12 rows, which no test can outlast. Its inputs are small.
const ENDLESS: &str = "SELECT a.id + b.id + c.id + d.id + e.id + f.id + g.id AS n
    FROM t a JOIN t b USING (k) LEFT JOIN t c USING (k) LEFT JOIN t d USING (k) LEFT JOIN t e USING (k)
    LEFT JOIN t f USING (k) LEFT JOIN t g USING (k)";

const SHORT: &str = "SELECT count(*) FROM t a JOIN t b ON a.k = b.id";
const SHORT_RESULT: &str = "1500";

fn create_table(nodes: &DistributingCluster) {
    let client = &mut connect(&nodes.cluster);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, k int) WITH (fragments = 3)");
    run(client, "INSERT INTO t SELECT g, g % 50 + 1 FROM generate_series(1, 1500) g");
}

fn endless_aggregate() -> String {
    format!("SELECT max(n) FROM ({ENDLESS}) e")
}

/// Starts the endless query in a transaction that cannot restart it, and waits until it runs on all nodes. The thread
/// returns the client and the query's SQLSTATE.
fn start_endless(nodes: &DistributingCluster, mut client: Client) -> JoinHandle<(Client, String)> {
    run(&mut client, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {SHORT}"));
    nodes.wait_until_idle("a complete query");
    let query = std::thread::spawn(move || {
        let (sqlstate, message) = expect_sql_error(&mut client, &endless_aggregate());
        println!("the query failed with {sqlstate}: {message}");
        (client, sqlstate)
    });
    nodes.wait_until_busy();
    query
}

/// Sends the endless query without waiting for its result.
fn send_endless(client: &mut Client) -> TestResult {
    client.set_timeout(Duration::from_millis(1))?;
    let outcome = client.query(&endless_aggregate());
    assert!(matches!(outcome, Err(Error::Io(_))), "{outcome:?}");
    Ok(())
}

#[test]
fn query_that_ends_early_releases_everything() -> TestResult {
    let mut nodes = DistributingCluster::start_spread();
    create_table(&nodes);
    for mode in MODES {
        nodes.mode = mode;
        nodes.cluster.wait_for_default_groups()?;
        let client = connect(&nodes);
        let cancel = client.cancel_handle().ok_or("the server sent no key")?;
        let query = start_endless(&nodes, client);
        cancel()?;
        let (mut client, sqlstate) = query.join().expect("the query should fail");
        assert_eq!(sqlstate, "57014");
        nodes.wait_until_idle("a cancel request");
        run(&mut client, "ROLLBACK");

        // The timeouts expire in different phases of the query's start.
        for milliseconds in [20, 60, 150, 400] {
            let sql = format!("SET LOCAL statement_timeout = {milliseconds}; {}", endless_aggregate());
            assert_eq!(expect_sql_error(&mut client, &sql).0, "57014");
        }
        nodes.wait_until_idle("a timeout");

        assert_eq!(expect_sql_error(&mut client, &format!("{SHORT} WHERE 1 / (a.id + b.id - 3) = 0")).0, "22012");
        nodes.wait_until_idle("an error in one task");

        // The resources end with the statement, even if its transaction continues.
        run(&mut client, "BEGIN");
        assert_eq!(rows(&mut client, &format!("{ENDLESS} LIMIT 5")).len(), 5);
        nodes.wait_until_idle("a limit");
        assert_eq!(rows(&mut client, &format!("DECLARE c CURSOR FOR {ENDLESS}; FETCH 5 FROM c")).len(), 5);
        run(&mut client, "CLOSE c");
        nodes.wait_until_idle("a closed cursor");
        assert_eq!(rows(&mut client, SHORT), [SHORT_RESULT]);
        run(&mut client, "COMMIT");
        nodes.wait_until_idle("a complete query");

        send_endless(&mut client)?;
        nodes.wait_until_busy();
        drop(client);
        nodes.wait_until_idle("a disconnect");
    }
    Ok(())
}

#[test]
fn killed_node_fails_the_query_and_the_others_take_over() -> TestResult {
    let mut nodes = DistributingCluster::start_spread();
    create_table(&nodes);
    let query = start_endless(&nodes, nodes.connect_to(1)?);
    nodes.cluster.kill(3);
    let (_client, sqlstate) = query.join().expect("the query should fail");
    assert!(is_interrupted(&sqlstate) || is_transient(&sqlstate), "{sqlstate}");
    nodes.wait_until_idle("the loss of a node");

    // One node now leads two groups.
    nodes.cluster.eventually("a query is distributed over two nodes", |_| {
        let tasks = nodes.started_tasks();
        assert_eq!(nodes.connect_to(2)?.query(SHORT)?.scalar(), Some(SHORT_RESULT));
        Ok(nodes.started_tasks() > tasks)
    })?;
    Ok(())
}

#[test]
fn paused_node_ends_the_queries_that_it_takes_part_in() -> TestResult {
    let nodes = DistributingCluster::start_unreplicated(vec![]);
    create_table(&nodes);
    let query = start_endless(&nodes, nodes.connect_to(1)?);
    nodes.cluster.signal(3, "-STOP")?;
    let (_client, sqlstate) = query.join().expect("the query should fail");
    assert!(is_interrupted(&sqlstate) || is_transient(&sqlstate), "{sqlstate}");
    nodes.cluster.signal(3, "-CONT")?;
    nodes.wait_until_idle("a pause");
    Ok(())
}

#[test]
fn tasks_end_with_the_node_of_their_session() -> TestResult {
    let mut nodes = DistributingCluster::start_spread();
    create_table(&nodes);
    let mut client = nodes.connect_to(3)?;
    send_endless(&mut client)?;
    nodes.wait_until_busy();
    nodes.cluster.kill(3);
    nodes.wait_until_idle("the loss of the session's node");
    Ok(())
}
