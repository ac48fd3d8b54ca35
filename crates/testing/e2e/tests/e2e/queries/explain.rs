//! EXPLAIN shows the plan that runs, in PostgreSQL's vocabulary and layout.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use serde_json::{Value, json};

const SHOP: &str = "
    CREATE TABLE customers (id int PRIMARY KEY, city int, name text);
    CREATE TABLE orders (id int PRIMARY KEY, customer int, total int) WITH (fragments = 2);
    CREATE INDEX by_customer ON orders (customer);
    INSERT INTO customers SELECT g, g % 10, 'name ' || g FROM generate_series(1, 100) g;
    INSERT INTO orders SELECT g, g % 100 + 1, g % 7 FROM generate_series(1, 500) g";

const SMALL_JOIN: &str = "SELECT c.name, o.total FROM customers c JOIN orders o ON o.customer = c.id WHERE c.id = 7";
const ESTIMATED: &str = "COSTS OFF";
const MEASURED: &str = "ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF";

fn shop(server: &Atoll) -> Client {
    let mut client = connect(server);
    run(&mut client, SHOP);
    run(&mut client, "ANALYZE");
    client
}

/// Returns the lines of the nodes, without those for the route, fragments and sites.
fn nodes(client: &mut Client, options: &str, sql: &str) -> Vec<String> {
    let mut lines = rows(client, &format!("EXPLAIN ({options}) {sql}"));
    lines.retain(|line| !["Route: ", "Fragments of ", "Site "].iter().any(|start| line.starts_with(start)));
    lines
}

/// Asserts that the plan has these texts in this order.
#[track_caller]
fn assert_shows(client: &mut Client, options: &str, sql: &str, parts: &[&str]) {
    let plan = rows(client, &format!("EXPLAIN ({options}) {sql}")).join("\n");
    let mut rest = plan.as_str();
    for part in parts {
        let Some((_, after)) = rest.split_once(*part) else { panic!("{part:?} is missing for {sql}:\n{plan}") };
        rest = after;
    }
}

#[test]
fn small_queries_show_the_plan_of_the_row_executor() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    assert_eq!(
        rows(client, "EXPLAIN (COSTS OFF) SELECT total FROM orders WHERE id = 7"),
        [
            "Index Scan using orders_pkey on orders",
            "  Index Cond: (id = 7)",
            "  Executor: rows",
            "Route: point",
            "Fragments of orders: 1 of 2 (orders_0), others pruned by (id = 7)",
            "Site main: reads orders_0",
        ]
    );
    assert_eq!(
        nodes(client, MEASURED, SMALL_JOIN),
        [
            "Nested Loop (actual rows=5 loops=1)",
            "  Executor: rows",
            "  ->  Index Scan using customers_pkey on customers c (actual rows=1 loops=1)",
            "        Index Cond: (id = 7)",
            "  ->  Index Scan using by_customer on orders o (actual rows=5 loops=1)",
            "        Index Cond: (customer = c.id)",
        ]
    );
    // The index provides the order, so there is no sort.
    assert_eq!(
        nodes(client, ESTIMATED, "SELECT id FROM customers ORDER BY id DESC LIMIT 3"),
        ["Limit", "  Executor: rows", "  ->  Index Scan Backward using customers_pkey on customers"]
    );
    assert_shows(
        client,
        "ANALYZE, TIMING OFF",
        "SELECT id FROM customers WHERE city = 1",
        &[
            "Seq Scan on customers  (cost=",
            " rows=10 width=4) (actual rows=10 loops=1)",
            "Filter: (city = 1)\n  Rows Removed by Filter: 90",
            "Site main: reads customers_0 (shipped 100 rows, ",
            "Planning Time: ",
            "Execution Time: ",
        ],
    );
    assert_shows(
        client,
        MEASURED,
        "SELECT id, (SELECT max(total) FROM orders WHERE customer = c.id) FROM customers c WHERE city = 1",
        &["SubPlan 1", "->  Aggregate (actual rows=1 loops=10)", "by_customer on orders (actual rows=5 loops=10)"],
    );
    assert_shows(
        client,
        ESTIMATED,
        "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < 5) SELECT n FROM t",
        &["CTE Scan on t", "CTE t", "->  Recursive Union", "->  WorkTable Scan on t", "Filter: (n < 5)"],
    );
    assert_shows(client, MEASURED, "SELECT id FROM customers LIMIT 0", &["Limit", "on customers (never executed)"]);
    run(client, "PREPARE by_key (int) AS SELECT total FROM orders WHERE id = $1");
    assert_shows(client, ESTIMATED, "EXECUTE by_key (7)", &["Index Cond: (id = 7)", "1 of 2 (orders_0)"]);
}

