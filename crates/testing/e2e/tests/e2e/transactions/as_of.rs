//! Tests for reads of earlier snapshots: AS OF SYSTEM TIME, exported snapshots and the rechecks of READ COMMITTED.

use super::snapshots::move_fragment_of;
use atoll_e2e::cluster::{Cluster, Node, SHARDED};
use atoll_e2e::server::{Atoll, Server, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::process::Command;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const TOTAL: &str = "SELECT count(*), sum(n) FROM t";
const ORIGINAL: [&str; 1] = ["30,465"];

/// Creates a table `t` of 30 rows, whose `n` is their `id`.
fn create(client: &mut Client, placement: &str) {
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) {placement}"));
    run(client, "INSERT INTO t SELECT g, g FROM generate_series(1, 30) g");
}

fn now(client: &mut Client) -> String {
    run(client, "SELECT pg_sleep(0.01)");
    rows(client, "SELECT now() FROM pg_sleep(0.01)").concat()
}

#[track_caller]
fn assert_fails(client: &mut Client, sql: &str, sqlstate: &str) {
    let (actual, message) = expect_sql_error(client, sql);
    assert_eq!(actual, sqlstate, "{sql}: {message}");
    run(client, "ROLLBACK");
}

fn check_past_reads(writer: &mut Client, reader: &mut Client) -> TestResult {
    run(writer, "CREATE FUNCTION lookup(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT n FROM t WHERE id = $1'");
    let time = now(writer);
    let past = format!("AS OF SYSTEM TIME '{time}'");
    run(writer, "UPDATE t SET n = 0; DELETE FROM t WHERE id > 20; INSERT INTO t VALUES (31, 7)");
    // The indexes have no entries for the earlier rows.
    for change in ["SELECT", "CREATE INDEX ON t (n); CREATE INDEX ON t ((n + 1))"] {
        run(writer, change);
        for small_plans in ["off", "on"] {
            run(reader, &format!("SET atoll.small_plans = {small_plans}"));
            for (sql, expected) in [
                (format!("{TOTAL} {past}"), "30,465"),
                (format!("SELECT n FROM t {past} WHERE id = 25"), "25"),
                (format!("SELECT id FROM t x {past} WHERE x.n = 7"), "7"),
                (format!("SELECT id FROM t {past} WHERE n + 1 = 8"), "7"),
                (format!("SELECT n FROM t {past} ORDER BY n DESC LIMIT 1"), "30"),
                (format!("SELECT lookup(id + 1), (SELECT max(n) FROM t) FROM t {past} WHERE id = 1"), "2,30"),
                (format!("WITH w AS (TABLE t) SELECT sum(w.n) FROM t JOIN w USING (id) {past}"), "465"),
                (format!("SELECT sum(t.n), sum(o.n) FROM t JOIN (SELECT * FROM t {past}) o USING (id)"), "0,210"),
                (format!("{TOTAL} AS OF SYSTEM TIME extract(epoch FROM timestamptz '{time}') * 1e9"), "30,465"),
                (TOTAL.to_owned(), "21,7"),
            ] {
                assert_eq!(rows(reader, &sql), [expected], "{sql}");
            }
        }
    }
    let prepared = "SELECT sum(n) FROM t AS OF SYSTEM TIME $1";
    assert_eq!(reader.execute(prepared, &[Some(time.as_str())])?.scalar(), Some("465"));
    assert_eq!(reader.execute(prepared, &[Some("-1us")])?.scalar(), Some("7"));
    assert_eq!(reader.copy_out(&format!("COPY ({TOTAL} {past}) TO STDOUT"))?, b"30\t465\n");
    run(reader, &format!("DO $$ BEGIN ASSERT (SELECT sum(n) FROM t {past}) = 465; END $$"));
    run(reader, &format!("BEGIN; DELETE FROM t; DECLARE c CURSOR FOR {TOTAL} {past}"));
    assert_eq!(rows(reader, "FETCH c"), ORIGINAL);
    run(reader, "ROLLBACK");

    for begin in ["BEGIN", "BEGIN; SET TRANSACTION"] {
        run(reader, &format!("{begin} {past}; SET LOCAL lock_timeout = '7s'"));
        assert_eq!(rows(reader, TOTAL), ORIGINAL);
        assert_eq!(rows(reader, "SELECT n, lookup(2) FROM t WHERE n = 1"), ["1,2"]);
        assert_fails(reader, "UPDATE t SET n = 1", "25006");
    }

    assert_fails(reader, &format!("BEGIN {past}; SELECT * FROM t FOR UPDATE"), "25006");
    run(reader, "BEGIN READ ONLY; SELECT * FROM t FOR UPDATE; COMMIT");

    run(reader, &format!("CREATE TABLE earlier AS SELECT * FROM t {past}"));
    assert_eq!(rows(reader, "SELECT count(*), sum(n) FROM earlier"), ORIGINAL);
    assert_fails(reader, &format!("SELECT * FROM earlier {past}"), "72000");
    run(reader, &format!("INSERT INTO t SELECT * FROM t {past} ON CONFLICT (id) DO UPDATE SET n = excluded.n"));
    run(reader, &format!("DELETE FROM t WHERE id NOT IN (SELECT id FROM t {past})"));
    assert_eq!(rows(writer, TOTAL), ORIGINAL);
    Ok(())
}

