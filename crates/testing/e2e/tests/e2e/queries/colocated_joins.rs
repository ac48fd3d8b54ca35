//! Tests that pruning and splitting the joins of co-located tables changes no result.

use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{rows, run};

const SETUP: [&str; 12] = [
    "CREATE TABLE parent (k int, n int) PARTITION BY LIST (k)",
    "CREATE TABLE parent_low PARTITION OF parent FOR VALUES IN (1, 2)",
    "CREATE TABLE parent_high PARTITION OF parent FOR VALUES IN (3, 4)",
    "CREATE TABLE parent_rest PARTITION OF parent DEFAULT",
    "CREATE TABLE child (k int, n int) WITH (colocate_with = 'parent', colocate_on = 'k')",
    "CREATE TABLE sibling (k int, n int) WITH (colocate_with = 'parent', colocate_on = 'k')",
    "INSERT INTO parent VALUES (1, 1), (2, 2), (3, 3), (5, 4), (NULL, 5)",
    "INSERT INTO child VALUES (1, 1), (1, 2), (4, 3), (5, 4), (NULL, 5)",
    "INSERT INTO sibling VALUES (2, 1), (3, 2)",
    "CREATE TABLE plain_parent AS SELECT * FROM parent",
    "CREATE TABLE plain_child AS SELECT * FROM child",
    "CREATE TABLE plain_sibling AS SELECT * FROM sibling",
];

const TABLES: [&str; 3] = ["parent", "child", "sibling"];
const CONDITIONS: [&str; 4] = ["true", "k IN (1, 2)", "k IN (2, 3)", "k IS NULL"];
const QUERIES: [&str; 8] = [
    "SELECT * FROM a JOIN b USING (k)",
    "SELECT * FROM a LEFT JOIN b USING (k)",
    "SELECT * FROM a FULL JOIN b USING (k)",
    "SELECT * FROM a JOIN b ON a.k IS NOT DISTINCT FROM b.k",
    "SELECT * FROM a WHERE k IN (SELECT k FROM b)",
    "SELECT * FROM a WHERE k NOT IN (SELECT k FROM b)",
    "SELECT * FROM a WHERE NOT EXISTS (SELECT FROM b WHERE b.k = a.k)",
    "SELECT n, k IN (SELECT k FROM b) FROM a",
];

#[test]
fn results_equal_those_of_unfragmented_tables() -> Result<(), atoll_e2e::wire::Error> {
    let atoll = Atoll::start_with_tiny_segments();
    let client = &mut atoll.connect()?;
    for sql in SETUP {
        run(client, sql);
    }
    let plan = rows(client, "EXPLAIN (INTERNAL) SELECT * FROM parent p LEFT JOIN child c USING (k)").join("\n");
    assert!(plan.contains("[parent_low]"), "the join should run fragment by fragment:\n{plan}");

    let pairs = TABLES.into_iter().flat_map(|left| TABLES.map(|right| (left, right)));
    for (number, (left, right)) in pairs.enumerate() {
        let cases = CONDITIONS.into_iter().flat_map(|condition| QUERIES.map(|query| (condition, query)));
        for (condition, query) in atoll_e2e::share(cases, number, 3) {
            let [fragmented, plain] = ["", "plain_"].map(|prefix| {
                let a = format!("{prefix}{left} WHERE {condition}");
                let b = format!("{prefix}{right}");
                let mut result = rows(client, &format!("WITH a AS (SELECT * FROM {a}), b AS (TABLE {b}) {query}"));
                result.sort();
                result
            });
            assert_eq!(fragmented, plain, "{query}, where a is {left} WHERE {condition}, and b is {right}");
        }
    }
    Ok(())
}
