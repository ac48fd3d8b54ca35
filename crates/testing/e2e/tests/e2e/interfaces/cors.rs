//! Tests for cross-origin requests to endpoints and blobs.
//!
//! Invariant: only a listed origin gets CORS headers, and even a listed origin cannot access SQL or the administrative
//! routes.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::server::{Atoll, atoll_command};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::net::SocketAddr;

const LISTED_ORIGIN: &str = "https://app.example.com";
const UNLISTED_ORIGIN: &str = "https://other.example.com";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";
const JSON: &str = "Content-Type: application/json";

/// Sends requests as a browser does for a page of one origin.
struct Page {
    server: SocketAddr,
    origin: &'static str,
}

impl Page {
    fn send(&self, head: &[&str], body: &str) -> HttpResponse {
        let origin = format!("Origin: {}", self.origin);
        let mut head = head.to_vec();
        head.push(&origin);
        request(self.server, &head, body.as_bytes()).expect("server should respond")
    }

    fn preflight(&self, path: &str) -> HttpResponse {
        let line = format!("OPTIONS {path}");
        let headers = "Access-Control-Request-Headers: authorization,content-type,idempotency-key";
        self.send(&[line.as_str(), "Access-Control-Request-Method: POST", headers], "")
    }
}

#[track_caller]
fn assert_readable(response: &HttpResponse, status: u16) {
    assert_eq!((response.status, response.header(ALLOW_ORIGIN)), (status, Some(LISTED_ORIGIN)), "{response:?}");
    assert_header_contains(response, "vary", "origin");
    assert_eq!(response.header("access-control-allow-credentials"), None);
}

#[track_caller]
fn assert_header_contains(response: &HttpResponse, header: &str, item: &str) {
    let list = response.header(header).unwrap_or_default();
    assert!(list.split(',').any(|entry| entry.trim() == item), "{header}: {list}");
}

#[test]
fn cors_is_disabled_by_default() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE ENDPOINT GET '/one' AS SELECT 1");
    let page = Page { server: atoll.http_address(), origin: LISTED_ORIGIN };
    for (response, status) in
        [(page.preflight("/one"), 405), (page.send(&["GET /one"], ""), 200), (page.send(&["POST /blobs"], "x"), 403)]
    {
        assert_eq!((response.status, response.header(ALLOW_ORIGIN), response.header("vary")), (status, None, None));
    }
}

#[test]
fn listed_origin_can_use_endpoints_but_not_sql() {
    let origins = "http://localhost:5173, HTTPS://App.Example.com:443/";
    let cluster = Cluster::start_with(2, &|_| vec![("ATOLL_CORS_ORIGINS", origins.to_owned())]);
    let mut client = connect(cluster.node(2));
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY)",
        "CREATE ENDPOINT POST '/things/{id}' AS INSERT INTO t VALUES (:id)",
        "CREATE ENDPOINT GET '/data/summary' AS SELECT count(*) FROM t",
    ] {
        run(&mut client, sql);
    }
    let server = cluster.node(2).http_address();
    let app = Page { server, origin: LISTED_ORIGIN };
    let other = Page { server, origin: UNLISTED_ORIGIN };

    for path in ["/", "/things/1", "/blobs", "/blobs/0", "/tokens", "/openapi.json", "/health", "/ready"] {
        let response = app.preflight(path);
        assert_readable(&response, 200);
        assert_header_contains(&response, "access-control-allow-methods", "PATCH");
        assert_header_contains(&response, "access-control-allow-headers", "authorization");
        assert_header_contains(&response, "access-control-allow-headers", "idempotency-key");
        assert_eq!(other.preflight(path).header(ALLOW_ORIGIN), None, "{path}");
    }
    let created = app.send(&["POST /things/1"], "");
    assert_readable(&created, 204);
    for header in ["atoll-session", "idempotency-replayed", "location", "etag", "content-range"] {
        assert_header_contains(&created, "access-control-expose-headers", header);
    }
    for (line, status) in [("POST /things/1", 409), ("GET /nothing", 404), ("GET /things/1", 405), ("GET /tokens", 405)]
    {
        assert_readable(&app.send(&[line], ""), status);
    }
    assert_readable(&app.send(&["GET /data/summary"], ""), 200);
    // A cache must not serve this response to a page from another origin.
    let response_without_origin = request(server, &["GET /data/summary"], b"").expect("server should respond");
    assert_header_contains(&response_without_origin, "vary", "origin");

    // Other origins are still subject to the CSRF checks on requests that need no preflight.
    assert_eq!(other.send(&["POST /things/2"], "").status, 415);
    assert_eq!(other.send(&["POST /blobs"], "x").status, 403);

    for path in ["/query", "/elect-leader", "/status", "/metrics", "/timestamp", "/select-quorum", "/console"] {
        assert_eq!(app.preflight(path).header(ALLOW_ORIGIN), None, "{path}");
        assert_eq!(app.send(&[format!("GET {path}").as_str()], "").header(ALLOW_ORIGIN), None, "{path}");
    }
    assert_eq!(app.send(&["POST /elect-leader"], "").status, 415);
    for line in ["GET /data/t", "GET /%64ata/t/1", "DELETE /data/t/1", "POST /cluster/actions/reset_metrics"] {
        assert_readable(&app.send(&[line, JSON], ""), 403);
    }
    assert_readable(&app.send(&["GET /data/t", "Sec-Fetch-Site: same-origin"], ""), 200);
    assert_eq!(rows(&mut client, "SELECT id FROM t"), ["1"]);

    run(&mut client, "ALTER ROLE atoll PASSWORD 'secret'");
    assert_readable(&app.preflight("/things/2"), 200);
    assert_readable(&app.send(&["POST /things/2"], ""), 401);
    let token_response = app.send(&["POST /tokens", "Authorization: Basic YXRvbGw6c2VjcmV0"], "");
    assert_readable(&token_response, 200);
    let bearer =
        format!("Authorization: Bearer {}", token_response.field("token").expect("response should contain a token"));
    assert_readable(&app.send(&["POST /things/2", bearer.as_str()], ""), 204);
}

#[test]
fn invalid_origin_is_a_configuration_error() {
    let config = |origins: &str| {
        let mut command = atoll_command().expect("atoll binary should be built");
        command.args(["config", "--cors-origins", origins]).output().expect("command should run")
    };
    let output = config("https://app.example.com/login");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("cors_origins") && error.contains("path"), "{error}");
    assert!(String::from_utf8_lossy(&config("").stdout).contains("cors_origins = []"));
}
