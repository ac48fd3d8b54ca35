//! The order of transaction IDs across nodes, as pgsync, PeerDB and Electric rely on it.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

fn value(client: &mut Client, sql: &str) -> String {
    rows(client, sql).remove(0)
}

/// Follows a table as pgsync does, while each server in turn writes and reads.
fn check_order(servers: [&dyn Server; 3]) {
    let mut clients = servers.map(connect);
    run(&mut clients[0], "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (0, 0)");
    // Every node has reserved IDs before anything needs an order.
    run(&mut clients[0], "SELECT txid_current()");
    run(&mut clients[1], "SELECT txid_current()");
    let mut checkpoint = value(&mut clients[2], "SELECT txid_current()");
    let earlier = format!("SELECT id FROM t WHERE xmin::text::bigint < {checkpoint}");
    assert_eq!(rows(&mut clients[2], &earlier), ["0"]);
    for id in 1..=9 {
        let writer = &mut clients[id % 3];
        // The writer's node runs ahead of the others.
        for _ in 0..id {
            run(writer, "UPDATE t SET v = v + 1 WHERE id = 0");
        }
        run(writer, &format!("INSERT INTO t VALUES ({id})"));
        let reader = &mut clients[id / 3 % 3];
        let next = value(reader, "SELECT txid_current()");
        let changed = format!("SELECT id FROM t WHERE xmin::text::bigint BETWEEN {checkpoint} AND {next} ORDER BY id");
        assert_eq!(rows(reader, &changed), ["0".to_owned(), id.to_string()]);
        checkpoint = next;
    }
    for _ in 0..5 {
        run(&mut clients[0], "UPDATE t SET v = 0 WHERE id = 0");
    }
    let older = "UPDATE t SET v = 1 WHERE id = 0 AND xmin::text::bigint < txid_current() RETURNING age(xmin)";
    assert_eq!(rows(&mut clients[1], older), ["0"]);

    let checkpoint = value(&mut clients[1], "SELECT txid_current()");
    run(&mut clients[2], "ALTER TABLE t ALTER v TYPE text");
    let rewritten = format!("SELECT count(*) FROM t WHERE xmin::text::bigint > {checkpoint}");
    assert_eq!(rows(&mut clients[0], &rewritten), ["10"]);

    // The parent has not stored xmin so far.
    run(&mut clients[0], "CREATE TABLE parent (id int) PARTITION BY RANGE (id); CREATE TABLE part (id int)");
    run(&mut clients[0], "SELECT xmin FROM part");
    for action in ["ATTACH PARTITION part FOR VALUES FROM (0) TO (9)", "DETACH PARTITION part"] {
        let checkpoint = value(&mut clients[1], "SELECT txid_current()");
        run(&mut clients[2], "DELETE FROM part; INSERT INTO part VALUES (1)");
        run(&mut clients[2], &format!("ALTER TABLE parent {action}"));
        run(&mut clients[2], "INSERT INTO part VALUES (2)");
        let changed = format!("SELECT count(*) FROM part WHERE xmin::text::bigint > {checkpoint}");
        assert_eq!(rows(&mut clients[0], &changed), ["2"], "{action}");
    }
}

/// Compares a snapshot with the rows that it sees and the IDs in a slot, as Electric does.
fn check_snapshot(servers: [&dyn Server; 3]) {
    let [mut reader, mut first, mut second] = servers.map(connect);
    let mut open = connect(servers[1]);
    run(&mut reader, "CREATE TABLE s (id int PRIMARY KEY)");
    run(&mut reader, "SELECT pg_create_logical_replication_slot('slot', 'test_decoding')");
    run(&mut first, "INSERT INTO s VALUES (1)");
    run(&mut open, "BEGIN; INSERT INTO s VALUES (2)");
    let running = value(&mut open, "SELECT pg_current_xact_id()");
    run(&mut second, "BEGIN; INSERT INTO s VALUES (3); PREPARE TRANSACTION 'held'");
    run(&mut second, "INSERT INTO s VALUES (4)");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
    assert_eq!(rows(&mut reader, "SELECT id FROM s ORDER BY id"), ["1", "4"]);
    // This commit falls between the snapshot and its description.
    run(&mut first, "INSERT INTO s VALUES (5)");
    let snapshot = value(&mut reader, "SELECT pg_current_snapshot()");
    run(&mut open, "COMMIT");
    run(&mut second, "INSERT INTO s VALUES (6)");
    assert_eq!(value(&mut reader, "SELECT txid_current_snapshot()"), snapshot);
    run(&mut reader, "COMMIT");
    run(&mut first, "COMMIT PREPARED 'held'");
    let streamed = format!(
        "SELECT right(data, 1), pg_visible_in_snapshot(xid::text::xid8, '{snapshot}')
         FROM pg_logical_slot_get_changes('slot', NULL, NULL) WHERE data LIKE 'table public.s:%' ORDER BY 1"
    );
    assert_eq!(rows(&mut reader, &streamed), ["1,t", "2,f", "3,f", "4,t", "5,f", "6,f"]);
    let is_visible = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) > '{running}'");
    assert_eq!(value(&mut reader, &is_visible), "t");

    // The time of this commit is not recorded.
    run(&mut second, "BEGIN; INSERT INTO s VALUES (7); PREPARE TRANSACTION 'held'");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM s");
    run(&mut first, "COMMIT PREPARED 'held'");
    assert_eq!(expect_sql_error(&mut reader, "SELECT pg_current_snapshot()").0, "40001");
}

#[test]
fn ids_have_an_order_on_a_standalone_server() {
    let server = Atoll::start();
    check_order([&server, &server, &server]);
    check_snapshot([&server, &server, &server]);
}

#[test]
fn ids_have_an_order_on_default_tables_of_three_nodes() {
    let cluster = Cluster::start(3);
    check_order([cluster.node(1), cluster.node(2), cluster.node(3)]);
    check_snapshot([cluster.node(1), cluster.node(2), cluster.node(3)]);
}

#[test]
fn ids_have_an_order_on_spread_tables_after_the_loss_of_a_node() -> std::io::Result<()> {
    let mut cluster = Cluster::start_spread(3);
    check_order([cluster.node(1), cluster.node(2), cluster.node(3)]);
    check_snapshot([cluster.node(1), cluster.node(2), cluster.node(3)]);
    let mut writer = connect(cluster.node(3));
    for id in 100..120 {
        run(&mut writer, &format!("INSERT INTO t VALUES ({id})"));
    }
    cluster.kill(3);
    cluster.eventually("the groups have leaders", |client| client.query("SELECT count(*) FROM t").map(|_| true))?;
    let newer = "SELECT count(*) FROM t WHERE xmin::text::bigint >= txid_current()";
    assert_eq!(rows(&mut connect(cluster.node(1)), newer), ["0"]);
    Ok(())
}
