//! Tests for copied, moved and restored data directories, and for external databases that return empty or restored.
//!
//! Invariant: a copied data directory never damages the sites of a running server, and a site that has lost data never
//! returns incomplete results.

use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server as _};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

const REPLICAS_NOT_SERVING: &str =
    "SELECT count(*) FROM atoll.replicas WHERE table_name = 'pair' AND state <> 'serving'";

/// Starts a server with the external database `s`. Table `single` is stored only there, and `pair` is also stored
/// locally.
fn start(engine: &str, url: &str) -> (Atoll, Client) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE s ENGINE {engine} OPTIONS (url '{url}')"));
    for sql in [
        "CREATE SITE here ENGINE embedded",
        "CREATE TABLE single (id int PRIMARY KEY) WITH (sites = 's')",
        "CREATE TABLE pair (id int PRIMARY KEY, n int UNIQUE) WITH (sites = 's, here', replication = 'all')",
        "INSERT INTO single VALUES (1)",
        "INSERT INTO pair SELECT g, g FROM generate_series(1, 20) g",
    ] {
        run(&mut client, sql);
    }
    (atoll, client)
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).expect("should remove the directory");
    assert!(Command::new("cp").arg("-R").arg(from).arg(to).status().expect("cp should run").success());
}

/// Returns a stopped server whose data directory is a copy of the original's.
fn copy_of(original: &Atoll) -> Atoll {
    let mut copy = Atoll::start();
    copy.kill();
    let signal = |name: &str| {
        if let Some(id) = original.process_id() {
            Command::new("kill").args([name, &id.to_string()]).status().expect("kill should run");
        }
    };
    signal("-STOP");
    copy_directory(&original.data(), &copy.data());
    signal("-CONT");
    copy
}

fn restart(atoll: &mut Atoll) -> Client {
    atoll.restart().unwrap_or_else(|e| panic!("{e}"));
    connect(&*atoll)
}

fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns a transaction name from the server's first incarnation, and the name of its branch at site `s`.
fn transaction_names(client: &mut Client) -> (String, String) {
    await_query_result(client, "SELECT count(*) > 0 FROM atoll.transactions_log", &["t"]);
    let logged_name = rows(client, "SELECT transaction_name FROM atoll.transactions_log LIMIT 1").remove(0);
    let site = rows(client, "SELECT site_id FROM atoll.sites WHERE name = 's'").remove(0);
    let transaction = format!("{logged_name}000");
    let branch = format!("{transaction}_{site}");
    (transaction, branch)
}

fn prepare(site_client: &mut Client, name: &str) {
    run(site_client, &format!("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION '{name}'"));
}

/// Returns the name of the site's table for `pair`.
fn pair_table(client: &mut Client) -> String {
    format!("f{}", rows(client, "SELECT fragment_id FROM atoll.replicas WHERE table_name = 'pair'").remove(0))
}

/// Starts a server on a copy of the original's data directory while the original is running, and checks that only the
/// original can use the site.
fn assert_copy_is_rejected(original: &Atoll) {
    let mut copy = copy_of(original);
    let mut client = restart(&mut copy);
    for sql in ["SELECT * FROM single", "INSERT INTO single VALUES (3)"] {
        let (sqlstate, message) = expect_sql_error(&mut client, sql);
        assert_eq!((sqlstate.as_str(), message.contains("in use by another server")), ("08006", true), "{message}");
    }
    run(&mut client, "DROP TABLE single");
    let problem_sql = "SELECT problem LIKE '%in use by another server%' FROM atoll.in_doubt WHERE site = 's'";
    assert_eq!(rows(&mut client, problem_sql), ["t"]);
    let mut client = connect(original);
    run(&mut client, "INSERT INTO single VALUES (2)");
    assert_eq!(rows(&mut client, "SELECT id FROM single ORDER BY id"), ["1", "2"]);
}

