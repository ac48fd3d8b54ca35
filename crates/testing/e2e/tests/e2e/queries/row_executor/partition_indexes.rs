//! Tests that a statement that names a partition uses that partition's own indexes, if they have all its rows.

use super::USE_ROW_EXECUTOR;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;

/// Creates 3,000 rows in the given partitions. `k` is 0, 1, 2 or NULL, ten rows share each `v`, and `n` is unique.
fn create_table(client: &mut Client, key: &str, partitions: &[&str]) {
    run(client, USE_ROW_EXECUTOR);
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, k int, v int, n int, tags int[]) PARTITION BY {key}"));
    for partition in partitions {
        run(client, &format!("CREATE TABLE {partition}"));
    }
    run(client, "INSERT INTO t SELECT g, nullif(g % 4, 3), g % 301, g, ARRAY[g % 301] FROM generate_series(1, 3000) g");
    run(client, "ANALYZE t");
}

#[track_caller]
fn plan(client: &mut Client, sql: &str) -> String {
    rows(client, &format!("EXPLAIN (COSTS OFF) {sql}")).join("\n")
}

/// Checks that a condition finds the same rows as a form of it that no index serves. Returns the query and the rows.
#[track_caller]
fn check_rows(client: &mut Client, relation: &str, condition: &str) -> (String, Vec<String>) {
    let query = format!("SELECT id FROM {relation} WHERE {condition} ORDER BY -id");
    let expected = rows(client, &format!("SELECT id FROM {relation} WHERE ({condition})::int = 1 ORDER BY -id"));
    assert!(!expected.is_empty(), "{query}");
    assert_eq!(rows(client, &query), expected, "{query}");
    (query, expected)
}

/// Checks that SELECT, UPDATE and DELETE find the right rows through an index.
#[track_caller]
fn assert_uses(client: &mut Client, relation: &str, condition: &str, index: &str) {
    let (query, mut expected) = check_rows(client, relation, condition);
    expected.sort();
    assert!(rows_read(client, &query) <= 30, "{query}");
    let update = format!("UPDATE {relation} SET v = v + 1 WHERE {condition} RETURNING id");
    let delete = format!("DELETE FROM {relation} WHERE {condition} RETURNING id");
    for sql in [query, update, delete] {
        let plan = plan(client, &sql);
        assert!(plan.contains(index), "{sql}\n{plan}");
        run(client, "BEGIN");
        let mut found = rows(client, &sql);
        run(client, "ROLLBACK");
        found.sort();
        assert_eq!(found, expected, "{sql}");
    }
}

/// Checks that a query finds the right rows without an index that lacks some of them.
#[track_caller]
fn assert_avoids(client: &mut Client, relation: &str, condition: &str, index: &str) {
    let (query, _) = check_rows(client, relation, condition);
    let plan = plan(client, &query);
    assert!(!plan.contains(index), "{query}\n{plan}");
}

#[test]
fn range_partitions_and_their_subpartitions_use_their_indexes() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    let partitions = [
        "low PARTITION OF t FOR VALUES FROM (MINVALUE) TO (1500)",
        "high PARTITION OF t FOR VALUES FROM (1500) TO (9000) PARTITION BY HASH (id)",
        "high_0 PARTITION OF high FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
        "high_1 PARTITION OF high FOR VALUES WITH (MODULUS 2, REMAINDER 1)",
    ];
    create_table(client, "RANGE (id)", &partitions);
    run(client, "CREATE INDEX low_v ON low (v)");
    assert_uses(client, "low", "v = 7", "low_v");
    assert_avoids(client, "high", "v = 7", "low_v");
    assert_avoids(client, "t", "v = 7", "low_v");

    run(client, "CREATE INDEX high_v ON high (v)");
    for partition in ["high", "high_0", "high_1"] {
        assert_uses(client, partition, "v IN (7, 8, 9, 10)", "high_v");
    }
    run(client, "CREATE INDEX hashed_n ON high_0 (n)");
    assert_uses(client, "high_0", "n BETWEEN 2000 AND 2019", "hashed_n");

    run(client, "CREATE INDEX low_tags ON low USING gin (tags)");
    assert_uses(client, "low", "tags @> '{7}'", "low_tags");
    assert_avoids(client, "t", "tags @> '{7}'", "low_tags");
    run(client, "CREATE INDEX low_sum ON low ((v + n))");
    assert_uses(client, "low", "v + n = 14", "low_sum");
}