#[test]
fn large_queries_show_the_plan_of_the_batch_executor() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    // The tables are small, but their pairs are not.
    for options in [ESTIMATED, MEASURED] {
        let sql = "SELECT count(*) FROM orders a, orders b WHERE a.total < b.total";
        assert_shows(client, options, sql, &["Aggregate", "Executor: batches", "Nested Loop", "Materialize"]);
    }
    run(client, "SET atoll.small_plans = off");
    run(client, "CREATE TABLE events (id int PRIMARY KEY, body jsonb)");
    let keys = "SELECT key, count(*) FROM events, jsonb_each(body) GROUP BY key";
    assert_shows(client, ESTIMATED, keys, &["Group Key: jsonb_each(events.body)", "ProjectSet"]);
    assert_eq!(
        nodes(
            client,
            MEASURED,
            "SELECT c.name, o.total FROM orders o LEFT JOIN customers c ON o.customer = c.id AND c.city = 1"
        ),
        [
            "Hash Left Join (actual rows=500 loops=1)",
            "  Hash Cond: (o.customer = c.id)",
            "  Executor: batches",
            "  ->  Seq Scan on orders o (actual rows=500 loops=1)",
            "  ->  Hash (actual rows=10 loops=1)",
            "        ->  Seq Scan on customers c (actual rows=10 loops=1)",
            "              Filter: (city = 1)",
        ]
    );
    assert_shows(
        client,
        "COSTS",
        "SELECT city, count(*) FROM customers c JOIN orders o ON o.customer = c.id WHERE o.total = 3
         GROUP BY city HAVING sum(total) > 5 ORDER BY 2 DESC LIMIT 3",
        &["Limit", "Sort Key: count(*) DESC", "HashAggregate", "Group Key: c.city", "(sum(o.total) > 5)", " rows=72 "],
    );
    let filtered = "SELECT id FROM orders WHERE customer = 7 AND total <> 2";
    assert_shows(client, ESTIMATED, filtered, &["by_customer", "Index Cond: (customer = 7)", "Filter: (total <> 2)"]);
    let computed = "SELECT id FROM customers WHERE upper(name) = 'NAME 7' OR city + 1 = 2";
    assert_shows(client, ESTIMATED, computed, &["Filter: ((upper(name) = 'NAME 7'::text) OR ((city + 1) = 2))"]);
    let union = "SELECT id FROM customers UNION ALL SELECT id FROM orders";
    assert_shows(client, MEASURED, union, &["Append (actual rows=600 ", "on customers", "on orders"]);
    let mixed = "SELECT city, bit_or(id) FROM customers WHERE city > 4 GROUP BY city";
    assert_shows(
        client,
        MEASURED,
        mixed,
        &["HashAggregate (actual rows=5 ", "rows\n", "rows=50 ", "Executor: batches"],
    );
}

