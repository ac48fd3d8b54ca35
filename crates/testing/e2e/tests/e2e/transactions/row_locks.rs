//! Tests of the row lock modes, and of the release of row locks by `ROLLBACK TO SAVEPOINT`.
//!
//! The common scenarios also run on PostgreSQL, which validates their expectations.

use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// From weakest to strongest.
const MODES: [&str; 4] = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"];
const ATOLL_WAITS: &str = "SELECT count(*) > 0 FROM atoll.waits";
const INSERT_CHILD: &str = "INSERT INTO child VALUES (1, 1)";

fn lock(id: u32, mode: &str) -> String {
    format!("SELECT id FROM parent WHERE id = {id} FOR {mode}")
}

fn create_tables(server: &dyn Server, placement: &str) {
    let mut client = connect(server);
    run(&mut client, &format!("CREATE TABLE parent (id int PRIMARY KEY, code int UNIQUE, n int) {placement}"));
    run(&mut client, "CREATE TABLE child (id int PRIMARY KEY, parent_id int REFERENCES parent (id))");
    run(&mut client, "INSERT INTO parent VALUES (1, 1, 0), (2, 2, 0)");
}

/// Checks whether a statement waits for a lock, and rolls it back.
fn assert_blocked(client: &mut Client, sql: &str, is_blocked: bool) {
    run(client, if is_blocked { "SET lock_timeout = '50ms'" } else { "SET lock_timeout = '20s'" });
    run(client, "BEGIN");
    if is_blocked {
        assert_eq!(expect_sql_error(client, sql).0, "55P03", "{sql}");
    } else {
        run(client, sql);
    }
    run(client, "ROLLBACK");
}

/// Runs `sql` in a new session, and calls `release` once the query `waits` reports that it is blocked.
fn run_until_released(server: &dyn Server, sql: &str, waits: &str, release: impl FnOnce()) {
    let mut client = connect(server);
    let mut observer = connect(server);
    run(&mut client, "SET lock_timeout = '20s'");
    std::thread::scope(|scope| {
        scope.spawn(move || run(&mut client, sql));
        await_query_result(&mut observer, waits, &["t"]);
        release();
    });
}

#[test]
fn lock_timeout_applies_if_set_before_the_first_query() {
    let server = Atoll::start();
    create_tables(&server, "");
    let mut holder = connect(&server);
    let mut other = connect(&server);
    let sql = lock(1, "UPDATE");
    run(&mut holder, &format!("BEGIN; {sql}"));
    run(&mut other, "SET lock_timeout = 0; SET statement_timeout = '20s'");
    for (before, sqlstate) in [
        ("BEGIN; SET LOCAL lock_timeout = 1", "55P03"),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SET LOCAL lock_timeout = 1", "55P03"),
        ("BEGIN; SET LOCAL lock_timeout = 1; COMMIT AND CHAIN; SET LOCAL statement_timeout = 200", "57014"),
    ] {
        assert_eq!(expect_sql_error(&mut other, &format!("{before}; {sql}")).0, sqlstate, "{before}");
        run(&mut other, "ROLLBACK");
    }
    run(&mut other, "BEGIN; SET LOCAL synchronous_commit = off; SELECT 1");
    assert!(other.notices().is_empty());
    run(&mut other, "SET LOCAL synchronous_commit = on");
    assert!(other.notices().concat().starts_with("synchronous_commit affects"), "{:?}", other.notices());
}

fn lock_timeout_changes_within_a_transaction(server: &dyn Server) {
    let mut holder = connect(server);
    let mut other = connect(server);
    let sql = lock(1, "UPDATE");
    run(&mut holder, &format!("BEGIN; {sql}"));
    run(&mut other, "SET lock_timeout = 0; SET statement_timeout = '20s'");
    for (before, sqlstate) in [
        ("SET LOCAL lock_timeout = 1", "55P03"),
        ("SELECT set_config('lock_timeout', '1', true)", "55P03"),
        ("DO 'BEGIN SET LOCAL lock_timeout = 1; PERFORM FROM parent WHERE id = 1 FOR UPDATE; END'", "55P03"),
        (
            "SAVEPOINT s; SET LOCAL lock_timeout = 1; SELECT 1; ROLLBACK TO s; SET LOCAL statement_timeout = 200",
            "57014",
        ),
    ] {
        run(&mut other, &format!("BEGIN; {sql} SKIP LOCKED"));
        assert_eq!(expect_sql_error(&mut other, &format!("{before}; {sql}")).0, sqlstate, "{before}");
        run(&mut other, "ROLLBACK");
    }
    run(&mut holder, "ROLLBACK");
}

