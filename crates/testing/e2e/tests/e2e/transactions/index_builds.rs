//! Tests of index builds that write only entries, while writers continue or wait.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::{io, thread};

const ROWS: usize = 3000;
const UNIQUE: &str = "CREATE UNIQUE INDEX CONCURRENTLY i ON t (n) INCLUDE (s)";
const PHASE: &str = "SELECT phase FROM atoll.progress WHERE kind = 'schema change'";
const LOCK_WAITS: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";

fn create_table(client: &mut Client, options: &str) {
    run(client, &format!("DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, n int, s text) {options}"));
    run(client, &format!("INSERT INTO t SELECT g, g * 7 % {ROWS}, md5(g::text) FROM generate_series(1, {ROWS}) g"));
}

fn check_index(client: &mut Client) {
    assert_eq!(rows(client, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'i'::regclass"), ["t"]);
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
    let query = |key: &str| format!("SELECT n, s FROM t WHERE {key} < 500 AND s < 'c' ORDER BY n, s");
    assert_eq!(rows(client, &query("n")), rows(client, &query("n + 0")));
}

fn builds_under_writes(first: &dyn Server, second: &dyn Server, options: &str) {
    let mut builder = connect(first);
    let mut writer = connect(second);
    let mut rng = Rng::new(1);
    let mut fresh = ROWS;
    create_table(&mut builder, options);
    run(&mut builder, "CREATE EXTENSION btree_gist");
    for create in [
        UNIQUE,
        "CREATE INDEX CONCURRENTLY i ON t (s COLLATE \"de-x-icu\", n DESC)",
        "CREATE INDEX CONCURRENTLY i ON t (n) WHERE s < 'c' AND n < 500",
        "CREATE INDEX CONCURRENTLY i ON t USING gist (n, s)",
    ] {
        thread::scope(|scope| {
            let build = scope.spawn(|| run(&mut builder, create));
            while !build.is_finished() {
                fresh += 1;
                let changes = ["UPDATE t SET n = -#", "UPDATE t SET s = '#'", "UPDATE t SET id = -#", "DELETE FROM t"];
                let change = rng.pick(&changes).replace('#', &fresh.to_string());
                run(&mut writer, &format!("{change} WHERE id = {}", rng.below(ROWS)));
                run(&mut writer, &format!("INSERT INTO t VALUES ({fresh}, {fresh}, 'new')"));
            }
        });
        check_index(&mut writer);
        run(&mut builder, "DROP INDEX i");
    }
}

/// Leaves an invalid unique index, which writers maintain.
fn fail_build(client: &mut Client) {
    run(client, "INSERT INTO t VALUES (0, 14, 'twin')");
    let (sqlstate, message) = expect_sql_error(client, UNIQUE);
    assert_eq!((sqlstate.as_str(), message.as_str()), ("23505", "could not create unique index \"i\""));
    run(client, "DELETE FROM t WHERE id = 0");
}

#[test]
fn merge_waits_only_for_the_entries_of_a_writer_and_resumes_after_a_crash() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let mut client = connect(&atoll);
    create_table(&mut client, "");
    fail_build(&mut client);
    run(&mut client, "CREATE SITE spare ENGINE embedded");
    assert_eq!(expect_sql_error(&mut client, "MOVE FRAGMENT t TO spare").0, "55000");
    let mut writer = connect(&atoll);
    run(&mut writer, "BEGIN; DELETE FROM t WHERE id = 1");
    let mut builder = connect(&atoll);
    let build = thread::spawn(move || builder.query("REINDEX INDEX CONCURRENTLY i").is_ok());
    await_query_result(&mut client, LOCK_WAITS, &["1"]);
    assert_eq!(rows(&mut client, PHASE), ["writing index entries"]);
    run(&mut client, "UPDATE t SET n = -n WHERE id BETWEEN 2 AND 100");
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO t VALUES (0, 1400, '')").0, "23505");

    atoll.kill();
    assert_eq!(build.join().ok(), Some(false));
    atoll.restart()?;
    let mut client = connect(&atoll);
    run(&mut client, "REINDEX INDEX CONCURRENTLY i");
    check_index(&mut client);
    assert_eq!(rows(&mut client, "SELECT id FROM t WHERE n IN (7, 14, -14) ORDER BY 1"), ["1", "2"]);
    Ok(())
}

#[test]
fn works_in_a_standalone_server() {
    let atoll = Atoll::start();
    builds_under_writes(&atoll, &atoll, "");
}

#[test]
fn works_on_all_members_of_three_groups() {
    let cluster = Cluster::start(3);
    builds_under_writes(cluster.node(2), cluster.node(3), "WITH (fragments = 3)");

    // These rows are in several fragments, none of which has a duplicate.
    let mut client = connect(cluster.node(1));
    run(&mut client, "DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY, n int, s text) PARTITION BY RANGE (id)");
    for (name, from) in [("a", 0), ("b", 10), ("c", 20)] {
        run(&mut client, &format!("CREATE TABLE {name} PARTITION OF t FOR VALUES FROM ({from}) TO ({from} + 10)"));
    }
    run(&mut client, "INSERT INTO t SELECT g, nullif(g % 28, 5), 'a' FROM generate_series(1, 29) g");
    for create in ["CREATE UNIQUE INDEX i ON t (n)", UNIQUE] {
        assert_eq!(expect_sql_error(&mut client, create).0, "23505");
    }
    run(&mut client, "UPDATE t SET n = NULL WHERE id = 29");
    run(&mut client, "REINDEX INDEX CONCURRENTLY i");
    check_index(&mut client);

    run(&mut client, "CREATE INDEX CONCURRENTLY ON b (s, n)");
    run(&mut client, "UPDATE t SET s = 'b' WHERE id % 2 = 0");
    check_index(&mut client);
}

/// Indexes whose hidden values sites can derive, each with a condition that the index serves.
const DERIVED: [(&str, &str); 17] = [
    ("btree (upper(left(body, 1)))", "upper(left(body, 1)) < 'B'"),
    ("btree (((doc->>'k')::int), (id % 4)) INCLUDE (n)", "(doc->>'k')::int = 3 AND id % 4 > 0"),
    ("btree ((md5(body) COLLATE \"de-x-icu\"))", "md5(body) COLLATE \"de-x-icu\" > 'c'"),
    ("btree (span)", "span = int4range(113, 114)"),
    ("btree (id) WHERE length(body) > 1000", "length(body) > 1000"),
    ("gin (to_tsvector('english', body))", "to_tsvector('english', body) @@ 'xyz'"),
    ("gin ((doc - 'pad')) WHERE tags IS NULL", "doc - 'pad' ? 'k' AND tags IS NULL"),
    ("gin (doc)", "doc @> '{\"k\": 3}'"),
    ("gin (words)", "words @@ 'w1:*'"),
    ("gin (body, tags)", "tags && '{1, 2}'"),
    ("gist (span)", "span && int4range(10, 40)"),
    ("gist (spot)", "spot <@ box '(0, 0), (50, 5)'"),
    ("gin (body gin_trgm_ops)", "body LIKE '%xyz xyz%'"),
    ("gist (name gist_trgm_ops)", "name ILIKE '%ärger1%'"),
    ("gin (email gin_trgm_ops)", "email LIKE '%ÉVA1%'"),
    ("gist (email)", "email = 'ÉVA7@example.org'"),
    ("gin (aliases)", "aliases && '{éva1}'"),
];

fn check_derived_indexes(client: &mut Client, table: &str) {
    assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), Vec::<String>::new());
    run(client, "SET enable_seqscan = off");
    for (_, condition) in DERIVED {
        let query = format!("SELECT id FROM {table} WHERE {condition}");
        let plan = rows(client, &format!("EXPLAIN {query}")).concat();
        assert!(plan.contains("_idx"), "{plan}");
        let mut found = rows(client, &query);
        let mut expected = rows(client, &format!("SELECT id FROM {table} WHERE ({condition})::int = 1"));
        found.sort();
        expected.sort();
        assert!(!expected.is_empty(), "{condition}");
        assert_eq!(found, expected, "{condition}");
    }
}