#[test]
fn only_analyze_runs_a_statement() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    let update = "UPDATE orders SET total = 99 WHERE id = 7";
    let total = "SELECT count(*) FROM orders WHERE total = 99";
    assert_shows(client, ESTIMATED, update, &["Update on orders", "Index Scan using orders_pkey", "Site main: reads"]);
    assert_eq!(rows(client, total), ["0"]);
    assert_shows(client, MEASURED, update, &["Update on orders (actual rows=0 ", "on orders (actual rows=1 loops=1)"]);
    assert_eq!(rows(client, total), ["1"]);
    let delete = "DELETE FROM orders WHERE total = 99 RETURNING id";
    assert_shows(client, MEASURED, delete, &["Delete on orders (actual rows=1 ", "Executor: rows", "Seq Scan"]);
    assert_eq!(rows(client, total), ["0"]);
    let insert = "INSERT INTO customers VALUES (1, 1, 'a') ON CONFLICT DO NOTHING";
    assert_shows(client, ESTIMATED, insert, &["Insert on customers", "Conflict Resolution: NOTHING"]);

    let failing = "SELECT 1 / (id - 7) FROM customers";
    assert_shows(client, ESTIMATED, failing, &["Seq Scan on customers"]);
    assert_eq!(expect_sql_error(client, &format!("EXPLAIN ANALYZE {failing}")).0, "22012");
}

#[test]
fn json_has_the_fields_of_postgresql_and_of_earlier_releases() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    let text = rows(client, &format!("EXPLAIN (ANALYZE, FORMAT JSON) {SMALL_JOIN}")).concat();
    let document: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    for (pointer, expected) in [
        ("/0/Plan/Node Type", json!("Nested Loop")),
        ("/0/Plan/Join Type", json!("Inner")),
        ("/0/Plan/Plan Rows", json!(5)),
        ("/0/Plan/Actual Rows", json!(5)),
        ("/0/Plan/Plans/0/Parent Relationship", json!("Outer")),
        ("/0/Plan/Plans/1/Parent Relationship", json!("Inner")),
        ("/0/Plan/Plans/1/Detail", json!("Index Scan using by_customer on orders o")),
        ("/0/Plan/Plans/1/Relation Name", json!("orders")),
        ("/0/Plan/Plans/1/Index Cond", json!("(customer = c.id)")),
        ("/0/Route", json!("rows")),
        ("/0/Fragments/1/Kept", json!(["orders_0", "orders_1"])),
        ("/0/Sites/0/Site", json!("main")),
        ("/0/Sites/0/Shipped Rows", json!(6)),
    ] {
        assert_eq!(document.pointer(pointer), Some(&expected), "{pointer} in {text}");
    }
    let number = |pointer: &str| document.pointer(pointer).and_then(Value::as_f64).expect("a number");
    assert!(number("/0/Plan/Total Cost") > number("/0/Plan/Plans/1/Total Cost"), "{text}");
    assert!(number("/0/Execution Time") >= number("/0/Plan/Actual Total Time"), "{text}");
}

#[test]
fn json_has_its_own_type_except_in_the_internal_format() {
    const TEXT: u32 = 25;
    const JSON: u32 = 114;
    let server = Atoll::start();
    let client = &mut connect(&server);
    for (options, expected) in [("FORMAT JSON", JSON), ("FORMAT TEXT", TEXT), ("FORMAT JSON, INTERNAL", TEXT)] {
        let sql = format!("EXPLAIN ({options}) SELECT 1");
        for reply in [client.query(&sql), client.execute(&sql, &[])] {
            let columns = reply.expect("EXPLAIN should succeed").columns.expect("EXPLAIN should return rows");
            assert_eq!(columns[0].type_oid, expected, "{sql}");
        }
    }
}

#[test]
fn option_and_setting_show_the_internal_plan() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    assert_shows(client, "INTERNAL", SMALL_JOIN, &["Fragments of ", "Site main: reads ", "FragmentScan"]);
    run(client, "SET atoll.explain_internal = true");
    assert_shows(client, ESTIMATED, SMALL_JOIN, &["FragmentScan"]);
    assert_shows(client, "INTERNAL false", SMALL_JOIN, &["Nested Loop"]);
    assert_eq!(expect_sql_error(client, "SET atoll.explain_internal = sometimes").0, "22023");
}

