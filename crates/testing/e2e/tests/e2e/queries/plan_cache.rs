//! A prepared statement gets a good plan for each run, while its tables, parameters and settings change.
//!
//! EXPLAIN waits for statistics, so most tests watch the cached plans through metrics, and through the rows that the
//! statements of routines read.

use atoll_e2e::pause_polling;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;
use std::time::{Duration, Instant};

const ON_ROW_EXECUTOR: &str = "atoll_small_plans_total{outcome=\"answered\"}";
const OVERRUNS: &str = "atoll_small_plans_total{outcome=\"gave_up\"}";

/// One of 1,000 events is `stuck`. Only the older half has a `size` of 0.
const EVENTS: &str = "
    CREATE TABLE events (id int PRIMARY KEY, status text, at int, size int);
    CREATE INDEX by_status ON events (status);
    CREATE INDEX by_time ON events (at);
    INSERT INTO events SELECT g, CASE WHEN g % 1000 = 0 THEN 'stuck' ELSE 'done' END, g, g / 15001
      FROM generate_series(1, 30000) g";

/// Creates a function whose query keeps its plans between calls.
fn create_function(client: &mut Client, signature: &str, query: &str) {
    let body = format!("BEGIN RETURN QUERY {query}; END");
    run(client, &format!("CREATE FUNCTION {signature} RETURNS SETOF int LANGUAGE plpgsql AS '{body}'"));
}

/// Checks the result of a query, and returns true if the planner has chosen the row executor for it.
#[track_caller]
fn runs_on_rows(server: &Atoll, client: &mut Client, sql: &str, expected: &[&str]) -> bool {
    let count = || server.metric(ON_ROW_EXECUTOR) + server.metric(OVERRUNS);
    let before = count();
    assert_eq!(rows(client, sql), expected, "{sql}");
    count() > before
}

/// Waits for what the background does to sizes and samples.
#[track_caller]
fn eventually(what: &str, mut is_true: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < Duration::from_secs(60), "never: {what}");
        pause_polling(started);
    }
}

#[test]
fn plans_follow_a_growing_table_without_analyze() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, a int, b int); CREATE INDEX ON t (a); CREATE INDEX ON t (b)");
    run(client, "PREPARE report AS SELECT count(*) FROM t WHERE (a + b) % 2 = $1");
    create_function(client, "find(int, int)", "SELECT id FROM t WHERE a = $1 AND b = $2");
    assert!(runs_on_rows(&server, client, "EXECUTE report (0)", &["0"]));
    assert_eq!(rows_read(client, "SELECT find(0, 0)"), 0);

    // At first only `a` is selective, and later only `b`.
    run(client, "INSERT INTO t SELECT g, g, 0 FROM generate_series(1, 400) g");
    eventually("the index on a is used", || rows_read(client, "SELECT find(7, 0)") == 1);
    assert!(runs_on_rows(&server, client, "EXECUTE report (0)", &["200"]));
    run(client, "INSERT INTO t SELECT g, 7, g FROM generate_series(401, 30000) g");
    assert!(!runs_on_rows(&server, client, "EXECUTE report (0)", &["15000"]));
    eventually("the index on b is used", || rows_read(client, "SELECT find(7, 5000)") == 1);
    assert_eq!(rows(client, "SELECT find(7, 5000)"), ["5000"]);
}

#[test]
fn each_run_gets_the_plan_for_its_values_and_settings() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, EVENTS);
    run(client, "ANALYZE");
    check_alternating_values(&server, client);
    check_switches(client);
    check_wrong_estimate(&server, client);
    check_restart(client);
}

fn check_alternating_values(server: &Atoll, client: &mut Client) {
    create_function(client, "latest(text)", "SELECT id FROM events WHERE status = $1 ORDER BY at DESC LIMIT 3");
    run(client, "PREPARE total (text) AS SELECT sum(size) FROM events WHERE status = $1");
    let common = ("done", ["29999", "29998", "29997"], "14985");
    let rare = ("stuck", ["30000", "29000", "28000"], "15");
    for (status, ids, total) in [common, rare, common, rare] {
        let latest = format!("SELECT latest('{status}')");
        assert_eq!(rows(client, &latest), ids, "{latest}");
        // The plan for the other value would read thousands of rows.
        let count = rows_read(client, &latest);
        assert!(count <= 100, "{latest} has read {count} rows");
        assert_eq!(runs_on_rows(server, client, &format!("EXECUTE total ('{status}')"), &[total]), status == "stuck");
    }
    run(client, "SET atoll.executor = rows; SET enable_indexscan = off");
    assert_eq!(rows_read(client, "SELECT latest('stuck')"), 30_000);
    run(client, "RESET enable_indexscan");
    assert!(rows_read(client, "SELECT latest('stuck')") <= 100);
    run(client, "RESET atoll.executor");
}