/// The two ways to build an index on `d`. `#` stands for its method and keys.
const ONLINE: &str = "CREATE INDEX CONCURRENTLY ON d USING #";
const BLOCKING: &str = "BEGIN; SET LOCAL atoll.online_ddl_threshold = 0; INSERT INTO d (id, body) VALUES (0, 'a');
    CREATE INDEX ON d USING #; DELETE FROM d WHERE id = 0; COMMIT";

/// Builds indexes on rows, of which every twentieth has large values, and then changes those rows.
fn check_derived_builds(server: &dyn Server, build: &str, after_builds: impl FnOnce()) {
    let mut client = connect(server);
    run(
        &mut client,
        "CREATE EXTENSION btree_gin; CREATE EXTENSION citext; CREATE EXTENSION pg_trgm;
         CREATE TABLE d (id int PRIMARY KEY, n int, doc jsonb, words tsvector, body text, tags int[], span int4range,
             spot point, name text COLLATE \"en-x-icu\", email citext, aliases citext[])",
    );
    run(
        &mut client,
        "INSERT INTO d SELECT g, 0, jsonb_build_object('k', g % 7, 'pad', pad),
             format('w%s w1%s w1x', g % 3, g)::tsvector, md5(g::text) || ' abc ' || pad,
             CASE WHEN g % 11 > 0 THEN ARRAY[g % 5, g % 3] END, int4range(g, g + g % 4), point(g, g % 9),
             'ÄRGER' || g || ' İzmir ΟΔΟΣ', 'Éva' || g || '@Example.org', ARRAY[('ÉVA' || g % 4)::citext]
         FROM generate_series(1, 200) g, repeat('xyz ', CASE WHEN g % 20 = 0 THEN 2000 ELSE 1 END) pad",
    );
    for (keys, _) in DERIVED {
        run(&mut client, &build.replace('#', keys));
    }
    run(&mut client, "REINDEX TABLE d");
    after_builds();
    run(&mut client, "UPDATE d SET n = 1 WHERE id % 2 = 0; DELETE FROM d WHERE id IN (19, 20)");
    check_derived_indexes(&mut client, "d");
    for change in [
        "UPDATE d SET tags = '{2, 9}' WHERE id BETWEEN 35 AND 45",
        "UPDATE d SET doc = '{\"k\": 3}', words = NULL, span = 'empty' WHERE id BETWEEN 55 AND 65",
        "UPDATE d SET id = -id WHERE id BETWEEN 75 AND 85",
        "UPDATE d SET body = body, doc = doc, spot = point(1, 1) WHERE id BETWEEN 95 AND 105",
        "UPDATE d SET name = 'Ärger1', email = upper(email::text), aliases = '{Éva1}' WHERE id BETWEEN 115 AND 125",
        "UPDATE d SET body = 'xyz xyz', name = NULL, email = '' WHERE id BETWEEN 135 AND 145",
        "DELETE FROM d WHERE id > 150",
    ] {
        run(&mut client, change);
    }
    check_derived_indexes(&mut client, "d");
}

#[test]
fn online_builds_write_no_row() {
    check_builds_write_no_row(ONLINE);
}

#[test]
fn blocking_builds_write_no_row() {
    check_builds_write_no_row(BLOCKING);
}

fn check_builds_write_no_row(build: &str) {
    let atoll = Atoll::start();
    let updates = || atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    check_derived_builds(&atoll, build, || assert_eq!(updates(), 0.0));
    assert!(updates() > 0.0);

    let mut client = connect(&atoll);
    run(&mut client, "ALTER TABLE d SET (fragments = 3)");
    check_derived_indexes(&mut client, "d");

    let repository = tempfile::tempdir().expect("should create a directory");
    run(&mut client, &format!("BACKUP TO '{}'", repository.path().display()));
    run(&mut client, &format!("RESTORE TABLE d AS restored FROM '{}'", repository.path().display()));
    check_derived_indexes(&mut client, "restored");
}

#[test]
fn derived_keys_are_unique_and_are_restored_from_earlier_rows() {
    const CREATE: &str = "CREATE UNIQUE INDEX CONCURRENTLY i ON t (lower(s), (100 / n)) WHERE n < 50";
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let repository = tempfile::tempdir().expect("should create a directory");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int, s text) WITH (fragments = 3)");
    run(&mut client, "INSERT INTO t SELECT g, g, 'S' || g FROM generate_series(0, 99) g UNION SELECT 100, 1, 's1'");
    run(&mut client, &format!("CREATE REPOSITORY r OPTIONS (url '{}', log 'on')", repository.path().display()));
    run(&mut client, "BACKUP TO r");

    assert_eq!(expect_sql_error(&mut client, CREATE).0, "22012");
    // This stores hidden values in the row for which an expression fails.
    run(&mut client, "UPDATE t SET id = -1 WHERE id = 0");
    assert_eq!(expect_sql_error(&mut client, "REINDEX INDEX CONCURRENTLY i").0, "22012");
    run(&mut client, "DELETE FROM t WHERE n = 0");
    assert_eq!(expect_sql_error(&mut client, "REINDEX INDEX CONCURRENTLY i").0, "23505");
    assert_eq!(client.detail_and_hint().trim(), "Key (lower(s), 100 / n)=(s1, 100) is duplicated.");
    run(&mut client, "CREATE SITE other");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t SET (sites = 'other')").0, "55000");
    run(&mut client, "DROP SITE other");
    run(&mut client, "DELETE FROM t WHERE id = 100");
    run(&mut client, "REINDEX INDEX CONCURRENTLY i");
    assert_eq!(atoll.metric(r#"database_writes_total{site="main",operation="update"}"#), 1.0);

    let time = rows(&mut client, "SELECT now() FROM pg_sleep(0.01)").concat();
    run(&mut client, &format!("RESTORE TABLE t AS restored FROM r AS OF '{time}'"));
    run(&mut client, "SET enable_seqscan = off");
    for table in ["t", "restored"] {
        assert_eq!(expect_sql_error(&mut client, &format!("INSERT INTO {table} VALUES (0, 2, 's2')")).0, "23505");
        run(&mut client, &format!("INSERT INTO {table} VALUES (0, 60, 's60')"));
        let upsert = "ON CONFLICT (lower(s), (100 / n)) WHERE n < 50 DO UPDATE SET s = 'new' RETURNING id";
        assert_eq!(rows(&mut client, &format!("INSERT INTO {table} VALUES (-2, 3, 's3') {upsert}")), ["3"]);
        let first = format!("SELECT id FROM {table} WHERE n < 50 ORDER BY lower(s) LIMIT 4");
        assert_eq!(rows(&mut client, &first), ["3", "1", "10", "11"]);
        assert_eq!(verify_findings(&mut client, &format!("VERIFY TABLE {table}")), Vec::<String>::new());
    }
}

/// Checks that the partitions `a` and `b1` have unique values of `n`, and that `b2` need not.
fn check_partition_indexes(client: &mut Client, table: &str) {
    assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), Vec::<String>::new());
    for row in ["(1, 2)", "(101, 2)"] {
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO {table} VALUES {row}")).0, "23505", "{row}");
    }
    run(client, &format!("INSERT INTO {table} VALUES (151, 2), (153, 2); DELETE FROM {table} WHERE id IN (151, 153)"));
    assert_eq!(rows(client, &format!("SELECT id FROM {table} WHERE id >= 0 AND id < 100 AND lower(s) = 's4'")), ["4"]);
}

