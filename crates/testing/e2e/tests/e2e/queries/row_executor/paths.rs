//! Tests that each access path reads few rows, and returns those of PostgreSQL.

use super::USE_ROW_EXECUTOR;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;
use std::io;

const SWITCHES: [&str; 4] = ["seqscan", "indexscan", "indexonlyscan", "bitmapscan"];

const PARTITIONS: &str = "PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF events FOR VALUES FROM (MINVALUE) TO (1000);
    CREATE TABLE middle PARTITION OF events FOR VALUES FROM (1000) TO (2000);
    CREATE TABLE high PARTITION OF events DEFAULT";

/// Creates 3,000 events. An owner has 10, four share each time, and 6 are new.
fn create_events(client: &mut Client, layout: &str) {
    let schema = format!(
        "SET TimeZone = 'Europe/Berlin';
         CREATE TABLE events (id int PRIMARY KEY, kind int NOT NULL, owner int, a int, b int, at timestamptz NOT NULL,
           local timestamp, score float8, price numeric(8,2), name text, state text, tags int[], note text) {layout};
         INSERT INTO events SELECT g, g % 3, nullif(g * 7 % 300, 0), g % 20, g % 23,
           timestamptz '2025-03-01 00:00+00' + g / 4 * interval '1 hour', timestamp '2025-03-01' + g * interval '15 minutes',
           CASE WHEN g % 2 = 0 THEN g * 37 % 3001 / 8.0 END, g * 11 % 3001 / 100.0, 'n' || g * 13 % 3001,
           CASE WHEN g % 500 = 0 THEN 'new' ELSE 'done' END, ARRAY[g % 250], 'note ' || g
           FROM generate_series(1, 3000) g;
         CREATE INDEX by_owner ON events (owner, at); CREATE INDEX by_kind ON events (kind, price);
         CREATE INDEX by_a ON events (a); CREATE INDEX by_b ON events (b); CREATE INDEX by_time ON events (at);
         CREATE INDEX by_local ON events (local); CREATE INDEX by_score ON events (score);
         CREATE INDEX by_name ON events (name); CREATE INDEX by_upper ON events (upper(name));
         CREATE INDEX fresh ON events (at) WHERE state = 'new'; CREATE INDEX by_tags ON events USING gin (tags);
         ANALYZE events"
    );
    schema.split(';').for_each(|statement| run(client, statement));
}

