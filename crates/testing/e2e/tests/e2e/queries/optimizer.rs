//! Join ordering keeps the rows of a query, and its estimates lead to good plans without revealing hidden rows.

use atoll_e2e::rng::Rng;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use regex::Regex;

/// The sizes of the tables for random joins. They differ, so that many orders and build sides are chosen.
const SIZES: [usize; 5] = [3, 7, 12, 20, 40];

/// Generates a query over tables with the aliases `r0`, `r1` and so on.
struct JoinGenerator {
    rng: Rng,
    aliases: usize,
}

impl JoinGenerator {
    fn column(&mut self, aliases: &[usize]) -> String {
        format!("r{}.{}", self.rng.pick(aliases), self.rng.pick(&["id", "id", "a", "b"]))
    }

    fn condition(&mut self, left: &[usize], right: &[usize]) -> String {
        let [a, b, c, d] = [left, right, left, right].map(|aliases| self.column(aliases));
        match self.rng.below(14) {
            0 => format!("{a} = {b} AND {c} = {d}"),
            1 => format!("{a} = {b} AND {c} <> {d}"),
            2 => format!("{a} = {b} AND {c} < 6"),
            3 => format!("{a} IS NOT DISTINCT FROM {b}"),
            4 => format!("coalesce({a}, {c}, 1) = {b}"),
            5 => format!("({a} = {b} OR {c} IS NULL AND {d} = 2)"),
            _ => format!("{a} = {b}"),
        }
    }

    /// Returns a tree of joins and its aliases.
    fn joins(&mut self, tables: usize) -> (String, Vec<usize>) {
        if tables == 1 {
            self.aliases += 1;
            return (format!("t{} r{}", self.rng.pick(&SIZES), self.aliases - 1), vec![self.aliases - 1]);
        }
        let on_right = if self.rng.chance(70) { 1 } else { 1 + self.rng.below(tables - 1) };
        let (left, left_aliases) = self.joins(tables - on_right);
        let (right, right_aliases) = self.joins(on_right);
        let kind = *self.rng.pick(&["", "", "", "", "", "LEFT", "LEFT", "LEFT", "RIGHT", "FULL"]);
        let on = self.condition(&left_aliases, &right_aliases);
        (format!("({left} {kind} JOIN {right} ON {on})"), [left_aliases, right_aliases].concat())
    }

    fn filter(&mut self, outer: &[usize]) -> String {
        let tables = 1 + self.rng.below(2);
        let (from, inner) = self.joins(tables);
        let on = self.condition(outer, &inner);
        let a = self.column(outer);
        let b = self.column(outer);
        let own = self.column(&inner);
        match self.rng.below(8) {
            0 => format!("EXISTS (SELECT FROM {from} WHERE {on})"),
            1 => format!("NOT EXISTS (SELECT FROM {from} WHERE {on} AND {own} < 3)"),
            2 => format!("{a} IN (SELECT {own} FROM {from})"),
            3 => format!("{a} NOT IN (SELECT {own} FROM {from} WHERE {own} < 3)"),
            4 => format!("({a} > 4 OR EXISTS (SELECT FROM {from} WHERE {on}))"),
            5 => format!("{a} >= (SELECT count(*) FROM {from} WHERE {own} = {b})"),
            6 => format!("{a} <= (SELECT max({own}) FROM {from})"),
            _ => format!("({a} IS NULL OR {b} > 2)"),
        }
    }

    fn query(&mut self) -> String {
        let tables = if self.rng.chance(5) { 13 } else { 2 + self.rng.below(4) };
        let (from, aliases) = self.joins(tables);
        let filters: Vec<String> = (0..self.rng.below(3)).map(|_| format!(" AND {}", self.filter(&aliases))).collect();
        let outputs = [(); 3].map(|()| self.column(&aliases)).join(", ");
        format!("SELECT {outputs} FROM {from} WHERE true{}", filters.concat())
    }
}

