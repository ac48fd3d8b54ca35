//! Tests LISTEN, NOTIFY and `pg_terminate_backend`, whose messages a client receives without asking.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// Returns what the listener receives up to a final notification from the sender.
fn received(listener: &mut Client, sender: &mut Client) -> Vec<String> {
    run(sender, "NOTIFY marker");
    let next = || listener.await_notification().expect("listener should stay connected");
    std::iter::repeat_with(next).take_while(|notification| notification != "marker:").collect()
}

fn check_notifications(mut listener: Client, mut sender: Client) {
    let listener = &mut listener;
    let sender = &mut sender;
    run(listener, "LISTEN marker; LISTEN jobs; LISTEN jobs");
    run(listener, "BEGIN; LISTEN other; UNLISTEN jobs; ROLLBACK");
    assert_eq!(rows(listener, "SELECT * FROM pg_listening_channels() ORDER BY 1"), ["jobs", "marker"]);

    run(sender, "BEGIN; NOTIFY jobs, 'rolled back'; ROLLBACK");
    run(sender, "BEGIN; NOTIFY jobs, 'a'; SAVEPOINT s; NOTIFY jobs, 'undone'; NOTIFY jobs, 'b'; ROLLBACK TO s");
    run(sender, "NOTIFY other; SELECT pg_notify('jobs', x) FROM unnest(ARRAY['b', 'a', NULL]) x; COMMIT");
    assert_eq!(expect_sql_error(sender, "NOTIFY jobs; SELECT pg_notify('jobs', repeat('x', 8000))").0, "22023");
    assert_eq!(received(listener, sender), ["jobs:a", "jobs:b", "jobs:"]);

    // A listener's own transaction delays the delivery.
    run(listener, "BEGIN");
    run(sender, "SELECT pg_notify('jobs', n::text) FROM generate_series(1, 600) n");
    run(listener, "NOTIFY jobs, '601'");
    assert!(listener.take_notifications().is_empty());
    run(listener, "COMMIT");
    assert_eq!(received(listener, sender), (1..=601).map(|n| format!("jobs:{n}")).collect::<Vec<_>>());

    run(listener, "DISCARD ALL");
    run(listener, "LISTEN marker");
    run(sender, "NOTIFY jobs");
    assert!(received(listener, sender).is_empty());
}

/// A statement that has waited for a row notifies only of that row's latest version.
fn check_concurrent_update(server: &dyn Server) {
    let listener = &mut connect(server);
    let holder = &mut connect(server);
    let sender = &mut connect(server);
    run(listener, "LISTEN marker; LISTEN jobs");
    run(holder, "CREATE TABLE jobs (id int PRIMARY KEY, n int); INSERT INTO jobs VALUES (1, 0), (2, 0)");
    run(holder, "BEGIN; UPDATE jobs SET n = id * 10");
    run(sender, "BEGIN; NOTIFY jobs, 'earlier'");
    std::thread::scope(|scope| {
        scope.spawn(|| run(sender, "UPDATE jobs SET n = n + id WHERE n < 15 RETURNING pg_notify('jobs', n::text)"));
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";
        await_query_result(listener, waiting, &["1"]);
        run(holder, "COMMIT");
    });
    run(sender, "COMMIT");
    assert_eq!(received(listener, sender), ["jobs:earlier", "jobs:11"]);
}

fn check_termination(server: &dyn Server) {
    let mut admin = connect(server);
    let mut idle = connect(server);
    let mut busy = connect(server);
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut idle, "BEGIN; INSERT INTO t VALUES (1)");
    let [idle_id, busy_id] = [&mut idle, &mut busy].map(|client| rows(client, "SELECT pg_backend_pid()").remove(0));
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(expect_sql_error(&mut busy, "SELECT pg_sleep(600)").0, "57P01"));
        await_query_result(
            &mut admin,
            &format!("SELECT state FROM pg_stat_activity WHERE pid = {busy_id}"),
            &["active"],
        );
        run(&mut admin, &format!("SELECT pg_terminate_backend({idle_id}), pg_terminate_backend({busy_id})"));
    });
    assert_eq!(idle.await_notification().expect_err("session should end").sqlstate(), Some("57P01"));
    run(&mut admin, "INSERT INTO t VALUES (1)");
}

#[test]
fn standalone_server_behaves_like_postgres() {
    for server in [&PostgreSql::start() as &dyn Server, &Atoll::start()] {
        check_notifications(connect(server), connect(server));
        check_concurrent_update(server);
        check_termination(server);
    }
}

#[test]
fn notifications_reach_other_nodes_or_the_listener_is_disconnected() -> std::io::Result<()> {
    let mut cluster = Cluster::start(3);
    let coordinator = cluster.coordinator()?;
    let first = coordinator % 3 + 1;
    let second = (coordinator + 1) % 3 + 1;
    check_notifications(connect(cluster.node(first)), connect(cluster.node(second)));

    let mut listener = connect(cluster.node(first));
    run(&mut listener, "LISTEN jobs");
    cluster.kill(coordinator);
    cluster.kill(second);
    assert_eq!(listener.await_notification().expect_err("session should end").sqlstate(), Some("57P01"));
    Ok(())
}
