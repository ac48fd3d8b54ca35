//! Tests of plain tables, which start together in one group and spread later.

use super::TestResult;
use super::workload::run_with_fault;
use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Node};
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// A table's numbers of fragments and of groups.
const TOGETHER: &str = "1/1";
const SPREAD: &str = "12/3";

fn shape_query(table: &str) -> String {
    format!("SELECT count(*) || '/' || count(DISTINCT site) FROM atoll.replicas WHERE table_name = '{table}'")
}

fn shape(client: &mut Client, table: &str) -> String {
    rows(client, &shape_query(table)).concat()
}

fn await_spread(cluster: &Cluster, table: &str) -> io::Result<()> {
    await_shape(cluster, table, SPREAD)
}

fn await_shape(cluster: &Cluster, table: &str, expected: &str) -> io::Result<()> {
    let sql = shape_query(table);
    cluster.eventually("the table has its new fragments", |client| Ok(client.query(&sql)?.scalar() == Some(expected)))
}

fn await_switching(cluster: &Cluster, table: &str) -> io::Result<()> {
    let sql = format!("SELECT 1 FROM atoll.layout_changes WHERE table_name = '{table}' AND state = 'switching'");
    cluster.eventually("the rows are copied", |client| Ok(!client.query(&sql)?.rows.is_empty()))
}

fn create(client: &mut Client, table: &str) {
    run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int UNIQUE)"));
    run(client, &format!("INSERT INTO {table} SELECT g, g FROM generate_series(1, 100) g"));
}

/// Opens a transaction like that of a dump, which delays automatic switches.
fn begin_dump(server: &dyn Server) -> Client {
    let mut client = connect(server);
    run(&mut client, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_sleep(1.1)");
    client
}

/// Repeats each statement on a connection of its own until `wait` returns. None may fail. Returns the number of runs,
/// without those of a COPY, which sends the value 2.
fn repeat_during(cluster: &Cluster, statements: &[(usize, &str)], wait: impl FnOnce() -> TestResult) -> usize {
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let mut clients = Vec::new();
        for &(node, sql) in statements {
            clients.push(scope.spawn(move || {
                let mut client = connect(cluster.node(node));
                let mut runs = 0_usize;
                while !stop.load(Ordering::Relaxed) {
                    if sql.starts_with("COPY") {
                        client.copy_in(sql, b"2\n").unwrap_or_else(|error| panic!("{sql}: {error}"));
                        thread::sleep(Duration::from_millis(100));
                    } else {
                        run(&mut client, sql);
                        runs += 1;
                    }
                }
                runs
            }));
        }
        let outcome = wait();
        stop.store(true, Ordering::Relaxed);
        outcome.expect("the table should spread under load");
        clients.into_iter().map(|client| client.join().expect("no statement should fail")).sum()
    })
}

/// Writes the `/proc` files of a machine with one processor, which its node has used for `percent` of the time.
pub(super) fn write_cpu_counters(root: &Path, seconds: u64, percent: u64) -> io::Result<()> {
    fs::create_dir_all(root.join("proc/self"))?;
    for (name, content) in [
        ("self/status", "Cpus_allowed_list: 0".to_owned()),
        ("self/stat", format!("1 (atoll) S 0 0 0 0 0 0 0 0 0 0 {} 0", seconds * percent)),
        ("stat", format!("cpu0 0 0 0 {} 0", seconds * (100 - percent))),
        ("uptime", seconds.to_string()),
    ] {
        fs::write(root.join("next"), content)?;
        fs::rename(root.join("next"), root.join("proc").join(name))?;
    }
    Ok(())
}

