//! Tests that indexes and primary keys on text serve the order of their collation.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, rows_read, run, verify_findings};
use atoll_e2e::wire::Client;

const ROWS: u64 = 3000;

/// The most rows that a query may read through an index, which allows for a first batch from each fragment.
const FEW_ROWS: u64 = ROWS / 6;

const TABLE: &str = r#"CREATE TABLE people (code text PRIMARY KEY, name text, email varchar(40) UNIQUE, org int,
    city text COLLATE "sv-x-icu", raw text COLLATE "C", tag text, active bool)"#;

const INDEXES: &str = r#"
    CREATE INDEX by_name ON people (name);
    CREATE INDEX ON people (org, name DESC) INCLUDE (tag);
    CREATE INDEX ON people (city, name);
    CREATE INDEX ON people (raw);
    CREATE INDEX ON people (raw COLLATE "default");
    CREATE INDEX ON people (lower(name));
    CREATE INDEX ON people (tag) WHERE active"#;

/// Byte order would put the capitals first and the accents last. Swedish has `ä` after `z`.
fn insert(from: u64, to: u64) -> String {
    format!(
        "INSERT INTO people SELECT word || g, nullif(word || left(md5(g::text), 3), word || left(md5('1'), 3)),
            word || '@' || g, g % 5, ('{{Äre,Zell,arvika}}'::text[])[g % 3 + 1], word || g, word || g, g % 2 = 0
         FROM generate_series({from}, {to}) g,
            LATERAL (SELECT ('{{Äb,ab,Ab,zé,Ze,m z,é}}'::text[])[g % 7 + 1] AS word) w"
    )
}

/// Each needs few rows, if an index has the order of its collation.
const QUERIES: [&str; 24] = [
    "SELECT name FROM people ORDER BY name LIMIT 9",
    "SELECT name FROM people ORDER BY name DESC LIMIT 9",
    "SELECT name FROM people ORDER BY name NULLS FIRST LIMIT 9",
    "SELECT name FROM people WHERE name > 'Ze' ORDER BY name LIMIT 9",
    "SELECT name FROM people WHERE name <= 'ém' ORDER BY name DESC LIMIT 9",
    "SELECT count(*) FROM people WHERE name BETWEEN 'ab1' AND 'ÄB2'",
    "SELECT count(*) FROM people WHERE name > 'ab1' AND name > 'Äb2' AND name < 'ab3' AND name < 'Z'",
    "SELECT min(name), max(name) FROM people",
    "SELECT code FROM people WHERE code >= 'é' ORDER BY code LIMIT 9",
    "SELECT code FROM people WHERE code IN ('Ze4', 'ab1', 'Äb7', 'é6') ORDER BY code",
    "SELECT max(code) FROM people",
    "SELECT email FROM people WHERE email < 'M' ORDER BY email DESC LIMIT 9",
    "SELECT name FROM people WHERE org = 3 ORDER BY name LIMIT 9",
    "SELECT org, name FROM people WHERE org >= 2 ORDER BY org, name DESC LIMIT 9",
    "SELECT name FROM people WHERE city = 'Zell' AND name > 'b' ORDER BY name LIMIT 9",
    "SELECT city, name FROM people WHERE city IN ('Äre', 'Zell') ORDER BY city, name LIMIT 9",
    "SELECT city, name FROM people WHERE (city, name) > ('Zell', 'zef') ORDER BY city, name LIMIT 60",
    "SELECT city, name FROM people ORDER BY city DESC, name LIMIT 9",
    "SELECT raw FROM people ORDER BY raw LIMIT 9",
    "SELECT raw FROM people ORDER BY raw COLLATE \"default\" DESC LIMIT 9",
    "SELECT lower(name) FROM people WHERE lower(name) > 'd' ORDER BY lower(name) LIMIT 9",
    "SELECT label FROM (SELECT name AS label FROM people) renamed ORDER BY label DESC LIMIT 9",
    "SELECT p.name FROM people p JOIN people other USING (code) ORDER BY p.name LIMIT 9",
    "SELECT tag FROM people WHERE active AND tag > 'n' ORDER BY tag LIMIT 9",
];

/// No index has the order of these.
const OTHER_ORDERS: [&str; 4] = [
    "SELECT name FROM people WHERE name COLLATE \"sv-x-icu\" > 'z' ORDER BY name COLLATE \"sv-x-icu\" DESC LIMIT 9",
    "SELECT city FROM people ORDER BY city COLLATE \"default\" DESC LIMIT 9",
    "SELECT name FROM people WHERE name > 'b' ORDER BY name COLLATE \"C\" LIMIT 9",
    "SELECT tag FROM people WHERE tag > 'n' ORDER BY tag LIMIT 9",
];

