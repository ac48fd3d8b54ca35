//! Tests `atoll.index_usage`, the counters of the statistics views, and the size functions.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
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

fn check_rows_read(servers: [&dyn Server; 3]) {
    let admin = &mut connect(servers[0]);
    run(admin, "CREATE TABLE scanned (id int PRIMARY KEY, a int, b int UNIQUE)");
    run(admin, "INSERT INTO scanned SELECT i, i, i FROM generate_series(1, 100) g(i)");
    run(admin, "SELECT pg_stat_reset()");
    let counts = |view: &str| {
        format!("SELECT seq_scan, seq_tup_read, idx_scan, idx_tup_fetch FROM {view} WHERE relname = 'scanned'")
    };
    for server in servers {
        let client = &mut connect(server);
        run(client, "BEGIN");
        for column in ["id", "a", "b"] {
            run(client, &format!("SELECT * FROM scanned WHERE {column} = 7"));
        }
        assert_eq!(rows(client, &counts("pg_stat_xact_user_tables")), ["1,100,2,2"]);
        run(client, "DO $$ BEGIN INSERT INTO scanned VALUES (0, 0, 0); END $$");
        let own = "SELECT pg_stat_get_xact_tuples_inserted('scanned'::regclass), \
            pg_stat_get_xact_tuples_fetched('scanned_pkey'::regclass)";
        assert_eq!(rows(client, own), ["1,1"]);
        run(client, "ROLLBACK");
        assert_eq!(rows(client, own), ["0,0"]);
    }
    assert_eq!(rows(admin, &counts("pg_stat_user_tables")), ["3,300,6,6"]);
    run(admin, "SELECT pg_stat_reset_single_table_counters('scanned'::regclass)");
    assert_eq!(rows(admin, &counts("pg_stat_user_tables")), ["0,0,6,6"]);
    run(admin, "SELECT pg_stat_reset_single_table_counters('scanned_b_key'::regclass)");
    let indexes = "SELECT idx_scan, idx_tup_read FROM pg_stat_user_indexes WHERE relname = 'scanned' ORDER BY 1";
    assert_eq!(rows(admin, indexes), ["0,0", "3,3"]);

    // Each join finds its first key, but not its second.
    for server in servers {
        run(&mut connect(server), "SELECT y.a FROM scanned x LEFT JOIN scanned y ON y.id = x.a + 1 WHERE x.id = 100");
    }
    assert_eq!(rows(admin, indexes), ["0,0", "9,6"]);

    // A batch scan also counts the rows that its filter rejects.
    run(admin, "SET atoll.small_plans = off");
    run(admin, "SELECT sum(b) FROM scanned WHERE a < 5");
    assert_eq!(rows(admin, "SELECT pg_stat_get_tuples_returned('scanned'::regclass)"), ["100"]);
    let database = "SELECT tup_returned >= 406, tup_fetched BETWEEN 6 AND tup_returned - 400 FROM pg_stat_database \
        WHERE datname = current_database()";
    assert_eq!(rows(admin, database), ["t,t"]);

    // The planner samples the tables of a join.
    run(admin, "CREATE TABLE sampled AS SELECT a FROM scanned");
    run(admin, "SELECT count(*) FROM sampled JOIN scanned USING (a)");
    let sampled = "SELECT autoanalyze_count > 0, pg_stat_get_last_autoanalyze_time(relid) IS NOT NULL, analyze_count \
        FROM pg_stat_user_tables WHERE relname = 'sampled'";
    await_query_result(admin, sampled, &["t,t,0"]);
}

fn check_function_calls(servers: [&dyn Server; 3]) {
    let admin = &mut connect(servers[0]);
    run(admin, "CREATE FUNCTION callee(n int) RETURNS int LANGUAGE sql AS 'SELECT 1 / n FROM pg_sleep(0.002)'");
    run(admin, "CREATE FUNCTION caller(n int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN callee(n); END'");
    for (server, (level, tracked)) in servers.into_iter().zip([("none", "0"), ("pl", "1"), ("all", "2")]) {
        let client = &mut connect(server);
        run(client, &format!("SET track_functions = '{level}'"));
        run(client, "BEGIN");
        run(client, "SELECT caller(1)");
        assert_eq!(rows(client, "SELECT count(*) FROM pg_stat_xact_user_functions"), [tracked]);
        assert_eq!(expect_sql_error(client, "SELECT caller(0)").0, "22012");
        run(client, "ROLLBACK");
    }
    let calls = "SELECT funcname, calls, pg_stat_get_function_total_time(funcid) >= 2, self_time < total_time \
        FROM pg_stat_user_functions ORDER BY 1";
    assert_eq!(rows(admin, calls), ["callee,1,t,f", "caller,2,t,t"]);
    run(admin, "SELECT pg_stat_reset_single_function_counters('caller'::regproc)");
    assert_eq!(rows(admin, calls), ["callee,1,t,f", "caller,0,f,f"]);
}