#[test]
fn only_plain_tables_start_in_the_home_group_of_their_database() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(
        client,
        "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b AS TABLE a; CREATE MATERIALIZED VIEW c AS TABLE a",
    );
    run(client, "REBALANCE");
    assert_eq!(rows(client, "SELECT site FROM atoll.replicas WHERE table_name IN ('a', 'b', 'c')"), ["default_1"; 3]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.definitions WHERE statement ~ 'fragments|PARTITION'"), ["0"]);

    run(client, "CREATE DATABASE other");
    let other = &mut Client::connect(cluster.node(3).address(), "atoll", "other")?;
    run(other, "CREATE TABLE elsewhere (id int)");
    assert_eq!(rows(other, "SELECT site FROM atoll.replicas WHERE table_name LIKE '%elsewhere'"), ["default_2"]);

    run(client, "CREATE TOPIC d (n int); CREATE TABLE e (n int) WITH (auto_split = true)");
    cluster.set_default_layout("spread");
    run(client, "CREATE TABLE f (n int)");
    assert_eq!(["a", "d", "e", "f"].map(|table| shape(client, table)), [TOGETHER, SPREAD, SPREAD, SPREAD]);
    run(client, "ALTER TABLE a SET (auto_split = true)");
    Ok(await_spread(&cluster, "a")?)
}

#[test]
fn statements_that_need_fragments_spread_the_table_first() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    for (table, sql, expected) in [
        ("a", "MOVE FRAGMENT a_3 TO default_2", SPREAD),
        ("b", "SPLIT FRAGMENT b_0", "13/3"),
        ("c", "MERGE FRAGMENTS c_5, c_11", "11/3"),
        ("d", "ALTER TABLE a SET (colocate_with = 'd', colocate_on = 'id')", SPREAD),
    ] {
        create(client, table);
        run(client, sql);
        assert_eq!(shape(client, table), expected, "{sql}");
        assert_eq!(rows(client, &format!("SELECT sum(n) FROM {table}")), ["5050"], "{sql}");
    }

    create(client, "t");
    assert_eq!(expect_sql_error(client, "MOVE FRAGMENT t_12 TO default_2").0, "42P01");
    for (end, expected) in [("ROLLBACK", TOGETHER), ("COMMIT", SPREAD)] {
        run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO t VALUES (101, 101)");
        run(client, "CREATE TABLE child WITH (colocate_with = 't', colocate_on = 'id') AS TABLE t");
        run(client, end);
        assert_eq!(shape(client, "t"), expected);
    }
    assert_eq!(rows(client, "SELECT sum(t.n) FROM t JOIN child USING (id)"), ["5151"]);
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (102, 1)").0, "23505");
}

#[test]
fn automatic_spreading_yields_to_loads_ddl_and_dumps() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    let loader = &mut connect(cluster.node(3));
    create(client, "t");
    create(client, "pinned");
    run(client, "CREATE TABLE child (id int REFERENCES t) WITH (fragments = 1)");
    let dump = &mut begin_dump(cluster.node(3));
    // Like a long COPY, this transaction keeps the definitions with which it began.
    run(loader, "BEGIN ISOLATION LEVEL REPEATABLE READ; INSERT INTO child VALUES (1)");
    run(client, "ALTER CLUSTER SET spread_threshold = '500B'");
    // The switch must wait for the loader.
    let changes = "SELECT 1 FROM atoll.layout_changes WHERE table_name = 't'";
    cluster.eventually("the parent is spreading", |client| Ok(!client.query(changes)?.rows.is_empty()))?;
    run(loader, "INSERT INTO child VALUES (2); COMMIT");
    await_switching(&cluster, "t")?;
    await_switching(&cluster, "pinned")?;
    run(client, "ALTER TABLE pinned SET (fragments = 1)");
    assert_eq!(rows(dump, "SELECT sum(n) FROM t"), ["5050"]);
    run(client, "BEGIN; INSERT INTO t VALUES (101, 101); ALTER TABLE t ALTER n TYPE bigint; COMMIT");
    run(dump, "COMMIT");
    await_spread(&cluster, "t")?;
    assert_eq!(rows(client, "SELECT sum(n) FROM t"), ["5151"]);
    assert_eq!(["pinned", "child"].map(|table| shape(client, table)), [TOGETHER; 2]);
    Ok(())
}