fn statements_take_their_modes(server: &dyn Server) {
    let mut holder = connect(server);
    let mut other = connect(server);
    let writes = [
        (0, INSERT_CHILD),
        (2, "UPDATE parent SET n = n + 1 WHERE id = 1"),
        (2, "UPDATE parent SET n = 5, code = 1 WHERE id < 2"),
        (3, "UPDATE parent SET code = 9 WHERE id = 1"),
        (3, "UPDATE parent SET id = 9 WHERE id = 1"),
        (3, "DELETE FROM parent WHERE id = 1"),
    ];
    let mut statements: Vec<(usize, String)> = MODES.into_iter().map(|mode| lock(1, mode)).enumerate().collect();
    statements.extend(writes.map(|(strength, sql)| (strength, sql.to_owned())));
    for (held, first) in &statements {
        println!("holding: {first}");
        run(&mut holder, "BEGIN");
        run(&mut holder, first);
        for (requested, second) in &statements {
            // Two inserts of the same child row conflict on that row.
            let is_duplicate = first == INSERT_CHILD && second == INSERT_CHILD;
            assert_blocked(&mut other, second, held + requested >= 3 || is_duplicate);
        }
        run(&mut holder, "ROLLBACK");
    }
}

fn rollback_to_savepoint_releases_locks(server: &dyn Server, waits: &str) {
    let mut holder = connect(server);
    let mut other = connect(server);
    for sql in ["BEGIN", "SAVEPOINT a", &lock(1, "SHARE"), "SAVEPOINT b", "UPDATE parent SET n = 7"] {
        run(&mut holder, sql);
    }
    run_until_released(server, &lock(2, "UPDATE"), waits, || run(&mut holder, "ROLLBACK TO b"));
    assert_blocked(&mut other, &lock(1, "SHARE"), false);
    assert_blocked(&mut other, &lock(1, "NO KEY UPDATE"), true);
    run(&mut holder, "ROLLBACK TO a");
    assert_eq!(rows(&mut other, &lock(1, "UPDATE SKIP LOCKED")), ["1"]);
    // An error releases the locks since the last savepoint at once.
    run(&mut holder, &lock(1, "UPDATE"));
    run_until_released(server, &lock(1, "UPDATE"), waits, || drop(expect_sql_error(&mut holder, "SELECT 1 / 0")));
    run(&mut holder, "ROLLBACK TO a");
    // The parent's site takes part in the commit, although it no longer holds a lock.
    run(&mut holder, "INSERT INTO child VALUES (2, NULL)");
    run(&mut holder, "COMMIT");
    assert_eq!(rows(&mut other, "SELECT id FROM child"), ["2"]);
}

/// A statement that finds a row by a unique value waits for its holder, who can still remove that value.
fn lookups_by_value_do_not_deadlock(server: &dyn Server, placement: &str, waits: &str) {
    let mut holder = connect(server);
    let mut other = connect(server);
    run(&mut holder, &format!("CREATE TABLE coded (id int PRIMARY KEY, code int UNIQUE, n int) {placement}"));
    run(&mut holder, "CREATE TABLE uses (code int REFERENCES coded (code))");
    let upsert = "ON CONFLICT (code) DO UPDATE SET n = coded.n + 1";
    let contents = "SELECT id, n FROM coded WHERE code = 1";
    // The IDs are in different fragments, so the row and its entry are not always in the same group.
    for id in 1..=3 {
        for (removal, expected) in [
            (format!("DELETE FROM coded WHERE id = {id}"), "10,0"),
            (format!("UPDATE coded SET code = 2 WHERE id = {id}"), "10,0"),
            (format!("UPDATE coded SET id = 20, n = 5 WHERE id = {id}"), "20,6"),
        ] {
            let values = if id == 2 { "(11, 11, 0), (10, 1, 0)" } else { "(10, 1, 0)" };
            run(&mut holder, &format!("DELETE FROM coded; INSERT INTO coded VALUES ({id}, 1, 0)"));
            run(&mut holder, &format!("BEGIN; SELECT FROM coded WHERE id = {id} FOR UPDATE"));
            let sql = format!("INSERT INTO coded VALUES {values} {upsert}");
            run_until_released(server, &sql, waits, || run(&mut holder, &format!("{removal}; COMMIT")));
            assert_eq!(rows(&mut holder, contents), [expected], "{removal}");
        }
    }

    // Skipping a row does not lock it, and a foreign key check does.
    run(&mut holder, "BEGIN; INSERT INTO coded VALUES (30, 1, 0) ON CONFLICT (code) DO NOTHING");
    run(&mut holder, "INSERT INTO coded VALUES (20, 2, 0) ON CONFLICT (id) DO NOTHING");
    assert_blocked(&mut other, "DELETE FROM coded WHERE id = 20", false);
    run(&mut holder, "INSERT INTO uses VALUES (1)");
    assert_blocked(&mut other, "SELECT FROM coded WHERE id = 20 FOR UPDATE", true);
    assert_blocked(&mut other, "UPDATE coded SET n = 7 WHERE id = 20", false);
    run_until_released(server, "DELETE FROM coded WHERE id = 20", waits, || {
        run(&mut holder, "UPDATE coded SET n = 8 WHERE id = 20; DELETE FROM uses; COMMIT");
    });
    assert_eq!(rows(&mut holder, contents), [""; 0]);
}

