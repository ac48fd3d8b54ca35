//! Compares windows, subqueries and recursions over several batches of rows with PostgreSQL, also beyond memory.

use super::USE_ROW_EXECUTOR;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;

const SETUP: [&str; 6] = [
    "CREATE TABLE t (id int PRIMARY KEY, k int, n int, d numeric, s text)",
    "INSERT INTO t SELECT g, nullif(g % 1100, 5), nullif(g * 7 % 13, 3), g % 90 * 0.25, repeat(md5(g::text), $width)
     FROM generate_series(1, 10000) g",
    "CREATE TABLE owners (id int PRIMARY KEY, k bigint, parent int)",
    "INSERT INTO owners SELECT g, nullif(g % 1150, 9), nullif(g / 3, 0) FROM generate_series(1, 1200) g",
    "CREATE AGGREGATE largest (text) (SFUNC = text_larger, STYPE = text)",
    "ANALYZE",
];

/// Windows that both executors compute.
const WINDOWS: [&str; 5] = [
    "SELECT id, row_number() OVER w, left(lag(s, 2) OVER w, 9), lead(d) OVER w, first_value(n) OVER w, sum(d) OVER w,
       avg(n) OVER (w ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING), min(n) OVER (w ROWS 3 PRECEDING), ntile(4) OVER w
     FROM t WINDOW w AS (PARTITION BY k ORDER BY id)",
    "SELECT left(s, 9), rank() OVER w, dense_rank() OVER w, percent_rank() OVER w, cume_dist() OVER w, count(k) OVER w,
       last_value(n) OVER w, sum(k) OVER (w RANGE CURRENT ROW)
     FROM t WINDOW w AS (PARTITION BY id > 9000 ORDER BY n DESC)",
    "SELECT id, ntile(7) OVER w, lag(s, 8500) OVER w, lead(s, 8500) OVER w, first_value(k) OVER w,
       count(s) OVER (w ROWS BETWEEN 700 PRECEDING AND UNBOUNDED FOLLOWING)
     FROM t WINDOW w AS (ORDER BY n, id)",
    // The planner reverses one of the orders.
    "SELECT left(s, 9), lag(k) OVER (ORDER BY id), lag(n) OVER w AS next, first_value(k) OVER w, sum(n) OVER w
     FROM t WINDOW w AS (ORDER BY id DESC)",
    "SELECT id, left(max(s) OVER (), 9), count(*) FILTER (WHERE n > 4) OVER (PARTITION BY n) FROM t",
];

const SPILLED_BY_ROWS: [&str; 6] = [
    "SELECT left(s, 9), sum(d) OVER (w RANGE BETWEEN 300 PRECEDING AND 2 FOLLOWING), nth_value(k, 5000) OVER w,
       sum(n) OVER (w GROUPS BETWEEN 1 PRECEDING AND 1 FOLLOWING EXCLUDE TIES) AS near
     FROM t WINDOW w AS (ORDER BY k)",
    "SELECT id FROM t WHERE id % 20 = 0 AND s IN (SELECT s FROM t WHERE n > 1)",
    "SELECT id, s NOT IN (SELECT CASE WHEN n > 1 THEN s END FROM t) FROM t WHERE id % 20 = 0",
    "WITH RECURSIVE r (n, s) AS (
       SELECT g, repeat('x', 40000) FROM generate_series(1, 50) g UNION SELECT (n + 40) % 600, s FROM r)
     SELECT n FROM r",
    "SELECT percentile_disc(ARRAY[0, 0.37, NULL, 1]) WITHIN GROUP (ORDER BY s), mode() WITHIN GROUP (ORDER BY s),
       percentile_cont(0.37) WITHIN GROUP (ORDER BY id + n) FROM t",
    "SELECT largest(s), count(DISTINCT s), count(DISTINCT n) FROM t",
];

