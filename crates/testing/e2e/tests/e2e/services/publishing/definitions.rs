//! Publications and replica identities: their statements, catalogs and dumps.

use atoll_e2e::server::{Atoll, PostgreSql, Server, postgres_programs};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, format_row, rows, run};
use atoll_e2e::wire::Client;
use std::io;
use std::process::Command;

/// Returns the rows of a statement, or its SQLSTATE.
fn outcome(client: &mut Client, sql: &str) -> Result<Vec<String>, Option<String>> {
    let reply = client.query(sql).map_err(|error| error.sqlstate().map(str::to_owned))?;
    Ok(reply.rows.iter().map(|row| format_row(row)).collect())
}

/// Returns the statements of a dump that concern replication, without the owners of publications.
fn dumped(server: &dyn Server) -> io::Result<Vec<String>> {
    let program = postgres_programs().expect("PostgreSQL is installed").join("pg_dump");
    let output = Command::new(program).args(["--schema-only", "--no-owner"]).arg(server.url()).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let dump = String::from_utf8_lossy(&output.stdout);
    let is_relevant = |line: &&str| line.contains(" PUBLICATION ") || line.contains(" REPLICA IDENTITY ");
    let mut lines: Vec<String> =
        dump.lines().filter(|line| !line.starts_with("--")).filter(is_relevant).map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

#[test]
fn statements_have_the_effects_and_errors_of_postgresql() -> io::Result<()> {
    let postgres = PostgreSql::start_with(&["wal_level=logical"]);
    let atoll = Atoll::start();
    let mut theirs = connect(&postgres);
    let mut ours = connect(&atoll);
    let path = atoll_e2e::repository().join("crates/testing/e2e/tests/e2e/services/publishing/definitions.sql");
    let mut differences = Vec::new();
    for sql in std::fs::read_to_string(path)?.lines().filter(|line| !line.is_empty() && !line.starts_with("--")) {
        let expected = outcome(&mut theirs, sql);
        let actual = outcome(&mut ours, sql);
        if actual != expected {
            differences.push(format!("{sql}\n  expected {expected:?}\n  found {actual:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    let expected = dumped(&postgres)?;
    assert!(expected.len() > 5, "{expected:?}");
    assert_eq!(dumped(&atoll)?, expected);
    Ok(())
}

#[test]
fn leaderless_tables_are_rejected_or_left_out() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let leaderless = "(id int PRIMARY KEY) WITH (sites = 'main, other', replication = 'leaderless')";
    run(&mut client, &format!("CREATE SITE other; CREATE TABLE plain (id int); CREATE TABLE loose {leaderless}"));
    assert_eq!(expect_sql_error(&mut client, "CREATE PUBLICATION p FOR TABLE loose").0, "0A000");
    run(&mut client, "CREATE PUBLICATION p FOR ALL TABLES");
    assert_eq!(client.notices(), ["table \"loose\" is left out of publications"]);
    run(&mut client, &format!("CREATE TABLE later {leaderless}"));
    assert_eq!(client.notices(), ["table \"later\" is left out of publications"]);
    assert_eq!(rows(&mut client, "SELECT tablename FROM pg_publication_tables"), ["plain"]);
}
