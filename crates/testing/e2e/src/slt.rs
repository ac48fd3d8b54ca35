//! Parser and runner for scripts in sqllogictest format.
//!
//! A record consists of a header line, a statement and, for queries, `----` followed by the expected rows. A blank line
//! ends the record. The headers are `statement ok`, `statement count N`, `statement error SQLSTATE`,
//! `query KINDS [rowsort]` and `run`. [`Script::bless`] replaces `run` with PostgreSQL's result.
//!
//! Before a header, `skipif NAME` and `onlyif NAME` select [layouts](Layout), and `connection NAME` selects the
//! connection. A line `except NAME...` skips the whole script for the listed layouts.
//!
//! The values in a row are separated by ` | `. NULL is written as `NULL` and an empty string as `(empty)`.

use crate::compare::{ColumnKind, format_row, same_rows};
use crate::layout::Layout;
use crate::server::Server;
use crate::wire::{Client, Error, Protocol, Reply};
use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// A parsed sqllogictest script.
#[derive(Debug)]
pub struct Script {
    path: PathBuf,
    excluded_layouts: Vec<String>,
    items: Vec<Item>,
}

#[derive(Debug)]
enum Item {
    /// A line outside any record, such as a comment. It is preserved when the script is rewritten.
    Other(String),
    Record(Record),
}

#[derive(Debug)]
struct Record {
    line: usize,
    /// The record's `skipif` (false) and `onlyif` (true) conditions, each with a layout name.
    conditions: Vec<(bool, String)>,
    connection: Option<String>,
    sql: String,
    expected: Expected,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Expected {
    Unknown,
    Ok,
    Count(u64),
    Error(String),
    Rows { kinds: Vec<ColumnKind>, ordered: bool, rows: Vec<String> },
}

/// A record whose result differed from the expected one.
#[derive(Debug)]
pub struct Failure {
    /// The record's location, as `file:line`.
    pub location: String,
    /// The statement.
    pub sql: String,
    /// The expected and the actual result, formatted for display.
    pub difference: String,
}

impl Script {
    /// Reads and parses a script.
    ///
    /// # Panics
    /// Panics if the file cannot be read or parsed. The message includes the location.
    pub fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let mut script = Script { path: path.to_path_buf(), excluded_layouts: Vec::new(), items: Vec::new() };
        let mut lines = text.lines().enumerate().peekable();
        let mut conditions = Vec::new();
        let mut connection = None;
        while let Some((index, line)) = lines.next() {
            let location = || format!("{}:{}", path.display(), index + 1);
            let words: Vec<&str> = line.split_whitespace().collect();
            match words.as_slice() {
                ["except", names @ ..] => {
                    script.excluded_layouts.extend(names.iter().map(ToString::to_string));
                    script.items.push(Item::Other(line.to_string()));
                    continue;
                }
                ["skipif", name] => {
                    conditions.push((false, (*name).to_string()));
                    continue;
                }
                ["onlyif", name] => {
                    conditions.push((true, (*name).to_string()));
                    continue;
                }
                ["connection", name] => {
                    connection = Some((*name).to_string());
                    continue;
                }
                _ if words.is_empty() || line.starts_with('#') => {
                    script.items.push(Item::Other(line.to_string()));
                    continue;
                }
                _ => {}
            }
            let mut sql = Vec::new();
            while let Some((_, l)) = lines.next_if(|(_, l)| !l.is_empty() && *l != "----") {
                sql.push(l);
            }
            let mut rows = Vec::new();
            if lines.next_if(|(_, l)| *l == "----").is_some() {
                while let Some((_, l)) = lines.next_if(|(_, l)| !l.is_empty()) {
                    rows.push(l.to_string());
                }
            }
            let expected = match words.as_slice() {
                ["run"] => Expected::Unknown,
                ["statement", "ok"] => Expected::Ok,
                ["statement", "count", n] => {
                    Expected::Count(n.parse().unwrap_or_else(|_| panic!("{}: {n}", location())))
                }
                ["statement", "error", sqlstate] => Expected::Error((*sqlstate).to_string()),
                ["query", kinds, sort @ ..] => Expected::Rows {
                    kinds: kinds.chars().filter_map(ColumnKind::from_letter).collect(),
                    ordered: sort.is_empty(),
                    rows,
                },
                _ => panic!("{}: invalid record header: {line}", location()),
            };
            script.items.push(Item::Record(Record {
                line: index + 1,
                conditions: std::mem::take(&mut conditions),
                connection: connection.take(),
                sql: sql.join("\n"),
                expected,
            }));
        }
        script
    }

