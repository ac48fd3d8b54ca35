//! Tests databases whose default collation is not `C`.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const GERMAN: &str = "ENCODING 'UTF8' LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'de'";

const SCHEMA: &str = r#"
    CREATE TYPE pair AS (n int, t text);
    CREATE TABLE words (w text PRIMARY KEY CHECK (w < 'Zz'), v varchar(9), c text COLLATE "C", n name, p pair,
        early bool GENERATED ALWAYS AS (w < 'C') STORED);
    CREATE INDEX sorted ON words (v COLLATE "default");
    INSERT INTO words SELECT w, w, w, w, (1, w)::pair FROM unnest('{Zebra,äpfel,Birne,birne,a z,ab,Maß}'::text[]) w;
    CREATE VIEW renamed AS SELECT w AS x, c AS y FROM words;
    CREATE TABLE copied AS SELECT w, c FROM words;
    CREATE FUNCTION is_less(a text, b text) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN a < b; END'"#;

/// Each is the sort key of a query.
const KEYS: [&str; 18] = [
    "w",
    "w DESC",
    "w USING ~<~",
    "v USING ~>~",
    "w::char(9) USING ~<~",
    "w USING >",
    "v",
    "c",
    "n",
    "p",
    "(p).t",
    "words",
    "ARRAY[w]",
    "w || c",
    "n::text",
    "to_jsonb(w) #>> '{}'",
    "w COLLATE \"C\"",
    "c COLLATE \"default\"",
];

const QUERIES: [&str; 20] = [
    "SELECT array_agg(w ORDER BY w USING ~<~), string_agg(DISTINCT w, ',' ORDER BY w USING ~>~) FROM words",
    "SELECT percentile_disc(0.3) WITHIN GROUP (ORDER BY w USING ~<~), mode() WITHIN GROUP (ORDER BY w USING ~>~),
        rank('b') WITHIN GROUP (ORDER BY w USING ~<~) FROM words",
    "SELECT rank() OVER (ORDER BY w USING ~<~), rank() OVER (ORDER BY w) FROM words ORDER BY c",
    "SELECT DISTINCT w FROM words ORDER BY w USING ~<~",
    "SELECT DISTINCT ON (left(w, 1)) w FROM words ORDER BY left(w, 1) USING ~<~, w USING ~>~",
    "SELECT w FROM words UNION SELECT 'N' ORDER BY 1 USING ~<~",
    "SELECT w FROM (SELECT w FROM words ORDER BY w USING ~<~ LIMIT 4) s ORDER BY w",
    "SELECT min(w), max(v), min(c), max(c), string_agg(DISTINCT w, ','), array_agg(c ORDER BY v) FROM words",
    "SELECT percentile_disc(0.3) WITHIN GROUP (ORDER BY w), rank('b') WITHIN GROUP (ORDER BY w) FROM words",
    "SELECT w FROM words WHERE w BETWEEN 'ab' AND 'C' ORDER BY c",
    "SELECT v FROM words WHERE v > 'ab' ORDER BY v LIMIT 3",
    "SELECT v FROM words WHERE v = 'ab' OR (w, 1) > ('m', 0) ORDER BY 1",
    "SELECT early, is_less(w, 'C'), is_less(c, 'C'), least(w, 'C'), upper(w) FROM words ORDER BY c",
    "SELECT rank() OVER (ORDER BY w), max(w) OVER (ORDER BY c) FROM words ORDER BY c",
    "SELECT w < ALL (SELECT 'C'), w > ANY ('{C,m}') FROM words ORDER BY c",
    "SELECT max(x), max(y) FROM renamed",
    "SELECT max(w), max(c) FROM copied",
    "SELECT w FROM words UNION SELECT 'N' ORDER BY 1",
    "SELECT x FROM (SELECT w COLLATE \"C\" FROM words) s (x) ORDER BY x",
    "SELECT datlocprovider, datcollate, daticulocale, 'a' < 'B' FROM pg_database WHERE datname = 'local'",
];

fn create_database(server: &dyn Server, options: &str) -> Client {
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE ann LOGIN");
    run(&mut admin, &format!("CREATE DATABASE local OWNER ann TEMPLATE template0 {options}"));
    let mut client = Client::connect(server.address(), "ann", "local").expect("the owner should connect");
    run(&mut client, SCHEMA);
    client
}