/// Makes one change after another, and then reads the state before each.
fn check_reads_across_ddl(writer: &mut Client, reader: &mut Client) {
    run(
        writer,
        "CREATE TABLE w (id int PRIMARY KEY, v varchar(3) UNIQUE, d numeric(4, 1), at timestamp(0));
         INSERT INTO w VALUES (1, 'a', 1.5, '2030-01-01'); CREATE MATERIALIZED VIEW m AS SELECT count(*) FROM w;
         CREATE TABLE p (n int) PARTITION BY LIST (n); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1);
         CREATE TABLE p2 PARTITION OF p FOR VALUES IN (2); INSERT INTO p VALUES (1), (2);
         CREATE TABLE ranged (n int PRIMARY KEY) PARTITION BY RANGE (n);
         CREATE TABLE ranged_1 PARTITION OF ranged FOR VALUES FROM (0) TO (10);
         CREATE TABLE ranged_2 PARTITION OF ranged FOR VALUES FROM (10) TO (20);
         INSERT INTO ranged VALUES (1), (7), (11)",
    );
    let queries = [
        "SELECT * FROM w # ORDER BY 1",
        "SELECT id FROM w # WHERE v = 'a'",
        "SELECT * FROM m #",
        "SELECT * FROM p # ORDER BY 1",
        "SELECT * FROM p1 #",
        "SELECT tableoid, n FROM p # ORDER BY 2",
        "SELECT tableoid, n FROM ranged # ORDER BY 2",
    ];
    let mut states = Vec::new();
    for change in [
        "ALTER TABLE w ALTER v TYPE varchar(9), ALTER d TYPE numeric(9, 1), ALTER at TYPE timestamp(3)",
        "ALTER TABLE w ALTER v TYPE text; INSERT INTO w VALUES (2, 'longer', 12345.5)",
        "REFRESH MATERIALIZED VIEW m",
        "TRUNCATE w; INSERT INTO w VALUES (3, 'a')",
        "REFRESH MATERIALIZED VIEW m",
        "ALTER TABLE w ALTER id TYPE int USING id + 10",
        "CREATE TABLE p3 PARTITION OF p FOR VALUES IN (3); INSERT INTO p VALUES (3)",
        "DROP TABLE p2, p3",
        "ALTER TABLE ranged DETACH PARTITION ranged_2",
        "SPLIT FRAGMENT ranged_1 AT (5)",
        // The pause gives the purge two rounds.
        "SELECT pg_sleep(1)",
    ] {
        states.push((now(writer), queries.map(|query| rows(writer, &query.replace('#', "")))));
        run(writer, change);
    }
    for (time, results) in &states {
        for (query, expected) in queries.iter().zip(results) {
            let sql = query.replace('#', &format!("AS OF SYSTEM TIME '{time}'"));
            assert_eq!(&rows(reader, &sql), expected, "{sql}");
        }
    }
    run(writer, "ALTER TABLE w ALTER id TYPE bigint");
    assert_fails(reader, &format!("SELECT * FROM w AS OF SYSTEM TIME '{}'", states[0].0), "72000");

    run(writer, "REFRESH MATERIALIZED VIEW m WITH NO DATA");
    let unpopulated = now(writer);
    run(writer, "REFRESH MATERIALIZED VIEW m");
    assert_fails(reader, &format!("SELECT * FROM m AS OF SYSTEM TIME '{unpopulated}'"), "72000");
}