#[test]
fn builds_and_transfers_of_the_indexes_of_a_partition_write_no_row() {
    let atoll = Atoll::start();
    let updates = || atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE t (id int PRIMARY KEY, n int, s text) PARTITION BY RANGE (id);
         CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (100);
         CREATE TABLE b PARTITION OF t FOR VALUES FROM (100) TO (200) PARTITION BY RANGE (id);
         CREATE TABLE b1 PARTITION OF b FOR VALUES FROM (100) TO (150);
         CREATE TABLE b2 PARTITION OF b FOR VALUES FROM (150) TO (200);
         CREATE TABLE c PARTITION OF t FOR VALUES FROM (200) TO (300)",
    );
    run(client, "INSERT INTO t SELECT g, g % 100, 'S' || g FROM generate_series(0, 198, 2) g");
    run(client, "CREATE INDEX CONCURRENTLY ON a (lower(s))");
    for partition in ["a", "b1", "c"] {
        run(client, &format!("CREATE UNIQUE INDEX CONCURRENTLY ON {partition} (n)"));
    }
    assert_eq!(updates(), 0.0);
    run(client, "SET enable_seqscan = off");
    check_partition_indexes(client, "t");

    for (partition, from) in [("a", 0), ("b", 100)] {
        run(client, &format!("ALTER TABLE t DETACH PARTITION {partition}"));
        assert_eq!(verify_findings(client, &format!("VERIFY TABLE {partition}")), Vec::<String>::new());
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO {partition} VALUES ({from} + 1, 2)")).0, "23505");
        run(client, &format!("ALTER TABLE t ATTACH PARTITION {partition} FOR VALUES FROM ({from}) TO ({from} + 100)"));
        check_partition_indexes(client, "t");
    }
    assert_eq!(updates(), 0.0);

    // A row that leaves the partition frees its key, and one that arrives takes its own.
    run(client, "UPDATE t SET id = 220 WHERE id = 20; UPDATE t SET id = 3, n = -1 WHERE id = 170");
    run(client, "INSERT INTO t VALUES (5, 20); UPDATE t SET s = s || '!' WHERE id IN (10, 110, 160)");
    for row in ["(7, -1)", "(201, 20)"] {
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO t VALUES {row}")).0, "23505", "{row}");
    }
    check_partition_indexes(client, "t");

    let repository = tempfile::tempdir().expect("should create a directory");
    run(client, &format!("BACKUP TO '{}'", repository.path().display()));
    run(client, &format!("RESTORE TABLE t AS restored FROM '{}'", repository.path().display()));
    check_partition_indexes(client, "restored");
}