/// Queries with a part of their plan, and the most rows that they may read in one fragment.
const QUERIES: [(&str, &str, u64); 49] = [
    // Keys, lists and ranges.
    ("SELECT note FROM events WHERE id = 7 AND id > 7", "events_pkey", 1),
    ("SELECT note FROM events WHERE id = ANY ('{2900,5,NULL,5,1200,9999}') ORDER BY id DESC", "events_pkey", 3),
    ("SELECT id FROM events WHERE owner IN (9, 4, 7) ORDER BY owner DESC, at DESC LIMIT 12", "Backward", 30),
    ("SELECT id FROM events WHERE owner IN (9, 4, 7) ORDER BY at, id LIMIT 5", "by_owner", 30),
    ("SELECT note FROM events WHERE owner IS NULL ORDER BY id", "by_owner", 10),
    ("SELECT note FROM events WHERE score > 370 ORDER BY score", "by_score", 30),
    ("SELECT note FROM events WHERE name LIKE 'n123%' ORDER BY id", "by_name", 15),
    ("SELECT note FROM events WHERE upper(name) LIKE 'N12\\3_' ORDER BY id", "by_upper", 15),
    // A bound that the column cannot hold proves nothing.
    ("SELECT count(*) FROM events WHERE kind = 1 AND price > 29.505 AND price > 29", "by_kind", 40),
    ("SELECT count(*) FROM events WHERE owner = 7 AND owner < 3000000000", "by_owner", 10),
    // Another type of time, also where the clocks change.
    ("SELECT note FROM events WHERE at >= date '2025-03-30' AND at < date '2025-03-31' ORDER BY id", "by_time", 100),
    (
        "SELECT note FROM events WHERE local > timestamptz '2025-03-30 00:30+00' AND local <= timestamptz '2025-03-30 01:30+00'
         ORDER BY id",
        "by_local",
        20,
    ),
    // Only the entries are read.
    ("SELECT count(*), sum(id) FROM events WHERE a = 7", "Index Only Scan using by_a", 150),
    ("SELECT price, id FROM events WHERE kind = 2 AND price < 0.5 ORDER BY price", "Index Only Scan using by_kind", 20),
    ("SELECT id FROM events WHERE upper(name) = 'N13'", "Index Only Scan using by_upper", 1),
    ("SELECT count(*) FROM events WHERE state = 'new'", "Index Only Scan using fresh", 6),
    ("SELECT state FROM events WHERE state = 'new' AND at > '2025-03-10' ORDER BY at", "Index Scan using fresh", 6),
    // Orders.
    ("SELECT note FROM events ORDER BY at DESC, id DESC LIMIT 6", "by_time", 10),
    ("SELECT score FROM events ORDER BY score DESC NULLS LAST LIMIT 3", "by_score", 40),
    ("SELECT kind, price FROM events ORDER BY kind DESC, price LIMIT 3", "by_kind", 80),
    ("SELECT note FROM events WHERE a = 7 ORDER BY a, id DESC LIMIT 3", "by_a", 10),
    // Pages.
    ("SELECT id FROM events WHERE (kind, price) > (1, 29) ORDER BY kind, price LIMIT 50", "by_kind", 110),
    ("SELECT id FROM events WHERE (1, 0.2) >= (kind, price) ORDER BY kind DESC, price DESC LIMIT 9", "by_kind", 30),
    ("SELECT id FROM events WHERE kind > 1 OR (kind = 1 AND price > 29.9) ORDER BY kind, price LIMIT 9", "by_kind", 30),
    ("SELECT id FROM events WHERE (owner, at) > (298, NULL) ORDER BY owner, at LIMIT 15", "by_owner", 40),
    ("SELECT note FROM events ORDER BY id OFFSET 200 LIMIT 3", "events_pkey", 300),
    ("SELECT note FROM events ORDER BY local DESC OFFSET 200 LIMIT 3", "by_local", 300),
    ("SELECT note FROM events WHERE a = 7 ORDER BY id OFFSET 149 LIMIT 3", "by_a", 160),
    // Several indexes.
    ("SELECT note FROM events WHERE owner = 7 OR name = 'n13' OR id = 301 ORDER BY id", "by_name, by_owner", 12),
    ("SELECT id FROM events WHERE name IN ('n13', 'n26', NULL) OR id IN (2, 3) ORDER BY id", "by_name", 6),
    ("SELECT id FROM events WHERE name = 'n13' OR upper(name) IN ('N13', 'N39') ORDER BY id", "by_upper", 6),
    ("SELECT id FROM events WHERE a IN (18, 19, 20, 21, 22, 23, 24, 25) OR id = 59 ORDER BY id", "by_a", 310),
    ("SELECT id FROM events WHERE (name = 'n13' AND kind = 2) OR id = 2 ORDER BY id", "by_name", 6),
    ("SELECT note FROM events WHERE tags @> '{1}' OR owner = 7 ORDER BY id", "by_owner, by_tags", 50),
    ("SELECT note FROM events WHERE (owner, kind) IN ((7, 1), (14, 2), (7, 0)) ORDER BY id", "by_owner", 30),
    ("SELECT note FROM events WHERE a = 7 AND b = 7 ORDER BY note", "by_a, by_b", 290),
    ("SELECT note FROM events WHERE price = 12.34 ORDER BY id", "by_kind", 10),
    // Extremes.
    ("SELECT min(id), max(id) FROM events", "Backward", 10),
    ("SELECT max(score), min(at), max(upper(name)) FROM events", "by_upper", 60),
    ("SELECT max(score) FROM events", "by_score", 10),
    ("SELECT min(price), max(price) FROM events WHERE kind = 1 AND note <> 'note 1'", "by_kind", 10),
    ("SELECT max(at) FROM events WHERE owner = 1000", "by_owner", 0),
    // Repeated scans, of which some have a NULL bound.
    (
        "SELECT e.id, l.id FROM events e, LATERAL (SELECT id FROM events WHERE owner = e.owner
         ORDER BY at DESC, id DESC LIMIT 1) l WHERE e.id BETWEEN 290 AND 319 ORDER BY 1",
        "by_owner",
        160,
    ),
    (
        "SELECT (SELECT count(*) FROM events WHERE kind = 1 AND price > e.price / 2 + 15) FROM events e
         WHERE id BETWEEN 269 AND 272 ORDER BY id",
        "by_kind",
        3100,
    ),
    (
        "SELECT (SELECT note FROM events WHERE id > e.a ORDER BY id OFFSET 70 LIMIT 1) FROM events e
         WHERE id BETWEEN 21 AND 25 ORDER BY id",
        "events_pkey",
        900,
    ),
    (
        "SELECT ARRAY(SELECT id FROM events WHERE owner = ANY (ARRAY[e.a + 1, e.a + 1 + e.id / 6 % 2])
         ORDER BY at, id LIMIT 3) FROM events e WHERE id BETWEEN 1 AND 18 ORDER BY id",
        "by_owner",
        400,
    ),
    (
        "SELECT (SELECT ARRAY[count(*) FILTER (WHERE b > 2 + 3), sum(b)] FROM events WHERE owner = nullif(e.a, 4))
         FROM events e WHERE id BETWEEN 1 AND 20 ORDER BY id",
        "by_owner",
        250,
    ),
    ("SELECT id FROM events WHERE owner = 7 ORDER BY at LIMIT 2 FOR UPDATE", "by_owner", 10),
    ("SELECT note FROM events WHERE tags && '{3,4}' AND kind = 1 ORDER BY id", "by_tags", 60),
];