/// Checks that a node reads its own replicas. Background work also sends requests, so the best round counts.
fn check_reads_stay_on_node(node: &Node) -> TestResult {
    let requests = || -> std::io::Result<u64> {
        let metrics = node.get("/metrics")?.1;
        let counters = metrics.lines().filter(|line| line.starts_with("atoll_cluster_requests_total"));
        let is_heartbeat = |line: &str| ["consensus", "membership", "marks"].iter().any(|name| line.contains(name));
        Ok(counters
            .filter(|line| !is_heartbeat(line))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum())
    };
    let client = &mut connect(node);
    let past = format!("AS OF SYSTEM TIME '{}'", now(client));
    let lookups: String = (1..=30).map(|id| format!("SELECT n FROM t WHERE id = {id};")).collect();
    for _ in 0..50 {
        let before = requests()?;
        assert!(before > 0, "the requests should be counted");
        // Other nodes lead about 20 of the rows.
        run(client, &format!("BEGIN {past}; {lookups} COMMIT"));
        if requests()? - before < 12 {
            return Ok(());
        }
    }
    Err("the reads went to other nodes".into())
}

fn check_exported_snapshots(first: &dyn Server, second: &dyn Server) -> TestResult {
    let exporter = &mut connect(first);
    let importer = &mut connect(second);
    run(exporter, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    let id = rows(exporter, "SELECT pg_export_snapshot() WHERE NOT EXISTS (TABLE pg_stat_wal_receiver)").concat();
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    let import = format!("SET TRANSACTION SNAPSHOT '{id}'");
    run(importer, "UPDATE t SET n = n + 100");
    assert_eq!(rows(exporter, TOTAL), ORIGINAL);
    assert_fails(importer, &format!("BEGIN; {import}"), "0A000");
    assert_fails(importer, &format!("{begin}; SELECT 1; {import}"), "25001");
    assert_fails(importer, &format!("{begin}; SET TRANSACTION SNAPSHOT 'x'"), "22023");
    assert_fails(importer, "BEGIN; SAVEPOINT s; SELECT pg_export_snapshot()", "25001");

    let programs = postgres_programs().ok_or("PostgreSQL is not installed")?;
    for (option, last_row) in [(format!("--snapshot={id}"), "30\t30"), ("--no-sync".to_owned(), "30\t130")] {
        let directory = tempfile::tempdir()?;
        let mut dump = Command::new(programs.join("pg_dump"));
        dump.args(["--jobs=2", "--format=directory", "--file"]).arg(directory.path()).arg(option).arg(second.url());
        let output = dump.output()?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut restore = Command::new(programs.join("pg_restore"));
        let script = restore.args(["--data-only", "--table=t", "--file=-"]).arg(directory.path()).output()?.stdout;
        assert!(String::from_utf8(script)?.lines().any(|line| line == last_row), "the dump lacks {last_row}");
    }

    run(importer, &format!("{begin}; {import}"));
    run(exporter, "COMMIT");
    assert_eq!(rows(importer, TOTAL), ORIGINAL);
    assert_fails(importer, "UPDATE t SET n = 0 WHERE id = 1", "40001");
    assert_fails(importer, &format!("{begin}; {import}"), "22023");

    // The exporter's definition has none of the earlier rows, which must still be known after the table is dropped.
    run(importer, "CREATE TABLE emptied AS SELECT 1 AS n");
    let time = now(importer);
    run(importer, "TRUNCATE emptied");
    run(exporter, &format!("BEGIN AS OF SYSTEM TIME '{time}'"));
    let id = rows(exporter, "SELECT pg_export_snapshot()").concat();
    run(importer, "DROP TABLE emptied");
    run(importer, &format!("{begin} READ ONLY; SET TRANSACTION SNAPSHOT '{id}'"));
    assert_fails(importer, "TABLE emptied", "72000");
    Ok(())
}

#[test]
fn standalone_server_reads_earlier_snapshots() -> TestResult {
    let server = Atoll::start();
    create(&mut connect(&server), "");
    check_past_reads(&mut connect(&server), &mut connect(&server))?;
    check_reads_across_ddl(&mut connect(&server), &mut connect(&server));
    check_exported_snapshots(&server, &server)
}

#[test]
fn three_nodes_read_and_back_up_earlier_snapshots() -> TestResult {
    let cluster = Cluster::start(3);
    let repository = tempfile::tempdir()?;
    let client = &mut connect(cluster.node(1));
    create(client, SHARDED);
    check_past_reads(client, &mut connect(cluster.node(2)))?;

    run(client, &format!("CREATE REPOSITORY r OPTIONS (url '{}')", repository.path().display()));
    run(client, "BACKUP TO r");
    assert_eq!(rows(client, "SELECT rows, pause_ms FROM atoll.backups"), ["60,0"]);
    check_reads_stay_on_node(cluster.node(3))?;
    check_reads_across_ddl(client, &mut connect(cluster.node(2)));
    check_exported_snapshots(cluster.node(2), cluster.node(3))
}

/// Checks a time at which each row's `n` was its `id` plus `offset`.
fn check_rows_at(client: &mut Client, time: &str, offset: usize) {
    let past = format!("AS OF SYSTEM TIME '{time}'");
    let seventh = (7 + offset).to_string();
    for (query, condition, expected) in [
        (TOTAL, String::new(), format!("30,{}", 465 + 30 * offset)),
        ("SELECT n FROM t", "WHERE id = 7".to_owned(), seventh.clone()),
        ("SELECT id FROM t", format!("WHERE n = {seventh}"), "7".to_owned()),
        ("SELECT count(*) FROM t a JOIN t b USING (id, n)", String::new(), "30".to_owned()),
    ] {
        assert_eq!(rows(client, &format!("{query} {past} {condition}")), [expected.as_str()], "{query} {condition}");
        run(client, &format!("BEGIN {past}"));
        assert_eq!(rows(client, &format!("{query} {condition}")), [expected], "{query} {condition}");
        run(client, "COMMIT");
    }
}

/// Adds one to each `n`, and returns a time before that.
fn increment(client: &mut Client) -> String {
    let time = now(client);
    run(client, "UPDATE t SET n = n + 1");
    time
}

#[test]
fn past_is_readable_after_spreading_moving_and_splitting() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(1));
    let reader = &mut connect(cluster.node(2));
    create(client, "");
    run(client, "CREATE INDEX ON t (n)");
    let first = increment(client);
    run(client, "ALTER TABLE t SET (fragments = 12)");
    let second = increment(client);
    let fragment = move_fragment_of(client, "t", "7");
    let third = increment(client);
    run(client, &format!("SPLIT FRAGMENT {fragment}"));
    // The pause gives the purge two rounds.
    run(client, "ALTER TABLE t ADD note text; SELECT pg_sleep(1)");
    for (offset, time) in [&first, &second, &third, &increment(client)].into_iter().enumerate() {
        check_rows_at(reader, time, offset);
    }
    let source = format!("SELECT * FROM t AS OF SYSTEM TIME '{first}'");
    run(reader, &format!("INSERT INTO t {source} ON CONFLICT (id) DO UPDATE SET n = excluded.n"));
    assert_eq!(rows(client, TOTAL), ORIGINAL);

    run(reader, &format!("BEGIN AS OF SYSTEM TIME '{first}'"));
    // The layout expires, but the open transaction keeps its replicas.
    for _ in 0..20 {
        run(client, "ALTER CLUSTER SET snapshot_retention = '1s'");
        run(client, "SELECT pg_sleep(1.5)");
        run(client, "ALTER CLUSTER RESET snapshot_retention");
        if client.query(&source).is_err() {
            break;
        }
    }
    assert_fails(client, &source, "72000");
    assert_eq!(rows(reader, TOTAL), ORIGINAL);
}