    /// Returns true if the script applies to `layout`.
    pub fn is_for(&self, layout: Layout) -> bool {
        !self.excluded_layouts.iter().any(|name| layout.matches_name(name))
    }

    /// Returns true if the script has records for `layout` that do not run on a single site.
    pub fn is_specific_to(&self, layout: Layout) -> bool {
        !self.is_for(Layout::OneSite) || self.records(layout).any(|record| !record.is_for(Layout::OneSite))
    }

    /// Runs the script on an empty server, with the external databases at `urls` as sites. Returns the number of
    /// records run and the failures.
    pub fn run(
        &self,
        server: &dyn Server,
        layout: Layout,
        protocol: Protocol,
        urls: &[String],
    ) -> (usize, Vec<Failure>) {
        let mut session = Session::new(server, layout, protocol);
        let mut count = 0;
        let mut failures = Vec::new();
        let mut fail = |line: usize, sql: &str, difference: String| {
            let file = self.path.file_name().unwrap_or_default().to_string_lossy();
            failures.push(Failure { location: format!("{file}:{line}"), sql: sql.to_string(), difference });
        };
        for sql in layout.setup_statements(urls) {
            if let Err(e) = session.connection("").and_then(|c| c.query(&sql)) {
                fail(0, &sql, format!("  got: {e}"));
                return (0, failures);
            }
        }
        for record in self.records(layout) {
            count += 1;
            let result = session.run(record);
            let actual = to_expectation(&result, &record.sql);
            if !actual.satisfies(&record.expected) {
                let text = |e: &Expected| format!("{}{}", format_header(e), format_rows(e, "           "));
                let mut difference = format!("  expected {}\n  got      {}", text(&record.expected), text(&actual));
                if let Err(e) = &result {
                    let _ = write!(difference, "\n           {e}");
                }
                fail(record.line, &record.sql, difference);
            }
            if matches!(result, Err(Error::Io(_))) {
                // Reconnect, because the remaining records would otherwise fail or hang.
                session.connections.clear();
            }
        }
        (count, failures)
    }

    /// Runs the script on PostgreSQL and rewrites the file with the results as its expectations.
    ///
    /// # Panics
    /// Panics if the file cannot be written or the connection to the server fails.
    pub fn bless(&mut self, server: &dyn Server) {
        let mut session = Session::new(server, Layout::PostgreSql, Protocol::Simple);
        let mut text = String::new();
        for item in &mut self.items {
            match item {
                Item::Other(line) => {
                    let _ = writeln!(text, "{line}");
                }
                Item::Record(record) => {
                    if record.is_for(Layout::PostgreSql) {
                        let result = session.run(record);
                        assert!(!matches!(result, Err(Error::Io(_))), "{}: {result:?}", record.sql);
                        record.expected = to_expectation(&result, &record.sql);
                    }
                    for (is_onlyif, name) in &record.conditions {
                        let _ = writeln!(text, "{} {name}", if *is_onlyif { "onlyif" } else { "skipif" });
                    }
                    if let Some(name) = &record.connection {
                        let _ = writeln!(text, "connection {name}");
                    }
                    let _ = writeln!(
                        text,
                        "{}\n{}{}",
                        format_header(&record.expected),
                        record.sql,
                        format_rows(&record.expected, "")
                    );
                }
            }
        }
        std::fs::write(&self.path, text).unwrap_or_else(|e| panic!("{}: {e}", self.path.display()));
    }

    fn records(&self, layout: Layout) -> impl Iterator<Item = &Record> {
        self.items.iter().filter_map(move |item| match item {
            Item::Record(record) if record.is_for(layout) => Some(record),
            _ => None,
        })
    }
}

impl Record {
    fn is_for(&self, layout: Layout) -> bool {
        self.conditions.iter().all(|(is_onlyif, name)| layout.matches_name(name) == *is_onlyif)
    }
}

/// The connections of a running script, by name.
struct Session<'a> {
    server: &'a dyn Server,
    layout: Layout,
    protocol: Protocol,
    connections: HashMap<String, Client>,
}

impl<'a> Session<'a> {
    fn new(server: &'a dyn Server, layout: Layout, protocol: Protocol) -> Self {
        Session { server, layout, protocol, connections: HashMap::new() }
    }

    fn connection(&mut self, name: &str) -> Result<&mut Client, Error> {
        if !self.connections.contains_key(name) {
            self.connections.insert(name.to_string(), self.server.connect()?);
        }
        self.connections.get_mut(name).ok_or_else(|| unreachable!("inserted above"))
    }

