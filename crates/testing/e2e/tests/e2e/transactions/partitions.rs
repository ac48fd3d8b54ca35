//! Tests that ATTACH, DETACH, TRUNCATE and DROP of a partition move no rows, and leave the other partitions' writers
//! alone. `tests/slt/partition_transfers.slt` compares their results with PostgreSQL's.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// A partitioned table whose columns and indexes have gaps in their numbers.
const EVENTS: &str = "
    CREATE TABLE events (id int PRIMARY KEY, gone int, kind text, n int) PARTITION BY RANGE (id);
    CREATE TABLE recent PARTITION OF events FOR VALUES FROM (1000) TO (2000);
    INSERT INTO events VALUES (1000, 0, 'New', 0);
    CREATE INDEX dropped ON events (gone); CREATE INDEX ON events (lower(kind)); ALTER TABLE events DROP gone;
    ALTER TABLE events ADD state text DEFAULT 'open'; CREATE UNIQUE INDEX ON events (n, id)";
const LOAD: &str = "INSERT INTO old (id, kind, n) SELECT g, 'Old', g FROM generate_series(1, 100) g";
const ATTACH: &str = "ALTER TABLE events ATTACH PARTITION old FOR VALUES FROM (0) TO (1000)";
const DETACH: &str = "ALTER TABLE events DETACH PARTITION old";

/// Returns the IDs of the fragments of a table.
fn fragments(client: &mut Client, table: &str) -> Vec<String> {
    rows(client, &format!("SELECT fragment_id FROM atoll.fragments WHERE table_name = '{table}' ORDER BY 1"))
}

#[track_caller]
fn assert_has_fragments(client: &mut Client, table: &str, expected: &[String]) {
    let actual = fragments(client, table);
    assert!(!expected.is_empty() && expected.iter().all(|id| actual.contains(id)), "{expected:?} in {actual:?}");
}

/// Reads the loaded rows through the table and through each of its indexes.
#[track_caller]
fn assert_has_rows(client: &mut Client, table: &str) {
    for condition in ["id < 1000", "lower(kind) = 'old'", "n > 0", "state = 'open' AND id < 1000"] {
        let sql = format!("SELECT count(*), sum(n) FROM {table} WHERE {condition}");
        assert_eq!(rows(client, &sql), ["100,5050"], "{sql}");
    }
    assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), Vec::<String>::new());
}

fn check_fragments_change_owner(server: &dyn Server, other: &dyn Server, placement: &str) {
    let client = &mut connect(server);
    let reader = &mut connect(other);
    run(client, EVENTS);
    run(client, &format!("CREATE TABLE old (LIKE events INCLUDING ALL, CHECK (id >= 0 AND id < 1000)) {placement}"));
    run(client, LOAD);
    let loaded = fragments(client, "old");
    // The same changes in another order, and after an index that only one table gets.
    run(client, "ALTER TABLE events ADD a int DEFAULT 1, ADD b text; CREATE INDEX ON events (a)");
    run(client, "CREATE INDEX ON events (b); CREATE INDEX ON events (state)");
    run(client, "ALTER TABLE old ADD a int DEFAULT 1, ADD b text; CREATE INDEX ON old (b); CREATE INDEX ON old (a)");
    run(client, "CREATE UNIQUE INDEX own ON old (n)");
    for _ in 0..2 {
        run(client, &format!("BEGIN; {ATTACH}; SAVEPOINT s; {DETACH}; TRUNCATE old; ROLLBACK TO s; COMMIT"));
        assert_has_fragments(reader, "events", &loaded);
        assert_has_rows(reader, "events");
        assert_eq!(rows(reader, "SELECT count(*) FROM pg_inherits WHERE inhparent = 'events'::regclass"), ["2"]);
        assert_eq!(rows(reader, "SELECT DISTINCT tableoid::regclass, a FROM events WHERE id < 1000"), ["old,1"]);
        assert_eq!(expect_sql_error(reader, "INSERT INTO events (id, n) VALUES (500, 1)").0, "23505");
        run(client, &format!("BEGIN; {DETACH}; {ATTACH}; COMMIT"));
        run(client, DETACH);
        assert_eq!(fragments(reader, "old"), loaded);
        assert_has_rows(reader, "old");
        assert_eq!(rows(reader, "SELECT id FROM events"), ["1000"]);
    }
    run(client, ATTACH);
    run(client, "BEGIN; TRUNCATE old; ROLLBACK");
    assert_has_rows(reader, "events");
    run(client, "BEGIN; TRUNCATE old; INSERT INTO old (id) VALUES (1); COMMIT");
    assert_eq!(rows(reader, "SELECT id FROM events ORDER BY id"), ["1", "1000"]);
    assert!(fragments(reader, "events").iter().all(|id| !loaded.contains(id)));
}

#[test]
fn fragments_change_their_owner() {
    for placement in ["", "WITH (fragments = 3)"] {
        let atoll = Atoll::start();
        check_fragments_change_owner(&atoll, &atoll, placement);
    }
}

