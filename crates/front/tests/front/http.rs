//! HTTP tests against a fake database.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::fake::{Fake, FakeDatabase};
use crate::request::request;
use atoll_front::{
    Candidate, Election, FrontConfig, FrontHandle, Limits, NodeMetrics, Process, always_available, serve,
};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::cluster::NodeInfo;
use base64::Engine as _;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// A standalone server.
struct StandaloneProcess;

#[dyn_async]
impl Process for StandaloneProcess {
    async fn status(&self) -> Value {
        json!({ "sites": ["beijing"] })
    }
}

/// One node of a two-node cluster.
struct ClusterProcess;

#[dyn_async]
impl Process for ClusterProcess {
    async fn status(&self) -> Value {
        json!({ "node": 1 })
    }

    fn nodes(&self) -> Vec<NodeMetrics> {
        let node = |node, state, round_trip| NodeInfo {
            node: NodeId(node),
            is_local: node == 1,
            address: format!("n{node}:1"),
            state,
            coordinator_epoch: (node == 1).then_some(4),
            is_raft_leader: node == 1,
            is_voter: true,
            holds_timestamp_lease: false,
            zone: None,
            region: None,
            is_witness: false,
            lag: None,
            round_trip,
            round_trips: Default::default(),
            uptime: Duration::from_secs(7),
            crashes: 2,
        };
        let other = node(2, "suspect", Some(Duration::from_micros(1500)));
        let apply = Duration::from_millis(3);
        vec![NodeMetrics::new(node(1, "alive", None), 250, apply), NodeMetrics::new(other, 0, apply)]
    }

    async fn elect(&self, policy: Option<&str>) -> Result<Election> {
        let policy = match policy {
            Some("seer") | None => "seer".to_owned(),
            Some(_) => return Err(Error::new(ErrorKind::InvalidParameterValue, "no such policy")),
        };
        let candidates = vec![Candidate { node: 1, score: "is slow".to_owned() }];
        Ok(Election { policy, nominee: Some(2), outcome: "2 is nominated".to_owned(), candidates })
    }

    async fn timestamps(&self, count: u16) -> Result<Vec<Timestamp>> {
        Ok((0..u64::from(count)).map(|n| Timestamp(i64::MAX.unsigned_abs() - 1000 + n)).collect())
    }
}

async fn front(limits: Limits) -> (FrontHandle, Arc<Fake>) {
    start_front_with_process(limits, Arc::new(StandaloneProcess)).await
}

pub async fn start_front_with_process(limits: Limits, process: Arc<dyn Process>) -> (FrontHandle, Arc<Fake>) {
    let fake = Fake::new();
    let config = FrontConfig {
        sql_addr: "127.0.0.1:0".parse().unwrap(),
        http_addrs: vec!["127.0.0.1:0".parse().unwrap()],
        limits,
        ..FrontConfig::default()
    };
    let handle = serve(config, always_available(Arc::new(FakeDatabase(fake.clone()))), process).await.unwrap();
    (handle, fake)
}

pub const JSON: &str = "Content-Type: application/json";

async fn query(front: &FrontHandle, body: Value) -> (u16, Value) {
    request_json(front, "POST", "/query", &[JSON], &body.to_string()).await
}

pub async fn request_json(front: &FrontHandle, method: &str, path: &str, headers: &[&str], body: &str) -> (u16, Value) {
    let (status, text) = request(front.http_addr(), method, path, headers, body).await;
    (status, serde_json::from_str(&text).unwrap())
}

fn basic(pair: &str) -> String {
    format!("Authorization: Basic {}", base64::engine::general_purpose::STANDARD.encode(pair))
}

