//! Tests for `Idempotency-Key` on `POST /query` and on the routes that change the cluster.
//!
//! Invariant: a request that is sent twice with the same key either takes effect once or is rejected.

use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use serde_json::{Value, json};

fn post(atoll: &Atoll, path: &str, key: &str, body: &Value) -> HttpResponse {
    let line = format!("POST {path}");
    let key = format!("Idempotency-Key: {key}");
    let head = [line.as_str(), key.as_str(), "Content-Type: application/json"];
    request(atoll.http_address(), &head, body.to_string().as_bytes()).expect("server should respond")
}

fn query(atoll: &Atoll, key: &str, sql: &str) -> HttpResponse {
    post(atoll, "/query", key, &json!({ "query": sql }))
}

#[track_caller]
fn json_of(response: &HttpResponse, status: u16) -> Value {
    assert_eq!(response.status, status, "{}", String::from_utf8_lossy(&response.body));
    serde_json::from_slice(&response.body).expect("the response is JSON")
}

#[test]
fn write_takes_effect_once() {
    let mut atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE TABLE t (id serial PRIMARY KEY, n int)");
    let insert = |n: i32| json!({ "query": "INSERT INTO t (n) VALUES ($1) RETURNING id", "params": [n] });
    let response = post(&atoll, "/query", "a", &insert(7));
    let first = json_of(&response, 200);
    assert_eq!(response.header("idempotency-replayed"), None);

    atoll.terminate().expect("server should stop cleanly");
    atoll.restart().expect("server should restart");
    let response = post(&atoll, "/query", "a", &insert(7));
    let second = json_of(&response, 200);
    assert_eq!(response.header("idempotency-replayed"), Some("true"));
    for field in ["success", "message", "data", "columns", "rows_affected", "timestamp", "truncated"] {
        assert_eq!(first[field], second[field], "{field}");
    }
    assert_eq!(json_of(&post(&atoll, "/query", "a", &insert(8)), 400)["sqlstate"], "22023");

    for sql in [
        "UPDATE t SET n = n + 1",
        "WITH changed AS (UPDATE t SET n = n + 1 RETURNING n) SELECT n FROM changed",
        "PREPARE p AS UPDATE t SET n = n + 1; EXECUTE p",
        "CREATE TABLE other (n int); UPDATE t SET n = n + 1",
    ] {
        for _ in 0..2 {
            json_of(&query(&atoll, sql, sql), 200);
        }
    }
    assert_eq!(rows(&mut connect(&atoll), "SELECT n FROM t"), ["11"]);
}

#[test]
fn concurrent_retries_take_effect_once() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE TABLE t (n int)");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| json_of(&query(&atoll, "a", "INSERT INTO t VALUES (1)"), 200));
        }
    });
    assert_eq!(rows(&mut connect(&atoll), "SELECT count(*) FROM t"), ["1"]);
}

#[test]
fn reads_and_errors_are_not_stored() {
    let atoll = Atoll::start();
    let count = || json_of(&query(&atoll, "read", "BEGIN; SELECT 1; COMMIT; SELECT count(*) AS n FROM t"), 200);
    assert_eq!(json_of(&query(&atoll, "a", "INSERT INTO t VALUES (1)"), 400)["sqlstate"], "42P01");
    run(&mut connect(&atoll), "CREATE TABLE t (n int)");
    assert_eq!(count()["data"], json!([{ "n": 0 }]));
    json_of(&query(&atoll, "a", "INSERT INTO t VALUES (1)"), 200);
    assert_eq!(count()["data"], json!([{ "n": 1 }]));
}

#[test]
fn requests_that_cannot_be_deduplicated_are_rejected() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 2)");
    for sql in ["BEGIN; INSERT INTO t VALUES (1); COMMIT", "INSERT INTO t VALUES (1); COMMIT", "SPLIT FRAGMENT t_0"] {
        assert_eq!(json_of(&query(&atoll, "a", sql), 501)["sqlstate"], "0A000", "{sql}");
    }
    for path in ["/cluster/actions/split_partition?table=t&pid=0", "/elect-leader"] {
        assert_eq!(json_of(&post(&atoll, path, "a", &json!({})), 501)["sqlstate"], "0A000", "{path}");
    }
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["0"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.fragments WHERE table_name = 't'"), ["2"]);
}