#[test]
fn large_fragment_spreads_and_then_splits_under_a_writer() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, "ALTER CLUSTER SET split_threshold = '20kB'");
    let values =
        |first: u32, last: u32| format!("SELECT g, 0, repeat('x', 100) FROM generate_series({first}, {last}) g");
    for (table, options) in [("declared", "WITH (fragments = 1)"), ("t", "")] {
        run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int, pad text) {options}"));
        run(client, &format!("INSERT INTO {table} {}", values(1, 300)));
    }
    await_spread(&cluster, "t")?;
    run(client, &format!("INSERT INTO t {} WHERE atoll.locate('t', g::text) = 't_0'", values(1001, 3500)));
    let count = rows(client, "SELECT count(*) FROM t").concat();
    let update = format!("UPDATE t SET n = n + 1 WHERE id = {}", rows(client, "SELECT max(id) FROM t").concat());
    let runs = repeat_during(&cluster, &[(1, update.as_str())], || Ok(await_shape(&cluster, "t", "13/3")?));
    assert_eq!(rows(client, "SELECT count(*), sum(n) FROM t"), [format!("{count},{runs}")]);
    assert_eq!(shape(client, "declared"), TOGETHER);
    Ok(())
}

#[test]
fn spreading_by_split_threshold_shows_what_it_waits_for() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE t (id int PRIMARY KEY, pad text)");
    run(client, "INSERT INTO t SELECT g, repeat('x', 100) FROM generate_series(1, 300) g");
    let long_writer = &mut connect(cluster.node(3));
    run(long_writer, "BEGIN; DELETE FROM t WHERE id = 1");
    run(client, "ALTER CLUSTER SET split_threshold = '20kB'");
    let reason = "SELECT 1 FROM atoll.jobs WHERE last_error LIKE '%cannot spread table%a long transaction%'";
    cluster.eventually("the delay is shown", |client| Ok(!client.query(reason)?.rows.is_empty()))?;
    run(long_writer, "ROLLBACK");
    Ok(await_spread(&cluster, "t")?)
}

#[test]
fn table_spreads_by_split_threshold_between_overlapping_writers_of_a_second() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE t (id serial PRIMARY KEY, pad text)");
    run(client, "INSERT INTO t (pad) SELECT repeat('x', 100) FROM generate_series(1, 300)");
    let writers = [1.0, 1.1, 1.2, 1.3, 1.4, 1.5]
        .map(|seconds| format!("DO $$ BEGIN INSERT INTO t (pad) VALUES (''); PERFORM pg_sleep({seconds}); END $$"));
    let statements: Vec<(usize, &str)> = (1..=3).cycle().zip(writers.iter().map(String::as_str)).collect();
    let runs = repeat_during(&cluster, &statements, || {
        client.query("ALTER CLUSTER SET split_threshold = '20kB'")?;
        // The start and the switch each take several attempts.
        let changes = "SELECT 1 FROM atoll.layout_changes WHERE table_name = 't'";
        cluster.eventually("the table has begun to spread", |client| {
            Ok(!client.query(changes)?.rows.is_empty() || client.query(&shape_query("t"))?.scalar() == Some(SPREAD))
        })?;
        Ok(await_spread(&cluster, "t")?)
    });
    assert_eq!(rows(client, "SELECT count(*) - 300 FROM t"), [runs.to_string()]);
}