#[tokio::test]
async fn returns_rows_as_objects() {
    let (front, _fake) = front(Limits::default()).await;
    let (status, response) = query(&front, json!({ "query": "SELECT SERIES 2" })).await;
    assert_eq!(status, 200);
    assert_eq!(
        response,
        json!({
            "success": true, "message": "SELECT 2", "rows_affected": 2, "truncated": false,
            "data": [{ "n": 0, "t": null }, { "n": 1, "t": "row 1" }],
            "columns": [{ "name": "n", "type": "bigint" }, { "name": "t", "type": "text" }],
        })
    );
    let (_, response) = query(&front, json!({ "query": "SELECT TYPES" })).await;
    let row = &response["data"][0];
    for (key, expected) in [
        ("int8", json!(i64::MAX)),
        ("float8", json!(1e15)),
        ("timestamp", json!("1970-01-01T00:00:00")),
        ("json", json!({ "a": 1 })),
        ("ints", json!([1, null])),
        ("bytea", json!("\\x00ff")),
        ("null", json!(null)),
    ] {
        assert_eq!(row[key], expected, "{key}");
    }
}

#[tokio::test]
async fn binds_parameters_and_runs_request_as_one_transaction() {
    let (front, fake) = front(Limits::default()).await;
    for (ty, param, expected) in [
        ("int4", json!(5), json!(5)),
        ("text", json!("x"), json!("x")),
        ("jsonb", json!({ "b": 1 }), json!({ "b": 1 })),
        ("numeric(10,2)", json!("12.5"), json!(12.5)),
        ("date", json!(null), json!(null)),
    ] {
        let (status, response) = query(&front, json!({ "query": format!("ECHO {ty}"), "params": [param] })).await;
        assert_eq!((status, &response["data"][0]["echo"]), (200, &expected), "{response}");
    }
    let (status, response) = query(&front, json!({ "query": "ECHO int4" })).await;
    assert_eq!((status, &response["sqlstate"]), (400, &json!("42P02")));
    let (status, _) = query(&front, json!({ "query": "INSERT; INSERT" })).await;
    assert_eq!((status, fake.committed.load(Ordering::SeqCst)), (200, 2));
    let (status, _) = query(&front, json!({ "query": "INSERT; FAIL" })).await;
    assert_eq!((status, fake.committed.load(Ordering::SeqCst)), (409, 2));
    let (status, response) = query(&front, json!({ "query": "FAIL COMMIT" })).await;
    assert_eq!((status, &response["sqlstate"]), (409, &json!("40001")));
    let (status, response) = query(&front, json!({ "query": "BEGIN; INSERT" })).await;
    assert_eq!((status, &response["sqlstate"], fake.committed.load(Ordering::SeqCst)), (400, &json!("25001"), 2));
    let (status, _) = query(&front, json!({ "query": "BEGIN; INSERT; COMMIT" })).await;
    assert_eq!((status, fake.committed.load(Ordering::SeqCst)), (200, 3));
}

#[tokio::test]
async fn error_response_includes_all_fields() {
    let (front, _fake) = front(Limits::default()).await;
    let (status, response) = query(&front, json!({ "query": "FAIL" })).await;
    assert_eq!(status, 409);
    assert_eq!(
        response,
        json!({
            "success": false, "message": "duplicate key value violates unique constraint \"t_pkey\"",
            "sqlstate": "23505", "code": "unique_violation",
            "detail": "Key (id)=(1) already exists.", "hint": "Use ON CONFLICT.",
        })
    );
    let (status, response) = query(&front, json!({ "query": "SELECT MISSING" })).await;
    assert_eq!((status, &response["position"]), (400, &json!(8)));
    let (status, response) = query(&front, json!({ "query": "COPY t FROM STDIN" })).await;
    assert_eq!((status, &response["success"]), (501, &json!(false)));
    let (status, response) = query(&front, json!({ "sql": "x" })).await;
    assert_eq!((status, &response["sqlstate"]), (422, &json!("08P01")));
    let addr = front.http_addr();
    for (method, path, headers, body, expected) in [
        ("POST", "/query", &["Content-Type: application/json"][..], "{", 400),
        // A web page can send this without a preflight request.
        ("POST", "/query", &["Content-Type: text/plain"][..], "{\"query\":\"INSERT\"}", 415),
        ("GET", "/query", &[][..], "", 405),
        ("GET", "/nothing", &[][..], "", 404),
    ] {
        let (status, text) = request(addr, method, path, headers, body).await;
        assert_eq!(status, expected, "{method} {path}: {text}");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["success"], json!(false));
    }
}

