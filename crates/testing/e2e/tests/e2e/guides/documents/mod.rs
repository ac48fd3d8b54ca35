//! Runs the SQL examples in the manual, and checks its reference pages against the program.
//!
//! The ```` ```sql ```` blocks run in order on a new server and must succeed. A ```` ```text ```` block directly after
//! one contains the rows of its last statement, with values separated by ` | `. Examples that refer to an external
//! service are marked ```` ```postgresql ```` and are not run.

mod rejected;

use atoll_e2e::server::{Atoll, Server as _, atoll_command};
use atoll_e2e::wire::Client;
use std::fs;
use std::process::Command;

enum DocumentPart {
    Sql(String),
    ExpectedRows(Vec<String>),
}

/// Returns the checkable parts of a document with their line numbers.
fn parse_parts(text: &str) -> Vec<(usize, DocumentPart)> {
    let mut parts = vec![];
    let mut lines = text.lines().enumerate();
    let mut follows_sql = false;
    while let Some((line_index, line)) = lines.next() {
        let mut block = || lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```").collect::<Vec<_>>();
        match line {
            "```sql" => parts.push((line_index + 1, DocumentPart::Sql(block().join("\n")))),
            "```text" if follows_sql => {
                parts.push((
                    line_index + 1,
                    DocumentPart::ExpectedRows(block().iter().map(|line| line.trim_end().to_string()).collect()),
                ));
            }
            _ if line.starts_with("```") => drop(block()),
            _ => {}
        }
        follows_sql = line == "```sql";
    }
    parts
}

/// Runs each statement in a block and returns the rows of the last one.
fn run(client: &mut Client, sql: &str) -> Result<Vec<String>, String> {
    let mut rows = vec![];
    let text: String = sql.lines().filter(|line| !line.starts_with("--")).flat_map(|line| [line, "\n"]).collect();
    for statement in text.split(";\n").map(str::trim).filter(|statement| !statement.is_empty()) {
        let reply = client.query(statement).map_err(|error| format!("{statement}: {error}"))?;
        let format_value = |value: &Option<String>| value.clone().unwrap_or_default();
        rows = reply.rows.iter().map(|row| row.iter().map(format_value).collect::<Vec<_>>().join(" | ")).collect();
    }
    Ok(rows)
}

/// Checks the examples in a document, and then that the `rejected` statements fail. Panics with a list of all
/// mismatches. Returns the number of blocks checked.
fn check_document(name: &str, rejected: &[(&str, &str)]) -> usize {
    let path = format!("{}/../../../{name}", env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
    let atoll = Atoll::start();
    let mut client = atoll.connect().expect("should connect");
    let mut mismatches = vec![];
    let mut rows = vec![];
    let parts = parse_parts(&text);
    for (line, part) in &parts {
        match part {
            DocumentPart::Sql(sql) if sql.contains("://") => {
                mismatches.push(format!("{name}:{line}: example refers to an external service"))
            }
            DocumentPart::Sql(sql) => match run(&mut client, sql) {
                Ok(actual) => rows = actual,
                Err(error) => mismatches.push(format!("{name}:{line}: {error}")),
            },
            DocumentPart::ExpectedRows(expected) if *expected != rows => {
                mismatches.push(format!("{name}:{line}: the actual result is\n{}", rows.join("\n")));
            }
            DocumentPart::ExpectedRows(_) => {}
        }
    }
    for &(statement, sqlstate) in rejected {
        match client.query(statement) {
            Err(error) if error.sqlstate() == Some(sqlstate) => {}
            Err(error) => mismatches.push(format!("{statement}: expected {sqlstate}, got {error}")),
            Ok(_) => mismatches.push(format!("{statement}: expected an error")),
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    parts.len()
}

#[test]
fn sql_reference_examples_work() {
    assert!(check_document("docs/reference/sql.md", rejected::SQL) > 5, "examples are missing");
}

#[test]
fn applications_guide_examples_work() {
    assert!(check_document("docs/develop/applications.md", rejected::APPLICATIONS) > 4, "examples are missing");
}

#[test]
fn layout_guide_examples_work() {
    assert!(check_document("docs/operate/layouts.md", rejected::LAYOUTS) > 12, "examples are missing");
}

#[test]
fn sharding_guide_examples_work() {
    assert!(check_document("docs/develop/sharding.md", &[]) > 1, "examples are missing");
}

#[test]
fn analytics_guide_examples_work() {
    assert!(check_document("docs/develop/analytics.md", &[]) > 2, "examples are missing");
}

#[test]
fn caching_guide_examples_work() {
    assert!(check_document("docs/develop/caching.md", &[]) > 1, "examples are missing");
}

#[test]
fn scheduling_guide_examples_work() {
    assert!(check_document("docs/develop/scheduling.md", &[]) > 1, "examples are missing");
}

#[test]
fn query_plan_guide_examples_work() {
    assert!(check_document("docs/develop/query-plans.md", &[]) > 0, "examples are missing");
}

#[test]
fn vector_guide_examples_work() {
    assert!(check_document("docs/develop/vectors.md", &[]) > 1, "examples are missing");
}

#[test]
fn workload_guide_examples_work() {
    assert!(check_document("docs/operate/workloads.md", &[]) > 2, "examples are missing");
}

#[test]
fn readme_examples_work() {
    assert!(check_document("README.md", &[]) > 0, "the page's example was not found");
}

#[test]
fn reference_matches_the_program_and_links_resolve() -> std::io::Result<()> {
    let script = atoll_e2e::repository().join("scripts/check-manual");
    let output =
        Command::new(script).arg(atoll_command()?.get_program()).envs(atoll_e2e::defects::environment()?).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
