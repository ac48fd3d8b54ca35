//! Tests that small plans, the fast path for queries over few rows, return the same results as PostgreSQL for every
//! access path, join order and row limit.

use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, run};

const POPULATE_SQL: &str = "
INSERT INTO c SELECT i, CASE WHEN i % 7 > 0 THEN 'city ' || i % 7 END FROM generate_series(1, 300) g(i) WHERE i % 4 > 0;
INSERT INTO o SELECT i, CASE WHEN i % 100 > 0 THEN i * 7 % 300 END, CASE WHEN i > 3 THEN i * 37 % 6007 END, i % 9 + 0.25
    FROM generate_series(1, 6000) g(i);
INSERT INTO i SELECT i / 3, i % 3, i % 11 FROM generate_series(3, 9000) g(i) WHERE i % 15 > 3;
CREATE INDEX ON o (c, at); CREATE INDEX ON o (at)";

/// Queries with a deterministic result for any number or NULL as `$1`.
const QUERIES: &[&str] = &[
    "SELECT id FROM o WHERE c = $1 ORDER BY id DESC LIMIT 10",
    "SELECT at FROM o WHERE c = $1 ORDER BY at DESC LIMIT 3 OFFSET 2",
    "SELECT at FROM o WHERE c IN ($1, 14, 21) ORDER BY at LIMIT 7",
    "SELECT at FROM o WHERE id <> $1 ORDER BY at DESC LIMIT 6",
    "SELECT at FROM o WHERE c IN ($1, 7) ORDER BY at NULLS FIRST LIMIT 2",
    "SELECT at FROM o WHERE at > $1 AND price > 8 ORDER BY at LIMIT 5",
    "SELECT id FROM o ORDER BY id LIMIT coalesce($1, 20)",
    "SELECT id FROM c ORDER BY city, id DESC LIMIT $1",
    "SELECT id / 4, min(v), max(v) FROM (SELECT id, CASE WHEN id = 2 THEN 'NaN'::float8 WHEN id > 4 THEN 'Infinity' ELSE id END v \
     FROM c WHERE id < 8 AND id <> $1) x GROUP BY 1 ORDER BY 1",
    "SELECT id FROM c ORDER BY id DESC LIMIT 3 OFFSET $1",
    "SELECT id FROM o WHERE id < 500 AND c IS NOT DISTINCT FROM $1 ORDER BY id",
    "SELECT count(*) FROM c WHERE id IS DISTINCT FROM $1",
    "SELECT o.id, city FROM o JOIN c ON c.id = o.c WHERE o.id > $1 ORDER BY o.id LIMIT 20",
    "SELECT o.id FROM c JOIN o ON c.id = o.c WHERE o.id > $1 AND city = 'city 3' ORDER BY o.id LIMIT 4",
    "SELECT o.id, city FROM o LEFT JOIN c ON c.id = o.c AND c.id > o.id WHERE o.id >= $1 ORDER BY o.id LIMIT 9",
    "SELECT o.id, sum(n * price) FROM c JOIN o ON o.c = c.id JOIN i ON i.o = o.id WHERE c.id = $1 GROUP BY o.id ORDER BY 1",
    "SELECT o.id, count(n), count(*) FILTER (WHERE n > 5) FROM o LEFT JOIN i ON i.o = o.id WHERE c = $1 GROUP BY o.id ORDER BY 1",
    "SELECT id, s FROM o JOIN (SELECT o, sum(n) s FROM i GROUP BY o) x ON x.o = id WHERE c = $1 ORDER BY 1",
    "SELECT id FROM o WHERE id > $1 AND NOT EXISTS (SELECT FROM i WHERE i.o = o.id) ORDER BY id LIMIT 5",
    "SELECT id FROM c WHERE id IN (SELECT c FROM o WHERE at = $1) ORDER BY id",
    "SELECT x.id FROM (SELECT id, c FROM o ORDER BY id LIMIT 40) x JOIN c ON c.id = x.c WHERE c.id > $1 ORDER BY 1 LIMIT 5",
    "SELECT (SELECT max(price) FROM o WHERE c = $1), (SELECT city FROM c WHERE id = $1), count(DISTINCT n) FROM i WHERE o = $1",
];

#[test]
fn small_plans_match_postgresql() {
    const SMALL_PLANS_METRIC: &str = "atoll_small_plans_total{outcome=\"answered\"}";
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut atoll_client = connect(&atoll);
    let mut postgres_client = connect(&postgres);
    for options in ["", "WITH (fragments = 3)"] {
        for (client, options) in [(&mut atoll_client, options), (&mut postgres_client, "")] {
            run(client, "DROP TABLE IF EXISTS c, o, i");
            run(client, &format!("CREATE TABLE c (id int PRIMARY KEY, city text) {options}"));
            run(client, &format!("CREATE TABLE o (id int PRIMARY KEY, c int, at int, price numeric(6,2)) {options}"));
            run(client, &format!("CREATE TABLE i (o int, line int, n int, PRIMARY KEY (o, line)) {options}"));
            run(client, POPULATE_SQL);
        }
        for query in atoll_e2e::share(QUERIES, usize::from(options.is_empty()), 2) {
            let before = atoll.metric(SMALL_PLANS_METRIC);
            for value in ["7", "0", "1", "98", "148", "299", "5990"].map(Some).into_iter().chain([None]) {
                let expected = postgres_client.execute(query, &[value]).expect(query).rows;
                for small_plans in ["on", "off"] {
                    run(&mut atoll_client, &format!("SET atoll.small_plans = {small_plans}"));
                    assert_eq!(
                        atoll_client.execute(query, &[value]).expect(query).rows,
                        expected,
                        "{query}; {value:?} {small_plans}"
                    );
                }
            }
            assert!(atoll.metric(SMALL_PLANS_METRIC) > before, "no small plan was used for {query} {options}");
        }
    }
}