/// `ATOLL_JOIN_QUERIES` sets the number of queries.
#[test]
fn random_joins_match_the_row_executor() {
    let server = Atoll::start();
    let mut batches = connect(&server);
    let mut reference = connect(&server);
    for size in SIZES {
        let layout = if size % 2 == 0 { "PARTITION BY HASH (id) WITH (fragments = 2)" } else { "" };
        run(&mut batches, &format!("CREATE TABLE t{size} (id int PRIMARY KEY, a int, b bigint) {layout}"));
        let values = format!("g, nullif(g * 7 % {size}, 2), nullif(g / 2, 3) FROM generate_series(0, {size} - 1) g");
        run(&mut batches, &format!("INSERT INTO t{size} SELECT {values}"));
    }
    run(&mut batches, "SET atoll.small_plans = off");
    run(&mut reference, "SET atoll.executor = 'rows'");
    let count = std::env::var("ATOLL_JOIN_QUERIES").ok().map(|count| count.parse::<u64>().expect("a number"));
    for seed in count.map_or_else(|| atoll_e2e::sample(0..80, 2), |count| (0..count).collect()) {
        let sql = JoinGenerator { rng: Rng::new(seed), aliases: 0 }.query();
        // Unlike a query, this EXPLAIN does not fall back to the row executor if its plan fails.
        let plan = rows(&mut batches, &format!("EXPLAIN (INTERNAL, ANALYZE) {sql}")).join("\n");
        let mut results = [&mut batches, &mut reference].map(|client| rows(client, &sql));
        results.iter_mut().for_each(|rows| rows.sort());
        assert_eq!(results[0], results[1], "seed {seed}: {sql}\n{plan}");
    }
}