/// Queries that become joins of the batch executor.
const JOINED: [&str; 8] = [
    "SELECT o.id, top.* FROM owners o, LATERAL (SELECT d FROM t WHERE k = o.k ORDER BY n DESC, id LIMIT 3) top",
    "SELECT o.id, top.* FROM owners o LEFT JOIN LATERAL (
       SELECT n, 1 AS one FROM t WHERE k = o.k AND k = o.id AND o.id > 20 ORDER BY d, id OFFSET 1 LIMIT 2
     ) top ON top.n > o.id % 9",
    "SELECT id, (SELECT d FROM t WHERE k + 1 = o.k AND n > 10 ORDER BY id DESC LIMIT 1) FROM owners o",
    "SELECT id FROM owners o WHERE id % 13 IN (SELECT n FROM t WHERE k = o.k ORDER BY s LIMIT 4)",
    "SELECT o.id, a.* FROM owners o LEFT JOIN LATERAL (SELECT count(*) + o.id, sum(d) FROM t WHERE k = o.k) a ON true",
    "SELECT o.id, a.* FROM owners o, LATERAL (SELECT count(n) FROM t WHERE k = o.k) a WHERE a.count < 9",
    "WITH RECURSIVE r AS (SELECT id, 0.5 AS depth FROM owners WHERE parent IS NULL
       UNION ALL SELECT o.id, depth + 1 FROM r JOIN owners o ON o.parent = r.id)
     SELECT depth, sum(d), count(*) FROM r LEFT JOIN t ON t.k = r.id GROUP BY depth",
    "WITH RECURSIVE r AS (SELECT 2 AS id UNION SELECT o.id FROM r JOIN owners o ON o.parent = r.id)
     SELECT sum(n) FROM t WHERE k IN (SELECT id FROM r)",
];

fn set_up(mut client: Client, width: &str) -> Client {
    SETUP.iter().for_each(|sql| run(&mut client, &sql.replace("$width", width)));
    client
}

fn assert_same_rows(client: &mut Client, reference: &mut Client, sql: &str) {
    let mut actual = rows(client, sql);
    let mut expected = rows(reference, sql);
    actual.sort();
    expected.sort();
    assert_eq!(actual.len(), expected.len(), "{sql}");
    assert_eq!(actual.iter().zip(&expected).find(|(a, b)| a != b), None, "{sql}");
}

#[test]
fn blocking_operators_spill_on_both_executors() {
    let postgres = PostgreSql::start();
    let mut atoll = Atoll::start();
    let reference = &mut set_up(connect(&postgres), "80");
    drop(set_up(connect(&atoll), "80"));
    atoll.restart_with(vec![("ATOLL_LIMITS_MEMORY", "16 MiB".to_owned())]).expect("the server should restart");
    for executor in ["SET atoll.small_plans = off", USE_ROW_EXECUTOR] {
        let client = &mut connect(&atoll);
        run(client, executor);
        for sql in WINDOWS.into_iter().chain(SPILLED_BY_ROWS) {
            let before = atoll.metric("atoll_query_spilled_bytes_total");
            assert_same_rows(client, reference, sql);
            assert!(executor != USE_ROW_EXECUTOR || atoll.metric("atoll_query_spilled_bytes_total") > before, "{sql}");
        }
    }
}

#[test]
fn repeated_subqueries_and_recursions_are_joined_in_batches() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let reference = &mut set_up(connect(&postgres), "1");
    let client = &mut set_up(connect(&atoll), "1");
    run(reference, "CREATE INDEX ON t (k); CREATE INDEX ON t ((k + 1))");
    run(client, "CREATE INDEX ON t (k)");
    run(client, "SET atoll.small_plans = off");
    let is_one_part = |client: &mut Client, sql: &str| {
        !rows(client, &format!("EXPLAIN {sql}")).iter().any(|line| line.contains("Executor: rows"))
    };
    for sql in JOINED {
        assert!(is_one_part(client, sql), "{sql}");
        assert_same_rows(client, reference, sql);
    }
    // The rows of each group keep their order.
    let sorted = format!("{} ORDER BY o.id", JOINED[0]);
    assert!(rows(client, &sorted) == rows(reference, &sorted));
    // A few runs through the index cost less than the whole table.
    assert!(!is_one_part(client, &format!("{sorted} LIMIT 10")));
    assert!(!is_one_part(client, &format!("{} WHERE o.id < 10", JOINED[0])));
}

#[test]
fn correlated_subqueries_reuse_results_only_for_identical_values() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start().with_setting(USE_ROW_EXECUTOR);
    let reference = &mut connect(&postgres);
    let client = &mut connect(&atoll);
    let outer = "(SELECT g, nullif(g % 7, 2) AS k, round(1, g % 3) AS d FROM generate_series(1, 3000) g) o";
    let repeated = format!("SELECT g, (SELECT sum(n) FROM generate_series(1, k) n) FROM {outer}");
    assert_same_rows(client, reference, &repeated);
    let plan = rows(client, &format!("EXPLAIN ANALYZE {repeated}")).join("\n");
    assert!(plan.contains("loops=2054"), "{plan}");
    for value in ["(SELECT k)", "(SELECT d::text)", "(SELECT k + (SELECT g))", "(SELECT k + nextval('s'))"] {
        for client in [&mut *client, &mut *reference] {
            run(client, "CREATE SEQUENCE IF NOT EXISTS s");
        }
        assert_same_rows(client, reference, &format!("SELECT g, {value} FROM {outer}"));
    }
}