#[test]
fn fragment_can_return_to_a_site_that_keeps_its_past() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE SITE other ENGINE embedded");
    create(client, "WITH (sites = 'main')");
    let first = increment(client);
    run(client, "MOVE FRAGMENT t TO other");
    check_rows_at(client, &first, 0);
    let second = increment(client);
    run(client, "MOVE FRAGMENT t TO main");
    check_rows_at(client, &second, 1);
    assert_fails(client, &format!("{TOTAL} AS OF SYSTEM TIME '{first}'"), "72000");
}

#[test]
fn system_time_is_rejected_where_it_cannot_apply() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create(client, "");
    run(client, "CREATE TEMPORARY TABLE scratch (n int); CREATE VIEW v AS SELECT * FROM t AS OF SYSTEM TIME '-1us'");
    run(client, "CREATE FUNCTION total() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT sum(n) FROM t'");
    let past = format!("AS OF SYSTEM TIME '{}'", now(client));
    assert_eq!(rows(client, "SELECT sum(n) FROM v"), ["465"]);
    for (time, sqlstate) in [("NULL", "22023"), ("'soon'", "22023"), ("now() + '1h'", "22023"), ("'-1h'", "72000")] {
        assert_fails(client, &format!("{TOTAL} AS OF SYSTEM TIME {time}"), sqlstate);
        assert_fails(client, &format!("BEGIN AS OF SYSTEM TIME {time}"), sqlstate);
    }
    for (sql, sqlstate) in [
        (format!("SELECT * FROM t {past} FOR UPDATE"), "0A000"),
        (format!("SELECT * FROM scratch {past}"), "0A000"),
        (format!("SELECT (SELECT total() FROM t {past} LIMIT 1)"), "0A000"),
        (format!("WITH w AS (TABLE t) INSERT INTO scratch SELECT n FROM w {past}"), "0A000"),
        (format!("WITH w AS (DELETE FROM t) SELECT * FROM t {past}"), "0A000"),
        (format!("BEGIN READ WRITE, {past}"), "0A000"),
        (format!("BEGIN; SELECT 1; SET TRANSACTION {past}"), "25001"),
        (format!("BEGIN {past}; SET TRANSACTION READ WRITE"), "25001"),
        ("DELETE FROM v".to_owned(), "55000"),
    ] {
        assert_fails(client, &sql, sqlstate);
    }
    run(client, "ALTER CLUSTER SET snapshot_retention = '1s'");
    run(client, "SELECT pg_sleep(1.1)");
    assert_fails(client, &format!("{TOTAL} {past}"), "72000");
    assert_fails(client, "BEGIN AS OF SYSTEM TIME follower_read_timestamp()", "72000");
}

