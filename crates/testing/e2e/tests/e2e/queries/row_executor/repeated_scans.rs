//! Tests that correlated subqueries, lateral joins and recursion do not read their tables once for each outer row.
//!
//! Each query starts with lookups and ends on a temporary index, so its result checks both against PostgreSQL.

use super::USE_ROW_EXECUTOR;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;

const OUTER_ROWS: u64 = 1500;
const ITEMS: u64 = 200;

/// The keys of the outer rows repeat, and some are NULL or have no match.
const OUTER: &str = "(SELECT g, nullif(g % 43, 5) AS k, nullif(g % 31, 3) AS n FROM generate_series(1, 1500) g) o";

/// Expressions over a row of [`OUTER`].
const SUBQUERIES: [&str; 21] = [
    "(SELECT id FROM items WHERE owner = o.k ORDER BY score DESC, id LIMIT 1)",
    "(SELECT id FROM items WHERE owner = o.k ORDER BY score NULLS FIRST, id DESC OFFSET 1 LIMIT 1)",
    "(SELECT id FROM items WHERE owner = o.k ORDER BY score % 3, id LIMIT 1)",
    "(SELECT id FROM items WHERE owner = o.k AND score < o.n ORDER BY score DESC, id LIMIT 1)",
    "(SELECT id FROM items WHERE owner = o.k AND score >= o.n ORDER BY label, id LIMIT 1)",
    "(SELECT count(*) FROM items WHERE score > o.n AND score <= o.n + 1 AND id >= o.k)",
    "(SELECT id FROM items WHERE price >= o.k ORDER BY score, id LIMIT 1)",
    "(SELECT id FROM items WHERE (score, id) > (o.n, o.k) ORDER BY score, id LIMIT 1)",
    "(SELECT label FROM items WHERE id = o.g % 250)",
    "(SELECT sum(id) FROM items WHERE price = o.k AND label = 'l' || o.n % 7)",
    "(SELECT sum(id) FROM items WHERE owner = o.k AND label IN ('l1', 'l2') AND score > 4)",
    "ARRAY(SELECT id FROM items WHERE owner = ANY (ARRAY[o.k, o.n, o.k, NULL]) ORDER BY score, id)",
    "ARRAY(SELECT id FROM items WHERE score = o.n AND owner IN (o.k, o.k + 1) AND id IN (o.k, o.k + 40) ORDER BY 1)",
    "EXISTS (SELECT FROM items WHERE id + 0 <= o.g)",
    "o.n IN (SELECT score FROM items WHERE owner = o.k)",
    "(SELECT sum(b.id) FROM items a JOIN items b ON b.owner = a.score WHERE a.id = o.k AND b.id > o.n)",
    "(SELECT sum(id) FROM (SELECT id FROM items WHERE owner = o.k ORDER BY score FETCH FIRST 2 ROWS WITH TIES) t)",
    // Only the first of these joins can keep its hash table.
    "(SELECT sum(b.id) FROM items a LEFT JOIN items b ON b.price = a.score WHERE a.id = o.k)",
    "(SELECT sum(b.id) FROM items a JOIN items b ON b.price = a.score AND b.score = o.n WHERE a.id = o.k)",
    "(SELECT sum(b.id) FROM (VALUES (50)) a (n) JOIN items b ON b.price + o.n = a.n WHERE b.score = 1)",
    "(SELECT count(*) FROM (VALUES (o.k)) a (n) FULL JOIN (SELECT price FROM items WHERE id < 9) b ON price = a.n)",
];

fn create_items(client: &mut Client, options: &str) {
    run(
        client,
        &format!(
            "CREATE TABLE items (id int PRIMARY KEY, owner bigint, score int, price numeric, label text) {options}"
        ),
    );
    run(client, "CREATE INDEX by_owner ON items (owner, score)");
    let values = "g, nullif(g % 40, 7), nullif(g * 7 % 29, 2), g % 50 * 1.0, 'l' || g % 7";
    run(client, &format!("INSERT INTO items SELECT {values} FROM generate_series(1, {ITEMS}) g"));
}

fn queries() -> Vec<String> {
    let mut queries: Vec<String> = SUBQUERIES.iter().map(|value| format!("SELECT g, {value} FROM {OUTER}")).collect();
    queries.push(format!(
        "SELECT g, top.id FROM {OUTER}
         LEFT JOIN LATERAL (SELECT id FROM items WHERE owner = o.k ORDER BY score DESC, id LIMIT 3) top ON true"
    ));
    queries.push(format!(
        "WITH RECURSIVE walk (step, id) AS (
           SELECT 1, 1 UNION ALL
           SELECT step + 1, i.id FROM walk w JOIN items i ON i.id = w.id % {ITEMS} + 1 WHERE step < {OUTER_ROWS})
         TABLE walk"
    ));
    queries
}