#[test]
fn table_with_the_same_columns_is_attached_without_a_copy() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, EVENTS);
    for columns in
        ["id int PRIMARY KEY, kind text, n int, state text", "state text, n int, kind text, id int PRIMARY KEY"]
    {
        run(client, &format!("CREATE TABLE old ({columns}); ALTER TABLE old ALTER state SET DEFAULT 'open'"));
        run(client, "CREATE INDEX gone ON old (state); DROP INDEX gone; CREATE INDEX own ON old (kind, n)");
        run(client, &format!("CREATE UNIQUE INDEX ON old (n, id); {LOAD}"));
        let loaded = fragments(client, "old");
        run(client, ATTACH);
        assert_has_fragments(client, "events", &loaded);
        assert_has_rows(client, "events");
        run(client, "DROP TABLE old");
    }
}

#[test]
fn view_does_not_silently_gain_or_lose_rows_or_access() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE ROLE reporter; CREATE TABLE parent (id int PRIMARY KEY) PARTITION BY LIST (id)");
    run(client, "CREATE TABLE child (id int PRIMARY KEY); GRANT SELECT ON parent, child TO reporter");
    run(client, "CREATE VIEW report AS SELECT * FROM child; ALTER VIEW report OWNER TO reporter");
    let attach = "ALTER TABLE parent ATTACH PARTITION child DEFAULT";
    let detach = "ALTER TABLE parent DETACH PARTITION child";
    for (statement, tables) in [(attach, &["parent", "child"][..]), (detach, &["parent"])] {
        for table in tables {
            run(client, &format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"));
            assert_eq!(expect_sql_error(client, statement).0, "0A000", "{statement}, with {table}");
            run(client, &format!("ALTER TABLE {table} DISABLE ROW LEVEL SECURITY"));
        }
        run(client, statement);
    }
    assert_eq!(client.notices(), ["the owner of view report cannot read table \"child\""]);
}

#[test]
fn unique_index_that_a_partition_cannot_keep_raises_a_warning() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "SET client_min_messages = warning");
    run(client, "CREATE TABLE h (k int) PARTITION BY HASH (k); CREATE UNIQUE INDEX i ON h (k)");
    run(client, "CREATE TABLE h0 PARTITION OF h FOR VALUES WITH (MODULUS 2, REMAINDER 0)");
    run(client, "CREATE TABLE h1 PARTITION OF h FOR VALUES WITH (MODULUS 2, REMAINDER 1)");
    run(client, "ALTER TABLE h0 ADD UNIQUE (k)");
    assert_eq!(client.notices(), ["index \"i\" already covers partition \"h0\", skipping"]);
}

#[test]
fn spread_table_keeps_its_fragments_as_a_partition() {
    let cluster = Cluster::start_spread(3);
    check_fragments_change_owner(cluster.node(1), cluster.node(2), "");
}

#[test]
fn transferred_rows_survive_the_purge_and_a_crash() -> TestResult {
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, EVENTS);
    run(client, "ALTER CLUSTER SET snapshot_retention = '1s'");
    run(client, &format!("BEGIN; CREATE TABLE old (LIKE events INCLUDING ALL); {LOAD}; {ATTACH}; COMMIT"));
    run(client, &format!("BEGIN; {DETACH}; {ATTACH}; COMMIT"));
    // The purge and the sweep of dropped indexes run meanwhile.
    run(client, "SELECT pg_sleep(3)");
    run(client, &format!("BEGIN; {DETACH}; DROP TABLE old"));
    atoll.kill();
    atoll.restart()?;
    assert_has_rows(&mut connect(&atoll), "events");
    Ok(())
}

#[test]
fn past_reads_see_the_partitions_of_their_time() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, &format!("{EVENTS}; CREATE TABLE old (LIKE events INCLUDING ALL); {LOAD}"));
    let steps = [
        (ATTACH, "101,5050"),
        (DETACH, "1,0"),
        ("UPDATE old SET n = 1", "1,0"),
        (ATTACH, "101,100"),
        ("TRUNCATE old", "1,0"),
        (LOAD, "101,5050"),
        ("DROP TABLE old", "1,0"),
    ];
    let times = steps.map(|(sql, _)| {
        run(client, sql);
        run(client, "SELECT pg_sleep(0.01)");
        rows(client, "SELECT now() FROM pg_sleep(0.01)").concat()
    });
    for ((step, expected), time) in steps.iter().zip(times) {
        let sql = format!("SELECT count(*), sum(n) FROM events AS OF SYSTEM TIME '{time}'");
        assert_eq!(rows(client, &sql), [*expected], "after {step}");
    }
}