#[test]
fn read_only_transaction_locks_rows_unless_it_reads_the_past() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create(client, "");
    let time = now(client);
    for sql in [
        "SELECT * FROM t WHERE id = 1 FOR UPDATE",
        "DECLARE c CURSOR FOR SELECT * FROM t FOR SHARE; FETCH c",
        "DO 'BEGIN PERFORM FROM t FOR UPDATE; END'",
    ] {
        run(client, &format!("BEGIN READ ONLY; {sql}; COMMIT"));
        assert_fails(client, &format!("BEGIN AS OF SYSTEM TIME '{time}'; {sql}"), "25006");
    }
}

#[test]
fn waiting_change_ignores_rows_that_begin_to_match() {
    let server = Atoll::start();
    let first = &mut connect(&server);
    let second = &mut connect(&server);
    let observer = &mut connect(&server);
    create(first, "");
    run(first, "CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'");
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";
    for definition in ["SELECT", "CREATE TRIGGER pass BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION pass()"] {
        run(first, definition);
        for (change, expected) in [("n = n + 1", &["5"][..]), ("id = id + 100", &["105", "106"])] {
            run(first, "UPDATE t SET id = id % 100, n = id % 100");
            run(first, &format!("BEGIN; UPDATE t SET {change}"));
            let mut updated = std::thread::scope(|scope| {
                let update = scope.spawn(|| rows(second, "UPDATE t SET n = 0 WHERE n IN (5, 6) RETURNING id"));
                await_query_result(observer, waiting, &["1"]);
                run(first, "COMMIT");
                update.join().expect("the update should succeed")
            });
            updated.sort();
            assert_eq!(updated, expected, "{definition}; {change}");
        }
    }
}