#[test]
fn large_loads_spread_their_empty_tables_first() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, "ALTER CLUSTER SET spread_threshold = '50kB'");
    run(client, "CREATE TABLE a (n int, pad text); CREATE TABLE b (LIKE a); CREATE TABLE few (LIKE a)");
    let values = "SELECT g, repeat(md5(g::text), 32) FROM generate_series(1, 100) g";
    run(client, &format!("INSERT INTO few {values} WHERE g = 1"));
    run(client, &format!("CREATE TABLE created AS {values}"));
    assert_eq!(["few", "created"].map(|table| shape(client, table)), [TOGETHER, SPREAD]);
    run(client, &format!("INSERT INTO a {values}"));
    assert_eq!(rows(client, "SELECT sum(n) FROM a"), ["5050"]);
    run(client, "CREATE TABLE copied (LIKE a); CREATE TABLE rejected (LIKE a)");
    // A whole batch precedes the restart.
    let data = format!("1\t{}\n", "x".repeat(1000)).repeat(60);
    client.copy_in("COPY copied FROM STDIN", ("1\t\n".repeat(8200) + &data).as_bytes())?;
    assert_eq!(rows(client, "SELECT sum(n) FROM copied"), ["8260"]);
    cluster.eventually("a COPY has spread its table before failing", |client| {
        assert!(client.copy_in("COPY rejected FROM STDIN", format!("{data}x\tx\n").as_bytes()).is_err());
        Ok(shape(client, "rejected") == SPREAD)
    })?;
    assert_eq!(rows(client, "SELECT count(*) FROM rejected"), ["0"]);
    // This load fails, so the table's size cannot be the cause.
    let failing = "INSERT INTO b SELECT 1 / (g - 1) FROM generate_series(1, 5000) g";
    Ok(cluster.eventually("the empty table is spread", |client| {
        assert_eq!(expect_sql_error(client, failing).0, "22012");
        Ok(shape(client, "b") == SPREAD)
    })?)
}

#[test]
fn table_spreads_between_overlapping_writers_that_lock_in_both_orders() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    create(client, "t");
    run(client, "CREATE TABLE child (id int REFERENCES t) WITH (fragments = 1)");
    let parent = "INSERT INTO t VALUES (nextval('ids'))";
    let child = "INSERT INTO child VALUES (1)";
    run(client, "CREATE SEQUENCE ids START 101");
    let parent_first = format!("DO $$ BEGIN {parent}; PERFORM pg_sleep(2.2); {child}; END $$");
    let child_first = format!("DO $$ BEGIN {child}; PERFORM pg_sleep(0.3); {parent}; END $$");
    let statements = [(1, "COPY child FROM STDIN"), (2, parent_first.as_str()), (3, child_first.as_str())];
    let runs = repeat_during(&cluster, &statements, || {
        client.query("SELECT pg_sleep(0.2)")?;
        client.query("ALTER CLUSTER SET spread_threshold = '500B'")?;
        Ok(await_spread(&cluster, "t")?)
    });
    let counts = rows(client, "SELECT count(*) - 100, (SELECT count(*) FROM child WHERE id = 1) FROM t");
    assert_eq!(counts, [format!("{runs},{runs}")]);
}

#[test]
fn saturated_leader_gives_up_a_database_before_its_busy_table_spreads() -> TestResult {
    let machines = tempfile::tempdir()?;
    let root = |id: usize| machines.path().join(id.to_string());
    let settings = |node: &Node| vec![("ATOLL_TEST_CPU_ROOT", root(node.id).display().to_string())];
    let cluster = Cluster::start_with(3, &settings);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE quiet (n int)");
    create(client, "t");
    run(client, "CREATE DATABASE other");
    let other = &mut Client::connect(cluster.node(3).address(), "atoll", "other")?;
    create(other, "busy");
    run(other, "MOVE FRAGMENT busy TO default_1");
    create(other, "idle");
    let groups = "SELECT site FROM atoll.replicas WHERE table_name ~ '(busy|idle)$'";
    assert_eq!(rows(other, groups), ["default_1"; 2]);
    let started = Instant::now();
    let mut updates = 0;
    while shape(client, "t") != SPREAD {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "the table has not spread\n{}", cluster.logs());
        // The clocks of these machines run ten times as fast. Node 3 has room for just over half of node 1's load.
        for (id, percent) in [(1, 100), (2, 60), (3, 30)] {
            write_cpu_counters(&root(id), (started.elapsed() * 10).as_secs(), percent)?;
        }
        run(client, "UPDATE t SET n = n + 100");
        run(other, "UPDATE busy SET n = n + 100 WHERE id > 50");
        updates += 1;
        thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(rows(other, groups), ["default_3"; 2]);
    assert_eq!(rows(other, "SELECT sum(n) FROM busy"), [(5050 + 5000 * updates).to_string()]);
    assert_eq!(rows(client, "SELECT sum(n) FROM t"), [(5050 + 10_000 * updates).to_string()]);
    assert_eq!(shape(client, "quiet"), TOGETHER);
    Ok(())
}