/// The type of a partition key, its strategy, the bounds of a partition, two keys within them and two keys outside.
const PARTITION_KEYS: [(&str, &str, &str, [&str; 4]); 7] = [
    ("text", "RANGE", "FROM ('A') TO ('b')", ["A", "Zebra", "b", "Äpfel"]),
    ("varchar(9) COLLATE \"C\"", "RANGE", "FROM ('A') TO ('b')", ["A", "a ", "b", ""]),
    ("text COLLATE \"de-x-icu\"", "LIST", "IN ('a', 'ä')", ["a", "ä", "A", "a\u{308}"]),
    ("numeric", "RANGE", "FROM (1.5) TO (10)", ["1.50", "9.999999999999999999999", "10.0", "NaN"]),
    ("numeric(5, 2)", "RANGE", "FROM (-1) TO (2.5)", ["-1.004", "2.494", "-1.005", "2.495"]),
    ("numeric", "LIST", "IN (1.0, 20)", ["1", "20.00", "1.01", "2"]),
    ("time", "RANGE", "FROM ('09:00') TO ('24:00')", ["09:00", "23:59:59.999999", "08:59:59.999999", "24:00"]),
];

#[test]
fn index_of_a_partition_writes_no_row_for_keys_that_compare_like_their_placement() {
    let atoll = Atoll::start();
    let updates = || atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    let client = &mut connect(&atoll);
    for (ty, strategy, bounds, keys) in PARTITION_KEYS {
        run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, k {ty}, n int) PARTITION BY {strategy} (k)"));
        run(client, &format!("CREATE TABLE a PARTITION OF t FOR VALUES {bounds}"));
        run(client, "CREATE TABLE rest PARTITION OF t DEFAULT");
        for (id, key) in keys.iter().enumerate() {
            run(client, &format!("INSERT INTO t VALUES ({id}, '{key}', {id} % 2)"));
        }
        let before = updates();
        run(client, "CREATE UNIQUE INDEX CONCURRENTLY i ON a (n)");
        assert_eq!(updates(), before, "{ty}");
        assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new(), "{ty}");

        // The rows outside have the same values of `n`, and must not take the entries with them.
        run(client, "DELETE FROM rest");
        for (n, key) in keys[..2].iter().enumerate() {
            assert_eq!(expect_sql_error(client, &format!("INSERT INTO t VALUES (9, '{key}', {n})")).0, "23505", "{ty}");
        }
        run(client, &format!("INSERT INTO t VALUES (2, '{}', 0), (3, '{}', 1)", keys[2], keys[3]));
        run(client, "SET enable_seqscan = off");
        assert_eq!(rows(client, "SELECT id FROM a WHERE n IN (0, 1) ORDER BY -id"), ["1", "0"], "{ty}");
        run(client, "RESET enable_seqscan; DROP TABLE t");
    }
}