fn check_ends_of_sessions(servers: [&dyn Server; 3]) {
    let admin = &mut connect(servers[0]);
    run(admin, "CREATE DATABASE ended");
    let open = |server: &dyn Server| Client::connect(server.address(), server.user(), "ended").expect("connection");
    // Terminate gets no response.
    drop(open(servers[0]).exchange(b"X\0\0\0\x04"));
    let [abandoned, mut fatal, mut killed] = servers.map(open);
    drop(abandoned);
    run(&mut fatal, "SET idle_session_timeout = 1");
    run(admin, &format!("SELECT pg_terminate_backend({})", rows(&mut killed, "SELECT pg_backend_pid()").concat()));
    let ends = "SELECT numbackends, sessions, sessions_abandoned, sessions_fatal, sessions_killed \
        FROM pg_stat_database WHERE datname = 'ended'";
    await_query_result(admin, ends, &["0,4,1,1,1"]);
}

fn check_privileges(server: &dyn Server) {
    let client = &mut connect(server);
    run(client, "CREATE ROLE reader");
    run(client, "SET ROLE reader");
    for sql in [
        "SELECT pg_stat_reset()",
        "SELECT pg_stat_reset_single_table_counters('scanned'::regclass)",
        "SELECT pg_stat_reset_single_function_counters('callee'::regproc)",
        "SELECT pg_stat_reset_subscription_stats(NULL)",
        "SELECT pg_stat_have_stats('wal', 0, 0)",
        "SET track_functions = 'all'",
    ] {
        assert_eq!(expect_sql_error(client, sql).0, "42501", "{sql}");
    }
    assert_eq!(rows(client, "SELECT pg_stat_get_function_calls('callee'::regproc)"), ["1"]);
}

fn check_counts(servers: [&dyn Server; 3]) {
    check_table_and_database_counts(servers);
    check_rows_read(servers);
    check_function_calls(servers);
    check_ends_of_sessions(servers);
    check_privileges(servers[1]);
    let admin = &mut connect(servers[0]);
    OBJECTS.split(';').for_each(|sql| run(admin, sql));
    await_query_result(admin, UNUSED, &["joined", "referencing", "searched", "terms", "unused"]);
    for server in servers {
        let client = &mut connect(server);
        run(client, "SELECT id FROM t WHERE b = 7");
        run(client, "SELECT y.c FROM t x JOIN t y ON y.a = x.c WHERE x.id = 3");
    }
    let scans = "SELECT indexrelname, idx_scan FROM pg_stat_user_indexes \
        WHERE indexrelname IN ('searched', 'unused') ORDER BY 1";
    assert_eq!(rows(admin, scans), ["searched,3", "unused,0"]);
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
    ] {
        run(client, sql);
    }
    let counts = "SELECT n_tup_del, idx_scan >= 3, seq_scan FROM pg_stat_user_tables WHERE relname = 'child'";
    assert_eq!(rows(client, counts), ["2,t,1"]);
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

#[test]
fn sizes_are_current_on_every_node() {
    let cluster = Cluster::start(3);
    let mut clients = [1, 2, 3].map(|node| connect(cluster.node(node)));
    run(&mut clients[0], "CREATE TABLE sized (body text)");
    for batches in 1..=2 {
        run(&mut clients[0], "INSERT INTO sized SELECT md5(i::text) FROM generate_series(1, 2000) i");
        let bytes = batches * 2000 * 32;
        let sizes =
            format!("SELECT pg_table_size('sized') >= {bytes}, pg_database_size(current_database()) >= {bytes}");
        for client in &mut clients {
            assert_eq!(rows(client, &sizes), ["t,t"]);
        }
    }
}
