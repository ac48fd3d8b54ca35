//! Tests that clients can find and change rows by their `ctid`, whatever the primary key is.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// Each table's name, key columns and options, and the key of its row `n`.
const TABLES: [(&str, &str, &str, &str); 4] = [
    ("by_uuid", "id uuid PRIMARY KEY", "", "md5(n::text)::uuid"),
    ("by_text", "id text PRIMARY KEY", "WITH (fragments = 3)", "repeat('k', 10 * n)"),
    ("by_pair", "a int, b date, PRIMARY KEY (a, b)", "", "n % 2, date '2027-01-01' + n"),
    ("by_large", "id bigint PRIMARY KEY", "", "7000000000000000000 + n"),
];

/// Conditions that a client builds from an address, and the rows that they select for that of row 3.
const CONDITIONS: [(&str, &str); 8] = [
    ("ctid = '#'", "3"),
    ("'#'::tid = ctid", "3"),
    ("ctid IN ('#', '(9,9)')", "3"),
    ("ctid = ANY ('{\"#\"}'::tid[])", "3"),
    ("ctid::text = '#'", "3"),
    ("ctid IN (SELECT x::tid FROM (VALUES ('#')) v (x))", "3"),
    ("ctid >= '#' AND ctid <= '#'", "3"),
    ("ctid <> '#' AND v IN (3, 4)", "4"),
];

fn check_conditions(server: &Atoll, client: &mut Client, table: &str) {
    let address = rows(client, &format!("SELECT ctid FROM {table} WHERE v = 3")).concat();
    assert!(!address.contains('.'), "{address}");
    assert_eq!(rows(client, &format!("SELECT ctid::text FROM {table} WHERE v = 3")), [address.as_str()]);
    for (condition, expected) in CONDITIONS {
        let sql = format!("SELECT v FROM {table} WHERE {}", condition.replace('#', &address));
        assert_eq!(rows(client, &sql), [expected], "{sql}");
    }
    run(client, &format!("CREATE TABLE saved (address tid); INSERT INTO saved VALUES ('{address}')"));
    let joined = format!("SELECT v FROM (SELECT ctid AS own, v FROM {table} OFFSET 0) t JOIN saved ON address = own");
    assert_eq!(rows(client, &joined), ["3"]);
    run(client, "DROP TABLE saved");

    // Another session rejects the short address, and accepts the full one.
    let other = &mut connect(server);
    run(other, &format!("SELECT ctid FROM {table}"));
    assert_eq!(expect_sql_error(other, &format!("DELETE FROM {table} WHERE ctid = '{address}'")).0, "55000");
    let full = rows(client, &format!("SELECT ' ' || ctid FROM {table} WHERE v = 3")).concat();
    assert!(full.contains('.'), "{full}");
    assert_eq!(rows(other, &format!("SELECT v FROM {table} WHERE ctid = '{full}'")), ["3"]);
}

/// Pages that continue after the last address return each row once.
fn check_pages(client: &mut Client, table: &str) {
    let mut last = "(0,0)".to_owned();
    let mut count = 0;
    while let Some(next) =
        rows(client, &format!("SELECT ctid FROM {table} WHERE ctid > '{last}' ORDER BY 1 LIMIT 1")).pop()
    {
        last = next;
        count += 1;
        assert!(count <= 20, "{table}");
    }
    assert_eq!(count, 20, "{table}");
}

#[test]
fn clients_and_postgres_fdw_address_rows_with_long_keys() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    for (table, key, options, value) in TABLES {
        run(client, &format!("CREATE TABLE {table} (v int, {key}) {options}"));
        run(client, &format!("INSERT INTO {table} SELECT n, {value} FROM generate_series(1, 20) n"));
        check_conditions(&server, client, table);
        check_pages(client, table);
    }

    let postgres = PostgreSql::start();
    let foreign = &mut connect(&postgres);
    let options = format!("host '127.0.0.1', port '{}', dbname '{}'", server.address().port(), server.database());
    run(foreign, "CREATE EXTENSION postgres_fdw");
    run(foreign, &format!("CREATE SERVER atoll FOREIGN DATA WRAPPER postgres_fdw OPTIONS ({options})"));
    run(foreign, &format!("CREATE USER MAPPING FOR PUBLIC SERVER atoll OPTIONS (user '{}')", server.user()));
    for (table, ..) in TABLES {
        run(foreign, &format!("CREATE FOREIGN TABLE {table} (v int) SERVER atoll"));
        // A volatile condition keeps the statement from running whole at the other server.
        run(foreign, &format!("DELETE FROM {table} WHERE v <= 5 AND random() < 2"));
        run(foreign, &format!("UPDATE {table} SET v = -v WHERE v > 18 AND random() < 2"));
        assert_eq!(rows(client, &format!("SELECT count(*), min(v), max(v) FROM {table}")), ["15,-20,18"]);
    }
}