/// `ATOLL_OFFSET_ROWS` sets the size of the table. Large tables get parallel plans.
#[test]
fn offset_in_a_subquery_skips_the_first_rows_of_its_order() {
    let server = Atoll::start();
    let mut batches = connect(&server);
    let mut reference = connect(&server);
    let size: u32 = std::env::var("ATOLL_OFFSET_ROWS").map_or(300, |count| count.parse().expect("a number"));
    run(&mut batches, "SET atoll.small_plans = off");
    run(&mut reference, "SET atoll.executor = 'rows'");
    let mut wrong = Vec::new();
    for (table, layout) in [("whole", ""), ("sharded", "PARTITION BY HASH (id) WITH (fragments = 2)")] {
        run(&mut batches, &format!("CREATE TABLE {table} (id int PRIMARY KEY, k int, v int) {layout}"));
        let values = format!("g, g * 7919::bigint % 1000003, {size} - g FROM generate_series(1, {size}) g");
        run(&mut batches, &format!("INSERT INTO {table} SELECT {values}; ANALYZE {table}"));
        for order in atoll_e2e::share(["id", "id DESC", "k DESC", "k % 7, id"], usize::from(layout.is_empty()), 2) {
            for limit in ["ALL".to_owned(), (size / 2).to_string()] {
                let rest = format!("(SELECT v FROM {table} ORDER BY {order} LIMIT {limit} OFFSET {})", size / 3);
                for from in [
                    format!("{rest} r"),
                    format!("{table} WHERE id IN {rest}"),
                    format!("{table} WHERE NOT EXISTS (SELECT FROM {rest} r WHERE r.v + 1 = id)"),
                    format!("{table} JOIN {rest} r USING (v)"),
                    format!("({rest} UNION SELECT 0) u"),
                    format!("(SELECT v FROM {rest} r ORDER BY v % 11, v OFFSET 5) o GROUP BY v % 2 ORDER BY 1"),
                ] {
                    let sql = format!("SELECT sum(v), count(*) FROM {from}");
                    if rows(&mut batches, &sql) != rows(&mut reference, &sql) {
                        wrong.push(sql);
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

const SHOP: &str = "
    CREATE TABLE customers (id int PRIMARY KEY, city int, country int);
    CREATE TABLE products (id int PRIMARY KEY, name text);
    CREATE TABLE sales (id int PRIMARY KEY, customer int, product int);
    INSERT INTO customers SELECT g, g % 50, g % 50 / 10 FROM generate_series(0, 499) g;
    INSERT INTO products SELECT g, CASE WHEN g < 2 THEN 'rare' ELSE 'common' END FROM generate_series(0, 199) g;
    INSERT INTO sales SELECT g, g * 7 % 500, g / 20 FROM generate_series(0, 3999) g";

fn shop(server: &Atoll) -> Client {
    let mut client = connect(server);
    run(&mut client, SHOP);
    run(&mut client, "ANALYZE");
    client
}

/// Returns the estimated and the actual rows of the operators whose line contains `name`, from the top down.
fn row_counts(client: &mut Client, sql: &str, name: &str) -> Vec<(u64, u64)> {
    let pattern = Regex::new(&format!(r"{name}.*\(estimated rows=(\d+)\) \(actual rows=(\d+)")).expect("a pattern");
    let plan = rows(client, &format!("EXPLAIN (INTERNAL, ANALYZE, TIMING OFF) {sql}")).join("\n");
    let counts = pattern.captures_iter(&plan).map(|line| [1, 2].map(|at| line[at].parse::<u64>().expect("a number")));
    let counts: Vec<(u64, u64)> = counts.map(Into::into).collect();
    assert!(!counts.is_empty(), "{plan}");
    counts
}

#[test]
fn estimates_follow_the_data_and_keep_intermediate_results_small() {
    let server = Atoll::start();
    let mut client = shop(&server);
    for sql in [
        "SELECT * FROM products WHERE name = 'rare'",
        "SELECT * FROM products WHERE upper(name) LIKE '%MM%'",
        "SELECT * FROM customers WHERE city = 12 AND country = 1",
        "SELECT product, count(*) FROM sales GROUP BY product",
        "SELECT * FROM sales s JOIN customers c ON c.id = s.customer WHERE c.country = 3",
        "SELECT * FROM sales s LEFT JOIN products p ON p.id = s.product AND p.name = 'rare'",
    ] {
        let (estimated, actual) = row_counts(&mut client, sql, "")[0];
        assert!(estimated <= actual * 2 && actual <= estimated * 2, "{sql}: {estimated} for {actual}");
    }
    // In the written order, the first join would return all 4,000 sales.
    for from in [
        "sales s JOIN customers c ON c.id = s.customer JOIN products p ON p.id = s.product WHERE p.name = 'rare'",
        "sales s JOIN products p ON p.id = s.product JOIN customers c ON c.id = s.customer WHERE c.city = 7",
        "sales s LEFT JOIN customers c ON c.id = s.customer JOIN products p ON p.id = s.product WHERE p.name = 'rare'",
        "sales s, customers c, products p WHERE c.id = customer AND (p.id = product AND p.name = 'rare' AND city < 40 \
         OR p.id = product AND p.id = 7 AND city > 5)",
        "sales s, customers c WHERE c.id = s.customer AND product IN (SELECT id FROM products WHERE name = 'rare')",
    ] {
        let joins = row_counts(&mut client, &format!("SELECT * FROM {from}"), "Join");
        assert!(joins.iter().all(|(estimated, actual)| *estimated.max(actual) < 200), "{from}: {joins:?}");
    }
    let correlated =
        "SELECT id, (SELECT max(customer) FROM sales WHERE product = p.id) FROM products p WHERE name = 'rare'";
    assert_eq!(row_counts(&mut client, correlated, "Aggregate")[0].1, 2, "only the needed groups are computed");
    assert!(!rows(&mut client, &format!("EXPLAIN (INTERNAL, COSTS OFF) {correlated}")).concat().contains("estimated"));
}

#[test]
fn estimates_do_not_reveal_hidden_rows() {
    let server = Atoll::start();
    let mut client = shop(&server);
    run(&mut client, "CREATE ROLE clerk; GRANT SELECT ON products TO clerk");
    run(&mut client, "ALTER TABLE products ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON products USING (id < 100)");
    run(&mut client, "SET ROLE clerk");
    let estimates = ["rare", "common", "absent"]
        .map(|name| row_counts(&mut client, &format!("SELECT * FROM products WHERE name = '{name}'"), "")[0].0);
    assert_eq!(estimates, [estimates[0]; 3]);
}