/// The deletion of a parent finds a child whose key changes concurrently.
fn cascade_finds_a_moving_child(server: &dyn Server, placement: &str, waits: &str) {
    let mut mover = connect(server);
    let columns = "id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE ON UPDATE CASCADE";
    run(&mut mover, &format!("CREATE TABLE tree ({columns}) {placement}"));
    for id in 3..6 {
        run(&mut mover, "INSERT INTO tree VALUES (1, NULL), (2, 1)");
        run(&mut mover, &format!("BEGIN; UPDATE tree SET id = {id} WHERE id = 2"));
        run_until_released(server, "DELETE FROM tree WHERE id = 1", waits, || run(&mut mover, "COMMIT"));
        assert_eq!(rows(&mut mover, "TABLE tree"), [""; 0]);
    }
    run(&mut mover, "INSERT INTO tree VALUES (1, NULL), (2, 1)");
    run(&mut mover, "UPDATE tree SET id = id + 10");
    assert_eq!(rows(&mut mover, "SELECT id, up FROM tree WHERE up IS NOT NULL"), ["12,11"]);
}

/// A query locks a key only if its snapshot has the row, and then returns the row's latest version.
fn lookup_locks_only_visible_rows(server: &dyn Server, placement: &str, waits: &str) {
    let mut holder = connect(server);
    let mut other = connect(server);
    let mut observer = connect(server);
    run(&mut holder, &format!("CREATE TABLE keyed (id int PRIMARY KEY, n int) {placement}"));
    // With several fragments, some of the rows are on another node.
    for id in 1..=3 {
        let lookup = format!("SELECT n FROM keyed WHERE id = {id} FOR UPDATE");
        let insert = format!("INSERT INTO keyed VALUES ({id}, 0)");
        run(&mut holder, "BEGIN");
        assert_eq!(rows(&mut holder, &lookup), [""; 0]);
        assert_blocked(&mut other, &insert, false);
        run(&mut holder, &insert);
        assert_eq!(rows(&mut other, &format!("{lookup} NOWAIT")), [""; 0]);
        assert_eq!(rows(&mut holder, &lookup), ["0"]);
        run(&mut holder, "COMMIT");
        for (change, expected) in [("UPDATE keyed SET n = 7", vec!["7"]), ("DELETE FROM keyed", vec![])] {
            run(&mut holder, &format!("BEGIN; {change} WHERE id = {id}"));
            assert_eq!(rows(&mut other, &format!("{lookup} SKIP LOCKED")), [""; 0]);
            std::thread::scope(|scope| {
                scope.spawn(|| assert_eq!(rows(&mut other, &lookup), expected, "{change}"));
                await_query_result(&mut observer, waits, &["t"]);
                run(&mut holder, "COMMIT");
            });
        }
    }
}

fn run_scenarios(server: &dyn Server, placement: &str, waits: &str) {
    create_tables(server, placement);
    rollback_to_savepoint_releases_locks(server, waits);
    statements_take_their_modes(server);
    lock_timeout_changes_within_a_transaction(server);
    cascade_finds_a_moving_child(server, placement, waits);
    lookup_locks_only_visible_rows(server, placement, waits);
}

