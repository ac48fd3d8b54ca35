//! Queries of the system catalogs find their rows by keys.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;
use std::collections::{BTreeMap, BTreeSet};

const EVERY_OBJECT: &str = include_str!("../../../../../../tests/clients/every_object.sql");

/// Objects whose names or dependencies cannot be read off their own definitions.
const UNUSUAL_OBJECTS: &str = "
    CREATE TABLE app.u (id int PRIMARY KEY CONSTRAINT nv CHECK (id > 0));
    CREATE TABLE _u (id int);
    CREATE TYPE __u AS ENUM ('a');
    CREATE TABLE _citext (id int);
    CREATE TABLE a_name_that_is_so_long_that_the_name_of_its_array_is_truncated1 (id int);
    CREATE TABLE a_name_that_is_so_long_that_the_name_of_its_array_is_truncated2 (id int);
    CREATE TABLE tree (a int PRIMARY KEY, u bigint REFERENCES u, CHECK (a > 0)) PARTITION BY RANGE (a);
    CREATE TABLE branch PARTITION OF tree FOR VALUES FROM (0) TO (9) PARTITION BY LIST (a);
    CREATE TABLE leaf PARTITION OF branch FOR VALUES IN (1);
    CREATE TABLE a_leaf_whose_name_is_so_long_that_its_indexes_truncate_it_too PARTITION OF tree DEFAULT;
    CREATE INDEX on_branch ON branch (u);
    ALTER TABLE branch ADD CONSTRAINT small CHECK (u < 9);
    CREATE TRIGGER everywhere AFTER INSERT ON tree FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE TRIGGER on_leaf AFTER INSERT ON leaf FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE TABLE holder (whole app.u, index regclass DEFAULT 'on_branch'::regclass);
    CREATE VIEW held AS SELECT whole FROM holder;
    CREATE VIEW held_field AS SELECT (whole).id FROM held;
    CREATE FUNCTION leaves() RETURNS bigint BEGIN ATOMIC SELECT count(*) FROM leaf; END;
    CREATE POLICY po ON app.u USING (id > 1);
    CREATE MATERIALIZED VIEW app.mv AS SELECT 1::pos AS one;
    CREATE DOMAIN app.word AS text CHECK (VALUE <> '');
    CREATE TYPE app.span AS RANGE (subtype = time);
    CREATE TYPE app.words AS (first app.word);
    COMMENT ON TABLE leaf IS 'L';
    COMMENT ON POLICY po ON u IS 'P';
    DO $$BEGIN PERFORM lo_create(4242); END$$;
    COMMENT ON LARGE OBJECT 4242 IS 'B';
    ANALYZE";

/// The number of values of a key that are looked up, from each end of its relation. Built-in objects are at one end.
const VALUES_PER_END: usize = 100;

/// Returns the columns of a relation by which a query reads fewer than all its rows.
fn keys_of(client: &mut Client, relation: &str) -> Vec<String> {
    let all = rows_read(client, &format!("SELECT FROM {relation}"));
    let candidates = format!(
        "SELECT attname FROM pg_attribute WHERE attrelid = '{relation}'::regclass AND {all} > 0
         AND (atttypid IN ('oid'::regtype, 'name'::regtype) OR attname ~ '_(name|schema|table)$')"
    );
    let mut columns = rows(client, &candidates);
    columns.retain(|column| {
        let last =
            rows(client, &format!("SELECT {column} FROM {relation} WHERE {column} IS NOT NULL ORDER BY 1")).pop();
        last.is_some_and(|last| rows_read(client, &format!("SELECT FROM {relation} WHERE {column} = '{last}'")) < all)
    });
    columns
}

fn check_key(client: &mut Client, relation: &str, key: &str) {
    // The sizes of tables are refreshed in the background.
    let stable = "attname NOT IN ('reltuples', 'relpages')";
    let columns =
        format!("SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = '{relation}'::regclass AND {stable}");
    let query = format!("SELECT {key}, {} FROM {relation}", rows(client, &columns).join(", "));
    let mut values = Vec::new();
    let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
    // OFFSET keeps the condition away from the scan, which would test the names with it.
    for row in rows(client, &format!("SELECT * FROM ({query} OFFSET 0) t (first) WHERE first IS NOT NULL")) {
        let value = row.split(',').next().unwrap_or_default().to_owned();
        if !expected.contains_key(&value) {
            values.push(value.clone());
        }
        expected.entry(value).or_default().push(row);
    }
    if values.len() > 2 * VALUES_PER_END {
        values.drain(VALUES_PER_END..values.len() - VALUES_PER_END);
    }
    run(client, &format!("PREPARE lookup AS {query} WHERE {key} = $1"));
    for value in &values {
        let found = rows(client, &format!("EXECUTE lookup('{value}')"));
        assert_eq!(sorted(found), sorted(expected[value].clone()), "{relation}.{key} = {value}");
    }
    run(client, "DEALLOCATE lookup");
    let relations = ["relname", "table_name", "tablename", "indexname", "viewname", "matviewname", "sequencename"];
    if relations.contains(&key) || matches!(key, "sequence_name" | "proname" | "routine_name") {
        check_prefixes(client, &query, key, &expected);
    }
    if let [first, .., last] = values.as_slice() {
        let found = rows(client, &format!("{query} WHERE {key} IN ('{first}', '{last}')"));
        let both = [expected[first].clone(), expected[last].clone()].concat();
        assert_eq!(sorted(found), sorted(both), "{relation}.{key} IN ({first}, {last})");
    }
}