    fn run(&mut self, record: &Record) -> Result<Reply, Error> {
        let layout = self.layout;
        let protocol = self.protocol;
        let connection = self.connection(record.connection.as_deref().unwrap_or_default())?;
        let mut reply = Reply::default();
        for (n, sql) in layout.rewrite(&record.sql).iter().enumerate() {
            let result = connection.run(sql, protocol)?;
            // Any statements after the first were added by the layout, so their results are ignored.
            if n == 0 {
                reply = result;
            }
        }
        Ok(reply)
    }
}

fn to_expectation(result: &Result<Reply, Error>, sql: &str) -> Expected {
    match result {
        Err(Error::Io(_)) => Expected::Error("connection lost".to_string()),
        Err(Error::Sql { sqlstate, .. }) => Expected::Error(sqlstate.clone()),
        Ok(reply) => match &reply.columns {
            Some(columns) => Expected::Rows {
                kinds: columns.iter().map(|c| ColumnKind::of(c.type_oid)).collect(),
                ordered: is_ordered(sql),
                rows: {
                    let mut rows: Vec<String> = reply.rows.iter().map(format_row).collect();
                    if !is_ordered(sql) {
                        rows.sort();
                    }
                    rows
                },
            },
            None => {
                let has_row_count = ["INSERT", "UPDATE", "DELETE"].iter().any(|t| reply.tag.starts_with(t));
                match reply.tag.rsplit(' ').next().and_then(|n| n.parse().ok()) {
                    Some(n) if has_row_count => Expected::Count(n),
                    _ => Expected::Ok,
                }
            }
        },
    }
}

/// Returns true if the row order is defined: for SHOW, FETCH BACKWARD, and an ORDER BY outside all parentheses.
fn is_ordered(sql: &str) -> bool {
    let mut depth = 0;
    let mut quoted = false;
    let mut outside = String::new();
    for c in sql.chars() {
        match c {
            '\'' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => depth -= 1,
            _ if depth == 0 && !quoted => outside.push(c.to_ascii_uppercase()),
            _ => {}
        }
    }
    let words: Vec<&str> = outside.split_whitespace().collect();
    words.windows(2).any(|w| w == ["ORDER", "BY"]) || matches!(words[..], ["SHOW", ..] | ["FETCH", "BACKWARD", ..])
}

impl Expected {
    fn satisfies(&self, expected: &Expected) -> bool {
        match (self, expected) {
            (
                Expected::Rows { kinds, rows, .. },
                Expected::Rows { kinds: expected_kinds, ordered, rows: expected_rows },
            ) => kinds == expected_kinds && same_rows(kinds, rows, expected_rows, *ordered),
            _ => self == expected,
        }
    }
}

fn format_header(expected: &Expected) -> String {
    match expected {
        Expected::Unknown => "run".to_string(),
        Expected::Ok => "statement ok".to_string(),
        Expected::Count(n) => format!("statement count {n}"),
        Expected::Error(sqlstate) => format!("statement error {sqlstate}"),
        Expected::Rows { kinds, ordered, .. } => {
            let kinds: String = kinds.iter().map(|k| k.letter()).collect();
            // A result can have zero columns.
            let kinds = if kinds.is_empty() { "-".to_string() } else { kinds };
            format!("query {kinds}{}", if *ordered { "" } else { " rowsort" })
        }
    }
}

fn format_rows(expected: &Expected, indent: &str) -> String {
    let Expected::Rows { rows, .. } = expected else {
        return String::new();
    };
    let mut text = format!("\n{indent}----");
    for row in rows {
        let _ = write!(text, "\n{indent}{row}");
    }
    text
}

/// Returns the sorted paths of all scripts. If `ATOLL_SLT` is set, returns only the paths that contain its value.
///
/// # Panics
/// Panics if the directory cannot be read.
pub fn scripts() -> Vec<PathBuf> {
    let directory = crate::repository().join("tests/slt");
    let name_filter = std::env::var("ATOLL_SLT").unwrap_or_default();
    let mut paths: Vec<PathBuf> = std::fs::read_dir(&directory)
        .unwrap_or_else(|e| panic!("{}: {e}", directory.display()))
        .flatten()
        .map(|entry| entry.path())
        .filter(|p| p.extension().is_some_and(|e| e == "slt") && p.to_string_lossy().contains(&name_filter))
        .collect();
    paths.sort();
    paths
}