#[test]
fn copied_directory_cannot_use_postgresql_site() {
    let server = PostgreSql::start();
    let (original, mut client) = start("postgres", &server.url());
    let mut site_client = connect(&server);
    let (_, branch) = transaction_names(&mut client);
    prepare(&mut site_client, &branch);
    assert_copy_is_rejected(&original);
    assert_eq!(rows(&mut site_client, "SELECT gid FROM pg_prepared_xacts"), [branch]);
}

#[test]
fn copied_directory_cannot_use_mysql_site() {
    let mut server = MariaDb::start(&[]).expect("MariaDB should start");
    let (original, _client) = start("mysql", &server.fresh_database().expect("should create a database"));
    assert_copy_is_rejected(&original);
}

#[test]
fn moved_directory_takes_over_its_site() {
    let server = PostgreSql::start();
    let (mut first, _client) = start("postgres", &server.url());
    first.terminate().expect("server should stop cleanly");
    let mut second = copy_of(&first);
    run(&mut restart(&mut second), "INSERT INTO single VALUES (2)");
    second.kill();
    let mut third = copy_of(&second);
    assert_eq!(rows(&mut restart(&mut third), "SELECT count(*) FROM single"), ["2"]);
}

#[test]
fn restored_directory_rebuilds_replicas_from_newer_site() {
    let server = PostgreSql::start();
    let (mut atoll, _) = start("postgres", &server.url());
    atoll.terminate().expect("server should stop cleanly");
    let backup = copy_of(&atoll);
    run(&mut restart(&mut atoll), "DELETE FROM pair WHERE id > 5");
    atoll.terminate().expect("server should stop cleanly");
    copy_directory(&backup.data(), &atoll.data());

    let mut client = restart(&mut atoll);
    for _ in 0..4 {
        assert_eq!(rows(&mut client, "SELECT count(*) FROM pair"), ["5"]);
    }
    await_query_result(&mut client, REPLICAS_NOT_SERVING, &["0"]);
    assert_eq!(rows(&mut client, "VERIFY TABLE pair").len(), 1);
}

#[test]
fn restored_directory_requires_manual_resolution_of_newer_transactions() {
    let server = PostgreSql::start();
    let (mut original, mut client) = start("postgres", &server.url());
    let (transaction, branch) = transaction_names(&mut client);
    original.terminate().expect("server should stop cleanly");
    let mut restored = copy_of(&original);
    run(&mut restart(&mut original), "INSERT INTO single VALUES (2)");
    original.kill();
    let mut site_client = connect(&server);
    prepare(&mut site_client, &branch);

    let mut client = restart(&mut restored);
    let (_, message) = expect_sql_error(&mut client, "SELECT * FROM single");
    assert!(message.contains("newer than the data directory"), "{message}");
    assert_eq!(
        rows(&mut client, "SELECT transaction_name, decision FROM atoll.in_doubt"),
        [format!("{transaction},-")]
    );
    run(&mut client, &format!("SELECT atoll.resolve_transaction('{transaction}', 'commit')"));
    assert_eq!(rows(&mut client, "SELECT count(*) FROM single"), ["2"]);
}

/// Checks that `pair` is rebuilt with `expected` rows, and that `single` fails until its loss is accepted.
fn assert_loss_is_handled(client: &mut Client, expected: &str, mut count_at_site: impl FnMut() -> Option<String>) {
    eventually("the replica is rebuilt", || {
        if let Ok(reply) = client.query("SELECT count(*) FROM pair") {
            assert_eq!(reply.scalar(), Some(expected));
        }
        count_at_site().as_deref() == Some(expected)
    });
    await_query_result(client, REPLICAS_NOT_SERVING, &["0"]);
    expect_sql_error(client, "SELECT * FROM single");
    run(client, "ACCEPT DATA LOSS ON SITE s");
    run(client, "INSERT INTO single VALUES (9)");
    run(client, "INSERT INTO pair VALUES (99, 99)");
}

