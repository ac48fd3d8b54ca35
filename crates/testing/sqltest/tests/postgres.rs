//! Runs fixed parts of the comparisons against a private PostgreSQL. The binary `atoll-sqltest` runs larger ones.

use atoll_e2e::server::{PostgreSql, Server};
use atoll_e2e::wire::{Client, Error, Reply};
use atoll_sqltest::database::planner_choices;
use atoll_sqltest::reference::Reference;
use atoll_sqltest::report::Report;
use atoll_sqltest::server::TestServer;
use atoll_sqltest::{matrix, random, syntax};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// Statements that the comparisons do not generate, for the test database's own code. One statement on each line.
const SCRIPT: &str = include_str!("script.sql");

fn assert_no_difference(report: &Report) {
    assert_eq!(report.different(), 0, "{report}");
    assert!(report.same > 4 * report.skipped, "too many cases were skipped: {report}");
}

#[test]
fn built_in_functions_match() -> TestResult {
    let postgres = PostgreSql::start();
    let options = matrix::Options { filter: "", limit: 3, seed: 1 };
    assert_no_difference(&matrix::run(&Reference::create(postgres.address())?, options)?);
    Ok(())
}

#[test]
fn generated_statements_match() -> TestResult {
    let postgres = PostgreSql::start();
    let seeds = if atoll_e2e::is_thorough() { 1..49 } else { 1..25 };
    assert_no_difference(&random::run(&Reference::create(postgres.address())?, seeds)?);
    let choices =
        ["hash join", "lookup join", "merge join", "other form of a semijoin", "other join order", "temporary index"];
    assert_eq!(Vec::from_iter(planner_choices()), choices);
    Ok(())
}

#[test]
fn definitions_transactions_and_settings_match() -> TestResult {
    let postgres = PostgreSql::start();
    let server = TestServer::start(0)?;
    let reference = Reference::create(postgres.address())?;
    let mut expected = reference.connect()?;
    let mut actual = server.connect()?;
    for sql in SCRIPT.lines().filter(|line| !line.is_empty() && !line.starts_with("--")) {
        assert_eq!(outcome(&mut actual, sql), outcome(&mut expected, sql), "{sql}");
    }
    assert_no_difference(&syntax::run(&reference, &[SCRIPT.to_owned()])?);
    Ok(())
}

/// Returns the result or the SQLSTATE, and the transaction status.
fn outcome(client: &mut Client, sql: &str) -> (Result<Reply, Option<String>>, char) {
    let result = match sql.split_once(" -- data: ") {
        Some((copy, data)) => client.copy_in(copy, data.replace(' ', "\n").replace(',', "\t").as_bytes()),
        None => client.query(sql),
    };
    (result.map_err(|error: Error| error.sqlstate().map(str::to_owned)), client.transaction_status())
}

#[test]
fn large_statements_return_a_result_or_a_limit_error() -> TestResult {
    let server = TestServer::start(0)?;
    let mut client = server.connect()?;
    let nest = |depth: usize, open: &str, core: &str, close: &str| {
        format!("SELECT {}{core}{}", open.repeat(depth), close.repeat(depth))
    };
    let list = |count: usize, item: &str, separator: &str| vec![item; count].join(separator);
    let tables: Vec<String> = (0..100_000).map(|number| format!("abs(1) t{number}")).collect();
    for (sql, expected) in [
        (format!("SELECT length('{}')", "x".repeat(1 << 20)), Ok("1048576")),
        (format!("SELECT 2 IN ({}, 2)", list(100_000, "1", ", ")), Ok("t")),
        (format!("SELECT {}", list(100_000, "true", " AND ")), Ok("t")),
        (format!("SELECT {}", list(1_900, "1", " + ")), Ok("1900")),
        (list(1_900, "SELECT 1", " UNION "), Ok("1")),
        (nest(30, "abs(", "-1", ")"), Ok("1")),
        (nest(400, "(SELECT ", "1", ")"), Ok("1")),
        (nest(100, "(", "true", " BETWEEN false AND true)"), Ok("t")),
        (nest(10_000, "(", "1", ")"), Err("54001")),
        (format!("SELECT {}", list(100_000, "1", " + ")), Err("54001")),
        (format!("SELECT 1 FROM {}", tables.join(", ")), Err("54001")),
    ] {
        let result = client.query(&sql);
        let actual = result.as_ref().map(Reply::scalar).map_err(Error::sqlstate);
        assert_eq!(actual, expected.map(Some).map_err(Some), "{}", &sql[..60]);
    }
    Ok(())
}