#[test]
fn condition_of_an_index_of_a_partition_skips_rows_without_a_partition_key() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE t (id int PRIMARY KEY, k int, n int) PARTITION BY LIST (k);
         CREATE TABLE a PARTITION OF t FOR VALUES IN (1);
         CREATE TABLE rest PARTITION OF t DEFAULT",
    );
    run(client, "BEGIN; SET LOCAL atoll.online_ddl_threshold = 0; INSERT INTO t VALUES (1, 1, 5), (2, NULL, 0)");
    run(client, "CREATE UNIQUE INDEX ON a (n) WHERE 100 / n > 1");
    run(client, "INSERT INTO t VALUES (3, NULL, 0); COMMIT");
    assert_eq!(atoll.metric(r#"database_writes_total{site="main",operation="update"}"#), 0.0);
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (4, 1, 5)").0, "23505");
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (4, 1, 0)").0, "22012");
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
}

/// A database, its options, the collation of a column, and that column's lowercase form of `IΣ`.
const CASE_MAPPINGS: [(&str, &str, &str, &str); 4] = [
    ("english", "LOCALE 'en_US.UTF-8'", "", "iσ"),
    ("turkish", "LOCALE 'tr_TR.UTF-8'", "", "ıς"),
    ("german", "LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'de'", "", "iς"),
    ("bytewise", "", "COLLATE dotless", "ıς"),
];

/// Checks the indexes on `lower(s)`, which must be the row's ID followed by `lowered`.
fn check_case_mapping(client: &mut Client, lowered: &str) {
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
    assert_eq!(expect_sql_error(client, &format!("INSERT INTO t VALUES (0, NULL, '7{lowered}')")).0, "23505");
    run(client, "SET enable_seqscan = off");
    for condition in ["lower(s) = '7#'", "string_to_array(lower(s), ' ') @> '{7#}'"] {
        let query = format!("SELECT id FROM t WHERE {}", condition.replace('#', lowered));
        assert_eq!(rows(client, &query), ["7"], "{query}");
    }
}

#[test]
fn derived_keys_follow_the_case_mapping_of_a_locale() -> io::Result<()> {
    let open = |atoll: &Atoll, database: &str| {
        Client::connect(atoll.address(), atoll.user(), database).expect("the database should exist")
    };
    let updates = |atoll: &Atoll| atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    let mut atoll = Atoll::start();
    for (database, options, collation, _) in CASE_MAPPINGS {
        run(&mut connect(&atoll), &format!("CREATE DATABASE {database} TEMPLATE template0 {options}"));
        let mut client = open(&atoll, database);
        run(&mut client, "CREATE COLLATION dotless (provider = icu, locale = 'tr')");
        run(&mut client, &format!("CREATE TABLE t (id int PRIMARY KEY, n int, s text {collation})"));
        run(&mut client, "INSERT INTO t SELECT g, 0, g || 'IΣ' FROM generate_series(1, 100) g");

        let before = updates(&atoll);
        run(&mut client, "CREATE UNIQUE INDEX CONCURRENTLY ON t (lower(s))");
        run(&mut client, "CREATE INDEX CONCURRENTLY ON t (initcap(s), upper(s)) WHERE s ILIKE '%1i%'");
        assert_eq!(updates(&atoll), before, "{database}");
        run(&mut client, "CREATE INDEX CONCURRENTLY ON t USING gin (string_to_array(lower(s), ' '))");
    }

    atoll.kill();
    atoll.restart()?;
    for (database, _, _, lowered) in CASE_MAPPINGS {
        let mut client = open(&atoll, database);
        run(&mut client, "UPDATE t SET n = 1 WHERE id > 80; UPDATE t SET s = 'I' || s WHERE id BETWEEN 20 AND 30");
        // The key of a deleted row is free again.
        run(&mut client, "DELETE FROM t WHERE id BETWEEN 10 AND 15");
        run(&mut client, "INSERT INTO t VALUES (11, 0, '11IΣ')");
        check_case_mapping(&mut client, lowered);

        // A rewrite declares the indexes again, so they have no locale for a marker that it copies.
        run(&mut client, "ALTER TABLE t ALTER n TYPE text");
        check_case_mapping(&mut client, lowered);
        run(&mut client, "ALTER TABLE t ALTER s TYPE text COLLATE \"en-x-icu\"");
        check_case_mapping(&mut client, "iς");
    }
    Ok(())
}

#[test]
fn key_with_a_deterministic_collation_in_its_expression_is_derived() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, s text)");
    run(client, "INSERT INTO t SELECT g, nullif(g, 1) || 'I' FROM generate_series(1, 20) g");
    run(client, "CREATE UNIQUE INDEX CONCURRENTLY ON t (lower(s COLLATE \"tr-x-icu\"))");
    assert_eq!(atoll.metric(r#"database_writes_total{site="main",operation="update"}"#), 0.0);

    // A writer computes the key that the site has derived for an earlier row.
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (0, '7ı')").0, "23505");
    run(client, "DELETE FROM t WHERE id = 8");
    run(client, "INSERT INTO t VALUES (-1, '7i'), (-2, '8ı'), (-3, NULL)");
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
}

#[test]
fn expression_fails_for_a_row_that_moves_during_the_build() {
    const CREATE: &str = "CREATE INDEX CONCURRENTLY i ON t (id, (100 / (2 - p)), md5(repeat(id::text, 2000)))";
    let atoll = Atoll::start();
    let mut builder = connect(&atoll);
    let mut mover = connect(&atoll);
    run(&mut mover, "CREATE SITE b ENGINE embedded");
    for movement in ["UPDATE p SET part = 1 WHERE id = 2", "MOVE FRAGMENT p2 TO b"] {
        run(
            &mut mover,
            "CREATE TABLE p (id int PRIMARY KEY, part int) PARTITION BY LIST (part);
             CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1) TABLESPACE main;
             CREATE TABLE p2 PARTITION OF p FOR VALUES IN (2) TABLESPACE main;
             CREATE TABLE t (id int PRIMARY KEY, p int REFERENCES p) WITH (colocate_with = 'p', colocate_on = 'p')",
        );
        run(&mut mover, "INSERT INTO p VALUES (1, 1), (2, 2)");
        run(&mut mover, "INSERT INTO t SELECT g, 1 + g / 5000 FROM generate_series(1, 5000) g");
        thread::scope(|scope| {
            let build = scope.spawn(|| expect_sql_error(&mut builder, CREATE).0);
            while !build.is_finished() && rows(&mut mover, PHASE) != ["sorting index entries"] {}
            run(&mut mover, movement);
            assert_eq!(build.join().expect("the build should fail"), "22012", "{movement}");
        });
        run(&mut mover, "DROP TABLE t, p");
    }
}

