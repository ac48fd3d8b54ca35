//! Tests of the exchanges that the stage planner chooses. Each query must also return the undistributed result.

use crate::cluster::TestResult;
use atoll_e2e::cluster::CLUSTER_TIMEOUT;
use atoll_e2e::diff::describe_difference;
use atoll_e2e::distributed::DistributingCluster;
use atoll_e2e::wire::{Client, Error};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const SETUP: [&str; 11] = [
    "CREATE TABLE orders (id int PRIMARY KEY, customer int) WITH (fragments = 3)",
    "CREATE TABLE lines (order_id int, n int, product int, PRIMARY KEY (order_id, n))
     WITH (colocate_with = 'orders', colocate_on = 'order_id')",
    "CREATE TABLE products (id int PRIMARY KEY, kind int) WITH (fragments = 3)",
    "CREATE TABLE visits (product int, n int, PRIMARY KEY (product, n)) PARTITION BY HASH (product)
     WITH (fragments = 3)",
    "ALTER TABLE visits SALT KEY (1) INTO 6 BUCKETS",
    "INSERT INTO orders SELECT g, g % 700 FROM generate_series(1, 900) g",
    "INSERT INTO lines SELECT g % 900 + 1, g, g % 1000 FROM generate_series(1, 36000) g",
    "INSERT INTO products SELECT g, g % 100 FROM generate_series(1, 1000) g",
    "INSERT INTO visits SELECT g % 5, g FROM generate_series(1, 200) g",
    "ANALYZE",
    "SET atoll.distribute = auto",
];

const LARGE_JOIN: &str = "SELECT count(*) FROM lines a JOIN lines b ON a.n = b.n + 1";

/// The mode, the query, and the exchange of each stage in order.
const CASES: [(&str, &str, &str); 14] = [
    ("auto", LARGE_JOIN, "shuffle shuffle gather"),
    ("off", LARGE_JOIN, ""),
    // Few rows are read, or pushdown already ships few.
    ("auto", "SELECT count(*) FROM orders JOIN products p ON p.id = customer", ""),
    ("auto", "SELECT min(product) FROM lines UNION ALL SELECT max(product) FROM lines", ""),
    // Co-location holds above a broadcast join.
    ("on", "SELECT id, count(*) FROM orders JOIN lines ON order_id = id GROUP BY 1", "gather"),
    ("on", "SELECT order_id, sum(kind) FROM lines JOIN products ON id = product GROUP BY 1", "broadcast gather"),
    // An aggregate reuses the shuffle of its input.
    (
        "shuffle",
        "SELECT p.id, count(o.id) FROM products p LEFT JOIN orders o ON p.id = customer GROUP BY 1",
        "shuffle shuffle gather",
    ),
    ("shuffle", "SELECT product, count(*) FROM visits GROUP BY 1", "shuffle gather"),
    ("shuffle", "SELECT count(DISTINCT customer), count(customer), sum(id) FROM orders", "shuffle gather"),
    ("shuffle", "SELECT count(DISTINCT order_id), count(*) FROM lines", "gather"),
    ("shuffle", "SELECT id, rank() OVER (PARTITION BY kind ORDER BY id) FROM products", "shuffle gather"),
    // In this mode, a broadcast is a reducer.
    (
        "shuffle",
        "SELECT id, (SELECT sum(n) FROM lines WHERE product = id) FROM products WHERE kind = 7",
        "shuffle broadcast shuffle gather",
    ),
    // A reducer could compute other build rows, or would remove probe rows that the join keeps.
    (
        "shuffle",
        "SELECT count(*) FROM (SELECT id FROM products WHERE id < 900 LIMIT 5) p JOIN lines ON product = id",
        "gather shuffle shuffle gather",
    ),
    (
        "shuffle",
        "SELECT count(*), count(id) FROM lines LEFT JOIN products ON id = product AND kind = 7",
        "shuffle shuffle gather",
    ),
];

fn explain(client: &mut Client, sql: &str) -> Result<String, Error> {
    explain_with(client, "INTERNAL", sql)
}

fn explain_with(client: &mut Client, options: &str, sql: &str) -> Result<String, Error> {
    let reply = client.query(&format!("EXPLAIN ({options}) {sql}"))?;
    let lines: Vec<String> = reply.rows.into_iter().flatten().flatten().collect();
    Ok(lines.join("\n"))
}

fn exchanges(plan: &str) -> String {
    let stages = plan.lines().filter_map(|line| {
        let (method, rest) = line.split_once("Exchange: ")?.1.split_once(" from stage ")?;
        Some((rest.split(' ').next()?, method))
    });
    stages.collect::<BTreeMap<_, _>>().into_values().collect::<Vec<_>>().join(" ")
}

#[test]
fn rows_move_only_where_they_must() -> TestResult {
    let nodes = DistributingCluster::start_unreplicated(vec![]);
    let client = &mut nodes.connect_to(1)?;
    for sql in SETUP {
        client.query(sql).map_err(|error| format!("{sql}: {error}"))?;
    }
    // A node learns the sizes of remote fragments with a delay.
    let started = Instant::now();
    while exchanges(&explain(client, LARGE_JOIN)?).is_empty() {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "{}", explain(client, LARGE_JOIN)?);
        std::thread::sleep(Duration::from_millis(100));
    }
    let plan = explain_with(client, "ANALYZE, COSTS OFF, TIMING OFF", LARGE_JOIN)?;
    assert!(plan.starts_with("Aggregate (actual rows=1 loops=1)") && !plan.contains(['@', '#', '?']), "{plan}");
    for part in ["->  Gather", "->  Hash Join", "->  Shuffle", "->  Seq Scan on", "Stage: 3", "Nodes: "] {
        assert!(plan.contains(part), "{part} is missing:\n{plan}");
    }
    let mut failures = Vec::new();
    for (mode, sql, expected) in CASES {
        client.query("SET atoll.distribute = off")?;
        let undistributed = client.query(sql)?;
        client.query(&format!("SET atoll.distribute = '{mode}'"))?;
        let plan = explain(client, sql)?;
        let result = client.query(sql);
        let difference = describe_difference(&Ok(undistributed), &result, false);
        if difference.is_some() || exchanges(&plan) != expected {
            failures.push(format!("{sql} [{mode}] should have the exchanges [{expected}]\n{plan}\n{difference:?}"));
        }
    }
    failures.extend(nodes.fallbacks());
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}
