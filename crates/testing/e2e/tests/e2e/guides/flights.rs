//! Loads the schema and sample data of `examples/flights` with the command-line tools, and checks that its queries
//! return the same results as on PostgreSQL.

use atoll_e2e::compare::{ColumnKind, format_row, same_rows};
use atoll_e2e::repository;
use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command};
use atoll_e2e::wire::{Client, Reply};
use std::path::PathBuf;
use std::process::Command;

const TABLES: [&str; 5] = ["airlines", "airports", "planes", "weather", "flights"];

fn example_path(name: &str) -> PathBuf {
    repository().join("examples/flights").join(name)
}

fn read_example_file(name: &str) -> String {
    let path = example_path(name);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn statements(text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().filter(|l| !l.trim_start().starts_with("--")).collect();
    lines.join("\n").split(';').map(|s| s.trim().to_string()).filter(|s| !s.is_empty()).collect()
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{error}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Removes the site and placement clauses from a statement. PostgreSQL supports the remaining partition syntax.
fn for_postgres(sql: &str) -> Option<String> {
    if sql.starts_with("CREATE SITE") {
        return None;
    }
    let sql = sql.split(" TABLESPACE ").next().unwrap_or(sql);
    Some(sql.split(" WITH (sites").next().unwrap_or(sql).to_string())
}

fn start_postgres_with_sample_data() -> (PostgreSql, Client) {
    let server = PostgreSql::start();
    let mut client = server.connect().expect("should connect");
    for sql in statements(&read_example_file("schema.sql")).iter().filter_map(|s| for_postgres(s)) {
        client.query(&sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
    for table in TABLES {
        let data = output(Command::new("gzip").arg("-dc").arg(example_path(&format!("sample/{table}.csv.gz"))));
        let copy = format!("COPY {table} FROM STDIN WITH (FORMAT csv, HEADER)");
        client.copy_in(&copy, data.as_bytes()).unwrap_or_else(|e| panic!("{copy}: {e}"));
    }
    (server, client)
}

#[test]
fn postgres_queries_return_rows() {
    let (_server, mut client) = start_postgres_with_sample_data();
    let queries = statements(&read_example_file("queries.sql"));
    let rows: usize = queries.iter().map(|q| client.query(q).unwrap_or_else(|e| panic!("{q}: {e}")).rows.len()).sum();
    assert!(rows > 50, "{} queries with {rows} rows", queries.len());
}

#[test]
fn atoll_equals_postgres() {
    let (_server, mut postgres_client) = start_postgres_with_sample_data();
    let atoll = Atoll::start();
    let command = || atoll_command().expect("atoll binary should be built");
    output(command().args(["sql", "-f"]).arg(example_path("schema.sql")).arg(atoll.url()));
    for table in TABLES {
        let file = example_path(&format!("sample/{table}.csv.gz"));
        output(command().args(["load", "--url", &atoll.url(), table]).arg(file));
    }
    let mut atoll_client = atoll.connect().expect("should connect");
    let mut mismatches = Vec::new();
    let counts = TABLES.iter().map(|t| format!("SELECT count(*), '{t}' FROM {t}"));
    for sql in counts.chain(statements(&read_example_file("queries.sql"))) {
        let expected = postgres_client.query(&sql).unwrap_or_else(|e| panic!("PostgreSQL: {sql}: {e}"));
        match atoll_client.query(&sql) {
            Ok(actual) => {
                let kinds: Vec<ColumnKind> = (expected.columns.iter().flatten())
                    .map(|c| {
                        if ColumnKind::of(c.type_oid) == ColumnKind::Text { ColumnKind::Text } else { ColumnKind::Real }
                    })
                    .collect();
                let format_rows = |reply: &Reply| reply.rows.iter().map(format_row).collect::<Vec<_>>();
                let a = format_rows(&expected);
                let b = format_rows(&actual);
                if !same_rows(&kinds, &a, &b, sql.contains("ORDER BY")) {
                    mismatches.push(format!("{sql}\nPostgreSQL:\n  {}\nAtoll:\n  {}", a.join("\n  "), b.join("\n  ")));
                }
            }
            Err(e) => mismatches.push(format!("{sql}\n{e}")),
        }
    }
    assert!(mismatches.is_empty(), "{} queries differ:\n\n{}", mismatches.len(), mismatches.join("\n\n"));
}
