//! DuckDB, in a Python process.
//!
//! Invariant: the process times each statement itself, so the pipe does not count against DuckDB.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::results::Timed;
use crate::error::{BenchError, unexpected};

/// The start of a comment that DuckDB gets in place of the line before it.
const REPLACEMENT: &str = "-- DuckDB: ";

/// A connection to a DuckDB database. Its methods block.
pub struct DuckDb(Child);

impl DuckDb {
    /// Opens a database, with extensions from their PyPI packages.
    pub fn start(python: &Path, database: &Path, extensions: &[&str]) -> Result<DuckDb, BenchError> {
        let mut command = Command::new(python);
        command.args(["-c", include_str!("duckdb.py")]).arg(database).args(extensions);
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map(DuckDb);
        started.ok().and_then(|mut duckdb| duckdb.query("SELECT 1").is_ok().then_some(duckdb)).ok_or_else(|| {
            let install = format!("{} -m pip install duckdb duckdb-extension-tpcds", python.display());
            unexpected(format!("could not start DuckDB; install it with `{install}`"))
        })
    }

    /// Returns the process ID.
    pub fn process(&self) -> u32 {
        self.0.id()
    }

    /// Runs a statement.
    pub fn query(&mut self, sql: &str) -> Result<Timed, BenchError> {
        let pipes = self.0.stdin.as_mut().zip(self.0.stdout.as_mut());
        let (input, output) = pipes.ok_or_else(|| unexpected("the pipes to DuckDB are closed"))?;
        writeln!(input, "{}", serde_json::Value::from(in_own_dialect(sql)))?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        let reply: Result<Timed, String> = serde_json::from_str(&line).map_err(|_| unexpected("DuckDB has exited"))?;
        reply.map_err(|output| BenchError::Program { program: "DuckDB".into(), output })
    }
}

fn in_own_dialect(sql: &str) -> String {
    let mut lines = Vec::new();
    for line in sql.lines() {
        let replacement = line.trim_start().strip_prefix(REPLACEMENT);
        if replacement.is_some() {
            lines.pop();
        }
        lines.push(replacement.unwrap_or(line));
    }
    lines.join("\n")
}

impl Drop for DuckDb {
    fn drop(&mut self) {
        // Waiting closes standard input, which ends the process.
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_replaces_the_previous_line() {
        assert_eq!(in_own_dialect("SELECT\n  a\n  -- DuckDB: b\n-- c\nFROM t"), "SELECT\nb\n-- c\nFROM t");
    }
}
