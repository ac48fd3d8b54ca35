//! Tests that the planner finds the join order, the method and the form of a subquery that read few rows.

use super::USE_ROW_EXECUTOR;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};

/// Each user has four orders. An organization has 10 users, and 4 orders are stuck.
const SCHEMA: &str = "
    CREATE TABLE users (id int PRIMARY KEY, org int NOT NULL, boss int, name text);
    CREATE TABLE orders (id int PRIMARY KEY, user_id int NOT NULL, at int NOT NULL, status text, total int);
    CREATE TABLE profiles (user_id bigint PRIMARY KEY, code int);
    INSERT INTO users SELECT g, g % 200, nullif(g / 4, 0), 'u' || g FROM generate_series(1, 2000) g;
    INSERT INTO orders SELECT g, 1 + g * 7 % 2000, g, CASE WHEN g % 2000 = 0 THEN 'stuck' ELSE 'done' END, g * 31 % 8009
      FROM generate_series(1, 8000) g;
    INSERT INTO profiles SELECT g, g FROM generate_series(1, 2000) g;
    CREATE INDEX ON users (org); CREATE INDEX ON users (boss); CREATE INDEX ON profiles (code);
    CREATE INDEX ON orders (user_id, at); CREATE INDEX ON orders (at); CREATE INDEX ON orders (status);
    CREATE VIEW sales AS SELECT o.id, o.total, u.name FROM users u JOIN orders o ON o.user_id = u.id;
    ANALYZE";

