//! Tests that expensive queries do not block other sessions, and that they can be stopped.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, run};
use std::thread;
use std::time::Duration;

/// Returns a condition that takes minutes if `n` is 1, and no time if it is 0.
fn slow_condition(n: &str) -> String {
    format!("repeat('a', 3000000 * {n}) LIKE '%' || repeat('a', 30000) || 'b'")
}

#[test]
fn writes_finish_while_an_expensive_query_occupies_the_only_worker() {
    let cluster = Cluster::start_with(1, &|_| vec![("TOKIO_WORKER_THREADS", "1".to_owned())]);
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE EXTENSION pgcrypto; CREATE TABLE t (id int PRIMARY KEY, v text, n int)");
    run(&mut client, "INSERT INTO t SELECT g, md5(g::text), 0 FROM generate_series(1, 10000) g");
    client.set_timeout(Duration::from_secs(30)).expect("the socket should be open");
    // Each takes minutes: in the batch executor, in the row executor, in a function of DataFusion, and in a single call.
    for query in [
        "SELECT max(md5(repeat(v, 300000))) FROM t",
        "SELECT md5(repeat(v, 300000)) FROM t WHERE id > 100 FOR SHARE",
        "SELECT max(levenshtein(repeat(v, 100), repeat(v, 101))) FROM t",
        "SELECT crypt('secret', gen_salt('bf', 25))",
    ] {
        let mut expensive = connect(cluster.node(1));
        run(&mut expensive, "SET application_name = expensive; SET atoll.small_plans = off");
        let cancel = expensive.cancel_handle().expect("the server should send a key");
        let running = thread::spawn(move || expect_sql_error(&mut expensive, query).0);
        let active = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'expensive' AND state = 'active'";
        await_query_result(&mut client, active, &["1"]);
        for id in 1..=10 {
            // A new statement is bound on a worker.
            run(&mut client, &format!("UPDATE t AS t{id} SET n = n + 1 WHERE id = {id}"));
            await_query_result(&mut client, active, &["1"]);
        }
        cancel().expect("the request should be sent");
        assert_eq!(running.join().expect("the query should fail"), "57014", "{query}");
    }
}

#[test]
fn the_timeout_stops_expressions_outside_of_queries() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let slow = slow_condition("1");
    let slow_number = format!("({slow})::int");
    let slow_key = slow_condition("n");
    for statement in [
        format!("CREATE TABLE parts (n int) PARTITION BY LIST (({slow_key}))"),
        "CREATE TABLE part PARTITION OF parts FOR VALUES IN (false)".to_owned(),
        "CREATE TABLE other_part PARTITION OF parts FOR VALUES IN (true)".to_owned(),
        "CREATE TABLE ranges (n int) PARTITION BY RANGE (n); CREATE TABLE t (n int PRIMARY KEY)".to_owned(),
        format!("CREATE PUBLICATION filtered FOR TABLE t WHERE ({slow_key})"),
        "SELECT pg_create_logical_replication_slot('slot', 'pgoutput')".to_owned(),
        "INSERT INTO t VALUES (1)".to_owned(),
        "SET statement_timeout = '300ms'".to_owned(),
    ] {
        run(&mut client, &statement);
    }
    client.set_timeout(Duration::from_secs(20)).expect("the socket should be open");
    let options = "'proto_version', '1', 'publication_names', 'filtered'";
    for statement in [
        format!("CREATE TABLE d (b bool DEFAULT ({slow}))"),
        format!("ALTER TABLE t ADD b bool DEFAULT ({slow})"),
        format!("CREATE TABLE r PARTITION OF ranges FOR VALUES FROM ({slow_number}) TO (9)"),
        "INSERT INTO parts VALUES (1)".to_owned(),
        "INSERT INTO part VALUES (1)".to_owned(),
        format!("SELECT count(*) FROM pg_logical_slot_peek_binary_changes('slot', NULL, NULL, {options})"),
        format!("BEGIN; DECLARE c CURSOR FOR SELECT {slow_key} FROM t; FETCH c"),
    ] {
        assert_eq!(expect_sql_error(&mut client, &statement).0, "57014", "{statement}");
        run(&mut client, "ROLLBACK");
    }
}

#[test]
fn the_timeout_stops_the_printing_of_many_huge_numbers() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "SET statement_timeout = '1s'");
    client.set_timeout(Duration::from_secs(12)).expect("the socket should be open");
    // In a debug build, computing the numbers takes a part of the timeout, and printing them takes half a minute.
    let source = "FROM (SELECT 1e130000 + 1 AS n OFFSET 0) s, generate_series(1, 600) g";
    for query in [
        format!("SELECT cardinality(ARRAY(SELECT n + g {source}))"),
        format!("SELECT count(DISTINCT n + g) {source}"),
        "SELECT cardinality(array_fill(1e130000 + 1, ARRAY[4000]))".to_owned(),
        format!("CREATE TABLE t AS SELECT n + g {source}"),
    ] {
        if let Err(error) = client.query(&query) {
            assert_eq!(error.sqlstate(), Some("57014"), "{query}: {error}");
        }
    }
}