/// Searches for the first letters of each name, given the rows of each.
fn check_prefixes(client: &mut Client, query: &str, key: &str, by_name: &BTreeMap<String, Vec<String>>) {
    let prefixes: BTreeSet<String> = by_name.keys().map(|name| name.chars().take(3).collect()).collect();
    let step = prefixes.len().div_ceil(VALUES_PER_END).max(1);
    run(client, &format!("PREPARE search AS {query} WHERE {key} LIKE $1"));
    for prefix in prefixes.into_iter().step_by(step) {
        let found = rows(client, &format!("EXECUTE search('{}%')", prefix.replace('_', "\\_")));
        let expected = by_name.iter().filter(|(name, _)| name.starts_with(&prefix)).flat_map(|(_, rows)| rows.clone());
        assert_eq!(sorted(found), sorted(expected.collect()), "{query}: {prefix}");
    }
    run(client, "DEALLOCATE search");
    for suffix in ["e", "key"] {
        let found = rows(client, &format!("{query} WHERE upper({key}) LIKE upper('%{suffix}')"));
        let matching = by_name.iter().filter(|(name, _)| name.to_lowercase().ends_with(suffix));
        assert_eq!(sorted(found), sorted(matching.flat_map(|(_, rows)| rows.clone()).collect()), "{query}: {suffix}");
    }
}

fn sorted(mut rows: Vec<String>) -> Vec<String> {
    rows.sort();
    rows
}

#[test]
fn every_key_finds_the_rows_that_a_full_scan_finds() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE ROLE reader");
    run(client, EVERY_OBJECT);
    run(client, UNUSUAL_OBJECTS);
    let relations = "SELECT oid::regclass FROM pg_class
        WHERE relnamespace IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)";
    let mut keys: Vec<(String, String)> = Vec::new();
    for relation in rows(client, relations) {
        keys.extend(keys_of(client, &relation).into_iter().map(|key| (relation.clone(), key)));
    }
    for (relation, key) in atoll_e2e::sample(&keys, 6) {
        check_key(client, relation, key);
    }
    check_key(client, "pg_namespace", "oid");
    check_key(client, "pg_namespace", "nspname");
    let names: Vec<String> = keys.iter().map(|(relation, key)| format!("{relation}.{key}")).collect();
    for key in ["pg_class.relname", "pg_depend.refobjid", "pg_type.oid", "information_schema.columns.table_schema"] {
        assert!(names.iter().any(|own| own == key), "{key} is not among {names:#?}");
    }
    assert!(names.len() >= 97, "{names:#?}");
}