fn check_switches(client: &mut Client) {
    run(client, "SET atoll.executor = rows");
    let join = "SELECT count(b.size) FROM events a JOIN events b ON b.id = a.at + 0";
    let sorted_join = "SELECT count(b.size) FROM events a JOIN events b ON b.id = a.id";
    let small_join = format!("{join} WHERE a.id < 5");
    for (switch, query, usual, instead) in [
        ("seqscan", "SELECT sum(size) FROM events WHERE status = 'done'", "Seq Scan", "using by_status"),
        ("indexscan", "SELECT sum(size) FROM events WHERE id < 7", "using events_pkey", "Seq Scan"),
        ("bitmapscan", "SELECT sum(size) FROM events WHERE at = 7 OR id = 9", "by_time, events_pkey", "Seq Scan"),
        ("nestloop", small_join.as_str(), "Nested Loop", "Hash Join"),
        ("hashjoin", join, "Hash Join", "Nested Loop"),
        ("mergejoin", sorted_join, "Merge Join", "Hash Join"),
        ("sort", "SELECT id FROM events WHERE status = 'stuck' ORDER BY at", "Sort", "using by_time"),
    ] {
        run(client, &format!("PREPARE query AS {query}"));
        let expected = rows(client, "EXECUTE query");
        for (value, shown) in [("on", usual), ("off", instead), ("on", usual)] {
            run(client, &format!("SET enable_{switch} = {value}"));
            let plan = rows(client, "EXPLAIN (COSTS OFF) EXECUTE query").join("\n");
            assert!(plan.contains(shown), "with enable_{switch} = {value}:\n{plan}");
            assert_eq!(rows(client, "EXECUTE query"), expected, "{switch} = {value}");
        }
        run(client, "DEALLOCATE query");
    }
    run(client, "RESET atoll.executor");
}

#[test]
fn costs_choose_the_index_of_a_part_and_the_executor_of_a_change() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, EVENTS);
    run(client, "ANALYZE events");
    for (status, uses_batches) in [("stuck", false), ("done", true)] {
        let plan =
            rows(client, &format!("EXPLAIN DELETE FROM events WHERE status = '{status}' AND size + at < 9")).concat();
        assert_eq!(plan.contains("Executor: batches"), uses_batches, "{plan}");
    }
    run(client, "SET atoll.small_plans = off");
    for condition in ["at BETWEEN 11 AND 20", "at > 29990"] {
        let sql = format!("SELECT sum(size) FROM events WHERE status = 'done' AND {condition}");
        let plan = rows(client, &format!("EXPLAIN {sql}")).concat();
        assert!(plan.contains("Executor: batches") && plan.contains("using by_time"), "{plan}");
        assert_eq!(rows_read(client, &sql), 10, "{sql}");
    }
}

/// Half of the rows match, so the planner expects an early stop. But they are all at the far end of the index.
fn check_wrong_estimate(server: &Atoll, client: &mut Client) {
    run(client, "PREPARE oldest AS SELECT id FROM events WHERE size = 0 ORDER BY at DESC LIMIT 1");
    let overruns = server.metric(OVERRUNS);
    assert!(runs_on_rows(server, client, "EXECUTE oldest", &["15000"]));
    assert_eq!(server.metric(OVERRUNS), overruns + 1.0);
    let plan = rows(client, "EXPLAIN EXECUTE oldest").join("\n");
    assert!(plan.contains("Executor: batches"), "EXPLAIN shows the cached choice:\n{plan}");
    assert!(!runs_on_rows(server, client, "EXECUTE oldest", &["15000"]));
}

/// Here the matches are so far away that even the first run starts again with parts.
fn check_restart(client: &mut Client) {
    let last = "SELECT id FROM events WHERE id + 0 < 1500 ORDER BY at DESC LIMIT 1";
    let update = format!("UPDATE events SET size = size + 7 WHERE id = ({last})");
    for sql in [last, update.as_str()] {
        let planned = rows(client, &format!("EXPLAIN {sql}")).join("\n");
        assert!(!planned.contains("Executor: batches"), "{planned}");
        let finished = rows(client, &format!("EXPLAIN ANALYZE {sql}")).join("\n");
        assert!(finished.contains("Executor: batches"), "{finished}");
    }
    assert_eq!(rows(client, "SELECT id, size FROM events WHERE size > 1"), ["1499,7"]);
    create_function(client, "last_id()", last);
    assert_eq!(rows(client, last), ["1499"]);
    assert_eq!(rows(client, "SELECT last_id()"), ["1499"]);
}
