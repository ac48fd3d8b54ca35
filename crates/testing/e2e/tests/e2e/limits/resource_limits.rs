//! Tests that short statements that could take exponential time or gigabytes of memory either succeed or fail with
//! SQLSTATE 54000, 53200 or 53100.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::request;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

fn nested(depth: usize, open: &str, innermost: &str, close: &str) -> String {
    format!("{}{innermost}{}", open.repeat(depth), close.repeat(depth))
}

fn start() -> (Atoll, Client) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int, s text, b bool)");
    run(&mut client, "INSERT INTO t VALUES (1, 1, 'abc', true), (2, 20, 'x', false), (3, NULL, NULL, NULL)");
    (atoll, client)
}

/// Returns a query with a chain of CTEs, each of which reads the previous one twice.
fn doubling_cte_query(levels: usize) -> String {
    let level = |n: usize| format!(", w{} AS (SELECT n FROM w{n} UNION ALL SELECT n FROM w{n})", n + 1);
    let ctes: String = (0..levels).map(level).collect();
    format!("WITH w0 AS (SELECT n FROM t){ctes} SELECT count(*) FROM w{levels}")
}

#[track_caller]
fn assert_too_large(client: &mut Client, sql: &str) {
    let (sqlstate, message) = expect_sql_error(client, sql);
    assert_eq!(sqlstate, "54000", "{sql}: {message}");
}

#[test]
fn deeply_nested_calls_and_ranges_work() {
    let (_atoll, mut client) = start();
    let mut select = |expr: String| rows(&mut client, &format!("SELECT {expr} AS v FROM t ORDER BY id"));
    assert_eq!(select(nested(26, "replace(", "s", ", 'a', 'b')")), ["bbc", "x", "-"]);
    assert_eq!(select(nested(28, "(", "(n BETWEEN 0 AND 9)", " BETWEEN true AND true)")), ["t", "f", "-"]);
    assert_eq!(select(nested(27, "(", "(n BETWEEN 0 AND 9)", " NOT BETWEEN true AND true)")), ["f", "t", "-"]);
    assert_eq!(select(nested(30, "coalesce(n, ", "0", ")")), ["1", "20", "0"]);
    assert_eq!(select(nested(30, "CASE WHEN n = 1 THEN 7 ELSE ", "0", " END")), ["7", "0", "0"]);
}

/// These statements would grow exponentially if an operand were copied at each level.
#[test]
fn exponential_statements_run_on_the_row_executor_or_are_rejected() {
    let (_atoll, mut client) = start();
    for (expr, equivalent) in [
        (nested(30, "coalesce(", "n", ", 0)"), "coalesce(n, 0)"),
        (nested(25, "abs(CASE WHEN b THEN ", "n", " END)"), "CASE WHEN b THEN n END"),
        (nested(30, "(", "b", " = ANY ('{t}'))"), "b"),
        (nested(30, "(", "b", " <> ALL (ARRAY[b]))"), "b"),
        (nested(30, "(", "b", " IN (SELECT b FROM t))"), "b OR NOT b"),
        (nested(30, "(", "b", " BETWEEN SYMMETRIC true AND false)"), "b OR NOT b"),
        (nested(22, "(SELECT ", "1", ")"), "1"),
    ] {
        let mut select = |expr: &str| rows(&mut client, &format!("SELECT {expr} AS v FROM t ORDER BY id"));
        assert_eq!(select(&expr), select(equivalent), "{expr}");
    }
    let doubled_column = nested(25, "(SELECT n + n AS n FROM ", "t", ") q");
    assert_eq!(rows(&mut client, &format!("SELECT min(n) FROM {doubled_column} WHERE n > 0")), ["33554432"]);
    // A parser that backtracks would take exponential time to reject this.
    let malformed = format!("SELECT {} AS v FROM t", nested(30, "position(", "s", ", 'a',)"));
    assert_eq!(expect_sql_error(&mut client, &malformed).0, "42601");
}

/// The results of each window function together exceed the query memory, unless they are shared or released.
#[test]
fn window_results_take_linear_memory() {
    let (_atoll, mut client) = start();
    run(&mut client, "CREATE TABLE w (id int PRIMARY KEY, s text)");
    run(&mut client, "INSERT INTO w SELECT g, repeat('x', 400) FROM generate_series(1, 2000) g");
    let whole = "SELECT id, array_agg(s) OVER () AS a, jsonb_agg(s) OVER (PARTITION BY id % 2) AS j FROM w";
    let sizes = "SELECT cardinality(x.a), jsonb_array_length(y.j) FROM q x JOIN q y USING (id) ORDER BY id DESC";
    assert_eq!(rows(&mut client, &format!("WITH q AS ({whole}) {sizes}")), ["2000,1000"; 2000]);
    let running = "SELECT octet_length(string_agg(s, '') OVER (ORDER BY id)) FROM w ORDER BY id DESC";
    let expected: Vec<String> = (1..=2000).rev().map(|id| (400 * id).to_string()).collect();
    assert_eq!(rows(&mut client, running), expected);
}

