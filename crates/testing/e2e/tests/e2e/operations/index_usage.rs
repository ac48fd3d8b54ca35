//! Tests `atoll.index_usage`, and the counters of indexes, tables and databases.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::io;

const OBJECTS: &str = "
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int, u int, p int REFERENCES parent, tags int[]);
    INSERT INTO parent VALUES (1), (2);
    INSERT INTO t SELECT i, i, i, i, i, 1, ARRAY[i] FROM generate_series(1, 500) g(i);
    CREATE INDEX joined ON t (a); CREATE INDEX searched ON t (b); CREATE INDEX unused ON t (c);
    CREATE UNIQUE INDEX enforcing ON t (u); CREATE INDEX referencing ON t (p);
    CREATE INDEX terms ON t USING gin (tags)";

const UNUSED: &str = "SELECT name FROM atoll.index_usage WHERE table_name = 't' AND is_unused ORDER BY 1";

fn check_table_and_database_counts(servers: [&dyn Server; 3]) {
    let admin = &mut connect(servers[0]);
    run(admin, "CREATE TABLE counted (id int PRIMARY KEY, a int)");
    run(admin, "INSERT INTO counted VALUES (0, 0)");
    run(admin, "SELECT pg_stat_reset()");
    for server in servers {
        let client = &mut connect(server);
        run(client, "BEGIN");
        run(client, "INSERT INTO counted VALUES (1, 1), (2, 2), (3, 3)");
        run(client, "UPDATE counted SET a = a + 1 WHERE id = 1");
        run(client, "DELETE FROM counted WHERE a = 2");
        run(client, "ROLLBACK");
    }
    let table = "SELECT n_tup_ins, n_tup_upd, pg_stat_get_tuples_deleted(relid), seq_scan >= 3, idx_scan \
        FROM pg_stat_user_tables WHERE relname = 'counted'";
    assert_eq!(rows(admin, table), ["9,3,6,t,3"]);
    let database = "SELECT xact_commit > 0, pg_stat_get_db_xact_rollback(datid), sessions, tup_inserted, \
        stats_reset IS NOT NULL FROM pg_stat_database WHERE datname = current_database()";
    assert_eq!(rows(admin, database), ["t,3,3,9,t"]);
    let times = "SELECT active_time > 0, idle_in_transaction_time > 0, session_time > active_time \
        FROM pg_stat_database WHERE datname = current_database()";
    await_query_result(admin, times, &["t,t,t"]);
    run(admin, "ANALYZE counted");
    let analyzed = "SELECT analyze_count, last_analyze IS NOT NULL FROM pg_stat_user_tables WHERE relname = 'counted'";
    assert_eq!(rows(admin, analyzed), ["1,t"]);
    run(admin, "SELECT pg_stat_reset()");
    assert_eq!(rows(admin, table), ["0,0,0,f,0"]);
}

fn check_counts(servers: [&dyn Server; 3]) {
    check_table_and_database_counts(servers);
    let admin = &mut connect(servers[0]);
    OBJECTS.split(';').for_each(|sql| run(admin, sql));
    await_query_result(admin, UNUSED, &["joined", "referencing", "searched", "terms", "unused"]);
    for server in servers {
        let client = &mut connect(server);
        run(client, "SELECT id FROM t WHERE b = 7");
        run(client, "SELECT y.c FROM t x JOIN t y ON y.a = x.c WHERE x.id = 3");
    }
    let scans = "SELECT indexrelname, idx_scan FROM pg_stat_user_indexes \
        WHERE indexrelname IN ('searched', 't_pkey', 'unused') ORDER BY 1";
    assert_eq!(rows(admin, scans), ["searched,3", "t_pkey,-", "unused,0"]);
    run(admin, "SELECT id FROM t WHERE tags @> ARRAY[9]");
    run(admin, "DELETE FROM parent WHERE id = 2");
    assert_eq!(rows(admin, UNUSED), ["unused"]);

    // The count of an index starts with it.
    run(admin, "DROP INDEX searched");
    run(admin, "CREATE INDEX searched ON t (b)");
    let newest = "SELECT name, scans FROM atoll.index_usage WHERE table_name = 't' ORDER BY since DESC, name LIMIT 1";
    assert_eq!(rows(admin, newest), ["searched,0"]);

    // The batch executor counts too.
    let enforcing = "SELECT scans > 0, is_unused FROM atoll.index_usage WHERE name = 'enforcing'";
    assert_eq!(rows(admin, enforcing), ["f,f"]);
    run(admin, "SET atoll.small_plans = off");
    run(admin, "SELECT sum(c) FROM t WHERE u IN (7, 8)");
    assert_eq!(rows(admin, enforcing), ["t,f"]);
}

#[test]
fn every_kind_of_scan_counts() {
    let server = Atoll::start();
    check_counts([&server as &dyn Server; 3]);
    let client = &mut connect(&server);
    run(client, "CREATE TEMP TABLE scratch (n int); CREATE INDEX scratch_n ON scratch (n)");
    assert!(rows(client, "SELECT 1 FROM atoll.index_usage WHERE name = 'scratch_n' AND is_unused").is_empty());
}

#[test]
fn tables_count_cascades_unions_and_batch_scans() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    for sql in [
        "CREATE TABLE parent (id int PRIMARY KEY)",
        "CREATE TABLE child (id int PRIMARY KEY, p int REFERENCES parent ON DELETE CASCADE)",
        "CREATE INDEX ON child (p)",
        "INSERT INTO parent VALUES (1), (2)",
        "INSERT INTO child VALUES (1, 1), (2, 1), (3, 2)",
        "SELECT pg_stat_reset()",
        "DELETE FROM parent WHERE id = 1",
        "SELECT * FROM child WHERE id = 1 OR p = 2",
        "SET atoll.small_plans = off",
        "SELECT sum(p) FROM child",
        "CREATE ROLE reader",
        "SET ROLE reader",
    ] {
        run(client, sql);
    }
    assert_eq!(expect_sql_error(client, "SELECT pg_stat_reset()").0, "42501");
    run(client, "RESET ROLE");
    let counts = "SELECT n_tup_del, idx_scan, seq_scan FROM pg_stat_user_tables WHERE relname = 'child'";
    assert_eq!(rows(client, counts), ["2,1,1"]);
}

#[test]
fn counts_need_all_nodes_and_start_again_with_one() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    check_counts([cluster.node(1), cluster.node(2), cluster.node(3)]);
    let killed_at = rows(&mut connect(cluster.node(1)), "SELECT now()").concat();
    let has_usage = |cluster: &Cluster, condition: &str| {
        let sql = format!("SELECT count(*) FROM atoll.index_usage WHERE name = 'unused' AND {condition}");
        cluster.eventually(condition, |client| Ok(client.query(&sql)?.scalar() == Some("1")))
    };
    cluster.kill(3);
    has_usage(&cluster, "scans IS NULL AND is_unused IS NULL AND problem = 'node 3: no response'")?;
    cluster.eventually("partial sums are hidden", |client| {
        Ok(client.query("SELECT count(xact_commit) FROM pg_stat_database")?.scalar() == Some("0"))
    })?;
    cluster.restart(3)?;
    has_usage(&cluster, &format!("scans = 0 AND is_unused AND since > '{killed_at}'"))
}
