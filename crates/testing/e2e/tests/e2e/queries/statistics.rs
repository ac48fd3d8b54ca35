//! Without ANALYZE, the planner knows the size of a table and the values in all of it, wherever it is stored.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::pause_polling;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use serde_json::Value;
use std::io;
use std::time::{Duration, Instant};

/// The value `late` occurs only in the last quarter of the keys.
const KIND: &str = "CASE WHEN g > 0.75 * total THEN 'late' ELSE 'early' END";

fn fill(client: &mut Client, total: u32) {
    let source = format!("generate_series(1, {total}) g, (VALUES ({total})) v (total)");
    run(client, &format!("INSERT INTO t SELECT g, {KIND} FROM {source}"));
}

fn estimate(client: &mut Client, query: &str) -> f64 {
    let json = rows(client, &format!("EXPLAIN (FORMAT JSON) {query}")).concat();
    let document: Value = serde_json::from_str(&json).expect("the plan should be JSON");
    document[0]["Plan"]["Plan Rows"].as_f64().expect("the plan should have an estimate")
}

#[track_caller]
fn await_estimate(client: &mut Client, condition: &str, expected: f64) {
    let started = Instant::now();
    loop {
        let estimate = estimate(client, &format!("SELECT * FROM t WHERE {condition}"));
        if (0.75..1.25).contains(&(estimate / expected)) {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{condition}: {estimate} rows, not {expected}");
        pause_polling(started);
    }
}

/// Waits for a sample that no statement waits for.
#[track_caller]
fn await_background_sample(client: &mut Client) {
    let query = "SELECT most_common_vals::text, round(most_common_freqs[2]::numeric * 4) FROM pg_stats \
        WHERE tablename = 't' AND attname = 'kind' AND (SELECT kind FROM t WHERE id > 5 ORDER BY id LIMIT 1) = 'early'";
    await_query_result(client, query, &["{early,late},1"]);
}

#[test]
fn estimates_follow_a_table_and_the_changes_of_the_transaction() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, kind text) WITH (fragments = 3)");
    run(client, "BEGIN");
    let lines: Vec<String> = (1..=5000).map(|id| format!("{id}\tcopied\n")).collect();
    client.copy_in("COPY t FROM STDIN", lines.concat().as_bytes()).expect("COPY should succeed");
    assert_eq!(estimate(client, "SELECT * FROM t FOR UPDATE"), 5000.0);
    assert_eq!(estimate(client, "SELECT * FROM t ORDER BY kind"), 5000.0);
    run(client, "ROLLBACK");

    fill(client, 8000);
    await_background_sample(client);
    await_estimate(client, "kind = 'late'", 2000.0);
    await_estimate(client, "id BETWEEN 7001 AND 7500", 500.0);
    run(client, "DELETE FROM t WHERE id > 400");
    await_estimate(client, "kind = 'early'", 400.0);
    await_estimate(client, "kind = 'late'", 1.0);
}

#[test]
fn estimates_follow_the_changes_through_another_node() -> io::Result<()> {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let writer = &mut connect(cluster.node(1));
    run(writer, "CREATE TABLE t (id int PRIMARY KEY, kind text) WITH (fragments = 3)");
    let reader = &mut connect(cluster.node(2));
    assert!(rows(reader, "SELECT * FROM t WHERE id > 5").is_empty());
    fill(writer, 4000);
    await_background_sample(reader);
    await_estimate(reader, "kind = 'late'", 1000.0);
    Ok(())
}

#[track_caller]
fn assert_estimate(client: &mut Client, query: &str, expected: f64) {
    let estimate = estimate(client, query);
    assert!((0.5..2.0).contains(&(estimate / expected)), "{query}: {estimate} rows, not {expected}");
}

#[test]
fn a_statistics_object_corrects_the_estimates_of_another_node() -> io::Result<()> {
    const GROUPS: &str = "SELECT a, b FROM t GROUP BY a, b";
    // Unlike the batch executor, the row executor does not test conditions together by itself.
    const FILTER: &str = "SELECT * FROM t WHERE a = 7 AND b = '7' FOR UPDATE";
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let writer = &mut connect(cluster.node(1));
    run(writer, "CREATE TABLE t (id int PRIMARY KEY, unused int, a int, b text) WITH (fragments = 3)");
    run(writer, "ALTER TABLE t DROP COLUMN unused");
    run(writer, "INSERT INTO t SELECT g, g % 20, (g % 20)::text FROM generate_series(1, 4000) g");
    run(writer, "CREATE STATISTICS pair ON a, b FROM t");
    run(writer, "CREATE INDEX ON t (a, b)");
    let reader = &mut connect(cluster.node(2));
    run(reader, "ANALYZE t");
    assert_estimate(reader, GROUPS, 20.0);
    assert_estimate(reader, FILTER, 200.0);

    run(reader, "ALTER STATISTICS pair SET STATISTICS 0");
    run(reader, "ANALYZE t");
    assert_estimate(reader, GROUPS, 400.0);
    assert_estimate(reader, FILTER, 10.0);
    Ok(())
}

#[test]
fn a_table_in_an_external_database_is_sampled_up_to_its_end() {
    let postgres = PostgreSql::start();
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, "CREATE TABLE t (id int PRIMARY KEY, kind text) WITH (sites = 'pg')");
    // This is more than a sample reads.
    fill(client, 28_000);
    run(&mut connect(&postgres), "ANALYZE");
    await_estimate(client, "kind = 'late'", 7000.0);
}
