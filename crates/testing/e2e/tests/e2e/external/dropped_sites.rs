//! Tests that no connection to an external database outlives its site.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::time::{Duration, Instant};

/// `leftovers` lists the database's other connections and its tables of fragments.
fn check(atoll: &dyn Server, engine: &str, url: &str, mut leftovers: impl FnMut() -> Vec<String>) {
    let create = format!("CREATE SITE s ENGINE {engine} OPTIONS (url '{url}')");
    let table = "CREATE TABLE t (k int PRIMARY KEY) WITH (sites = 's')";
    let mut client = connect(atoll);
    let mut older = connect(atoll);
    let is_table = |name: &str| name.strip_prefix('f').is_some_and(|id| id.parse::<u32>().is_ok());
    let mut await_cleanup = |allows_tables: bool| {
        let started = Instant::now();
        while let Some(found) = leftovers().into_iter().find(|name| !(allows_tables && is_table(name))) {
            assert!(started.elapsed() < Duration::from_secs(45), "{found:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    // A site whose creation has not committed yet stays open.
    run(&mut client, &format!("BEGIN; {create}"));
    std::thread::sleep(Duration::from_secs(1));
    for statement in ["COMMIT", table, "INSERT INTO t VALUES (1)", "ALTER SITE s OPTIONS (ADD pool_size '5')"] {
        run(&mut client, statement);
    }
    assert_eq!(rows(&mut client, "TABLE t"), ["1"]);
    // This transaction delays the purge until the site has been dropped.
    run(&mut older, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pg_class");
    run(&mut client, "DROP TABLE t");
    run(&mut client, "DROP SITE s");
    run(&mut older, "COMMIT");
    await_cleanup(false);

    run(&mut client, &format!("BEGIN; {create}; {table}; ROLLBACK"));
    // MariaDB cannot roll back the creation of a table.
    await_cleanup(engine == "mysql");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.in_doubt WHERE site = 's'"), ["0"]);
}

#[test]
fn three_nodes_disconnect_from_postgresql() {
    const LEFTOVERS: &str = "SELECT query FROM pg_stat_activity WHERE client_port > 0 AND pid <> pg_backend_pid()
                             UNION ALL SELECT relname FROM pg_class WHERE relname ~ '^f[0-9]+$'";
    let postgres = PostgreSql::start_with(&["max_prepared_transactions=20"]);
    let mut direct = connect(&postgres);
    check(&Cluster::start(3), "postgres", &postgres.url(), || rows(&mut direct, LEFTOVERS));
}

#[test]
fn standalone_server_disconnects_from_mariadb() -> std::io::Result<()> {
    const LEFTOVERS: &str = "SELECT db FROM processlist WHERE db <> database()
                             UNION ALL SELECT table_name FROM tables WHERE table_name RLIKE '^f[0-9]+$'";
    let mut mariadb = MariaDb::start(&[])?;
    let url = mariadb.fresh_database()?;
    let leftovers = || mariadb.query("information_schema", LEFTOVERS).expect("the server should be running");
    check(&Atoll::start(), "mysql", &url, leftovers);
    Ok(())
}