#[test]
fn icu_locale_orders_like_postgres() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let mut expected = create_database(&postgres, GERMAN);
    let mut actual = create_database(&atoll, GERMAN);
    let sorts = KEYS.map(|key| format!("SELECT w FROM words ORDER BY {key} LIMIT 6"));
    for query in sorts.iter().map(String::as_str).chain(QUERIES) {
        assert_eq!(rows(&mut actual, query), rows(&mut expected, query), "{query}");
    }
    let plan = rows(&mut actual, "EXPLAIN SELECT v FROM words WHERE v > 'ab' ORDER BY v LIMIT 3").concat();
    assert!(plan.contains("sorted"), "{plan}");
    assert_eq!(rows(&mut connect(&atoll), "SELECT least('a', 'B')"), ["B"]);
}

#[test]
fn libc_locale_ignores_spaces_and_rejects_bytewise_ranges() {
    let server = Atoll::start();
    let mut client = create_database(&server, "LOCALE 'en_US.UTF-8'");
    assert_eq!(rows(&mut client, "SELECT w FROM words ORDER BY w LIMIT 4"), ["ab", "äpfel", "a z", "birne"]);
    assert_eq!(rows(&mut client, "SELECT upper('äß') || current_setting('lc_collate')"), ["Äßen_US.UTF-8"]);
    for sql in [
        "CREATE TABLE parts (k text PRIMARY KEY) PARTITION BY RANGE (k)",
        "CREATE TYPE span AS RANGE (subtype = text)",
        "CREATE DOMAIN code AS text COLLATE \"C\"",
    ] {
        assert_eq!(expect_sql_error(&mut client, sql).0, "0A000", "{sql}");
    }
    run(&mut client, "CREATE TABLE parts (k text COLLATE \"C\" PRIMARY KEY) PARTITION BY RANGE (k)");
    for (options, state) in
        [("LOCALE 'nowhere'", "42809"), ("LOCALE_PROVIDER icu", "22023"), ("ICU_LOCALE 'de'", "42P17")]
    {
        assert_eq!(expect_sql_error(&mut connect(&server), &format!("CREATE DATABASE d {options}")).0, state);
    }
}

#[test]
fn constraints_of_a_range_of_strings_apply_to_exactly_its_rows() {
    let server = Atoll::start();
    let mut client = create_database(&server, GERMAN);
    // These keys would compare with their bounds in another order than the one that places rows.
    for sql in [
        "CREATE TABLE parts (k text) PARTITION BY RANGE (k)",
        "CREATE TABLE parts (k char(5)) PARTITION BY RANGE (k)",
        "CREATE TABLE parts (k text) PARTITION BY RANGE (lower(k))",
        "CREATE TABLE parts (k text COLLATE \"de-x-icu\") PARTITION BY RANGE (k)",
    ] {
        assert_eq!(expect_sql_error(&mut client, sql).0, "0A000", "{sql}");
    }
    for sql in [
        "CREATE TABLE parts (k text COLLATE \"C\", v int) PARTITION BY RANGE (k)",
        "CREATE TABLE capitals PARTITION OF parts FOR VALUES FROM ('A') TO ('b')",
        "CREATE TABLE rest PARTITION OF parts DEFAULT",
        "ALTER TABLE capitals ADD CHECK (v > 0)",
        "ALTER TABLE capitals ALTER v SET NOT NULL",
        "ALTER TABLE capitals ADD UNIQUE (v)",
        "ALTER TABLE rest ADD CHECK (v < 5)",
    ] {
        run(&mut client, sql);
    }
    // In German, Äpfel is within the bounds and Zebra is not.
    run(&mut client, "INSERT INTO parts VALUES ('Ast', 7), ('Zebra', 8), ('Äpfel', 0), ('Äpfel', 0), ('Äpfel', NULL)");
    assert_eq!(rows(&mut client, "SELECT k FROM capitals ORDER BY v"), ["Ast", "Zebra"]);
    for (row, state) in
        [("'Zebra', 0", "23514"), ("'Zebra', NULL", "23502"), ("'Zebra', 7", "23505"), ("'Äpfel', 9", "23514")]
    {
        assert_eq!(expect_sql_error(&mut client, &format!("INSERT INTO parts VALUES ({row})")).0, state, "{row}");
    }
}