#[test]
fn writers_continue_while_an_attached_table_is_prepared() -> TestResult {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE old (state text DEFAULT 'open', n int, kind text, id int PRIMARY KEY)");
    run(client, EVENTS);
    // The older table has other numbers for its columns. Its copy and the index evaluate the function.
    run(
        client,
        "CREATE FUNCTION gate(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
             AS 'BEGIN IF n = 50 THEN PERFORM pg_advisory_xact_lock(1); END IF; RETURN n; END';
         CREATE INDEX ON events (gate(n))",
    );
    run(client, LOAD);
    run(client, "SELECT pg_advisory_lock(1)");
    let mut operator = connect(&atoll);
    let attaching = std::thread::spawn(move || run(&mut operator, ATTACH));
    await_query_result(client, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted", &["1"]);
    run(client, "SET lock_timeout = '1s'; UPDATE events SET kind = 'Newer'");
    run(client, "SELECT pg_advisory_unlock(1)");
    attaching.join().map_err(|_| "ATTACH has failed")?;
    assert_has_rows(client, "events");
    Ok(())
}

#[test]
fn constraints_and_keys_spare_the_scan_of_an_attached_table() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "SET atoll.online_ddl_threshold = 0; SET atoll.blocking_ddl = error");
    let range = "FROM (0) TO (10)";
    for (ty, strategy, bounds, constraint, is_implied) in [
        ("bigint NOT NULL", "RANGE", range, "CHECK (k >= 0 AND k < 10)", true),
        ("int", "RANGE", range, "CHECK (k IS NOT NULL AND k BETWEEN 1 AND 9)", true),
        ("int", "RANGE", range, "PRIMARY KEY (k)", true),
        ("text NOT NULL", "LIST", "IN ('a', 'b')", "CHECK (k IN ('b', 'a'))", true),
        ("timestamptz NOT NULL", "RANGE", "FROM (MINVALUE) TO ('2030-01-01')", "CHECK (k < '2029-06-01')", true),
        ("int", "RANGE", range, "CHECK (k >= 0 AND k < 10)", false),
        ("int NOT NULL", "RANGE", range, "CHECK (k >= 0 AND k <= 10)", false),
        ("int NOT NULL", "RANGE", range, "CHECK (k >= 0 AND k < 10 OR NULL)", false),
    ] {
        let (of_parent, of_child) = match constraint.starts_with("PRIMARY") {
            true => (format!(", {constraint}"), String::new()),
            false => (String::new(), format!(", {constraint}")),
        };
        run(client, &format!("CREATE TABLE parent (k {ty}{of_parent}) PARTITION BY {strategy} (k)"));
        run(client, &format!("CREATE TABLE child (LIKE parent INCLUDING ALL{of_child})"));
        let result = client.query(&format!("ALTER TABLE parent ATTACH PARTITION child FOR VALUES {bounds}"));
        assert_eq!(result.is_ok(), is_implied, "{ty}, {constraint}: {result:?}");
        run(client, "DROP TABLE child, parent");
    }
}

#[test]
fn invalid_index_of_the_parent_needs_no_copy() {
    // Sites sort the entries of the first index. The build of the second updates the rows.
    for key in ["(1000 / n)", "ratio(n)"] {
        let atoll = Atoll::start();
        let client = &mut connect(&atoll);
        run(client, &format!("{EVENTS}; CREATE TABLE old (LIKE events INCLUDING ALL); {LOAD}"));
        run(
            client,
            "CREATE FUNCTION ratio(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1000 / n; END'",
        );
        let create = format!("CREATE INDEX CONCURRENTLY failed ON events ({key})");
        assert_eq!(expect_sql_error(client, &create).0, "22012");
        let loaded = fragments(client, "old");

        run(client, ATTACH);
        assert_has_fragments(client, "events", &loaded);
        assert_eq!(rows(client, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'failed'::regclass"), ["f"]);

        run(client, "UPDATE events SET n = 101 - n WHERE id < 1000; DELETE FROM events WHERE n = 0");
        run(client, "REINDEX INDEX CONCURRENTLY failed");
        assert_eq!(rows(client, &format!("SELECT id FROM events WHERE {key} = 1000")), ["100"]);
        assert_has_rows(client, "events");
    }
}

#[test]
fn attach_and_detach_cancel_the_move_of_their_fragment() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE SITE first; CREATE SITE second; CREATE SITE third");
    run(client, &format!("{EVENTS}; ALTER TABLE events ADD padding text"));
    run(client, &format!("CREATE TABLE old (LIKE events INCLUDING ALL) WITH (sites = 'first'); {LOAD}"));
    // A move takes about 20 seconds.
    run(
        client,
        "INSERT INTO old (id, n, state, padding)
         SELECT g, 0, NULL, repeat(md5(g::text), 800) FROM generate_series(101, 900) g",
    );
    run(client, "ALTER CLUSTER SET copy_rate_limit = '1MB'");
    let loaded = fragments(client, "old");
    let replicas = format!("SELECT site, state FROM atoll.replicas WHERE fragment_id = {} ORDER BY 1", loaded[0]);

    for (statement, target, owner) in [(ATTACH, "second", "events"), (DETACH, "third", "old")] {
        run(client, &format!("MOVE FRAGMENT old TO {target} WITH (wait = false)"));
        run(client, &format!("BEGIN; {statement}; ROLLBACK"));
        assert_eq!(rows(client, &replicas), ["first,serving".to_owned(), format!("{target},joining")]);

        run(client, statement);
        assert_has_fragments(client, owner, &loaded);
        assert_eq!(rows(client, &replicas), ["first,serving"]);
        assert_eq!(rows(client, "SELECT count(*), sum(n) FROM old"), ["900,5050"]);
    }
}