#[test]
fn derived_values_reach_all_members() {
    let cluster = Cluster::start(3);
    check_derived_builds(cluster.node(2), ONLINE, || ());
}

#[test]
fn blocking_builds_reach_all_members_and_check_all_fragments() {
    let cluster = Cluster::start(3);
    // Background jobs can update a few rows too.
    check_derived_builds(cluster.node(2), BLOCKING, || assert!(updated_rows(&cluster) < 100));

    let client = &mut connect(cluster.node(3));
    run(client, "CREATE TABLE t (id int PRIMARY KEY, s text) WITH (fragments = 3)");
    run(client, "INSERT INTO t SELECT g, 'S' || g FROM generate_series(1, 100) g");
    run(client, "SET atoll.online_ddl_threshold = 0");
    for parameters in ["WITH (global = false)", ""] {
        let create = format!("CREATE UNIQUE INDEX i ON t (lower(s)) {parameters}");
        // Some of these twins are in another fragment.
        for twin in 1..=4 {
            run(client, &format!("BEGIN; INSERT INTO t VALUES (0, 's{twin}')"));
            assert_eq!(expect_sql_error(client, &create).0, "23505", "{create}");
            run(client, "ROLLBACK");
        }
        let before = updated_rows(&cluster);
        run(client, &format!("BEGIN; LOCK TABLE t; {create}; COMMIT"));
        assert!(updated_rows(&cluster) - before < 100, "{create}");
        for twin in 1..=4 {
            assert_eq!(expect_sql_error(client, &format!("INSERT INTO t VALUES (0, 's{twin}')")).0, "23505");
        }
        assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
        run(client, "DROP INDEX i");
    }
}

