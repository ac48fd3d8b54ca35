//! EXPLAIN ANALYZE counts the rows that a statement reads, its requests and its round trips.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use serde_json::Value;
use std::io;

const FIELDS: [&str; 3] = ["Rows Read", "Requests", "Round Trips"];

const ROW_EXECUTOR: &str = "SET LOCAL atoll.executor = rows";
const BATCH_EXECUTOR: &str = "SET LOCAL atoll.small_plans = off; SET LOCAL atoll.distribute = off";
const STAGES: &str = "SET LOCAL atoll.small_plans = off; SET LOCAL atoll.distribute = shuffle";

const BY_KEY: &str = "SELECT v FROM a WHERE id = 7";
const BY_INDEX: &str = "SELECT v FROM a WHERE org = 7";
const NO_MATCH: &str = "SELECT id FROM a WHERE v + 1 = 0";
const UPDATE: &str = "UPDATE a SET v = v + 1 WHERE id = 7";

/// Statements with their settings, and the rows that they read in any layout.
const READS: [(&str, &str, u64); 9] = [
    ("", BY_KEY, 1),
    ("", "SELECT v FROM a WHERE id = 0", 0),
    (ROW_EXECUTOR, BY_INDEX, 20),
    (ROW_EXECUTOR, NO_MATCH, 1000),
    (BATCH_EXECUTOR, NO_MATCH, 1000),
    (STAGES, "SELECT v % 10, count(*) FROM a GROUP BY 1", 1000),
    ("", UPDATE, 1),
    ("", "INSERT INTO b VALUES (1, 7)", 1),
    ("", "SELECT three_lookups()", 3),
];

fn create_tables(client: &mut Client, options: &str) {
    let schema = format!(
        "CREATE TABLE a (id int PRIMARY KEY, org int, v int) {options};
         CREATE INDEX ON a (org);
         CREATE TABLE b (id int PRIMARY KEY, a int REFERENCES a) {options};
         INSERT INTO a SELECT g, g % 50, g FROM generate_series(1, 1000) g;
         CREATE FUNCTION three_lookups() RETURNS void LANGUAGE plpgsql
           AS 'BEGIN FOR i IN 1..3 LOOP PERFORM v FROM a WHERE id = i; END LOOP; END'"
    );
    run(client, &schema);
    run(client, "ANALYZE");
}

fn explain(client: &mut Client, settings: &str, options: &str, sql: &str) -> Vec<String> {
    run(client, &format!("BEGIN; {settings}"));
    let lines = rows(client, &format!("EXPLAIN ({options}) {sql}"));
    run(client, "ROLLBACK");
    lines
}

fn text_counts(lines: &[String]) -> [Option<u64>; 3] {
    FIELDS.map(|field| lines.iter().find_map(|line| line.strip_prefix(field)?.strip_prefix(": ")?.parse().ok()))
}

/// Returns the counts of a statement. An earlier run sends the definitions of its tables to the other nodes.
fn counts(client: &mut Client, settings: &str, sql: &str) -> [u64; 3] {
    explain(client, settings, "ANALYZE", sql);
    let lines = explain(client, settings, "ANALYZE", sql);
    text_counts(&lines).map(|count| count.unwrap_or_else(|| panic!("a count is missing: {lines:#?}")))
}

#[test]
fn standalone_server_counts_rows_in_all_formats() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create_tables(client, "WITH (fragments = 4)");
    for (settings, sql, read) in READS {
        assert_eq!(counts(client, settings, sql), [read, 0, 0], "{settings}: {sql}");
    }

    // The planner sends this query straight to the batch executor.
    assert_eq!(counts(client, "", "SELECT count(*) FROM a x, a y WHERE x.v < y.v"), [2000, 0, 0]);

    let expected = [Some(1000), Some(0), Some(0)];
    for layout in ["INTERNAL off", "INTERNAL on"] {
        let text = explain(client, "", &format!("ANALYZE, {layout}"), NO_MATCH);
        assert_eq!(text_counts(&text), expected, "{text:#?}");
        assert!(text.last().is_some_and(|line| line.starts_with("Execution Time: ")), "{text:#?}");
        let json = explain(client, "", &format!("ANALYZE, FORMAT JSON, {layout}"), NO_MATCH).concat();
        let document: Value = serde_json::from_str(&json).expect("the plan should be JSON");
        assert_eq!(FIELDS.map(|field| document[0][field].as_u64()), expected, "{json}");
        for options in ["SUMMARY", "ANALYZE, SUMMARY OFF"] {
            assert_eq!(text_counts(&explain(client, "", &format!("{options}, {layout}"), NO_MATCH)), [None; 3]);
        }
    }
}

