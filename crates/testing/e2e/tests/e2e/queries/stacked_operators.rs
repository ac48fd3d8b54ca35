//! Stacks windows, limits, aggregates, joins and unions on each other, and compares the two executors.
//!
//! An optimizer that moves a limit or omits a sort fails only for certain combinations of operators. Each layer therefore
//! maps the columns `a`, `b` and `c` to the same columns, so that it fits on any other.
//!
//! Invariant: `a` is unique and not NULL, and every order that affects a result ends with it.

use atoll_e2e::rng::Rng;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};

/// The tables, with their layouts.
const TABLES: [(&str, &str); 2] = [("whole", ""), ("sharded", "PARTITION BY HASH (a) WITH (fragments = 3)")];

/// Queries over the input `{}`.
const LAYERS: &[&str] = &[
    // Filters and projections, which make columns constant or change their order.
    "SELECT a, b, c FROM {} WHERE c % 3 <> 0",
    "SELECT a, b, c FROM {} WHERE b = 1",
    "SELECT a, b, c FROM {} WHERE a > 20",
    "SELECT -a, c, b FROM {}",
    "SELECT a, a / 4, 2::bigint FROM {}",
    // Limits.
    "SELECT a, b, c FROM {} ORDER BY a LIMIT 30",
    "SELECT a, b, c FROM {} ORDER BY a DESC LIMIT 25 OFFSET 3",
    "SELECT a, b, c FROM {} ORDER BY b, a DESC LIMIT 20",
    "SELECT a, b, c FROM {} ORDER BY c DESC, a OFFSET 2",
    "SELECT DISTINCT ON (b) a, b, c FROM {} ORDER BY b, c, a",
    // Windows.
    "SELECT a, b, count(*) OVER () FROM {}",
    "SELECT a, b, max(c) OVER (PARTITION BY b) FROM {}",
    "SELECT a, b, count(c) OVER (ORDER BY a DESC) FROM {}",
    "SELECT a, b, sum(c) OVER (ORDER BY b)::bigint FROM {}",
    "SELECT a, b, lag(c) OVER (ORDER BY a DESC) FROM {}",
    "SELECT a, b, lead(c, 2) OVER (PARTITION BY b ORDER BY a) FROM {}",
    "SELECT a, b, count(*) OVER (PARTITION BY b ORDER BY a ROWS 2 PRECEDING) FROM {}",
    "SELECT a, b, min(c) OVER (ORDER BY a ROWS BETWEEN 1 PRECEDING AND 2 FOLLOWING) FROM {}",
    "SELECT a, b, last_value(c) OVER (ORDER BY a ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING) FROM {}",
    "SELECT a, rank() OVER (ORDER BY b), row_number() OVER (PARTITION BY b ORDER BY c, a) FROM {}",
    "SELECT row_number() OVER (ORDER BY c, a), b, c FROM {}",
    // Aggregates.
    "SELECT min(a), b, count(*) FROM {} GROUP BY b",
    "SELECT max(a), count(*), c FROM {} GROUP BY c",
    "SELECT min(a), b, c FROM {} GROUP BY b, c HAVING count(*) < 3",
    "SELECT a / 3, min(b), sum(c)::bigint FROM {} GROUP BY 1",
    "SELECT a / 2, count(DISTINCT b), max(c) FILTER (WHERE b > 1) FROM {} GROUP BY 1",
    "SELECT count(*), sum(b)::bigint, min(c) FROM {}",
    "SELECT DISTINCT coalesce(c, -1), coalesce(c, -1) % 2, 0::bigint FROM {}",
    // Joins and subqueries.
    "SELECT s.a, t.b, s.c FROM {} JOIN sharded t ON t.a = s.c",
    "SELECT s.a * 100 + t.a, t.b, s.c FROM {} JOIN whole t ON t.c = s.b",
    "SELECT s.a, s.b, t.c FROM {} LEFT JOIN whole t ON t.a = s.a AND t.b = 2",
    "SELECT t.a, t.b, s.c FROM sharded t LEFT JOIN {} ON s.a = t.a",
    "SELECT coalesce(s.a, t.a), s.b, t.c FROM {} FULL JOIN sharded t ON s.a = t.a",
    "SELECT a, b, c FROM sharded WHERE a IN (SELECT c FROM {})",
    "SELECT a, b, c FROM {} WHERE NOT EXISTS (SELECT FROM whole t WHERE t.c = s.a)",
    "SELECT a, b, (SELECT count(*) FROM sharded t WHERE t.b = s.c) FROM {}",
    // Set operations.
    "SELECT a * 2, b, c FROM {} UNION ALL SELECT a * 2 + 1, b, c FROM sharded",
    "SELECT a, b, c FROM {} WHERE a > 10 UNION SELECT a, b, c FROM whole WHERE a <= 10",
    "SELECT a, b, c FROM {} EXCEPT SELECT a, b, c FROM sharded WHERE b = 0",
];

/// The final orders. Those that a scan or a layer provides are the most frequent, because their sort may be omitted.
const ORDERS: &[&str] = &["a", "a", "a", "a DESC", "b, a", "b, a DESC", "c, a DESC", "c DESC NULLS LAST, b, a"];
const LIMITS: &[&str] = &["", "LIMIT 2", "LIMIT 2", "LIMIT 5", "LIMIT 3 OFFSET 2"];

fn draw_query(rng: &mut Rng) -> String {
    let (table, _) = rng.pick(&TABLES);
    let mut input = format!("{table} s");
    for _ in 0..rng.between(1, 3) {
        input = format!("({}) s (a, b, c)", rng.pick(LAYERS).replace("{}", &input));
    }
    format!("SELECT a, b, c FROM {input} ORDER BY {} {}", rng.pick(ORDERS), rng.pick(LIMITS))
}

/// `ATOLL_STACKED_QUERIES` sets the number of queries.
#[test]
fn stacked_operators_match_the_row_executor() {
    let server = Atoll::start_with_tiny_segments();
    let mut batches = connect(&server);
    let mut reference = connect(&server);
    run(&mut reference, "SET atoll.executor = 'rows'");
    for (table, layout) in TABLES {
        run(&mut batches, &format!("CREATE TABLE {table} (a bigint PRIMARY KEY, b bigint, c bigint) {layout}"));
        let values = "g, nullif(g * 7 % 5, 4), nullif(g * 11 % 23, 5) FROM generate_series(1, 60) g";
        run(&mut batches, &format!("INSERT INTO {table} SELECT {values}; ANALYZE {table}"));
    }
    let count = std::env::var("ATOLL_STACKED_QUERIES").ok().map(|count| count.parse::<u64>().expect("a number"));
    let seeds = count.map_or_else(|| atoll_e2e::sample(0..4000, 20), |count| (0..count).collect());
    let mut wrong = vec![];
    for seed in &seeds {
        let sql = draw_query(&mut Rng::new(*seed));
        if rows(&mut batches, &sql) != rows(&mut reference, &sql) {
            wrong.push(format!("seed {seed}: {sql}"));
        }
    }
    wrong.sort_by_key(String::len);
    assert!(wrong.is_empty(), "{} queries differ:\n{}", wrong.len(), wrong.join("\n"));
    let on_batches = server.metric("atoll_statement_routes_total{route=\"batches\"}");
    assert!(on_batches * 2.0 > seeds.len() as f64, "only {on_batches} queries have run on the batch executor");
}
