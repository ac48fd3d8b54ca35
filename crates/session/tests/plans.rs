//! Runs the same queries over different fragmentations of the same rows. Checks that the results are equal, and checks
//! the EXPLAIN output.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod world;

use atoll_defects as _;
use atoll_model::{ErrorKind, Result};
use world::TestServer;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    One,
    Hash,
    List,
    Range,
}

const ROWS: &str = "
    CREATE TABLE articles (aid bigint PRIMARY KEY, category text);
    CREATE INDEX ON users (age);
    CREATE INDEX ON reads (uid);
    INSERT INTO users SELECT i, 'user' || to_char(i, 'FM00'),
        CASE WHEN i % 10 <> 9 THEN (ARRAY['Beijing', 'Hong Kong', 'Lima', 'Oslo'])[i % 4 + 1] END, i * 7 % 30
        FROM generate_series(0, 39) i;
    INSERT INTO reads SELECT i, i * 3 % 40, CASE WHEN i % 17 <> 0 THEN i * 13 % 25 END, i % 9
        FROM generate_series(0, 199) i;
    INSERT INTO articles SELECT i, CASE WHEN i % 3 = 0 THEN 'science' ELSE 'technology' END
        FROM generate_series(0, 24) i";

struct Fixture(TestServer);

async fn new_fixture(layout: Layout) -> Fixture {
    let hash = "PARTITION BY HASH (uid) WITH (fragments = 3)";
    let colocated = "WITH (colocate_with = 'users', colocate_on = 'uid')";
    let (users, bounds, reads): (_, &[&str], _) = match layout {
        Layout::One => ("", &[], ""),
        Layout::Hash => (hash, &[], hash),
        Layout::List => (
            "PARTITION BY LIST (region)",
            &["FOR VALUES IN ('Beijing')", "FOR VALUES IN ('Hong Kong')", "FOR VALUES IN ('Lima', 'Oslo')", "DEFAULT"],
            colocated,
        ),
        Layout::Range => (
            "PARTITION BY RANGE (uid)",
            &["FOR VALUES FROM (MINVALUE) TO (10)", "FOR VALUES FROM (10) TO (MAXVALUE)"],
            colocated,
        ),
    };
    let mut sql = format!("CREATE TABLE users (uid bigint PRIMARY KEY, name text, region text, age int) {users};");
    for (number, bounds) in bounds.iter().enumerate() {
        sql += &format!("CREATE TABLE users_{number} PARTITION OF users {bounds};");
    }
    sql += "CREATE TABLE reads (rid bigint PRIMARY KEY, uid bigint REFERENCES users, aid bigint, secs int)";
    let fixture = Fixture(TestServer::new().await.unwrap());
    fixture.query(&format!("{sql} {reads}; {ROWS}")).await.unwrap();
    fixture
}

impl Fixture {
    /// Runs a query on the batch executor.
    async fn query(&self, sql: &str) -> Result<Vec<String>> {
        self.0.session("atoll").await?.run(&format!("SET atoll.small_plans = off; {sql}")).await
    }

    async fn explain(&self, sql: &str) -> Vec<String> {
        self.query(&format!("EXPLAIN (INTERNAL) {sql}")).await.unwrap()
    }
}