/// What psql, drivers and ORMs ask about the table `t7`, each with the number of rows that it returns.
const INTROSPECTION: [(&str, usize); 28] = [
    ("SELECT attname FROM pg_attribute WHERE attrelid = 't7'::regclass AND attnum > 0", 3),
    ("SELECT attname FROM pg_attribute WHERE attrelid::regclass = 't7'::regclass", 3),
    ("SELECT attname FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid WHERE relname::text = 't7'", 3),
    ("SELECT oid FROM pg_class WHERE relname::text = ANY ('{t7,t8}'::text[])", 2),
    ("SELECT oid FROM pg_class WHERE relname LIKE 't7\\_pkey'", 1),
    ("SELECT oid FROM pg_class WHERE relname ~ '^(t7_.*key)$'", 2),
    (
        "SELECT attname FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid WHERE relname LIKE 't0%' AND relkind = 'r'",
        3,
    ),
    ("SELECT column_name FROM information_schema.columns WHERE table_name LIKE 't0%'", 3),
    (
        "SELECT c.oid, n.nspname FROM pg_class c LEFT JOIN pg_namespace n ON n.oid = c.relnamespace
         WHERE c.relname OPERATOR(pg_catalog.~) '^(t7)$' COLLATE pg_catalog.default AND pg_table_is_visible(c.oid)",
        1,
    ),
    (
        "SELECT c.relkind, tc.reloptions, am.amname FROM pg_class c LEFT JOIN pg_class tc ON c.reltoastrelid = tc.oid
         LEFT JOIN pg_am am ON c.relam = am.oid WHERE c.oid = 't7'::regclass",
        1,
    ),
    (
        "SELECT c2.relname, con.contype FROM pg_class c, pg_class c2, pg_index i
         LEFT JOIN pg_constraint con ON conrelid = i.indrelid AND conindid = i.indexrelid AND contype IN ('p', 'u', 'x')
         WHERE c.oid = 't7'::regclass AND c.oid = i.indrelid AND i.indexrelid = c2.oid",
        2,
    ),
    (
        "SELECT conname FROM pg_constraint
         WHERE confrelid IN (SELECT pg_partition_ancestors('t7') UNION ALL VALUES ('t7'::regclass)) AND contype = 'f'",
        1,
    ),
    ("SELECT oid FROM pg_class WHERE relname = 't7' OR oid = 1259", 2),
    ("SELECT c.oid FROM pg_class c, pg_inherits i WHERE c.oid = i.inhrelid AND i.inhparent = 't7'::regclass", 0),
    (
        "SELECT a.attname, t.typname, d.adbin, s.description FROM pg_namespace n
         JOIN pg_class c ON c.relnamespace = n.oid JOIN pg_attribute a ON a.attrelid = c.oid
         JOIN pg_type t ON t.oid = a.atttypid LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
         LEFT JOIN pg_description s ON s.objoid = c.oid AND s.objsubid = a.attnum
         WHERE n.nspname = 'public' AND c.relname = 't7' ORDER BY n.nspname, c.relname, a.attnum",
        3,
    ),
    (
        "SELECT attname, (SELECT adbin FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum)
         FROM pg_attribute WHERE attrelid = to_regclass('t7')",
        3,
    ),
    (
        "SELECT a.attname, s.relname FROM pg_class s, pg_attribute a, pg_depend d
         WHERE s.oid = d.objid AND s.relkind = 'S' AND a.attrelid = d.refobjid AND a.attnum = d.refobjsubid
         AND d.refobjid = 't7'::regclass",
        1,
    ),
    ("SELECT column_name FROM information_schema.columns WHERE table_schema = 'public' AND table_name = 't7'", 3),
    (
        "SELECT k.column_name, u.table_name FROM information_schema.table_constraints c
         JOIN information_schema.key_column_usage k USING (constraint_schema, constraint_name)
         JOIN information_schema.constraint_column_usage u USING (constraint_schema, constraint_name)
         WHERE c.table_name = 't7' AND c.constraint_type = 'FOREIGN KEY'",
        1,
    ),
    ("SELECT indexdef FROM pg_indexes WHERE tablename = 't7'", 2),
    ("SELECT indexdef FROM pg_indexes WHERE indexname LIKE '%t7\\_pkey'", 1),
    ("SELECT column_name FROM information_schema.columns WHERE lower(table_name) = 't7'", 3),
    ("SELECT oid FROM pg_class WHERE relname ILIKE 'T7' OR relname ~ '^t8_pkey$'", 2),
    ("SELECT oid FROM pg_class WHERE relname >= 't7_' AND relname < 't7z'", 3),
    (
        "SELECT oid FROM pg_class WHERE relname ~ '^t7$' AND CASE WHEN relname ~ '^t' THEN true ELSE relname::text::int > 0 END",
        1,
    ),
    ("SELECT conname FROM pg_constraint WHERE conrelid = 't7'::regclass OR confrelid = 't7'::regclass", 4),
    (
        "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
         WHERE (nspname, relname) IN (('public', 't7'), ('app', 't8'))",
        1,
    ),
    (
        "SELECT i.key FROM (SELECT * FROM pg_index, unnest(indkey) key) i LEFT JOIN pg_class c ON c.oid = i.indrelid
         WHERE c.relname = 't7'",
        2,
    ),
];

fn create_tables(client: &mut Client, numbers: std::ops::Range<usize>) {
    let create = |number: usize| {
        let parent = number.saturating_sub(1);
        format!(
            "CREATE TABLE t{number} (id serial PRIMARY KEY, name text UNIQUE, parent int REFERENCES t{parent});
             COMMENT ON COLUMN t{number}.name IS 'N';"
        )
    };
    run(client, &numbers.map(create).collect::<String>());
}

#[test]
fn introspection_reads_the_same_rows_with_more_tables() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    create_tables(client, 0..10);
    let with_few = INTROSPECTION.map(|(sql, _)| rows_read(client, sql));
    create_tables(client, 10..100);
    let mut grown = Vec::new();
    for ((sql, count), before) in INTROSPECTION.into_iter().zip(with_few) {
        assert_eq!(rows(client, sql).len(), count, "{sql}");
        let after = rows_read(client, sql);
        if after != before {
            grown.push(format!("{sql}: {before} rows, and then {after}"));
        }
    }
    assert!(grown.is_empty(), "{grown:#?}");

    // Lookups that repeat give way to generating the table once.
    let all = rows_read(client, "SELECT FROM pg_attribute");
    let repeated = "SELECT sum((SELECT count(*) + n FROM pg_attribute WHERE attrelid = 't7'::regclass::oid::int + n % 1
        AND attnum < n)) FROM generate_series(1, 5000) n";
    let read = rows_read(client, repeated);
    assert!(read < 2 * all, "{read} of {all} rows");
}