#[test]
fn external_databases_count_the_rows_that_they_return() -> io::Result<()> {
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[])?;
    let server = Atoll::start();
    let client = &mut connect(&server);
    for (engine, url) in [("postgres", postgres.url()), ("mysql", mariadb.fresh_database()?)] {
        run(client, &format!("CREATE SITE at_{engine} ENGINE {engine} OPTIONS (url '{url}')"));
        run(client, &format!("CREATE SCHEMA {engine}; SET search_path = {engine}"));
        create_tables(client, &format!("TABLESPACE at_{engine}"));
        for (settings, sql, expected) in
            [("", BY_KEY, 1), (ROW_EXECUTOR, NO_MATCH, 1000), (BATCH_EXECUTOR, "SELECT max(v) FROM a", 1)]
        {
            let [read, requests, round_trips] = counts(client, settings, sql);
            assert_eq!(read, expected, "{engine}: {sql}");
            assert!(requests > 0 && round_trips == requests, "{engine}: {sql}: {requests} and {round_trips}");
        }
        let [_, one, _] = counts(client, "", BY_KEY);
        let [_, three, _] = counts(client, "", "SELECT three_lookups()");
        assert!(three >= one + 2, "{engine}: {one} and {three} requests");
    }
    Ok(())
}

#[test]
fn cluster_counts_the_work_of_all_nodes() -> io::Result<()> {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let first = &mut connect(cluster.node(1));
    create_tables(first, "");
    let leader = "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
                  JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = 'a'";
    let leader: usize = rows(first, leader).concat().parse().map_err(io::Error::other)?;
    let local = &mut connect(cluster.node(leader));
    let remote = &mut connect(cluster.node(leader % 3 + 1));
    for (settings, sql, read) in READS {
        assert_eq!(counts(local, settings, sql)[0], read, "at the leader, {settings}: {sql}");
        assert_eq!(counts(remote, settings, sql)[0], read, "at another node, {settings}: {sql}");
    }
    for sql in [BY_KEY, BY_INDEX, UPDATE] {
        assert_eq!(counts(local, "", sql)[1..], [0, 0], "{sql}");
        assert_eq!(counts(remote, "", sql)[1..], [1, 1], "{sql}");
    }
    assert_eq!(counts(remote, "", "SELECT three_lookups()"), [3, 1, 1]);
    assert_eq!(counts(remote, "SET LOCAL atoll.disabled_routes = 'call'", "SELECT three_lookups()"), [3, 3, 3]);
    for options in ["COSTS OFF", "ANALYZE"] {
        let lines = explain(remote, "", options, BY_INDEX);
        assert!(lines.iter().any(|line| line == "Route: call"), "{lines:#?}");
        assert!(lines.iter().any(|line| line.trim().starts_with("Shipped To: default_")), "{lines:#?}");
    }

    run(remote, "CREATE SCHEMA sharded; SET search_path = sharded");
    create_tables(remote, "WITH (fragments = 12)");
    for (settings, sql, read) in READS {
        assert_eq!(counts(remote, settings, sql)[0], read, "sharded, {settings}: {sql}");
    }
    // A fan-out counts once, after the request for the snapshot's timestamp.
    for (settings, sql) in [("", BY_INDEX), (BATCH_EXECUTOR, NO_MATCH), ("", "SELECT id FROM a ORDER BY id LIMIT 3")] {
        let [_, requests, round_trips] = counts(remote, settings, sql);
        let has_lease = rows(remote, "SELECT holds_timestamp_lease FROM atoll.nodes WHERE is_this") == ["t"];
        let is_expected = round_trips == 2 || (round_trips == 1 && has_lease);
        assert!(requests >= 2 && is_expected, "{sql}: {requests} requests in {round_trips} round trips");
    }
    Ok(())
}
