//! DISTINCT and GROUP BY without aggregates read one row for each value in the first column of an index.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;

/// Only `kind` and `at` have NULLs. The other values of `at` are unique.
const EVENTS: &str = r#"
    CREATE TABLE events (
      source int, id int, kind int, at int, name text COLLATE "en-US-x-icu", amount numeric, PRIMARY KEY (source, id)
    ) $layout;
    INSERT INTO events
      SELECT g % 5, g, nullif(g % 7, 0), CASE WHEN g % 100 > 0 THEN g * 7919 % 6007 END,
             (ARRAY['a', 'B', 'c'])[g % 3 + 1], (ARRAY[1.0, 1.00, 2])[g % 3 + 1]
      FROM generate_series(1, 6000) g;
    CREATE INDEX ON events (kind, at DESC);
    CREATE INDEX ON events (name, at);
    CREATE INDEX ON events (amount, name);
    ANALYZE events"#;

const SKIPPING: [&str; 12] = [
    "SELECT DISTINCT source FROM events ORDER BY 1",
    "SELECT kind FROM events GROUP BY kind ORDER BY 1",
    "SELECT DISTINCT name FROM events ORDER BY 1",
    "SELECT DISTINCT kind % 2 FROM events ORDER BY 1",
    "SELECT count(*) FROM (SELECT DISTINCT amount FROM events) amounts",
    "SELECT DISTINCT kind FROM events WHERE kind <> 3 AND at < 3000 ORDER BY 1",
    "SELECT DISTINCT ON (source) * FROM events ORDER BY source, id DESC",
    "SELECT DISTINCT ON (kind) * FROM events ORDER BY kind DESC, at",
    "SELECT DISTINCT ON (kind) * FROM events ORDER BY kind, at DESC, source DESC, id DESC",
    "SELECT DISTINCT ON (kind) * FROM events ORDER BY kind, at DESC NULLS LAST",
    "SELECT DISTINCT ON (kind) kind, at FROM events ORDER BY kind, at NULLS FIRST",
    "SELECT DISTINCT ON (name) * FROM events WHERE at <= 3000 ORDER BY name, at DESC",
];

/// One row for each value of an index's first column would not suffice for these.
const NOT_SKIPPING: [&str; 8] = [
    "SELECT DISTINCT kind FROM events WHERE id % 1000 = 1 ORDER BY 1",
    "SELECT DISTINCT kind, source FROM events ORDER BY 1, 2",
    "SELECT DISTINCT amount::text FROM events ORDER BY 1",
    "SELECT kind, count(*) FROM events GROUP BY kind ORDER BY 1",
    "SELECT DISTINCT ON (source) * FROM events ORDER BY source, at",
    "SELECT DISTINCT ON (kind) * FROM events ORDER BY kind, at DESC, source, id",
    "SELECT DISTINCT ON (kind) * FROM events WHERE at % 2 = 0 ORDER BY kind, at DESC",
    "SELECT DISTINCT ON (amount) name FROM events ORDER BY amount, name",
];

fn create_events(server: &Atoll, layout: &str) -> Client {
    let mut client = connect(server);
    run(&mut client, &EVENTS.replace("$layout", layout));
    run(&mut client, "SET atoll.executor = rows");
    client
}

fn skips_duplicates(client: &mut Client, sql: &str) -> bool {
    rows(client, &format!("EXPLAIN {sql}")).iter().any(|line| line.contains("Distinct Key: "))
}

/// Compares each query with one that has to read all rows.
#[track_caller]
fn check_results(client: &mut Client) {
    for sql in SKIPPING.into_iter().chain(NOT_SKIPPING) {
        let expected = rows(client, &sql.replace("FROM events", "FROM (SELECT * FROM events OFFSET 0) events"));
        assert!(!expected.is_empty(), "{sql}");
        assert_eq!(rows(client, sql), expected, "{sql}");
    }
}

#[test]
fn omitted_rows_do_not_change_the_result() {
    for layout in ["", "WITH (fragments = 3)"] {
        let server = Atoll::start();
        let client = &mut create_events(&server, layout);
        for sql in SKIPPING {
            assert!(skips_duplicates(client, sql), "{sql}");
            assert!(rows_read(client, sql) <= 200, "{sql}");
        }
        for sql in NOT_SKIPPING {
            assert!(!skips_duplicates(client, sql), "{sql}");
        }
        check_results(client);

        // The transaction removes a group and the ends of the others, and adds one.
        run(client, "BEGIN; DELETE FROM events WHERE kind = 2 OR id > 5990 OR at < 20 OR at > 5990");
        run(client, "INSERT INTO events VALUES (9, 9000, 9, 9000, 'b', 3)");
        check_results(client);
        run(client, "ROLLBACK");

        run(client, "CREATE ROLE reader; GRANT SELECT ON events TO reader");
        run(client, "ALTER TABLE events ENABLE ROW LEVEL SECURITY");
        for (policy, skips) in [("kind < 5", true), ("id % 11 = 1", false)] {
            run(client, &format!("CREATE POLICY visible ON events USING ({policy}); SET ROLE reader"));
            assert_eq!(skips_duplicates(client, "SELECT DISTINCT kind FROM events"), skips, "{policy}");
            check_results(client);
            run(client, "RESET ROLE; DROP POLICY visible ON events");
        }
    }
}

#[test]
fn row_that_a_function_adds_does_not_stand_for_its_group() {
    const ADD_EVENT: &str = "CREATE FUNCTION add_event() RETURNS int LANGUAGE plpgsql
                               AS 'BEGIN INSERT INTO events (source, id) VALUES (1, 9000); RETURN 0; END'";
    const LATEST: &str =
        "SELECT add_event() UNION ALL (SELECT DISTINCT ON (source) id FROM events ORDER BY source, id DESC)";
    let server = Atoll::start();
    let client = &mut create_events(&server, "");
    run(client, ADD_EVENT);
    assert!(skips_duplicates(client, LATEST));
    assert_eq!(rows(client, LATEST), ["0", "6000", "5996", "5997", "5998", "5999"]);
}

#[test]
fn new_group_conflicts_with_a_serializable_reader() {
    const KINDS: &str = "SELECT DISTINCT kind FROM events";
    let server = Atoll::start();
    let first = &mut create_events(&server, "");
    let second = &mut connect(&server);
    for client in [&mut *first, &mut *second] {
        assert!(skips_duplicates(client, KINDS));
        run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
        assert_eq!(rows(client, KINDS).len(), 7);
    }
    let first_error = first.query("INSERT INTO events VALUES (1, 9001, 50); COMMIT").err();
    let second_error = second.query("INSERT INTO events VALUES (2, 9002, 60); COMMIT").err();
    let error = first_error.or(second_error).expect("one of the transactions should fail");
    assert_eq!(error.sqlstate(), Some("40001"), "{error}");
}