#[test]
fn blocking_build_sees_the_writes_of_its_transaction() {
    const CREATE: &str = "CREATE UNIQUE INDEX i ON t (lower(s), (100 / n))";
    let atoll = Atoll::start();
    let updates = || atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    let client = &mut connect(&atoll);
    run(client, "SET atoll.online_ddl_threshold = 1000");
    // Only the transaction knows that this table is large.
    run(
        client,
        "BEGIN; CREATE TABLE t (id int PRIMARY KEY, n int, s text) PARTITION BY RANGE (id);
         CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (1000);
         CREATE TABLE b PARTITION OF t FOR VALUES FROM (1000) TO (3000);
         INSERT INTO t SELECT g, 1, 'S' || g FROM generate_series(1, 2000) g",
    );
    run(client, "SAVEPOINT loaded; INSERT INTO t VALUES (0, 0, 'zero')");
    assert_eq!(expect_sql_error(client, CREATE).0, "22012");
    for twin in ["s7", "s1007"] {
        run(client, &format!("ROLLBACK TO loaded; INSERT INTO t VALUES (0, 1, '{twin}')"));
        assert_eq!(expect_sql_error(client, CREATE).0, "23505");
        assert_eq!(client.detail_and_hint().trim(), format!("Key (lower(s), 100 / n)=({twin}, 100) is duplicated."));
    }

    let before = updates();
    run(client, &format!("ROLLBACK TO loaded; {CREATE}; CREATE UNIQUE INDEX ON b (length(s), id)"));
    run(client, "DELETE FROM t WHERE id = 8; INSERT INTO t VALUES (0, 1, 's8'); COMMIT");
    assert_eq!(updates(), before);
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (8, 1, 's1007')").0, "23505");
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
}

