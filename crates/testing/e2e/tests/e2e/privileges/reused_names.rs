//! What belongs to a role stays with it when it is renamed, and never passes to a new role of its name.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const OWNERS: &str = "SELECT gid, owner FROM pg_prepared_xacts ORDER BY 1";

fn log_in(server: &dyn Server, user: &str) -> Client {
    Client::connect(server.address(), user, server.database()).expect("the role should be able to log in")
}

/// Prepares a transaction as `ann` and one as `bob`, and then gives their names to new roles.
fn prepare_and_reuse_names(server: &dyn Server) {
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; CREATE TABLE t (n int); GRANT ALL ON t TO PUBLIC");
    for user in ["ann", "bob"] {
        run(&mut log_in(server, user), &format!("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'of {user}'"));
    }
    run(&mut admin, "ALTER ROLE ann RENAME TO anne; DROP ROLE bob; CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN");
}

fn check_prepared_transactions(server: &dyn Server) {
    assert_eq!(rows(&mut connect(server), OWNERS), ["of ann,anne", "of bob,-"]);
    for user in ["ann", "bob"] {
        for command in ["COMMIT", "ROLLBACK"] {
            let finish = format!("{command} PREPARED 'of {user}'");
            assert_eq!(expect_sql_error(&mut log_in(server, user), &finish).0, "42501");
        }
    }
    run(&mut log_in(server, "anne"), "COMMIT PREPARED 'of ann'");
    run(&mut connect(server), "ROLLBACK PREPARED 'of bob'");
    assert_eq!(rows(&mut connect(server), "TABLE t"), ["1"]);
}

fn check_sessions(first: &dyn Server, second: &dyn Server) {
    let mut admin = connect(second);
    run(&mut admin, "CREATE ROLE cat LOGIN; CREATE ROLE dan LOGIN; CREATE ROLE team ROLE cat");
    run(&mut admin, "CREATE TABLE secret AS SELECT 1 AS n; CREATE TABLE go ()");
    run(&mut admin, "GRANT SELECT ON go TO PUBLIC");
    let [mut renamed, mut member, mut dropped, mut waiting] =
        ["cat", "cat", "dan", "dan"].map(|user| log_in(first, user));
    let pids =
        [&mut renamed, &mut dropped].map(|client| rows(client, "SELECT pg_backend_pid(), count(*) FROM go").concat());
    let pids = pids.map(|row| row.trim_end_matches(",0").to_owned());
    run(&mut member, "SET ROLE team");
    run(&mut renamed, "BEGIN; SAVEPOINT s");
    std::thread::scope(|scope| {
        let block = "DO $$ BEGIN WHILE NOT EXISTS (TABLE go) LOOP PERFORM pg_sleep(0.02); END LOOP; PERFORM FROM secret; END $$";
        let running = scope.spawn(|| expect_sql_error(&mut waiting, block).0);
        await_query_result(&mut admin, "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'DO%'", &["1"]);
        run(
            &mut admin,
            "ALTER ROLE cat RENAME TO kate; ALTER ROLE team RENAME TO crew; DROP ROLE dan;
             CREATE ROLE cat LOGIN; CREATE ROLE dan LOGIN; CREATE ROLE team; GRANT SELECT ON secret TO cat, dan, team",
        );
        run(&mut admin, "INSERT INTO go DEFAULT VALUES");
        assert_eq!(running.join().expect("the block should fail"), "42704");
    });

    for (user, pid) in ["cat", "dan"].into_iter().zip(pids) {
        let successor = &mut log_in(second, user);
        assert_eq!(expect_sql_error(successor, &format!("SELECT pg_cancel_backend({pid})")).0, "42501");
        let activity = format!("SELECT query FROM pg_stat_activity WHERE pid = {pid}");
        assert_eq!(rows(successor, &activity), ["<insufficient privilege>"]);
        for view in ["atoll.statements", "atoll.statement_history"] {
            let visible = format!("SELECT count(*) FROM {view} WHERE query LIKE '%FROM go'");
            assert_eq!(rows(&mut log_in(first, user), &visible), ["0"]);
        }
    }
    assert_eq!(rows(&mut renamed, "SELECT current_user; ROLLBACK TO s; SELECT current_user"), ["kate"]);
    assert_eq!(rows(&mut member, "SELECT session_user, current_user"), ["kate,crew"]);
    assert_eq!(rows(&mut renamed, "SELECT count(*) FROM atoll.statements WHERE query LIKE '%FROM go'"), ["1"]);
    for session in [&mut renamed, &mut member, &mut dropped] {
        assert_eq!(expect_sql_error(session, "TABLE secret").0, "42501");
    }
}

fn check_idempotency_keys(server: &Atoll) -> std::io::Result<()> {
    // The argument is the Base64 encoding of `name:`.
    let is_replayed = |user: &str| {
        let basic = format!("Authorization: Basic {user}");
        let head = ["POST /query", &basic, "Content-Type: application/json", "Idempotency-Key: k"];
        let response = request(server.http_address(), &head, br#"{"query": "INSERT INTO t VALUES (2)"}"#)?;
        assert_eq!(response.status, 200, "{}", response.text());
        Ok::<_, std::io::Error>(response.header("Idempotency-Replayed").is_some())
    };
    assert!(!is_replayed("Ym9iOg==")?);
    run(&mut connect(server), "ALTER ROLE bob RENAME TO rob; CREATE ROLE bob LOGIN");
    assert!(is_replayed("cm9iOg==")?);
    assert!(!is_replayed("Ym9iOg==")?);
    Ok(())
}

#[test]
fn new_role_inherits_nothing_from_its_name() -> std::io::Result<()> {
    let mut server = Atoll::start();
    prepare_and_reuse_names(&server);
    server.kill();
    server.restart()?;
    check_prepared_transactions(&server);
    check_sessions(&server, &server);
    check_idempotency_keys(&server)
}

#[test]
fn new_role_inherits_nothing_on_other_nodes() {
    let cluster = Cluster::start(3);
    prepare_and_reuse_names(cluster.node(2));
    check_prepared_transactions(cluster.node(3));
    check_sessions(cluster.node(2), cluster.node(3));
}
