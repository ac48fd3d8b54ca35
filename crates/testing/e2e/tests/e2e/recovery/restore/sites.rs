//! Tests the sites that a restore chooses. A copy must leave the original's tables at external databases alone.

use super::Vault;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::thread;

/// `before_restore` runs once the original has its tables.
fn check_copy_is_rejected(engine: &str, url: &str, other_url: &str, before_restore: impl FnOnce()) {
    let mut original = Atoll::start();
    let copy = Atoll::start();
    let vault = Vault::new();
    let source = &mut connect(&original);
    let client = &mut connect(&copy);
    let create_site = format!("CREATE SITE s ENGINE {engine} OPTIONS (url '{url}')");
    run(source, &create_site);
    run(source, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE s; INSERT INTO t VALUES (1)");
    run(source, &format!("BACKUP TO {}", vault.url));
    run(source, "CREATE TABLE later (id int PRIMARY KEY) WITH (sites = 's', fragments = 8)");
    original.terminate().expect("server should stop");
    before_restore();

    run(client, &create_site);
    let restore = format!("RESTORE FROM {}", vault.url);
    for sql in [restore.as_str(), "CREATE TABLE new (id int PRIMARY KEY) TABLESPACE s"] {
        assert_eq!(expect_sql_error(client, sql).0, "55006", "{sql}");
    }
    run(client, &format!("ALTER SITE s OPTIONS (SET url '{other_url}')"));
    run(client, &restore);
    assert_eq!(rows(client, "TABLE t"), ["1"]);
    run(client, &format!("ALTER SITE s OPTIONS (SET url '{url}')"));
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (2)").0, "55006");

    original.restart().expect("server should start");
    let source = &mut connect(&original);
    run(source, "CREATE TABLE new (id int PRIMARY KEY) TABLESPACE s");
    assert_eq!(rows(source, "TABLE t UNION ALL TABLE later"), ["1"]);
}

#[test]
fn copy_cannot_use_a_postgres_schema_with_the_marker_of_the_original() {
    let postgres = PostgreSql::start();
    let site = &mut connect(&postgres);
    run(site, "CREATE DATABASE other");
    let url = postgres.url();
    let (server, _) = url.rsplit_once('/').expect("the URL names a database");
    // Earlier releases write a marker, but no claim.
    let remove_claim = || run(site, "DELETE FROM atoll.atoll_marks WHERE name = 'tables'");
    check_copy_is_rejected("postgres", &url, &format!("{server}/other"), remove_claim);
}

#[test]
fn copy_cannot_use_the_mariadb_database_of_the_original() {
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let [url, other] = [(); 2].map(|()| mariadb.fresh_database().expect("database"));
    check_copy_is_rejected("mysql", &url, &other, || {});
}

#[test]
fn restore_avoids_a_site_that_is_dropped_while_it_waits() {
    let server = Atoll::start();
    let vault = Vault::new();
    let admin = &mut connect(&server);
    run(admin, "CREATE SITE leaving ENGINE embedded");
    run(admin, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE leaving; INSERT INTO t VALUES (1)");
    run(admin, &format!("BACKUP TO {}", vault.url));
    run(admin, "DROP TABLE t");
    run(admin, "BEGIN; DROP SITE leaving");
    thread::scope(|scope| {
        scope.spawn(|| run(&mut connect(&server), &format!("RESTORE TABLE t FROM {}", vault.url)));
        await_query_result(
            &mut connect(&server),
            "SELECT count(*) FROM atoll.backup_jobs WHERE phase = 'creating tables'",
            &["1"],
        );
        run(admin, "COMMIT");
    });
    assert_eq!(rows(admin, "TABLE t"), ["1"]);
}
