//! Tests reads with `atoll.max_staleness`, and how statements report the regions that they use.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const TOTAL: &str = "SELECT sum(n) FROM t";
const CREATE: &str = "CREATE TABLE t (id int PRIMARY KEY, n int)";
const FILL: &str = "INSERT INTO t SELECT g, 10 FROM generate_series(1, 30) g";

/// Repeats a statement under EXPLAIN ANALYZE until its plan has a line.
#[track_caller]
fn await_plan_line(client: &mut Client, sql: &str, line: &str) {
    let started = Instant::now();
    loop {
        let plan = rows(client, &format!("EXPLAIN ANALYZE {sql}"));
        if plan.iter().any(|own| own == line) {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{sql} lacks {line:?}: {plan:#?}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Changes a row until the reader returns an earlier value, which shows that it uses a recent snapshot.
fn await_stale_read(writer: &mut Client, reader: &mut Client, query: &str) {
    let started = Instant::now();
    loop {
        let latest = rows(writer, "UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n");
        let seen = rows(reader, query);
        if query.starts_with("BEGIN") {
            run(reader, "COMMIT");
        }
        if seen != latest {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{query} has always read the present");
    }
}

#[test]
fn stale_reads_send_no_request_and_keep_their_guarantees() {
    let cluster = Cluster::start_spread(3);
    let writer = &mut connect(cluster.node(1));
    run(writer, CREATE);
    run(writer, FILL);
    let reader = &mut connect(cluster.node(2));
    run(reader, "SET atoll.max_staleness = '1min'");
    await_plan_line(reader, TOTAL, "Requests: 0");

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for id in (1..30).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                run(writer, &format!("UPDATE t SET n = n + sign(id - {id} - 0.5) WHERE id IN ({id}, {id} + 1)"));
            }
        });
        let totals = reader.query("SET atoll.max_staleness = '400ms'").map(|_| {
            let read = |_| reader.query(TOTAL).map(|reply| reply.rows[0][0].clone()).map_err(|error| error.to_string());
            (0..200).map(read).collect::<Vec<_>>()
        });
        stop.store(true, Ordering::Relaxed);
        assert_eq!(totals.ok(), Some(vec![Ok(Some("300".to_owned())); 200]));
    });

    let point = "SELECT n FROM t WHERE id = 1";
    let latest = rows(writer, "UPDATE t SET n = 1000 WHERE id = 1 RETURNING n");
    thread::sleep(Duration::from_millis(400));
    assert_eq!(rows(reader, point), latest, "a commit beyond the bound is visible");

    run(reader, "SET atoll.max_staleness = '1min'");
    await_stale_read(writer, reader, point);
    await_stale_read(writer, reader, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {point}"));
    for value in 0..5 {
        run(reader, &format!("UPDATE t SET n = {value} WHERE id = 1"));
        assert_eq!(rows(reader, point), [value.to_string()], "the session sees its own commit");
    }
}

#[test]
fn statements_that_write_lock_or_follow_ddl_read_the_present() {
    let cluster = Cluster::start_spread(3);
    let writer = &mut connect(cluster.node(1));
    run(writer, CREATE);
    run(writer, FILL);
    let reader = &mut connect(cluster.node(2));
    run(reader, "SET atoll.max_staleness = '1min'");
    let point = "SELECT n FROM t WHERE id = 1";
    for fresh in [
        "SELECT n FROM t WHERE id = 1 FOR SHARE",
        "SELECT 1; UPDATE t SET n = n WHERE id = 1 RETURNING n",
        "SELECT sum(n) FROM t; WITH u AS (UPDATE t SET n = n WHERE id = 2) SELECT n FROM t WHERE id = 1",
        "BEGIN; SELECT n FROM t WHERE id = 1",
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t WHERE id = 1",
        "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY; SELECT n FROM t WHERE id = 1",
    ] {
        await_stale_read(writer, reader, point);
        let latest = rows(writer, "UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n");
        assert_eq!(rows(reader, fresh).last(), latest.last(), "{fresh}");
        run(reader, "ROLLBACK");
    }
    await_stale_read(writer, reader, point);
    run(writer, "INSERT INTO t VALUES (31, -7)");
    run(writer, "CREATE INDEX ON t (n)");
    assert_eq!(rows(reader, "SELECT id FROM t WHERE n = -7"), ["31"]);
}

#[test]
fn node_without_a_member_reads_one_in_its_region() {
    let cluster = Cluster::start_unreplicated_with(4, &|node| {
        vec![("ATOLL_REGION", ["america", "asia", "europe", "europe"][node.id - 1].to_owned())]
    });
    let writer = &mut connect(cluster.node(1));
    run(writer, "CREATE SITE g ENGINE quorum OPTIONS (members 'main, node2, node3')");
    run(writer, &format!("{CREATE} TABLESPACE g"));
    run(writer, FILL);
    await_query_result(writer, "SELECT member FROM atoll.group_members WHERE role = 'leader'", &["main"]);
    let reader = &mut connect(cluster.node(4));
    await_plan_line(reader, TOTAL, "Regions: america");
    await_plan_line(reader, "UPDATE t SET n = 10 WHERE id = 1", "Regions: america, asia, europe");
    assert_eq!(rows(reader, TOTAL), ["300"]);
    let crossings = format!("SELECT cross_region_calls FROM atoll.statements WHERE query = '{TOTAL}'");
    assert_eq!(rows(reader, &crossings), ["1"]);

    run(reader, "SET atoll.max_staleness = '1min'");
    await_plan_line(reader, TOTAL, "Regions: europe");
    await_stale_read(writer, reader, "SELECT n FROM t WHERE id = 1");
    assert_eq!(rows(reader, "SELECT count(*) FROM t"), ["30"]);
}
