//! Tests that rewriting a table loses no rows: on each engine, under concurrent writes, and after a crash.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// Rewrites a table while `writer` adds 20 rows to it.
fn rewrite_under_load(client: &mut Client, writer: &mut Client, options: &str) {
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, n varchar(5) UNIQUE) WITH ({options})"));
    std::thread::scope(|scope| {
        scope.spawn(|| (1..=20).for_each(|n| run(writer, &format!("INSERT INTO t (id, n) VALUES ({n}, '{n}')"))));
        await_query_result(client, "SELECT 1 FROM t WHERE id = 5", &["1"]);
        run(client, "ALTER TABLE t ALTER id TYPE bigint, ALTER n TYPE int USING n::int");
        run(client, "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD k serial PRIMARY KEY");
    });
    assert_eq!(rows(client, "SELECT sum(id + n) FROM t"), ["420"], "{options}");
    assert_eq!(expect_sql_error(writer, "INSERT INTO t (id, n) VALUES (0, 1)").0, "23505");
    run(client, "DROP TABLE t");
}

#[test]
fn rewrites_tables_in_a_cluster() {
    let cluster = Cluster::start(3);
    for options in ["fragments = 3, replicas = 2", "replication = 'quorum'"] {
        rewrite_under_load(&mut connect(cluster.node(2)), &mut connect(cluster.node(3)), options);
    }
}

#[test]
fn long_rewrite_keeps_every_row() {
    let cluster = Cluster::start(3);
    // At least one of the two nodes reads the rows from another node.
    let first = &mut connect(cluster.node(1));
    let second = &mut connect(cluster.node(2));
    run(first, "CREATE TABLE t (id int, n int)");
    run(first, "INSERT INTO t SELECT id, nullif(id % 3, 0) FROM generate_series(1, 22000) id");
    run(first, "ALTER TABLE t ADD PRIMARY KEY (id)");
    run(second, "ALTER TABLE t DROP CONSTRAINT t_pkey");
    assert_eq!(rows(second, "SELECT count(*) || ' ' || sum(id) || ' ' || sum(n) FROM t"), ["22000 242011000 22000"]);
}

#[test]
fn rewrites_tables_in_external_databases() -> std::io::Result<()> {
    let atoll = Atoll::start();
    let mut mariadb = MariaDb::start(&[])?;
    let postgres = PostgreSql::start_with(&["max_prepared_transactions=20"]);
    let client = &mut connect(&atoll);
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, &format!("CREATE SITE my ENGINE mysql OPTIONS (url '{}')", mariadb.fresh_database()?));
    rewrite_under_load(client, &mut connect(&atoll), "sites = 'pg, my'");
    // The intermediate tables are purged too.
    await_query_result(&mut connect(&postgres), "SELECT count(*) FROM pg_tables WHERE tablename ~ '^f[0-9]+$'", &["0"]);
    Ok(())
}

#[test]
fn rewrite_from_an_old_snapshot_or_without_a_commit_changes_nothing() -> std::io::Result<()> {
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    let writer = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int)");
    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t");
    run(writer, "INSERT INTO t VALUES (1)");
    assert_eq!(expect_sql_error(client, "ALTER TABLE t ADD PRIMARY KEY (id)").0, "40001");
    run(client, "ROLLBACK");
    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ; ALTER TABLE t ALTER id TYPE bigint USING id + 1; COMMIT");
    run(client, "BEGIN; ALTER TABLE t ALTER id TYPE text USING 'uncommitted'");
    assert_eq!(rows(writer, "TABLE t"), ["2"]);
    atoll.kill();
    atoll.restart()?;
    assert_eq!(rows(&mut connect(&atoll), "TABLE t"), ["2"]);
    Ok(())
}