const CHANGES: &str = "
    UPDATE events SET owner = owner + 7, state = 'new' WHERE owner = 7 OR name = 'n26';
    DELETE FROM events WHERE a = 7 AND b = 8 OR (kind, price) > (2, 29.9);
    UPDATE events SET score = NULL WHERE score > 374;
    INSERT INTO events (id, kind, owner, a, b, at, score, price) VALUES (0, 1, 7, 7, 7, '2025-03-30 12:00+00', 'NaN', 12.34)";

/// Returns the results of all queries.
fn results(client: &mut Client) -> Vec<Vec<String>> {
    QUERIES.iter().map(|(sql, ..)| rows(client, sql)).collect()
}

/// Returns those results in a transaction that has changed the table.
fn results_after_changes(client: &mut Client) -> Vec<Vec<String>> {
    run(client, "BEGIN");
    run(client, CHANGES);
    let found = results(client);
    run(client, "ROLLBACK");
    found
}

#[track_caller]
fn assert_same(found: &[Vec<String>], expected: &[Vec<String>], context: &str) {
    for ((found, expected), (sql, ..)) in found.iter().zip(expected).zip(QUERIES) {
        assert_eq!(found, expected, "{context}: {sql}");
    }
}

/// Returns PostgreSQL's results before and after the changes.
fn expected_results() -> [Vec<Vec<String>>; 2] {
    let postgres = PostgreSql::start();
    let reference = &mut connect(&postgres);
    create_events(reference, "");
    // PostgreSQL's search of this index misses rows around the hour that the clocks skip.
    run(reference, "DROP INDEX by_local");
    [results(reference), results_after_changes(reference)]
}