#[test]
fn blocking_builds_follow_savepoints_and_snapshots() {
    let atoll = Atoll::start();
    let updates = || atoll.metric(r#"database_writes_total{site="main",operation="update"}"#);
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int, s text) WITH (fragments = 3)");
    run(client, "INSERT INTO t SELECT g, nullif(g, 1), 'S' || g FROM generate_series(1, 50) g");
    run(client, "SET atoll.online_ddl_threshold = 0");

    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ; DELETE FROM t WHERE id = 50");
    run(&mut connect(&atoll), "DELETE FROM t WHERE id = 49");
    assert_eq!(expect_sql_error(client, "CREATE INDEX ON t (lower(s))").0, "40001");
    run(client, "ROLLBACK");

    // The second index takes the numbers of the first.
    let before = updates();
    run(client, "BEGIN; DELETE FROM t WHERE id = 2; SAVEPOINT unindexed");
    run(client, "CREATE UNIQUE INDEX i ON t (upper(s)); DELETE FROM t WHERE id = 3; ROLLBACK TO unindexed");
    run(client, "CREATE UNIQUE INDEX i ON t (lower(s))");
    run(client, "ALTER TABLE t ADD UNIQUE NULLS NOT DISTINCT (n), ADD UNIQUE NULLS NOT DISTINCT (s, n)");
    run(client, "COMMIT");
    assert_eq!(updates(), before);

    run(client, "BEGIN; UPDATE t SET s = 'Earlier' WHERE id = 4; CREATE INDEX ON t (upper(s))");
    run(client, "UPDATE t SET s = 'Later' WHERE id = 5; UPDATE t SET n = -n WHERE id = 6; COMMIT");
    for row in ["0, 's3'", "0, 'earlier'", "0, 'later'", "NULL, 'new'", "-6, 'new'"] {
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO t VALUES (0, {row})")).0, "23505", "{row}");
    }
    run(client, "INSERT INTO t VALUES (-2, 2, 's2'), (-4, 6, 's4'), (-5, 0, 's5')");
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
}

/// Returns the number of rows that the nodes have updated, at all sites together.
fn updated_rows(cluster: &Cluster) -> u64 {
    let mut total = 0;
    for id in 1..=cluster.size() {
        let (_, metrics) = cluster.node(id).get("/metrics").expect("the node should respond");
        for line in metrics.lines().filter(|line| line.starts_with("database_writes_total{")) {
            if let Some((_, count)) = line.split_once(r#"operation="update"}"#) {
                total += count.trim().parse::<u64>().expect("a counter should be an integer");
            }
        }
    }
    total
}

fn check_trigram_index(client: &mut Client) {
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), Vec::<String>::new());
    run(client, "SET atoll.executor = rows; SET enable_seqscan = off; SET pg_trgm.similarity_threshold = 0.01");
    // One trigram of the long operand suffices, and most rows have several.
    for condition in ["s ILIKE '%ölm%'", "s ~ 'lm1[0-9]'", "s % 'ölm12 abcdefghijklmnopqrstuvwxyz'"] {
        let query = format!("SELECT id FROM t WHERE {condition} ORDER BY -id");
        let plan = rows(client, &format!("EXPLAIN {query}")).concat();
        assert!(plan.contains("t_s_idx"), "{plan}");
        let expected = rows(client, &format!("SELECT id FROM t WHERE ({condition})::int = 1 ORDER BY -id"));
        assert!(!expected.is_empty(), "{condition}");
        assert_eq!(rows(client, &query), expected, "{condition}");
    }
}

#[test]
fn trigram_build_in_a_cluster_writes_no_row_beside_a_writer() {
    const CHANGES: [&str; 4] =
        ["UPDATE t SET n = 1", "UPDATE t SET s = 'Neu ' || s", "UPDATE t SET id = -id", "DELETE FROM t"];
    let cluster = Cluster::start(3);
    let mut builder = connect(cluster.node(2));
    let mut writer = connect(cluster.node(3));
    run(&mut builder, "CREATE EXTENSION pg_trgm; CREATE TABLE t (id int PRIMARY KEY, n int, s text)");
    run(&mut builder, "INSERT INTO t SELECT g, 0, 'Ölm' || g FROM generate_series(1, 1000) g");

    let before = updated_rows(&cluster);
    thread::scope(|scope| {
        let build = scope.spawn(|| run(&mut builder, "CREATE INDEX CONCURRENTLY ON t USING gin (s gin_trgm_ops)"));
        for (id, change) in (1..=100).zip(CHANGES.iter().cycle()) {
            run(&mut writer, &format!("{change} WHERE id = {id}"));
            if build.is_finished() {
                break;
            }
        }
    });
    // The writer has updated at most 75 rows, and the table has 900 others.
    let after = updated_rows(&cluster);
    assert!(after - before < 500, "{} rows were updated", after - before);
    check_trigram_index(&mut writer);

    for (start, change) in [200, 300, 400, 500].into_iter().zip(CHANGES) {
        run(&mut writer, &format!("{change} WHERE id BETWEEN {start} AND {start} + 20"));
    }
    assert!(updated_rows(&cluster) > after);
    check_trigram_index(&mut builder);
}