#[tokio::test]
async fn enforces_and_reports_limits() {
    let limits = Limits {
        max_http_rows: 3,
        max_http_body_bytes: 1000,
        max_http_response_bytes: 2000,
        http_timeout: Duration::from_millis(100),
        ..Limits::default()
    };
    let (front, fake) = front(limits).await;
    let (status, response) = query(&front, json!({ "query": "SELECT SERIES 10" })).await;
    assert_eq!((status, &response["truncated"], response["data"].as_array().unwrap().len()), (200, &json!(true), 3));
    let (status, _) = query(&front, json!({ "query": "SELECT ENDLESS" })).await;
    assert_eq!(status, 200);
    assert!(fake.dropped.load(Ordering::SeqCst));
    let (status, response) = query(&front, json!({ "query": "ECHO text", "params": ["x".repeat(2000)] })).await;
    assert_eq!((status, &response["success"]), (413, &json!(false)));
    let (status, response) = query(&front, json!({ "query": "SLEEP" })).await;
    assert_eq!((status, &response["sqlstate"]), (504, &json!("57014")));
    assert_eq!(fake.sessions.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn client_disconnect_cancels_statement() {
    let (front, fake) = front(Limits::default()).await;
    let mut stream = TcpStream::connect(front.http_addr()).await.unwrap();
    let body = "{\"query\":\"SLEEP\"}";
    let head = format!(
        "POST /query HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(stream);
    let started = Instant::now();
    while fake.cancelled.load(Ordering::SeqCst) == 0 {
        assert!(started.elapsed() < Duration::from_secs(10), "the statement should be cancelled");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn authenticates_requests() {
    let (front, _fake) = front(Limits::default()).await;
    let addr = front.http_addr();
    let body = "{\"query\":\"INSERT\"}";
    for (header, expected) in [
        (basic("alice:sécret"), 200),
        // The second login uses the cache.
        (basic("alice:sécret"), 200),
        (basic("alice:wrong"), 401),
        (basic("nobody:x"), 401),
        ("Authorization: Bearer x".to_string(), 401),
        // DNS rebinding: a foreign host name that resolves to loopback.
        ("Host: evil.example".to_string(), 401),
        ("Host: 127.0.0.1".to_string(), 200),
    ] {
        let (status, text) = request(addr, "POST", "/query", &[JSON, &header], body).await;
        assert_eq!(status, expected, "{header}: {text}");
    }
}

#[tokio::test]
async fn serves_status_health_metrics_and_openapi() {
    let (front, _fake) = front(Limits::default()).await;
    let addr = front.http_addr();
    assert_eq!(
        request(addr, "GET", "/status", &[], "").await,
        (200, r#"{"sites":["beijing"],"groups":[]}"#.to_string())
    );
    assert_eq!(
        request(addr, "GET", "/health", &["Host: anything"], "").await,
        (200, "{\"status\":\"ok\"}".to_string())
    );
    assert_eq!(request(addr, "GET", "/status", &["Host: evil.example"], "").await.0, 401);
    query(&front, json!({ "query": "INSERT" })).await;
    query(&front, json!({ "query": "FAIL" })).await;
    let (status, text) = request(addr, "GET", "/metrics", &[], "").await;
    assert_eq!(status, 200);
    for line in [
        "atoll_statements_total{kind=\"insert\",entrance=\"http\"}",
        "atoll_statement_seconds_bucket{kind=\"insert\",entrance=\"http\",le=\"0.001\"}",
        "atoll_errors_total{sqlstate=\"23505\"}",
        "atoll_connections{entrance=\"http\"}",
    ] {
        assert!(text.contains(line), "no {line} in\n{text}");
    }
    let (status, text) = request(addr, "GET", "/openapi.json", &[], "").await;
    let description: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(status, 200);
    for path in [
        "/query",
        "/status",
        "/health",
        "/ready",
        "/metrics",
        "/metrics/{node}",
        "/elect-leader",
        "/select-quorum",
        "/timestamp",
        "/tokens",
    ] {
        assert!(description["paths"][path].is_object(), "{path}");
    }
    assert_eq!(description["components"]["schemas"]["QueryAnswer"]["properties"]["data"]["type"], json!("array"));
}

#[tokio::test]
async fn elections_require_superuser() {
    let (front, _fake) = start_front_with_process(Limits::default(), Arc::new(ClusterProcess)).await;
    let elected = json!({
        "policy": "seer", "nominee": 2, "outcome": "2 is nominated", "candidates": [{ "node": 1, "score": "is slow" }],
    });
    let alice = basic("alice:sécret");
    for (headers, body, status) in [
        (&[][..], "", 200),
        (&[JSON], r#"{"policy":"seer"}"#, 200),
        (&[JSON], "{}", 200),
        (&[JSON], r#"{"policy":"dice"}"#, 400),
        (&[JSON], r#"{"polity":"seer"}"#, 422),
        (&[], r#"{"policy":"seer"}"#, 415),
        // A web page can send this without a preflight request.
        (&["Origin: http://evil.example"], "", 415),
        (&["Host: evil.example"], "", 401),
        (&[&alice], "", 403),
    ] {
        let response = request_json(&front, "POST", "/elect-leader", headers, body).await;
        assert_eq!(response.0, status, "{headers:?} {body}: {}", response.1);
        assert!(status != 200 || response.1 == elected, "{}", response.1);
    }
}

#[tokio::test]
async fn token_is_valid_until_password_changes() {
    let (front, fake) = front(Limits::default()).await;
    let alice = basic("alice:sécret");
    let insert = async |token: &str| {
        let headers = [JSON, &format!("Authorization: Bearer {token}")];
        request_json(&front, "POST", "/query", &headers, r#"{"query":"INSERT"}"#).await.0
    };
    let (status, response) = request_json(&front, "POST", "/tokens", &[&alice], "").await;
    let token = response["token"].as_str().unwrap();
    assert_eq!((status, &response["seconds"], insert(token).await), (200, &json!(3600), 200));
    let bearer = format!("Authorization: bearer {token}");
    assert_eq!(request_json(&front, "GET", "/status", &["Host: atoll.example", &bearer], "").await.0, 200);
    assert_eq!(request_json(&front, "POST", "/elect-leader", &[&bearer], "").await.0, 403);
    assert_eq!(insert(&token[1..]).await, 401);

    for (headers, body, status) in [
        (&[][..], "", 409),
        (&[&*bearer], "", 401),
        (&[&*basic("alice:wrong")], "", 401),
        (&[&*alice, JSON], r#"{"seconds":0}"#, 400),
        (&[&*alice, JSON], r#"{"seconds":86401}"#, 400),
        (&[&*alice, JSON], r#"{"seconds":86400}"#, 200),
    ] {
        let (actual_status, response) = request_json(&front, "POST", "/tokens", headers, body).await;
        assert_eq!(actual_status, status, "{headers:?} {body}: {response}");
    }
    let (_, short_lived) = request_json(&front, "POST", "/tokens", &[&alice, JSON], r#"{"seconds":1}"#).await;
    let short_lived = short_lived["token"].as_str().unwrap();
    let started = Instant::now();
    while insert(short_lived).await == 200 {
        assert!(started.elapsed() < Duration::from_secs(10), "the token should expire");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(insert(token).await, 200);
    // Setting the same password again creates a new verifier.
    *fake.alice.lock() = atoll_ports::scram::verifier("sécret").unwrap();
    assert_eq!(insert(token).await, 401);
}

#[tokio::test]
async fn timestamps_keep_full_precision() {
    let (front, _fake) = start_front_with_process(Limits::default(), Arc::new(ClusterProcess)).await;
    let first = i64::MAX - 1000;
    assert_eq!(request_json(&front, "GET", "/timestamp", &[], "").await, (200, json!({ "timestamps": [first] })));
    let three = request_json(&front, "POST", "/timestamp", &[JSON], r#"{"count":3}"#).await;
    assert_eq!(three, (200, json!({ "timestamps": [first, first + 1, first + 2] })));
    assert_eq!(request_json(&front, "POST", "/timestamp", &[], "").await.0, 200);
    for count in [0, 1001] {
        let (status, response) =
            request_json(&front, "POST", "/timestamp", &[JSON], &json!({ "count": count }).to_string()).await;
        assert_eq!((status, &response["sqlstate"]), (400, &json!("22023")), "{count}");
    }
    assert_eq!(request_json(&front, "GET", "/timestamp", &["Host: evil.example"], "").await.0, 401);
}

#[tokio::test]
async fn reports_node_metrics() {
    let (front, _fake) = start_front_with_process(Limits::default(), Arc::new(ClusterProcess)).await;
    let (status, node) = request_json(&front, "GET", "/metrics/2", &[], "").await;
    let expected = json!({
        "node": 2, "address": "n2:1", "state": "suspect", "coordinates": false, "leads": false, "lag": null,
        "round_trip_us": 1500, "uptime_s": 7, "crashes": 2, "load": 0.0, "apply_us": 3000,
    });
    assert_eq!((status, node), (200, expected));
    for name in ["3", "two", "02", "%22"] {
        let (status, response) = request_json(&front, "GET", &format!("/metrics/{name}"), &[], "").await;
        assert_eq!((status, &response["hint"]), (404, &json!("The nodes of this cluster are 1, 2.")), "{name}");
    }
    let (_, text) = request(front.http_addr(), "GET", "/metrics", &[], "").await;
    for line in [
        "# TYPE atoll_node_alive gauge",
        "atoll_node_alive{node=\"1\"} 1",
        "atoll_node_alive{node=\"2\"} 0",
        "atoll_node_load_ratio{node=\"1\"} 0.25",
        "atoll_node_round_trip_seconds{node=\"2\"} 0.0015",
    ] {
        assert!(text.lines().any(|actual| actual == line), "no {line} in\n{text}");
    }
    assert!(
        !text.contains("atoll_node_round_trip_seconds{node=\"1\"}") && !text.contains("atoll_node_lag_entries{"),
        "{text}"
    );
}

#[tokio::test]
async fn cluster_routes_fail_on_standalone_server() {
    let (front, _fake) = front(Limits::default()).await;
    for (method, path, status) in [
        ("POST", "/elect-leader", 409),
        ("POST", "/select-quorum", 409),
        ("GET", "/timestamp", 409),
        ("POST", "/timestamp", 409),
        ("GET", "/metrics/1", 404),
    ] {
        let (actual_status, response) = request_json(&front, method, path, &[], "").await;
        assert_eq!(actual_status, status, "{method} {path}: {response}");
        assert!(response["hint"].is_string(), "{response}");
    }
    let (_, text) = request(front.http_addr(), "GET", "/metrics", &[], "").await;
    assert!(!text.contains("atoll_node"), "{text}");
}

#[tokio::test]
async fn shutdown_does_not_wait_for_incomplete_headers() {
    let (front, _fake) = front(Limits { shutdown_grace: Duration::from_secs(1), ..Limits::default() }).await;
    let mut stream = TcpStream::connect(front.http_addr()).await.unwrap();
    stream.write_all(b"GET /health HT").await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let started = Instant::now();
    front.shutdown().await;
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[tokio::test]
async fn shutdown_aborts_running_requests() {
    let (front, fake) = front(Limits { shutdown_grace: Duration::from_millis(100), ..Limits::default() }).await;
    let addr = front.http_addr();
    let pending_request = tokio::spawn(async move {
        let head = atoll_http::Request::post("/query").header("Content-Type", "application/json");
        let body = atoll_http::Body::full("{\"query\":\"SLEEP\"}");
        atoll_http::Connection::open(&addr.to_string()).await?.send(head, body).await
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    front.shutdown().await;
    assert!(pending_request.await.unwrap().is_err(), "the connection should be closed without a response");
    let started = Instant::now();
    while fake.sessions.load(Ordering::SeqCst) > 0 {
        assert!(started.elapsed() < Duration::from_secs(10), "the session should be closed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(fake.cancelled.load(Ordering::SeqCst), 1);
}
