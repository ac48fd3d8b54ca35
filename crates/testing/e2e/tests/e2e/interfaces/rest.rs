//! Tests for `/data/…` and `/cluster/actions/…` on a standalone server, and for the HTTP headers and fields used with
//! leaderless tables.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use serde_json::{Value, json};
use std::net::SocketAddr;

/// An HTTP client that sends the same headers to one address with every request.
struct Http(SocketAddr, Vec<String>);

impl Http {
    fn with_header(&self, header: &str) -> Http {
        Http(self.0, [self.1.clone(), vec![header.to_owned()]].concat())
    }

    fn send(&self, line: &str, body: &Value) -> HttpResponse {
        let mut head = vec![line, "Content-Type: application/json"];
        head.extend(self.1.iter().map(String::as_str));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        request(self.0, &head, body.as_bytes()).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    #[track_caller]
    fn expect(&self, line: &str, body: &Value, status: u16) -> Value {
        let response = self.send(line, body);
        assert_eq!(response.status, status, "{line}: {}", String::from_utf8_lossy(&response.body));
        serde_json::from_slice(&response.body).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    #[track_caller]
    fn ok(&self, line: &str) -> Value {
        self.expect(line, &Value::Null, 200)
    }

    #[track_caller]
    fn assert_error(&self, line: &str, body: &Value, status: u16, sqlstate: &str) {
        assert_eq!(self.expect(line, body, status)["sqlstate"], sqlstate, "{line}");
    }

    /// Follows the pagination from `path`. Returns the values of `column` from all pages, and the number of pages.
    fn pages(&self, path: &str, column: &str) -> (Vec<Value>, usize) {
        let mut next = Some(path.to_owned());
        let mut values = vec![];
        let mut pages = 0;
        while let Some(path) = next {
            let page = self.ok(&format!("GET {path}"));
            values.extend(
                page["data"].as_array().expect("page should have a data array").iter().map(|row| row[column].clone()),
            );
            (next, pages) = (page["next"].as_str().map(str::to_owned), pages + 1);
            assert!(pages < 100, "pagination of {path} does not end");
        }
        (values, pages)
    }
}

const CREATE_RECORDS_SQL: &str =
    "CREATE TABLE records (partition_key text, clustering_key text, value text DEFAULT 'none', color text,
                       PRIMARY KEY (partition_key, clustering_key))";

fn start(schema: &str) -> (Atoll, Http) {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), schema);
    let http = Http(atoll.http_address(), vec![]);
    (atoll, http)
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[test]
fn writes_and_reads_rows_by_key() {
    let (_atoll, http) = start(&format!(
        "{CREATE_RECORDS_SQL} PARTITION BY HASH (partition_key) WITH (fragments = 4); CREATE TABLE bare (n int)"
    ));
    let alpha = json!({ "partitionKey": "alpha", "clustering_key": "a" });
    let mut row = json!({ "partition_key": "alpha", "clustering_key": "a", "value": "none", "color": null });
    assert_eq!(http.expect("POST /data/records", &alpha, 201), json!({ "success": true, "row": row }));
    assert_eq!(http.ok("PUT /data/records/alpha/a?value=v+2"), json!({ "success": true }));
    (row["value"], row["color"]) = (json!("v 2"), json!(null));
    assert_eq!(http.ok("GET /data/records/alpha/a"), row);
    row["color"] = json!("red");
    http.expect("PUT /data/records/alpha/a", &row, 200);
    assert_eq!(http.ok("GET /data/records"), json!({ "data": [row], "next": null }));

    let no_body = Value::Null;
    for (line, body, status, sqlstate) in [
        ("POST /data/records", &alpha, 409, "23505"),
        ("POST /data/records", &json!({}), 409, "23502"),
        ("POST /data/records", &json!({ "colour": 1 }), 400, "42703"),
        ("POST /data/records", &json!({ "partitionKey": "a", "partition_key": "b" }), 400, "42701"),
        ("POST /data/records", &json!([alpha]), 422, "08P01"),
        ("POST /data/records?value=v", &alpha, 400, "42P02"),
        ("PUT /data/records/alpha/b?value=v", &no_body, 404, "P0002"),
        ("PUT /data/records/alpha/a", &no_body, 400, "42P02"),
        ("PUT /data/records/alpha/a?value=%FF", &no_body, 400, "22021"),
        ("PUT /data/records/alpha/a?value=v", &json!({ "clustering_key": "b" }), 400, "22023"),
        ("PUT /data/records/alpha?value=v", &no_body, 405, "0A000"),
        ("DELETE /data/records/alpha", &no_body, 405, "0A000"),
        ("DELETE /data/records", &no_body, 405, "0A000"),
        ("DELETE /data/records/alpha/a?value=other", &no_body, 400, "42P02"),
        ("DELETE /data/records/alpha/a", &json!({ "value": "other" }), 422, "08P01"),
        ("GET /data/records/alpha/a/b", &no_body, 404, "42704"),
        ("GET /data/records?color=blue", &no_body, 400, "42P02"),
        ("GET /data/records?limit=10001", &no_body, 400, "22023"),
        ("GET /data/records?after=alpha", &no_body, 400, "22023"),
        ("GET /data/query_index?field=color&value=red", &no_body, 400, "42704"),
        ("GET /data/nothing", &no_body, 404, "42P01"),
        ("GET /data/pg_class", &no_body, 404, "42P01"),
        ("GET /data/bare", &no_body, 501, "0A000"),
    ] {
        http.assert_error(line, body, status, sqlstate);
    }
    http.with_header("Idempotency-Key: 1").assert_error("DELETE /data/records/alpha/a", &no_body, 501, "0A000");
    assert_eq!(http.ok("GET /data/records/alpha/a"), row, "rejected requests must not change the row");
    http.ok("DELETE /data/records/alpha/a");
    http.assert_error("GET /data/records/alpha/a", &no_body, 404, "P0002");
}