fn sorted_rows(client: &mut Client, sql: &str) -> Vec<String> {
    let mut result = rows(client, sql);
    result.sort();
    result
}

/// Returns the number of rows that a query reads from all sites.
fn rows_read(client: &mut Client, sql: &str) -> u64 {
    let plan = rows(client, &format!("EXPLAIN (ANALYZE, TIMING OFF) {sql}"));
    let counts = plan.iter().filter_map(|line| line.split_once("(shipped ")?.1.split_once(" rows"));
    counts.map(|(count, _)| count.parse::<u64>().expect("the count should be a number")).sum()
}

/// Returns the number of requests so far that have searched the secondary index of a fragment.
fn index_scans(client: &mut Client) -> u64 {
    let count = rows(client, "SELECT scans FROM atoll.index_usage WHERE name = 'by_owner'").concat();
    count.parse().expect("the count should be a number")
}

fn check_queries(server: &dyn Server, fragments: u64) {
    let postgres = PostgreSql::start();
    let reference = &mut connect(&postgres);
    let client = &mut connect(server);
    create_items(reference, "");
    create_items(client, &format!("WITH (fragments = {fragments})"));
    run(client, USE_ROW_EXECUTOR);
    for sql in queries() {
        // The last two thirds of the outer rows cause no reads.
        let fewer = sql.replace(&OUTER_ROWS.to_string(), &(OUTER_ROWS / 3).to_string());
        let start = index_scans(client);
        run(client, &fewer);
        let middle = index_scans(client);
        assert_eq!(sorted_rows(client, &sql), sorted_rows(reference, &sql), "{sql}");
        assert_eq!(index_scans(client) - middle, middle - start, "{sql}");
        let read = rows_read(client, &fewer);
        assert!(read > 0, "{sql}");
        assert_eq!(rows_read(client, &sql), read, "{sql}");
    }
}

#[test]
fn reads_do_not_grow_with_the_outer_rows() {
    check_queries(&Atoll::start(), 1);
}

#[test]
fn requests_to_other_nodes_do_not_grow_with_the_outer_rows() {
    let cluster = Cluster::start(3);
    check_queries(cluster.node(1), 12);
}

#[test]
fn temporary_index_has_the_rows_that_lookups_would_find() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start().with_setting(USE_ROW_EXECUTOR);
    let outcomes = [&postgres as &dyn Server, &atoll].map(|server| {
        let client = &mut connect(server);
        create_items(client, "");
        let mut outcomes = Vec::new();
        for sql in [
            // A bound that has seemed fixed changes.
            "SELECT set_config('app.label', 'l0', false)",
            "SELECT g, set_config('app.label', 'l' || g / 200, false),
                    (SELECT sum(id) FROM items WHERE owner = g % 40 AND label = current_setting('app.label'))
             FROM generate_series(1, 600) g",
            // The statement does not see what its function writes.
            "CREATE FUNCTION bump(who int) RETURNS int LANGUAGE sql
               AS 'UPDATE items SET score = score + 1 WHERE id = who RETURNING 0'",
            "SELECT g, bump(g), (SELECT sum(score) FROM items WHERE owner = g % 40) FROM generate_series(1, 200) g",
            "UPDATE items a SET score = (SELECT sum(score) FROM items WHERE owner = a.owner) RETURNING id, score",
            // The conditions would fail for the rows of owner 0, and for those that the policy hides.
            "SELECT k, (SELECT sum(id) FROM items WHERE 100 / owner > 0 AND owner = k)
             FROM generate_series(1, 39) k, generate_series(1, 8)",
            "CREATE ROLE tenant; GRANT SELECT ON items TO tenant; ALTER TABLE items ENABLE ROW LEVEL SECURITY",
            "CREATE POLICY own ON items USING (id % 3 > 0); SET ROLE tenant",
            "SELECT g, (SELECT sum(id) FROM items WHERE 6 / (id % 3) > 0 AND owner = g % 40)
             FROM generate_series(1, 300) g",
        ] {
            outcomes.push((sql, sorted_rows(client, sql)));
        }
        outcomes
    });
    for (actual, expected) in outcomes[1].iter().zip(&outcomes[0]) {
        assert_eq!(actual, expected);
    }
}

#[test]
fn recursion_hashes_its_table_at_most_twice() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create_items(client, "");
    run(client, USE_ROW_EXECUTOR);
    let sql = "WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT id FROM r JOIN items ON id - 1 = n) TABLE r";
    assert_eq!((rows(client, sql).len() as u64, rows_read(client, sql)), (ITEMS, 2 * ITEMS));
}

#[test]
fn few_lookups_read_only_their_rows() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create_items(client, "");
    run(client, USE_ROW_EXECUTOR);
    let sql = "SELECT (SELECT label FROM items WHERE id = g) FROM generate_series(1, 50) g";
    assert_eq!(rows_read(client, sql), 50);
}