fn moving_parent_excludes_child_inserts(server: &dyn Server, site: &str) {
    let mut holder = connect(server);
    let mut other = connect(server);
    for sql in [
        "CREATE TABLE users (id int PRIMARY KEY, region text, n int) PARTITION BY LIST (region)",
        &format!("CREATE TABLE east PARTITION OF users FOR VALUES IN ('east') TABLESPACE {site}"),
        "CREATE TABLE west PARTITION OF users FOR VALUES IN ('west') TABLESPACE main",
        "CREATE TABLE posts (id int PRIMARY KEY, uid int) WITH (colocate_with = 'users', colocate_on = 'uid')",
        "INSERT INTO users VALUES (1, 'east', 0)",
        "BEGIN",
        "INSERT INTO posts VALUES (1, 1)",
    ] {
        run(&mut holder, sql);
    }
    run(&mut other, "UPDATE users SET n = 1 WHERE id = 1");
    let move_west = "UPDATE users SET region = 'west' WHERE id = 1";
    run_until_released(server, move_west, ATOLL_WAITS, || run(&mut holder, "COMMIT"));
    let joined = "SELECT p.id FROM posts p JOIN users u ON u.id = p.uid WHERE u.region = 'west'";
    assert_eq!(rows(&mut other, joined), ["1"]);
    run(&mut holder, "BEGIN");
    run(&mut holder, "UPDATE users SET region = 'east' WHERE id = 1");
    assert_blocked(&mut other, "INSERT INTO posts VALUES (2, 1)", true);
}

/// With a trigger, a change locks its rows before it applies any action.
#[test]
fn merge_locks_only_the_rows_that_it_changes() {
    let server = Atoll::start();
    create_tables(&server, "");
    let mut merger = connect(&server);
    let mut other = connect(&server);
    run(
        &mut merger,
        "CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER pass BEFORE UPDATE ON parent FOR EACH ROW EXECUTE FUNCTION pass()",
    );
    run(&mut merger, "BEGIN");
    run(
        &mut merger,
        "MERGE INTO parent USING (VALUES (1), (2)) s (k) ON id = k WHEN MATCHED AND k = 1 THEN UPDATE SET n = 1",
    );
    assert_blocked(&mut other, &lock(1, "UPDATE"), true);
    assert_blocked(&mut other, &lock(2, "UPDATE"), false);
}

#[test]
fn on_postgresql() {
    let postgres = PostgreSql::start();
    let waits = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";
    run_scenarios(&postgres, "", waits);
    lookups_by_value_do_not_deadlock(&postgres, "", waits);
}

#[test]
fn on_embedded_sites() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE SITE s1 ENGINE embedded");
    run_scenarios(&atoll, "WITH (fragments = 4, sites = 'main, s1')", ATOLL_WAITS);
    moving_parent_excludes_child_inserts(&atoll, "s1");
    lookups_by_value_do_not_deadlock(&atoll, "WITH (fragments = 4, sites = 'main, s1')", ATOLL_WAITS);
}

#[test]
fn on_three_nodes_with_sharded_tables() {
    let cluster = Cluster::start(3);
    lookups_by_value_do_not_deadlock(cluster.node(2), SHARDED, ATOLL_WAITS);
    cascade_finds_a_moving_child(cluster.node(2), SHARDED, ATOLL_WAITS);
    lookup_locks_only_visible_rows(cluster.node(2), SHARDED, ATOLL_WAITS);
}

#[test]
fn on_another_node() {
    let cluster = Cluster::start(2);
    run_scenarios(cluster.node(1), "WITH (sites = 'node2')", ATOLL_WAITS);
    moving_parent_excludes_child_inserts(cluster.node(1), "node2");
    lookups_by_value_do_not_deadlock(cluster.node(1), "WITH (sites = 'node2')", ATOLL_WAITS);
}

#[test]
fn on_a_postgresql_site() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    run(&mut connect(&atoll), &format!("CREATE SITE s1 ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run_scenarios(&atoll, "WITH (sites = 's1')", ATOLL_WAITS);
    moving_parent_excludes_child_inserts(&atoll, "s1");
}

#[test]
fn replica_group_takes_the_stronger_modes() {
    let atoll = Atoll::start();
    let mut holder = connect(&atoll);
    for member in ["m1", "m2", "m3"] {
        run(&mut holder, &format!("CREATE SITE {member} ENGINE embedded"));
    }
    run(&mut holder, "CREATE SITE s1 ENGINE quorum OPTIONS (members 'm1, m2, m3')");
    create_tables(&atoll, "WITH (sites = 's1')");
    rollback_to_savepoint_releases_locks(&atoll, ATOLL_WAITS);
    run(&mut holder, "BEGIN");
    run(&mut holder, INSERT_CHILD);
    assert_blocked(&mut connect(&atoll), &lock(1, "NO KEY UPDATE"), true);
}
