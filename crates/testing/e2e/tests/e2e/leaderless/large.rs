//! Tests transactions on leaderless tables that do not fit in memory.

use super::{NO_ROWS, Standalone, THREE_REPLICAS, findings, lagging_replicas_sql, poll_until_eq, tombstones_sql};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const TOTALS: &str = "SELECT count(*), sum(n) FROM t";

/// The long key makes the log of a few thousand rows large.
fn create_table() -> String {
    format!(
        "CREATE TABLE t (id int, name text, n counter, PRIMARY KEY (id, name))
         WITH ({THREE_REPLICAS}, conflict = 'crdt')"
    )
}

fn insert(count: usize) -> String {
    format!("INSERT INTO t SELECT g, repeat(md5(g::text), 60), 1 FROM generate_series(1, {count}) g")
}

#[test]
fn transaction_exceeds_the_memory_of_its_role() {
    let mut server = Standalone::start();
    server.run(&create_table());
    server.run("CREATE ROLE loader LOGIN; GRANT ALL ON t TO loader");
    server.run("ALTER ROLE loader SET atoll.memory_limit = '40MB'");
    let atoll = &server.atoll;
    let mut client = Client::connect(atoll.address(), "loader", atoll.database()).expect("the role should log in");
    await_query_result(&mut client, "SHOW atoll.memory_limit", &["40MB"]);
    let copied: Vec<String> = (3001..=4000).map(|id| format!("{id}\t{}\t1\n", "x".repeat(1920))).collect();

    // The first write is small.
    run(&mut client, "BEGIN; INSERT INTO t VALUES (0, 'first', 1)");
    run(&mut client, &insert(3000));
    client.copy_in("COPY t FROM STDIN", copied.concat().as_bytes()).expect("the rows should be copied");
    run(&mut client, "SAVEPOINT s; DELETE FROM t WHERE id > 2000; ROLLBACK TO s; COMMIT");
    run(&mut client, "UPDATE t SET n = n + 1");
    server.await_convergence("t");
    assert_eq!(server.rows(TOTALS), ["4001,8002"]);

    run(&mut client, "DELETE FROM t WHERE id >= 10");
    server.await_convergence("t");
    assert_eq!(server.rows(TOTALS), ["10,20"]);
    poll_until_eq("tombstones", NO_ROWS, || server.rows(&tombstones_sql("t")));
}

#[test]
fn spilled_request_commits_once_with_another_participant() {
    let cluster = Cluster::start_unreplicated_with(3, &|_| vec![("ATOLL_LIMITS_MEMORY", "16 MiB".to_owned())]);
    let mut clients = [1, 2, 3].map(|id| connect(cluster.node(id)));
    let await_totals = |clients: &mut [Client], expected: &str| {
        clients.iter_mut().for_each(|client| await_query_result(client, TOTALS, &[expected]));
    };
    run(&mut clients[0], &create_table());
    run(&mut clients[0], "CREATE TABLE other (id int) TABLESPACE node3");
    run(&mut clients[1], &format!("BEGIN; INSERT INTO other VALUES (1); {}; COMMIT", insert(1500)));
    await_totals(&mut clients, "1500,1500");

    let increment = "SET atoll.request_id = 'once'; UPDATE t SET n = n + 1";
    run(&mut clients[0], increment);
    await_totals(&mut clients, "1500,3000");
    poll_until_eq("replicas", NO_ROWS, || rows(&mut clients[1], &lagging_replicas_sql("t")));
    assert_eq!(expect_sql_error(&mut clients[2], increment).0, "23505");
    assert_eq!(findings(rows(&mut clients[1], "VERIFY TABLE t")), NO_ROWS);
}