/// Queries with the most rows that they may read.
const QUERIES: [(&str, u64); 36] = [
    // An index has the order, or a filter leaves few rows to sort.
    ("SELECT o.id, u.name FROM users u JOIN orders o ON u.id = o.user_id ORDER BY o.at DESC LIMIT 20", 100),
    ("SELECT o.id FROM orders o JOIN users u ON u.id = o.user_id WHERE org = 7 ORDER BY o.at DESC LIMIT 20", 150),
    // An equal column of another table has the order too, but not in an outer join.
    ("SELECT o.id, total FROM orders o JOIN users u ON u.boss = o.id ORDER BY o.id DESC LIMIT 8", 60),
    ("SELECT o.id FROM orders o JOIN users u ON u.id = o.at WHERE org < 100 ORDER BY o.at DESC LIMIT 8", 400),
    ("SELECT u.boss FROM users u JOIN profiles p ON p.user_id = u.boss JOIN orders o ON o.id = p.user_id ORDER BY o.id DESC LIMIT 9", 90),
    ("SELECT p.user_id FROM orders o LEFT JOIN profiles p ON p.user_id = o.id ORDER BY p.user_id DESC LIMIT 3", 16_100),
    // Only the first rows of a sort are joined.
    ("SELECT o.total, u.name FROM orders o JOIN users u ON u.id = o.user_id ORDER BY o.total LIMIT 5", 8100),
    // A value and an equality pass through other equalities.
    ("SELECT count(*) FROM (SELECT user_id FROM orders GROUP BY 1) o JOIN users u ON u.id = user_id AND u.id = 9", 20),
    ("SELECT count(*) FROM orders o, users u, profiles p WHERE o.user_id = u.id AND u.id = p.user_id AND code = 9", 20),
    // An outer join is no obstacle, and becomes an inner one below a strict condition.
    ("SELECT count(code) FROM orders o LEFT JOIN profiles p USING (user_id) JOIN users u ON u.id = o.user_id AND org = 7", 200),
    ("SELECT count(*) FROM users u LEFT JOIN orders o ON o.user_id = u.id WHERE o.status = 'stuck'", 30),
    ("SELECT count(*) FROM orders o RIGHT JOIN users u ON o.user_id = u.id WHERE org = 7", 150),
    // A left join whose columns are unused is removed, unless it can repeat a row.
    ("SELECT count(*) FROM orders o LEFT JOIN users u ON u.id = user_id LEFT JOIN users b ON b.id = u.boss WHERE at < 100", 100),
    ("SELECT count(*) FROM users u LEFT JOIN orders o ON o.user_id = u.id AND o.id = o.at WHERE org = 7", 150),
    // Views and common tables are no obstacle.
    ("SELECT s.name FROM profiles p JOIN sales s ON s.id = p.user_id WHERE code = 9", 20),
    ("SELECT s.name FROM profiles p LEFT JOIN sales s ON s.id = p.code WHERE p.user_id = 9", 20),
    ("WITH o AS (SELECT * FROM orders) SELECT count(*) FROM o JOIN users u ON u.id = user_id WHERE org = 7", 150),
    // A comparison passes set operations, and the keys of DISTINCT and of windows.
    ("SELECT count(*) FROM (SELECT id FROM users UNION SELECT user_id FROM orders) t WHERE id = 9", 20),
    ("SELECT id FROM (SELECT DISTINCT ON (user_id) * FROM orders ORDER BY user_id, at) t WHERE user_id = 9", 20),
    ("SELECT max(n) FROM (SELECT org, rank() OVER (PARTITION BY org ORDER BY id) n FROM users) t WHERE org = 9", 20),
    // The smaller side of a semijoin drives the lookups, however it is written.
    ("SELECT count(*) FROM users u WHERE EXISTS (SELECT FROM orders WHERE user_id = u.id AND status = 'stuck')", 30),
    ("SELECT count(*) FROM users WHERE id IN (SELECT user_id FROM orders WHERE status = 'stuck')", 30),
    ("SELECT count(*) FROM users WHERE org = 7 AND id IN (SELECT user_id FROM orders WHERE total > 9)", 150),
    ("SELECT id FROM users u WHERE EXISTS (SELECT FROM orders WHERE user_id = u.id) ORDER BY id LIMIT 5", 120),
    ("SELECT sum(total) FROM orders WHERE (user_id, at) IN (SELECT user_id, at FROM orders WHERE status = 'stuck')", 40),
    ("SELECT sum(id) FROM users WHERE (boss, org) IN (SELECT boss, org FROM users WHERE id < 9)", 120),
    // Each alternative has the same equality.
    ("SELECT count(*) FROM users u, orders o WHERE org = 7 AND (u.id = user_id AND at < 99 OR user_id = u.id AND total < 99)", 150),
    // A limit stops grouping and DISTINCT early, also if the order has only some of the keys.
    ("SELECT user_id, count(*), sum(total) FROM orders GROUP BY user_id ORDER BY user_id LIMIT 5", 150),
    ("SELECT user_id, array_agg(id ORDER BY at) FROM orders GROUP BY 1 HAVING max(total) > 99 ORDER BY 1 DESC LIMIT 5", 250),
    ("SELECT boss, org % 2, count(*) FROM users GROUP BY 2, 1 ORDER BY 1 DESC, 2 LIMIT 5", 150),
    ("SELECT u.id, name, count(o.id) FROM users u LEFT JOIN orders o ON user_id = u.id GROUP BY u.id, name ORDER BY u.id LIMIT 5", 150),
    ("SELECT DISTINCT user_id FROM orders ORDER BY user_id LIMIT 5", 150),
    ("SELECT DISTINCT ON (user_id) user_id, id FROM orders ORDER BY user_id, at LIMIT 5", 150),
    // A comparison with a NULL of the outer row reads nothing.
    ("SELECT (SELECT count(*) FROM orders WHERE at < u.boss) FROM users u WHERE id = 1", 5),
    // Without an index, the subquery's table is read once.
    ("SELECT count(*) FROM users u WHERE NOT EXISTS (SELECT FROM orders WHERE total = u.id)", 10_100),
    (
        "WITH RECURSIVE t AS (SELECT id FROM users WHERE id = 30 UNION ALL SELECT u.id FROM users u JOIN t ON boss = t.id)
         SELECT count(*) FROM t",
        250,
    ),
];

/// Joins with repeated, missing and NULL keys on either side, with and without indexes.
const MERGED: [&str; 6] = [
    "SELECT count(*), sum(o.total + p.code) FROM profiles p JOIN orders o USING (user_id)",
    "SELECT count(*), sum(u.id - o.id) FROM users u JOIN orders o ON o.user_id = u.boss AND o.total > u.org",
    "SELECT count(*), count(b.id), sum(b.id) FROM users a LEFT JOIN users b ON b.boss = a.boss AND b.id > a.id",
    "SELECT count(*), count(u.id), sum(u.org) FROM users u RIGHT JOIN orders o ON u.boss = o.total",
    "SELECT u.id, o.id FROM users u LEFT JOIN orders o ON o.total = u.id ORDER BY u.id DESC, o.id LIMIT 20",
    "SELECT sum(total + code) FROM users u JOIN orders o ON o.user_id = u.id JOIN profiles p ON p.user_id = u.id",
];