/// Reading each of these frames by itself would take billions of steps.
#[test]
fn moving_frames_take_linear_time() {
    let (_atoll, mut client) = start();
    let sql = "SELECT sum(later), sum(others), sum(lowest), count(bucket) FROM (
                 SELECT count(*) OVER (w ROWS BETWEEN 1 FOLLOWING AND UNBOUNDED FOLLOWING) AS later,
                        sum(g) OVER (w ROWS BETWEEN 40000 PRECEDING AND 40000 FOLLOWING EXCLUDE CURRENT ROW) AS others,
                        min(g) OVER (w RANGE 20000 PRECEDING) AS lowest, ntile(nullif(g, g)) OVER w AS bucket
                 FROM generate_series(1, 40000) g WINDOW w AS (ORDER BY g)) q";
    assert_eq!(rows(&mut client, sql), ["799980000,31999999980000,200030000,0"]);
}

#[test]
fn statement_timeout_interrupts_planning() {
    let (_atoll, mut client) = start();
    // The lowered plan has thousands of nodes, and optimizing it never yields to the runtime.
    run(&mut client, "SET atoll.small_plans = off");
    run(&mut client, "SET statement_timeout = 1");
    assert_eq!(expect_sql_error(&mut client, &doubling_cte_query(11)).0, "57014");
}

#[test]
fn huge_results_are_rejected_before_they_are_built() {
    let (_atoll, mut client) = start();
    for expr in [
        "replace(repeat('a', 100000), 'a', repeat('b', 100000))",
        "regexp_replace(repeat('a', 100000), '.+', repeat('\\&', 100000))",
        "repeat('ab', 1000000000)",
        "repeat(s, 500000000)",
        "lpad(s, 2000000000)",
        "rpad(s, 2000000000, 'x')",
        "array_to_string(string_to_array(repeat('a,', 100000), ','), repeat('b', 100000))",
        "array_replace(string_to_array(repeat('a,', 100000), ','), 'a', repeat('b', 100000))",
        "array_repeat(id, 2000000000)",
        "range(2000000000)",
        "('[' || repeat('1e1000,', 100000) || '1]')::jsonb",
    ] {
        assert_too_large(&mut client, &format!("SELECT {expr} AS v FROM t"));
    }
    let large_batch = "SELECT DISTINCT repeat('x', 1000000 + g + id) FROM generate_series(1, 80000) g, t";
    run(&mut client, "SET atoll.small_plans = off");
    assert_eq!(expect_sql_error(&mut client, large_batch).0, "53200");
    // The limit applies to the actual size of the result, not to its worst-case size.
    assert_eq!(rows(&mut client, "SELECT length(replace(repeat('a', 100000), 'x', repeat('b', 100000)))"), ["100000"]);
    let string_agg_sql = "SELECT length(string_agg(s, repeat('-', 100) ORDER BY id)) FROM t";
    assert_eq!(rows(&mut client, string_agg_sql), ["104"]);
}

#[test]
fn huge_intermediate_results_stop_at_the_limit_on_spill_files() {
    let limits =
        |_: &_| vec![("ATOLL_LIMITS_MEMORY", "64 MiB".to_owned()), ("ATOLL_LIMITS_SPILL_SIZE", "64 MiB".to_owned())];
    let cluster = Cluster::start_unreplicated_with(1, &limits);
    let mut client = connect(cluster.node(1));
    run(&mut client, "SET atoll.executor = rows");
    let long_delimiter = "SELECT string_agg(g::text, repeat('x', 10000) ORDER BY g) FROM generate_series(1, 1000000) g";
    assert_eq!(expect_sql_error(&mut client, long_delimiter).0, "53100");
    // Each level holds twice the rows of the one before it, half of them with new values.
    let wide_rows = doubling_cte_query(40)
        .replacen("SELECT n FROM t", "SELECT repeat('x', 1000000) AS n", 1)
        .replace("UNION ALL SELECT n", "UNION ALL SELECT n || 'x'");
    assert_eq!(expect_sql_error(&mut client, &wide_rows).0, "53100");
    let large_cte = "WITH w AS (SELECT random(), repeat('x', 1000000) FROM generate_series(1, 100000000)) \
                     SELECT count(*) FROM w a, w b";
    assert_eq!(expect_sql_error(&mut client, large_cte).0, "53100");
}

#[test]
fn exponents_in_request_body_are_not_expanded_without_bound() {
    let (atoll, mut client) = start();
    run(&mut client, "CREATE ENDPOINT POST '/count' AS SELECT jsonb_array_length(:request_body) AS n");
    let body = format!("[{}1]", "1e1000,".repeat(1_000_000));
    let response = request(atoll.http_address(), &["POST /count", "Content-Type: application/json"], body.as_bytes());
    assert_eq!(response.expect("server should respond").field("sqlstate").as_deref(), Some("54000"));
}