const OUTDATED: &str = "SELECT name, reason FROM atoll.outdated_indexes";

fn create_database(server: &dyn Server) -> Client {
    let options = "TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'en-US'";
    run(&mut connect(server), &format!("CREATE DATABASE app {options}"));
    Client::connect(server.address(), server.user(), "app").expect("should connect to the new database")
}

/// The same data in Atoll and in PostgreSQL.
struct Pair {
    atoll: Client,
    postgres: Client,
}

impl Pair {
    /// Creates the indexes when half of the rows exist. Only Atoll's table has the `options`.
    fn load(atoll: &dyn Server, postgres: &PostgreSql, options: &str) -> Pair {
        let mut pair = Pair { atoll: create_database(atoll), postgres: create_database(postgres) };
        run(&mut pair.atoll, &format!("{TABLE} {options}"));
        run(&mut pair.postgres, TABLE);
        for sql in [insert(1, ROWS / 2).as_str(), INDEXES, insert(ROWS / 2 + 1, ROWS).as_str(), "ANALYZE people"] {
            pair.run(sql);
        }
        pair
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.postgres, sql);
        run(&mut self.atoll, sql);
    }

    fn compare(&mut self, query: &str) {
        let expected = rows(&mut self.postgres, query);
        assert!(!expected.is_empty(), "{query}");
        assert_eq!(rows(&mut self.atoll, query), expected, "{query}");
    }

    fn check_indexed(&mut self, queries: &[&str]) {
        for query in queries {
            self.compare(query);
        }
        let mut counts: Vec<_> = queries.iter().map(|query| (rows_read(&mut self.atoll, query), query)).collect();
        counts.retain(|(read, _)| *read > FEW_ROWS);
        assert!(counts.is_empty(), "these queries read too many rows: {counts:#?}");
    }

    fn check_intact(&mut self) {
        assert_eq!(verify_findings(&mut self.atoll, "VERIFY TABLE people"), [""; 0]);
        assert_eq!(rows(&mut self.atoll, OUTDATED), [""; 0]);
    }
}

#[test]
fn collated_indexes_follow_writes_and_schema_changes() {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut pair = Pair::load(&atoll, &postgres, "");
    pair.check_indexed(&QUERIES);
    OTHER_ORDERS.iter().for_each(|query| pair.compare(query));
    pair.compare("SELECT indexname, indexdef FROM pg_indexes WHERE tablename = 'people' ORDER BY 1");
    pair.compare("SELECT count(*) FROM pg_attribute WHERE attrelid = 'people'::regclass AND attnum > 0");

    // Strings that differ only in an ignorable character have the same sort key, but are not equal.
    pair.run("BEGIN; INSERT INTO people (code, name) VALUES ('é', 'a'), (U&'é\\200B', U&'a\\200B'), (U&'e\\0301', '')");
    pair.run(
        "UPDATE people SET name = upper(name), code = 'É' || code, active = NOT active WHERE org = 3 AND tag < 'b'",
    );
    pair.run("DELETE FROM people WHERE name > 'zef' AND org = 1");
    pair.check_indexed(&QUERIES);
    pair.run("COMMIT");
    assert_eq!(expect_sql_error(&mut pair.atoll, "INSERT INTO people VALUES ('é')").0, "23505");

    pair.run("DROP INDEX by_name");
    pair.run("CREATE INDEX CONCURRENTLY by_name ON people (name)");
    pair.run("ALTER INDEX people_pkey RENAME TO people_code");
    pair.check_indexed(&QUERIES);
    pair.check_intact();
    pair.run("ALTER TABLE people ALTER email TYPE text");
    pair.run("ALTER TABLE people ALTER code TYPE text COLLATE \"sv-x-icu\", ALTER email TYPE text COLLATE \"C\"");
    pair.run("ANALYZE people");
    pair.check_indexed(&QUERIES);
    pair.run("ALTER TABLE people DROP COLUMN city, DROP COLUMN email");
    pair.check_indexed(&QUERIES[..11]);
    pair.check_intact();
}

