//! Helpers that run SQL in tests and panic on an unexpected outcome.

use crate::server::Server;
use crate::wire::{Client, Error};
use std::time::{Duration, Instant};

/// Connects to a server.
///
/// # Panics
/// If the connection fails.
pub fn connect(server: &dyn Server) -> Client {
    server.connect().unwrap_or_else(|e| panic!("could not connect: {e}"))
}

/// Runs a statement.
///
/// # Panics
/// If it fails.
pub fn run(client: &mut Client, sql: &str) {
    client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
}

/// Returns the rows of a query, with values separated by commas and NULL shown as `-`.
///
/// # Panics
/// If it fails.
pub fn rows(client: &mut Client, sql: &str) -> Vec<String> {
    let reply = client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    reply.rows.iter().map(|row| format_row(row)).collect()
}

/// Returns a row in the form of [`rows`].
pub fn format_row(row: &[Option<String>]) -> String {
    row.iter().map(|value| value.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(",")
}

/// Runs a statement under EXPLAIN ANALYZE, and returns the number of rows that it has read.
///
/// # Panics
/// If it fails, or if the count is unknown.
pub fn rows_read(client: &mut Client, sql: &str) -> u64 {
    let plan = rows(client, &format!("EXPLAIN ANALYZE {sql}"));
    let count = plan.iter().find_map(|line| line.strip_prefix("Rows Read: ")?.parse().ok());
    count.unwrap_or_else(|| panic!("{sql} has no count of rows: {plan:#?}"))
}

/// Runs a VERIFY statement, and returns the problems that it reports.
///
/// # Panics
/// If it fails, or checks no table.
pub fn verify_findings(client: &mut Client, sql: &str) -> Vec<String> {
    let mut report = rows(client, sql);
    assert!(!report.is_empty(), "{sql} has checked no table");
    report.retain(|row| !row.contains(",summary,"));
    report
}

/// Runs a statement that must fail, and returns the SQLSTATE and message.
///
/// # Panics
/// If it does not fail with an SQL error.
pub fn expect_sql_error(client: &mut Client, sql: &str) -> (String, String) {
    match client.query(sql) {
        Err(Error::Sql { sqlstate, message }) => (sqlstate, message),
        other => panic!("{sql}: {other:?}"),
    }
}

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a query until it returns `expected`.
///
/// # Panics
/// If that does not happen within a minute.
#[track_caller]
pub fn await_query_result(client: &mut Client, query: &str, expected: &[&str]) {
    let started = Instant::now();
    loop {
        let actual = rows(client, query);
        if actual == expected {
            return;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "{query}: found {actual:?}, expected {expected:?}");
        crate::pause_polling(started);
    }
}