#[test]
#[ignore = "long tier: needs two idle processors"]
fn busy_table_spreads_only_to_spare_processors() {
    let cluster = Cluster::start(3);
    let pin = |id: usize, processor: &str| -> io::Result<()> {
        let process = cluster.node(id).process_id().unwrap_or_default().to_string();
        let output = Command::new("taskset").args(["-apc", processor, process.as_str()]).output()?;
        if output.status.success() { Ok(()) } else { Err(io::Error::other(format!("{output:?}"))) }
    };
    let client = &mut connect(cluster.node(2));
    create(client, "t");
    repeat_during(&cluster, &[(1, "SELECT max(md5(n::text)) FROM t"); 4], || {
        (1..=3).try_for_each(|id| pin(id, "0"))?;
        thread::sleep(Duration::from_secs(40));
        if client.query(&shape_query("t"))?.scalar() != Some(TOGETHER) {
            return Err("the table has spread although all nodes share a processor".into());
        }
        (2..=3).try_for_each(|id| pin(id, "1"))?;
        Ok(await_spread(&cluster, "t")?)
    });
}

#[test]
#[ignore = "long tier: writes 2 GB to each of three nodes"]
fn table_spreads_while_it_grows_to_gigabytes() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    client.set_timeout(Duration::from_secs(600)).expect("the socket should be open");
    run(client, "ALTER CLUSTER SET spread_threshold = '256MB'");
    run(client, "CREATE TABLE t (id bigserial PRIMARY KEY, n int, pad text); CREATE INDEX ON t (n)");
    let insert = "INSERT INTO t (n, pad) SELECT g, repeat(md5(random()::text), 128) FROM generate_series(1, 200) g";
    let runs = repeat_during(&cluster, &[(1, insert), (2, insert), (3, insert)], || {
        let started = Instant::now();
        while client.query("SELECT count(*) >= 2500 FROM t WHERE n = 1")?.scalar() != Some("t")
            || client.query(&shape_query("t"))?.scalar() != Some(SPREAD)
        {
            if started.elapsed() > Duration::from_secs(3600) {
                return Err(cluster.logs().into());
            }
            client.query("UPDATE t SET n = n WHERE id <= 10")?;
            thread::sleep(Duration::from_secs(2));
        }
        Ok(())
    });
    assert_eq!(rows(client, "SELECT count(*), sum(n) FROM t"), [format!("{},{}", runs * 200, runs * 20_100)]);
}

#[test]
fn spreading_survives_a_crash_of_the_home_node_under_load() -> TestResult {
    let mut cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    bank::setup(false, 2).iter().for_each(|sql| run(client, sql));
    run(client, "CREATE TABLE probe (id int PRIMARY KEY, n bigint); INSERT INTO probe VALUES (1, 0)");
    // The crash ends this transaction.
    let _dump = begin_dump(cluster.node(1));
    run(client, "ALTER CLUSTER SET spread_threshold = '200B'");
    await_switching(&cluster, "accounts")?;
    let mut tellers: Vec<Teller> = (0..2).map(|n| Teller::new(n, 5)).collect();
    run_with_fault(&cluster, &mut tellers, || cluster.signal(1, "-KILL"))?;
    cluster.kill(1);
    cluster.restart(1)?;
    await_spread(&cluster, "accounts")?;
    Ok(wait_and_audit(&cluster, &tellers)?)
}