#[test]
fn special_characters_in_names_and_keys_round_trip() {
    let special_name = r#"a"'); --/?&$1\é"#;
    let name = format!("\"{}\"", special_name.replace('"', "\"\""));
    let (_atoll, http) = start(&format!("CREATE TABLE {name} ({name} text PRIMARY KEY, v jsonb)"));
    let table = format!("/data/{}", percent_encode(special_name));
    let mut keys = vec![special_name, "", "scan_range", "a b+c", "' OR ''='"];
    for key in &keys {
        http.expect(&format!("POST {table}"), &json!({ special_name: key, "v": key }), 201);
        assert_eq!(http.ok(&format!("GET {table}/{}", percent_encode(key))), json!({ special_name: key, "v": key }));
    }
    keys.sort_unstable();
    assert_eq!(json!(http.pages(&format!("{table}?limit=1"), special_name)), json!([keys, 5]));
}

#[test]
fn pagination_returns_each_row_once() {
    let (_atoll, http) = start(
        "CREATE TABLE t (a int, b timestamptz, c numeric(6,2), n int, odd bool, PRIMARY KEY (a, b, c)) PARTITION BY HASH (a) WITH (fragments = 3);
         CREATE INDEX ON t (odd);
         INSERT INTO t SELECT i / 9, timestamptz '2024-01-01' + i / 3 % 3 * interval '1 day', i % 3 * 1.25, i, i % 2 = 1 FROM generate_series(0, 26) g(i)",
    );
    let numbers = |path: &str| json!(http.pages(path, "n"));
    assert_eq!(numbers("/data/t?limit=4"), json!([(0..27).collect::<Vec<_>>(), 7]));
    assert_eq!(numbers("/data/t/1?limit=3"), json!([(9..18).collect::<Vec<_>>(), 3]));
    let range = "/data/t/scan_range?partition_key=2&start_ck=2024-01-02&end_ck=2024-01-03&limit=5";
    assert_eq!(numbers(range), json!([(21..27).collect::<Vec<_>>(), 2]));
    assert_eq!(numbers("/data/t/scan_range?end_ck=0"), json!([(0..9).collect::<Vec<_>>(), 1]));
    let index = "/data/query_index?table=t&field=odd&value=true";
    assert_eq!(numbers(&format!("{index}&limit=6")), json!([(1..27).step_by(2).collect::<Vec<_>>(), 3]));
    assert_eq!(http.ok(&format!("GET {index}"))["keys"], json!([0, 1, 2]));
    assert_eq!(http.ok("GET /data/t/0/2024-01-01/1.25")["n"], 1);
    http.assert_error("DELETE /data/t/0/2024-01-01/1.251", &Value::Null, 404, "P0002");
    http.assert_error("GET /data/t/one", &Value::Null, 400, "22P02");
}

#[test]
fn enforces_caller_privileges_and_prefers_endpoints() {
    let (atoll, http) = start(&format!(
        "{CREATE_RECORDS_SQL}; CREATE ROLE ann LOGIN PASSWORD 'pw'; GRANT INSERT ON records TO ann;
         CREATE ENDPOINT GET '/data/records/own/{{id}}' RETURNS ROW AS SELECT :id::text AS id;
         CREATE ENDPOINT POST '/cluster/actions/rebalance' RETURNS ROW AS SELECT 'mine' AS whose"
    ));
    assert_eq!(http.ok("GET /data/records/own/7"), json!({ "id": "7" }));
    assert_eq!(http.ok("POST /cluster/actions/rebalance"), json!({ "whose": "mine" }));
    http.assert_error("DELETE /data/records/own/7", &Value::Null, 405, "0A000");

    let ann = http.with_header("Authorization: Basic YW5uOnB3");
    let row = json!({ "partition_key": "a", "clustering_key": "b" });
    assert_eq!(ann.expect("POST /data/records", &row, 201), json!({ "success": true }));
    for line in [
        "GET /data/records",
        "PUT /data/records/a/b?value=v",
        "DELETE /data/records/a/b",
        "POST /cluster/actions/reset_metrics",
    ] {
        ann.assert_error(line, &Value::Null, 403, "42501");
    }
    http.with_header("Authorization: Basic YW5uOm5v").assert_error("GET /data/nothing", &Value::Null, 401, "28P01");
    let cross_origin = request(http.0, &["POST /cluster/actions/reset_metrics", "Origin: http://example.com"], &[]);
    assert_eq!(cross_origin.expect("server should respond").status, 415);
    assert_eq!(rows(&mut connect(&atoll), "SELECT value FROM records"), ["none"]);
    let paths = &http.ok("GET /openapi.json")["paths"];
    assert!(
        paths["/data/{table}/{key}"]["put"].is_object() && paths["/cluster/actions/mark_hot_key"]["post"].is_object()
    );
}