const QUERIES: &[&str] = &[
    "SELECT * FROM users",
    "SELECT * FROM users WHERE uid = 7",
    "SELECT name FROM users WHERE uid IN (3, 4, 39, 400) OR region = 'Lima'",
    "SELECT uid FROM users WHERE region IN ('Beijing', 'Oslo') AND age > 10",
    "SELECT uid FROM users WHERE region NOT IN ('Beijing', 'Oslo')",
    "SELECT uid FROM users WHERE region <> 'Hong Kong'",
    "SELECT uid FROM users WHERE region IS NULL",
    "SELECT uid FROM users WHERE region IS NOT NULL AND uid BETWEEN 5 AND 12",
    "SELECT uid FROM users WHERE uid < 12 AND uid >= 9",
    "SELECT uid FROM users WHERE (uid < 3 OR uid > 37) AND region > 'C'",
    "SELECT uid FROM users WHERE region = NULL",
    "SELECT uid FROM users WHERE NOT (uid >= 4)",
    "SELECT uid FROM users WHERE age = 7 OR age = 14",
    "SELECT uid FROM users WHERE age BETWEEN 7 AND 9",
    "SELECT count(*), count(region), sum(age), avg(age), min(name), max(name) FROM users",
    "SELECT region, count(*), sum(age) FROM users GROUP BY region",
    "SELECT region, count(DISTINCT age) FROM users GROUP BY region HAVING count(*) > 9",
    "SELECT u.uid, count(*) FROM users u JOIN reads r ON u.uid = r.uid GROUP BY u.uid",
    "SELECT u.name, r.rid FROM users u JOIN reads r ON u.uid = r.uid WHERE u.region = 'Beijing'",
    "SELECT u.name, r.rid FROM users u LEFT JOIN reads r ON u.uid = r.uid AND r.secs = 3",
    "SELECT u.name, r.rid FROM users u LEFT JOIN reads r ON u.uid = r.uid WHERE u.region = 'Oslo'",
    "SELECT u.name, r.rid FROM reads r RIGHT JOIN users u ON u.uid = r.uid AND u.region = 'Lima'",
    "SELECT u.name, r.rid FROM users u FULL JOIN reads r ON u.uid = r.uid AND u.region = 'Lima'",
    "SELECT name FROM users u WHERE EXISTS (SELECT 1 FROM reads r WHERE r.uid = u.uid AND r.secs = 8)",
    "SELECT name FROM users u WHERE NOT EXISTS (SELECT 1 FROM reads r WHERE r.uid = u.uid AND r.secs > 2)",
    "SELECT name FROM users WHERE uid IN (SELECT uid FROM reads WHERE aid = 5)",
    "SELECT name FROM users WHERE uid NOT IN (SELECT uid FROM reads WHERE aid = 5)",
    "SELECT u.region, a.category, count(*), sum(r.secs) FROM users u JOIN reads r ON u.uid = r.uid JOIN articles a ON r.aid = a.aid GROUP BY u.region, a.category",
    "SELECT a.aid, count(*) FROM reads r JOIN articles a ON r.aid = a.aid JOIN users u ON u.uid = r.uid WHERE u.region = 'Beijing' AND a.category = 'science' GROUP BY a.aid",
    "SELECT x.uid, y.uid FROM users x JOIN users y ON x.uid = y.uid WHERE x.region = 'Oslo'",
    "SELECT x.uid, y.uid FROM users x JOIN users y ON x.age = y.age AND x.uid < y.uid",
    "SELECT uid, (SELECT max(secs) FROM reads r WHERE r.uid = u.uid) FROM users u WHERE region = 'Lima'",
    "SELECT uid FROM users WHERE age > (SELECT avg(age) FROM users)",
    "SELECT uid FROM users WHERE region = 'Beijing' UNION SELECT uid FROM reads WHERE secs = 1",
    "SELECT uid FROM users INTERSECT SELECT aid FROM reads",
    "SELECT uid FROM users EXCEPT SELECT aid FROM reads WHERE aid IS NOT NULL",
    "WITH top AS (SELECT aid, count(*) AS n FROM reads GROUP BY aid) SELECT a.category, sum(n) FROM top t JOIN articles a ON a.aid = t.aid GROUP BY a.category",
    "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < 5) SELECT n, u.name FROM t JOIN users u ON u.uid = n",
    "SELECT uid, row_number() OVER (PARTITION BY region ORDER BY uid) FROM users",
    "SELECT DISTINCT region FROM users",
    "SELECT count(*) FROM users WHERE uid = 1 AND uid = 2",
    "SELECT u.uid, r.rid FROM users u, reads r WHERE u.uid = r.uid AND u.uid IN (1, 2, 3)",
    "SELECT u.uid FROM users u JOIN reads r ON u.uid = r.uid JOIN reads s ON s.uid = u.uid WHERE r.secs = 1 AND s.secs = 2",
];

const ORDERED: &[&str] = &[
    "SELECT * FROM users ORDER BY uid LIMIT 5",
    "SELECT * FROM users ORDER BY uid DESC LIMIT 5",
    "SELECT uid FROM users WHERE region = 'Lima' ORDER BY uid LIMIT 3 OFFSET 2",
    "SELECT name, age FROM users ORDER BY age DESC, uid LIMIT 7",
    "SELECT uid, region FROM users ORDER BY region, uid",
    "SELECT aid, count(*) AS n FROM reads GROUP BY aid ORDER BY n DESC, aid LIMIT 5",
    "SELECT u.uid, r.rid FROM users u JOIN reads r ON r.uid = u.uid ORDER BY r.rid DESC LIMIT 9",
    "SELECT uid FROM users WHERE uid IN (30, 2, 17, 9) ORDER BY uid",
    "SELECT age, uid FROM users WHERE age BETWEEN 5 AND 9 ORDER BY age, uid",
];

fn sorted(mut rows: Vec<String>) -> Vec<String> {
    rows.sort();
    rows
}