fn count_rows_at_site(site_client: &mut Client, table: &str) -> Option<String> {
    site_client.query(&format!("SELECT count(*) FROM atoll.{table}")).ok()?.scalar().map(str::to_owned)
}

#[test]
fn emptied_postgresql_site_is_rebuilt() {
    let server = PostgreSql::start();
    let (_atoll, mut client) = start("postgres", &server.url());
    let mut site_client = connect(&server);
    let table = pair_table(&mut client);
    run(&mut site_client, "DROP SCHEMA atoll CASCADE");
    assert_loss_is_handled(&mut client, "20", || count_rows_at_site(&mut site_client, &table));
}

#[test]
fn emptied_mysql_site_is_rebuilt() {
    let mut server = MariaDb::start(&[]).expect("MariaDB should start");
    let (_atoll, mut client) = start("mysql", &server.fresh_database().expect("should create a database"));
    let count = format!("SELECT count(*) FROM {}", pair_table(&mut client));
    server.query("app", "DROP DATABASE test0; CREATE DATABASE test0").expect("should empty the database");
    assert_loss_is_handled(&mut client, "20", || server.query("test0", &count).ok()?.pop());
}

#[test]
fn restored_site_does_not_serve_stale_rows() {
    let mut server = PostgreSql::start();
    server.fresh_database();
    let (mut atoll, mut client) = start("postgres", &server.url());
    let table = pair_table(&mut client);
    let mut admin = Client::connect(server.address(), "postgres", "postgres").expect("should connect");
    atoll.terminate().expect("server should stop cleanly");
    run(&mut admin, "CREATE DATABASE backup TEMPLATE test0");
    run(&mut restart(&mut atoll), "INSERT INTO pair VALUES (21, 21)");
    atoll.kill();
    run(&mut admin, "DROP DATABASE test0 WITH (FORCE)");
    run(&mut admin, "ALTER DATABASE backup RENAME TO test0");
    let mut client = restart(&mut atoll);
    let mut site_client = connect(&server);
    assert_loss_is_handled(&mut client, "21", || count_rows_at_site(&mut site_client, &table));
}

#[test]
fn rebuild_recreates_dropped_table() {
    let server = PostgreSql::start();
    let (_atoll, mut client) = start("postgres", &server.url());
    let mut site_client = connect(&server);
    let table = pair_table(&mut client);
    let fragment = rows(&mut client, "SELECT fragment FROM atoll.replicas WHERE table_name = 'pair'").remove(0);
    run(&mut site_client, &format!("DROP TABLE atoll.{table}"));
    run(&mut client, &format!("REBUILD FRAGMENT {fragment} OF pair AT s"));
    await_query_result(&mut client, REPLICAS_NOT_SERVING, &["0"]);
    assert_eq!(count_rows_at_site(&mut site_client, &table).as_deref(), Some("20"));
}

#[test]
fn adopted_tables_need_no_ownership_marker() {
    let server = PostgreSql::start();
    let mut site_client = connect(&server);
    run(&mut site_client, "CREATE ROLE app LOGIN; CREATE TABLE old (id int PRIMARY KEY); GRANT ALL ON old TO app");
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(
        &mut client,
        &format!("CREATE SITE s ENGINE postgres OPTIONS (url 'postgres://app@{}/postgres')", server.address()),
    );
    for sql in [
        "CREATE TABLE adopted (id int PRIMARY KEY) TABLESPACE s OPTIONS (table 'public.old')",
        "CREATE TABLE own (id int PRIMARY KEY)",
        "BEGIN; INSERT INTO adopted VALUES (1); INSERT INTO own VALUES (1); COMMIT",
    ] {
        run(&mut client, sql);
    }
    assert_eq!(rows(&mut client, "SELECT id FROM adopted"), ["1"]);
    assert_eq!(rows(&mut site_client, "SELECT to_regnamespace('atoll') IS NULL"), ["t"]);
}