#[test]
fn actions_identify_fragments_by_position() {
    let (atoll, http) = start(&format!(
        "{CREATE_RECORDS_SQL} PARTITION BY RANGE (partition_key);
         CREATE TABLE high PARTITION OF records FOR VALUES FROM ('m') TO (MAXVALUE);
         CREATE TABLE low PARTITION OF records FOR VALUES FROM (MINVALUE) TO ('m');
         CREATE TABLE hashed (id int PRIMARY KEY) WITH (fragments = 3)"
    ));
    let names = |action: &str| {
        let response = http.ok(&format!("POST /cluster/actions/{action}"));
        json!(
            response["fragments"]
                .as_array()
                .expect("response should list the fragments")
                .iter()
                .map(|fragment| &fragment["name"])
                .collect::<Vec<_>>()
        )
    };
    assert_eq!(names("split_partition?pid=0&split_key=g'"), json!(["low", "records_2", "high"]));
    let bounds = "SELECT bounds FROM atoll.fragments WHERE name = 'low'";
    assert_eq!(rows(&mut connect(&atoll), bounds), ["FOR VALUES FROM (MINVALUE) TO ('g''')"]);
    http.assert_error("POST /cluster/actions/merge_partitions?pid1=0&pid2=2", &Value::Null, 400, "22023");
    assert_eq!(names("merge_partitions?pid1=1&pid2=high"), json!(["low", "records_2"]));
    assert_eq!(
        names("mark_hot_key?key=hot&buckets=2"),
        json!(["low", "records_2", "records_bucket_0", "records_bucket_1"])
    );
    assert_eq!(names("split_partition?table=hashed&pid=1"), json!(["hashed_0", "hashed_1", "hashed_4", "hashed_2"]));
    assert_eq!(names("merge_partitions?table=hashed&pid1=1&pid2=2"), json!(["hashed_0", "hashed_1", "hashed_2"]));
    for (line, status, sqlstate) in [
        ("POST /cluster/actions/split_partition?pid=9", 404, "42704"),
        ("POST /cluster/actions/split_partition", 400, "42P02"),
        ("POST /cluster/actions/mark_hot_key?key=a&buckets=many", 400, "22023"),
        ("POST /cluster/actions/reset_metrics?table=records", 400, "42P02"),
        ("GET /cluster/actions/reset_metrics", 405, "0A000"),
        ("POST /cluster/actions/other", 404, "42704"),
    ] {
        http.assert_error(line, &Value::Null, status, sqlstate);
    }
}

#[test]
fn sessions_and_request_ids_work_across_nodes() {
    let cluster = Cluster::start(3);
    let table = "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (fragments = 1, replicas = 3, replication = 'leaderless', topology = 'ring')";
    run(&mut connect(&cluster), &format!("{table}; CREATE TABLE plain (id int PRIMARY KEY)"));
    let client_of = |node: usize| Http(cluster.node(node % 3 + 1).http_address(), vec![]);
    let client_with_session_of = |node: usize, response: &HttpResponse| {
        client_of(node).with_header(&format!("Atoll-Session: {}", response.header("atoll-session").unwrap_or_default()))
    };
    let mut session_header_count = 0;
    for id in 0..20 {
        let write_response = client_of(id)
            .with_header(&format!("Idempotency-Key: r{id}"))
            .send("POST /data/t", &json!({ "id": id, "n": 1 }));
        let response: Value = serde_json::from_slice(&write_response.body).expect("response should be JSON");
        assert!(
            response["achieved"]["natural"].as_u64() >= Some(1) && response["achieved"]["hinted"] == 0,
            "{response}"
        );
        session_header_count += usize::from(write_response.header("atoll-session").is_some());
        assert_eq!(client_with_session_of(id + 2, &write_response).ok(&format!("GET /data/t/{id}"))["n"], 1);
        let retry = client_with_session_of(id + 1, &write_response).with_header(&format!("Idempotency-Key: r{id}"));
        let retry = retry.send("POST /data/t", &json!({ "id": id, "n": 1 }));
        assert_eq!((retry.status, retry.header("idempotency-replayed")), (201, Some("true")));
    }
    assert!(session_header_count > 0);
    let query = |sql: &str| client_of(0).expect("POST /query", &json!({ "query": sql }), 200);
    assert!(query("UPDATE t SET n = 2 WHERE id = 0")["achieved"].is_object());
    assert!(query("INSERT INTO plain VALUES (1)")["achieved"].is_null());
    assert!(client_of(0).send("GET /data/plain", &Value::Null).header("atoll-session").is_none());
    client_of(0).with_header("Atoll-Session: nonsense").assert_error("GET /data/t", &Value::Null, 400, "22023");
}