#[tokio::test(flavor = "multi_thread")]
async fn results_do_not_depend_on_fragmentation() {
    let one = new_fixture(Layout::One).await;
    for layout in [Layout::Hash, Layout::List, Layout::Range] {
        let other = new_fixture(layout).await;
        for sql in QUERIES {
            let expected = sorted(one.query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}")));
            let actual = sorted(other.query(sql).await.unwrap_or_else(|e| panic!("{layout:?} {sql}: {e}")));
            assert_eq!(expected, actual, "{layout:?}: {sql}\n{}", other.explain(sql).await.join("\n"));
        }
        for sql in ORDERED {
            let expected = one.query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
            let actual = other.query(sql).await.unwrap_or_else(|e| panic!("{layout:?} {sql}: {e}"));
            assert_eq!(expected, actual, "{layout:?}: {sql}\n{}", other.explain(sql).await.join("\n"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_of_both_executors_count_their_rows_and_have_no_internal_names() {
    let fixture = new_fixture(Layout::List).await;
    for sql in QUERIES.iter().chain(ORDERED) {
        let rows = fixture.query(sql).await.unwrap().len();
        for executor in ["auto", "rows"] {
            let explain = format!("SET atoll.executor = '{executor}'; EXPLAIN (ANALYZE, TIMING OFF) {sql}");
            let lines = fixture.query(&explain).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
            let plan = lines.join("\n");
            assert!(lines[0].ends_with(&format!("(actual rows={rows} loops=1)")), "{sql}\n{plan}");
            for internal in ["@", "#", "?column?", "Exec ", "Exec:", "Int64(", "NaN"] {
                assert!(!plan.contains(internal), "{sql}\n{plan}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn returns_expected_results() {
    let one = new_fixture(Layout::List).await;
    assert_eq!(one.query("SELECT name FROM users WHERE uid = 7").await.unwrap(), ["user07"]);
    assert_eq!(one.query("SELECT count(*) FROM users WHERE region = 'Lima'").await.unwrap(), ["10"]);
    assert_eq!(one.query("SELECT count(*) FROM users_0").await.unwrap(), ["10"]);
}

async fn fragment_lines(fixture: &Fixture, sql: &str) -> Vec<String> {
    fixture.explain(sql).await.into_iter().filter(|l| l.starts_with("Fragments")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prunes_fragments() {
    let list = new_fixture(Layout::List).await;
    let cases = [
        ("SELECT * FROM users WHERE region = 'Beijing'", "1 of 4 (users_0)"),
        ("SELECT * FROM users WHERE region IN ('Beijing', 'Oslo')", "2 of 4 (users_0, users_2)"),
        ("SELECT * FROM users WHERE region = 'Beijing' OR (region = 'Lima' AND age = 3)", "2 of 4 (users_0, users_2)"),
        ("SELECT * FROM users WHERE region NOT IN ('Beijing', 'Hong Kong')", "2 of 4 (users_2, users_3)"),
        ("SELECT * FROM users WHERE age = 3", "4 of 4 (users_0, users_1, users_2, users_3)"),
    ];
    for (sql, expected) in cases {
        let actual = fragment_lines(&list, sql).await;
        assert!(actual[0].contains(expected), "{sql}: {actual:?}");
    }
    let joined =
        fragment_lines(&list, "SELECT * FROM users u JOIN reads r ON u.uid = r.uid WHERE u.region = 'Hong Kong'").await;
    assert!(joined.iter().any(|l| l.contains("reads r: 1 of 4 (reads_1)") && l.contains("join with u")), "{joined:?}");
    let outer =
        fragment_lines(&list, "SELECT * FROM reads r LEFT JOIN users u ON u.uid = r.uid AND u.region = 'Hong Kong'")
            .await;
    assert!(outer.iter().any(|l| l.contains("reads r: 4 of 4")), "{outer:?}");
    let hashed = new_fixture(Layout::Hash).await;
    assert!(fragment_lines(&hashed, "SELECT * FROM users WHERE uid = 7").await[0].contains("1 of 3"));
    let both = fragment_lines(&hashed, "SELECT * FROM users u JOIN reads r ON u.uid = r.uid WHERE u.uid = 7").await;
    assert!(!both.is_empty() && both.iter().all(|l| l.contains("1 of 3")), "{both:?}");
    let range = new_fixture(Layout::Range).await;
    assert!(fragment_lines(&range, "SELECT * FROM users WHERE uid < 10").await[0].contains("1 of 2"));
}

/// Returns the number of hash joins in the plan, and the build input of the first one.
async fn joins(fixture: &Fixture, sql: &str) -> (usize, String) {
    let lines = fixture.explain(sql).await;
    let joins: Vec<usize> = (0..lines.len()).filter(|line_index| lines[*line_index].contains("HashJoinExec")).collect();
    let build_side = joins.first().and_then(|line_index| {
        lines[line_index + 1..]
            .iter()
            .find(|l| l.contains("FragmentScan") || l.contains("UnionExec") || l.contains("HashJoinExec"))
    });
    (joins.len(), build_side.map_or_else(String::new, |line| line.trim_start_matches([' ', '-', '>']).to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn co_located_joins_run_fragment_by_fragment() {
    let list = new_fixture(Layout::List).await;
    let cases = [
        ("SELECT * FROM users u JOIN reads r ON u.uid = r.uid", 4),
        ("SELECT * FROM users u LEFT JOIN reads r ON u.uid = r.uid", 4),
        ("SELECT * FROM users u FULL JOIN reads r ON u.uid = r.uid AND r.secs < u.age", 4),
        ("SELECT * FROM users WHERE uid IN (SELECT uid FROM reads WHERE secs > 3)", 4),
        ("SELECT * FROM (SELECT uid AS k FROM users WHERE age > 3) u JOIN (SELECT uid AS k FROM reads) r USING (k)", 4),
        // Rows in other fragments can also match.
        ("SELECT * FROM users u JOIN reads r ON u.uid = r.rid", 1),
        ("SELECT * FROM users u LEFT JOIN reads r ON u.uid IS NOT DISTINCT FROM r.uid", 1),
        ("SELECT * FROM users u JOIN reads r ON u.uid = r.uid AND u.region = 'Lima'", 1),
        // A NULL in any fragment affects the whole result.
        ("SELECT * FROM users WHERE uid NOT IN (SELECT aid FROM reads)", 1),
    ];
    for (sql, expected) in cases {
        assert_eq!(joins(&list, sql).await.0, expected, "{sql}\n{}", list.explain(sql).await.join("\n"));
    }
    assert_eq!(
        joins(&new_fixture(Layout::Hash).await, "SELECT * FROM users u JOIN reads r ON u.uid = r.uid").await.0,
        3
    );
}

/// The foreign key shows that the join with `users` keeps all of `reads`, so the small `articles` table is the build
/// side.
#[tokio::test(flavor = "multi_thread")]
async fn smaller_side_builds_hash_table() {
    let sql = "SELECT * FROM reads r JOIN users u ON u.uid = r.uid JOIN articles a ON a.aid = r.aid";
    let (_, build_side) = joins(&new_fixture(Layout::List).await, sql).await;
    assert!(build_side.contains("articles"), "{build_side}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_expected_sqlstates() {
    let one = new_fixture(Layout::One).await;
    let cases = [
        ("SELECT nix FROM users", ErrorKind::UndefinedColumn),
        ("SELECT nam FROM users", ErrorKind::UndefinedColumn),
        ("SELECT * FROM nix", ErrorKind::UndefinedTable),
        ("SELECT x.uid FROM users u", ErrorKind::UndefinedTable),
        ("SELECT uid FROM users u JOIN reads r ON u.uid = r.uid", ErrorKind::AmbiguousColumn),
        ("SELECT nix(uid) FROM users", ErrorKind::UndefinedFunction),
        ("SELECT name, count(*) FROM users GROUP BY region", ErrorKind::Grouping),
        ("SELECT region, count(*) FROM users", ErrorKind::Grouping),
        ("SELECT 1 / (uid - uid) FROM users", ErrorKind::DivisionByZero),
        ("SELECT 1 / 0", ErrorKind::DivisionByZero),
        ("SELECT CAST(name AS int) FROM users", ErrorKind::InvalidText),
        ("SELECT CAST('x' AS int)", ErrorKind::InvalidText),
        ("SELECT age + CAST(2147483647 AS int) FROM users WHERE age > 1", ErrorKind::NumericOutOfRange),
        ("SELECT 9223372036854775807 + uid FROM users WHERE uid = 1", ErrorKind::NumericOutOfRange),
        ("SELECT 9223372036854775807 + 1", ErrorKind::NumericOutOfRange),
        ("SELECT 9223372036854775807 * uid FROM users WHERE uid = 3", ErrorKind::NumericOutOfRange),
        ("SELECT (SELECT uid FROM users)", ErrorKind::Cardinality),
        (
            "WITH RECURSIVE r AS (SELECT CAST('2024-01-01' AS timestamp(0)) AS t \
             UNION ALL SELECT t + interval '1 hour' FROM r WHERE t < timestamp '2024-01-02') SELECT t FROM r",
            ErrorKind::DatatypeMismatch,
        ),
    ];
    let mut failures = vec![];
    for (sql, kind) in cases {
        match one.query(sql).await {
            Ok(rows) => failures.push(format!("{sql}: returned {} rows, expected {kind}", rows.len())),
            Err(e) if e.kind() == kind => {}
            Err(e) => failures.push(format!("{sql}: {} {e}, expected {kind}", e.kind())),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    let typo_error = one.query("SELECT nam FROM users").await.unwrap_err();
    assert!(typo_error.hint_text().unwrap_or_default().contains("users.name"), "{typo_error:?}");
}