#[test]
fn estimates_do_not_reveal_hidden_rows() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    run(client, "CREATE ROLE clerk; GRANT SELECT ON customers TO clerk");
    run(client, "ALTER TABLE customers ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON customers USING (id < 50)");
    run(client, "SET ROLE clerk");
    let [common, absent] = [1, 77].map(|city| {
        let plan = rows(client, &format!("EXPLAIN SELECT id FROM customers WHERE city = {city}"));
        plan[0].clone()
    });
    assert_eq!(common, absent);
}

#[test]
fn sizes_do_not_reveal_hidden_values() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    run(client, "UPDATE customers SET name = repeat('x', 500) WHERE id = 62; CREATE ROLE clerk");
    let hidden_column = ("GRANT SELECT (id) ON customers TO clerk", "SELECT id FROM customers WHERE id = 6#");
    let hidden_row = (
        "GRANT SELECT ON customers TO clerk; ALTER TABLE customers ENABLE ROW LEVEL SECURITY;
         CREATE POLICY few ON customers USING (city = 9)",
        "SELECT name FROM customers WHERE id >= 6# AND id <= 6#",
    );
    for (grant, query) in [hidden_column, hidden_row] {
        run(client, &format!("RESET ROLE; {grant}; SET ROLE clerk"));
        let [short, long] = ["1", "2"].map(|digit| {
            let mut lines = rows(client, &format!("EXPLAIN ({MEASURED}) {}", query.replace('#', digit)));
            lines.retain(|line| line.starts_with("Site "));
            lines
        });
        assert!(short.len() == 1 && short == long, "{query}: {short:?} and {long:?}");
    }
}

#[test]
fn text_of_nested_expressions_stays_short() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    let nest = |inner: String, _| format!("SELECT replace(name, 'a', name) AS name FROM ({inner}) q");
    let query = (0..36).fold("TABLE customers".to_owned(), nest);
    run(client, "SET atoll.small_plans = off");
    assert!(rows(client, &format!("EXPLAIN VERBOSE {query}")).concat().len() < 100_000);
}

#[test]
fn or_reads_the_union_of_indexes() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    let scan = "Index Scan using by_customer, orders_pkey on orders";
    for sql in [
        "SELECT total FROM orders WHERE customer = 8 OR id = 9",
        "SELECT (SELECT sum(total) FROM orders o WHERE customer = c.id OR o.id = city) FROM customers c WHERE id = 7",
        "UPDATE orders SET total = 0 WHERE customer = 8 OR id = 9",
        "DELETE FROM orders WHERE customer = 8 OR id = 9",
    ] {
        assert_shows(client, ESTIMATED, sql, &[scan, "Index Cond: ", " OR "]);
    }
    // A scan of all rows would remove 495.
    let sql = "SELECT id FROM orders WHERE (customer = 8 OR id IN (7, 9)) AND total <> 0";
    assert_shows(client, MEASURED, sql, &[scan, "rows=5 ", "Rows Removed by Filter: 1\n"]);
    assert_shows(client, ESTIMATED, "SELECT id FROM orders WHERE customer = 8 OR total = 9", &["Seq Scan"]);
}

#[test]
fn computed_recursion_keeps_its_column_names() {
    let server = Atoll::start();
    let client = &mut shop(&server);
    run(client, "CREATE TABLE visits AS SELECT g % 100 AS customer FROM generate_series(1, 12000) g");
    run(client, "ANALYZE visits");
    let sql = "WITH RECURSIVE r(n) AS (SELECT id FROM customers UNION ALL SELECT n + 50 FROM r WHERE n < 5)
        SELECT count(*) FROM r JOIN visits ON customer = n";
    assert_shows(client, ESTIMATED, sql, &["Executor: batches", "Hash Cond: ", "r.n"]);
}

#[test]
fn select_into_creates_its_table_only_with_analyze() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "EXPLAIN SELECT 7 AS n INTO created");
    assert_eq!(expect_sql_error(&mut client, "TABLE created").0, "42P01");
    run(&mut client, "EXPLAIN ANALYZE SELECT 7 AS n INTO created");
    assert_eq!(rows(&mut client, "TABLE created"), ["7"]);
}