#[test]
fn paths_read_few_rows_and_agree_with_each_other() {
    let [expected, changed] = expected_results();
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, USE_ROW_EXECUTOR);
    let mut wrong = Vec::new();
    for (layout, fragments) in [("", 1), ("WITH (fragments = 3)", 3), (PARTITIONS, 3)] {
        create_events(client, layout);
        assert_same(&results(client), &expected, layout);
        assert_same(&results_after_changes(client), &changed, layout);
        for (sql, part, limit) in QUERIES {
            let plan = rows(client, &format!("EXPLAIN (COSTS OFF) {sql}")).join("\n");
            let read = rows_read(client, sql);
            let is_wrong = read > limit * fragments || (fragments == 1 && !plan.contains(part));
            wrong.extend(is_wrong.then(|| format!("{sql}\nread {read} rows in {fragments} fragments by\n{plan}")));
        }
        for switch in SWITCHES.iter().filter(|_| fragments == 1) {
            run(client, &format!("SET enable_{switch} = off"));
            assert_same(&results(client), &expected, switch);
            run(client, &format!("RESET enable_{switch}"));
        }
        run(client, "DROP TABLE events");
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn paths_work_on_other_nodes() -> io::Result<()> {
    let [expected, changed] = expected_results();
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    // A statement on one fragment is shipped from two of the nodes.
    for (layout, nodes) in [("WITH (fragments = 1)", 1..=2), ("WITH (fragments = 3)", 3..=3)] {
        create_events(&mut connect(cluster.node(1)), layout);
        for node in nodes {
            let client = &mut connect(cluster.node(node));
            run(client, USE_ROW_EXECUTOR);
            run(client, "SET TimeZone = 'Europe/Berlin'");
            assert_same(&results(client), &expected, layout);
            assert_same(&results_after_changes(client), &changed, layout);
        }
        run(&mut connect(cluster.node(1)), "DROP TABLE events");
    }
    Ok(())
}

#[test]
fn cached_plans_serve_values_and_snapshots_that_their_index_does_not() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_events(client, "");
    run(client, USE_ROW_EXECUTOR);
    run(client, "PREPARE by_state (text) AS SELECT count(*) FROM events WHERE state = $1");
    run(client, "PREPARE by_pattern (text) AS SELECT count(note) FROM events WHERE name LIKE $1");
    run(client, "PREPARE by_prefix (text) AS SELECT count(note) FROM events WHERE name LIKE $1 || '%'");
    run(client, "PREPARE by_tags (int[]) AS SELECT count(*) FROM events WHERE tags @> $1");
    let cases = [
        ("by_state ('done')", "2994", 3000),
        ("by_state ('new')", "6", 6),
        ("by_state ('gone')", "0", 3000),
        ("by_pattern ('%123')", "3", 3000),
        ("by_pattern ('n123%')", "11", 11),
        ("by_pattern (NULL)", "0", 3000),
        ("by_prefix ('n123')", "11", 11),
        ("by_prefix ('_123')", "11", 3000),
        ("by_tags ('{1}')", "12", 30),
        ("by_tags ('{}')", "3000", 3000),
    ];
    for (call, count, limit) in cases.into_iter().chain(cases) {
        let sql = format!("EXECUTE {call}");
        assert_eq!(rows(client, &sql), [count], "{sql}");
        assert!(rows_read(client, &sql) <= limit, "{sql}");
    }

    let query = "SELECT id FROM events WHERE note > 'note 997' ORDER BY note DESC LIMIT 5";
    run(client, "CREATE TABLE other (id int)");
    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    run(client, "TABLE other");
    let other = &mut connect(&atoll);
    run(other, "DELETE FROM events WHERE id = 999");
    run(other, "CREATE INDEX by_note ON events (note)");
    assert_eq!(rows(client, query), ["999", "998"]);
    run(client, "COMMIT");
    assert_eq!(rows(client, query), ["998"]);
    assert_eq!(rows_read(client, query), 1);
}