#[test]
fn list_partitions_use_their_indexes_also_for_null_keys() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    // With a second key column, a plain index would cover all partitions.
    let partitions = [
        "mixed PARTITION OF t FOR VALUES IN (0, NULL)",
        "pair PARTITION OF t FOR VALUES IN (1, 2) PARTITION BY LIST (k)",
        "early PARTITION OF pair FOR VALUES IN (1)",
        "late PARTITION OF pair FOR VALUES IN (2)",
    ];
    create_table(client, "LIST (k)", &partitions);
    run(client, "CREATE INDEX mixed_v ON mixed (v)");
    assert_uses(client, "mixed", "v = 7", "mixed_v");
    assert_uses(client, "mixed", "v = 7 AND k IS NULL", "mixed_v");

    run(client, "CREATE INDEX early_v ON early (v)");
    assert_uses(client, "early", "v = 7", "early_v");
    assert_avoids(client, "pair", "v = 7", "early_v");
    assert_avoids(client, "late", "v = 7", "early_v");
}

#[test]
fn a_partial_index_of_a_partition_still_needs_its_own_predicate() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    let partitions = ["low PARTITION OF t FOR VALUES FROM (0) TO (2000)", "rest PARTITION OF t DEFAULT"];
    create_table(client, "RANGE (id)", &partitions);
    run(client, "CREATE INDEX some_v ON low (v) WHERE k = 1 AND n > 100");
    assert_uses(client, "low", "v = 7 AND k = 1 AND n > 200", "some_v");
    assert_avoids(client, "low", "v = 7 AND k = 1", "some_v");
    assert_avoids(client, "low", "v = 7 AND n > 200", "some_v");

    run(client, "PREPARE by_k (int) AS SELECT id FROM low WHERE v = 7 AND k = $1 AND n > 200 ORDER BY -id");
    for _ in 0..2 {
        assert_eq!(rows(client, "EXECUTE by_k (1)"), ["1813", "609"]);
        assert!(rows_read(client, "EXECUTE by_k (1)") <= 30);
        assert_eq!(rows(client, "EXECUTE by_k (0)"), ["1512", "308"]);
    }
}

#[test]
fn a_default_partition_uses_its_indexes_while_siblings_come_and_go() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    let partitions = [
        "zero PARTITION OF t FOR VALUES IN (0)",
        "one PARTITION OF t FOR VALUES IN (1)",
        "rest PARTITION OF t DEFAULT",
    ];
    create_table(client, "LIST (k)", &partitions);
    run(client, "CREATE INDEX rest_v ON rest (v)");
    assert_uses(client, "rest", "v = 7", "rest_v");

    // Only a unique index of a default partition omits the rows of its siblings.
    run(client, "CREATE UNIQUE INDEX rest_n ON rest (n)");
    assert_avoids(client, "t", "n IN (1, 2, 3, 4)", "rest_n");
    run(client, "PREPARE first_rows AS SELECT id FROM rest WHERE n IN (1, 2, 3, 4) ORDER BY -id");
    assert_eq!(rows(client, "EXECUTE first_rows"), ["3", "2"]);
    let other = &mut connect(&atoll);
    let changes: [(&str, &str, &[&str]); 3] = [
        ("CREATE TABLE five PARTITION OF t FOR VALUES IN (5)", "(5000, 5, 0, 2)", &["3", "2"]),
        ("DROP TABLE zero", "(4, 0, 4, 4)", &["4", "3", "2"]),
        ("ALTER TABLE t DETACH PARTITION one", "(1, 1, 1, 1)", &["4", "3", "2", "1"]),
    ];
    for (change, row, expected) in changes {
        run(other, change);
        run(other, &format!("INSERT INTO t (id, k, v, n) VALUES {row}"));
        assert_eq!(rows(client, "EXECUTE first_rows"), expected, "{change}");
        assert_uses(client, "rest", "n IN (1, 2, 3, 4)", "rest_n");
    }
}

#[test]
fn an_index_of_a_range_of_strings_has_all_its_rows_in_a_database_with_a_locale() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE DATABASE english TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'");
    let client = &mut Client::connect(atoll.address(), atoll.user(), "english").expect("the database should exist");
    run(client, USE_ROW_EXECUTOR);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, k text COLLATE \"C\", v int) PARTITION BY RANGE (k)");
    run(client, "CREATE TABLE capitals PARTITION OF t FOR VALUES FROM ('A') TO ('b')");
    run(client, "CREATE INDEX capitals_v ON capitals (v)");
    // In English, Z follows b.
    run(client, "INSERT INTO t VALUES (1, 'Ant', 7), (2, 'Zebra', 7)");
    run(client, "SET enable_seqscan = off");
    assert_eq!(rows(client, "SELECT id FROM capitals WHERE v = 7 ORDER BY -id"), ["2", "1"]);
}