#[test]
fn joins_read_few_rows_and_agree_with_each_method() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let reference = &mut connect(&postgres);
    let client = &mut connect(&atoll);
    for client in [&mut *reference, &mut *client] {
        SCHEMA.split(';').for_each(|statement| run(client, statement));
    }
    run(client, USE_ROW_EXECUTOR);
    let mut excesses = Vec::new();
    for (sql, limit) in QUERIES {
        let expected = rows(reference, sql);
        assert_eq!(rows(client, sql), expected, "{sql}");
        let read = rows_read(client, sql);
        excesses.extend((read > limit).then(|| format!("{read} rows: {sql}")));
        for method in ["nestloop", "hashjoin"] {
            run(client, &format!("SET enable_{method} = off"));
            assert_eq!(rows(client, sql), expected, "without {method}: {sql}");
            run(client, &format!("RESET enable_{method}"));
        }
    }
    assert!(excesses.is_empty(), "{excesses:#?}");

    run(client, "SET enable_nestloop = off; SET enable_hashjoin = off");
    for sql in MERGED {
        let plan = rows(client, &format!("EXPLAIN (COSTS OFF) {sql}")).join("\n");
        assert!(plan.contains("Merge Cond") && !plan.contains("Hash Cond") && !plan.contains("Nested"), "{plan}");
        assert_eq!(rows(client, sql), rows(reference, sql), "{plan}");
    }
}

#[test]
fn cursor_follows_an_index_instead_of_sorting_all_rows() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    SCHEMA.split(';').for_each(|statement| run(client, statement));
    run(client, "BEGIN");
    run(client, "DECLARE c CURSOR FOR SELECT id, total FROM orders ORDER BY at");
    assert_eq!(rows(client, "FETCH 2 FROM c"), ["1,31", "2,62"]);
    run(client, "CLOSE c");
    let read =
        "SELECT seq_tup_read, idx_tup_fetch BETWEEN 2 AND 4000 FROM pg_stat_xact_user_tables WHERE relname = 'orders'";
    assert_eq!(rows(client, read), ["0,t"]);
}

#[test]
fn underestimated_lookups_switch_to_a_hash_table_and_are_counted() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t SELECT g, 0 FROM generate_series(1, 2000) g",
    );
    run(client, "ANALYZE");
    run(client, USE_ROW_EXECUTOR);
    // The planner cannot know the length of this series.
    let series = |length: u32| format!("generate_series(1, (SELECT {length})) g");
    let query = |length: u32| format!("SELECT count(n) FROM {} JOIN t ON id = 1 + g % 2000", series(length));
    let switches = "SELECT sum(hash_switches) FROM atoll.statements";
    assert_eq!(rows(client, &query(100)), ["100"]);
    assert_eq!(rows(client, switches), ["0"]);
    assert_eq!(rows(client, &query(20_000)), ["20000"]);
    assert_eq!(rows(client, switches), ["1"]);
    assert!(rows_read(client, &query(20_000)) < 4000);

    // The hash table also has the IDs by which a change finds its rows.
    run(client, &format!("UPDATE t SET n = g FROM {} WHERE id = g - 18000", series(20_000)));
    assert_eq!(rows(client, switches), ["2"]);
    assert_eq!(rows(client, "SELECT count(*) FROM t WHERE n = id + 18000"), ["2000"]);
}

#[test]
fn planning_of_many_and_of_nested_joins_ends() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
    run(client, USE_ROW_EXECUTOR);
    let joins: String = (1..60).map(|n| format!(" JOIN t t{n} ON t{n}.id = t{}.id", n / 2)).collect();
    assert_eq!(rows(client, &format!("SELECT count(*) FROM t t0{joins}")), ["2"]);
    let mut nested = "SELECT id FROM t".to_owned();
    for _ in 0..30 {
        nested = format!("SELECT a.id FROM t a JOIN t b USING (id) WHERE a.id IN ({nested})");
    }
    assert_eq!(rows(client, &format!("{nested} ORDER BY 1")), ["1", "2"]);
}