#[test]
fn collated_indexes_serve_partitions_other_keys_and_long_values() {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut pair = Pair::load(&atoll, &postgres, "");
    pair.run(
        "CREATE EXTENSION citext;
         CREATE TABLE parts (org int, code text, login citext UNIQUE NULLS NOT DISTINCT, PRIMARY KEY (org, code));
         INSERT INTO parts SELECT org, code, nullif(email, 'ab@1') FROM people;
         CREATE TABLE sales (org int, name text) PARTITION BY LIST (org);
         CREATE TABLE sales_low PARTITION OF sales FOR VALUES IN (0, 1);
         CREATE INDEX ON sales (name);
         CREATE TABLE sales_high PARTITION OF sales DEFAULT;
         INSERT INTO sales SELECT org, name FROM people;
         ANALYZE parts, sales",
    );
    pair.check_indexed(&[
        "SELECT org, code FROM parts WHERE (org, code) > (2, 'm') ORDER BY org, code LIMIT 9",
        "SELECT max(code) FROM parts WHERE org = 4",
        "SELECT login FROM parts WHERE login > 'M' ORDER BY login LIMIT 9",
        "SELECT login FROM parts ORDER BY login DESC LIMIT 9",
        "SELECT name FROM sales WHERE name > 'é' ORDER BY name LIMIT 9",
        "SELECT name FROM sales_high ORDER BY name DESC LIMIT 9",
        "SELECT count(*) FROM people WHERE name LIKE 'Äb1%'",
    ]);

    // The sort keys of these values are longer than any key of the store.
    let long = "'0' || repeat(U&'\\FDFA', 2000) || last";
    pair.run(&format!("INSERT INTO people (code, name) SELECT {long}, {long} FROM unnest('{{Z,ä,b,A}}'::text[]) last"));
    pair.check_indexed(&[
        "SELECT right(name, 1) FROM people ORDER BY name LIMIT 5",
        "SELECT right(code, 1) FROM people WHERE code < '0' || repeat(U&'\\FDFA', 2000) || 'c' ORDER BY code DESC",
    ]);
    run(&mut pair.atoll, "INSERT INTO people (code) VALUES (repeat('x', 65000))");
    pair.check_intact();
}

#[test]
fn collated_indexes_survive_moves_splits_and_restores() -> std::io::Result<()> {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let directory = tempfile::tempdir()?;
    let url = directory.path().display();
    let mut pair = Pair::load(&atoll, &postgres, "WITH (fragments = 2)");
    for sql in ["CREATE SITE other ENGINE embedded", "MOVE FRAGMENT people_0 TO other", "SPLIT FRAGMENT people_1"] {
        run(&mut pair.atoll, sql);
    }
    pair.check_indexed(&QUERIES);
    pair.check_intact();

    run(&mut pair.atoll, &format!("BACKUP TO '{url}'"));
    run(&mut pair.atoll, "DROP TABLE people");
    run(&mut pair.atoll, &format!("RESTORE TABLE people FROM '{url}'"));
    pair.run("ANALYZE people");
    pair.check_indexed(&QUERIES);
    pair.check_intact();

    // A leaderless table has no collated orders, so one that stops being leaderless needs REINDEX.
    run(&mut pair.atoll, "CREATE TABLE tags (tag text PRIMARY KEY); INSERT INTO tags VALUES ('b'), ('Ä'), ('C')");
    run(&mut pair.atoll, "ALTER TABLE tags SET (replication = 'leaderless', replicas = 2)");
    run(&mut pair.atoll, "INSERT INTO tags VALUES ('a')");
    run(&mut pair.atoll, "ALTER TABLE tags SET (replication = 'all')");
    assert_eq!(rows(&mut pair.atoll, OUTDATED), ["tags_pkey,byte order"]);
    run(&mut pair.atoll, "REINDEX INDEX CONCURRENTLY tags_pkey");
    assert_eq!(rows(&mut pair.atoll, OUTDATED), [""; 0]);
    assert_eq!(rows(&mut pair.atoll, "SELECT tag FROM tags ORDER BY tag LIMIT 3"), ["a", "Ä", "b"]);
    assert_eq!(verify_findings(&mut pair.atoll, "VERIFY TABLE tags"), [""; 0]);
    Ok(())
}

#[test]
fn cluster_merges_the_collated_orders_of_fragments() {
    let cluster = Cluster::start_spread(3);
    let postgres = PostgreSql::start();
    let mut pair = Pair::load(&cluster, &postgres, "WITH (fragments = 3)");
    pair.check_indexed(&QUERIES);
    pair.check_intact();
}
