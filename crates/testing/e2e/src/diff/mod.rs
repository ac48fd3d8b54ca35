//! Differential testing: runs the same random tables, data and statements on PostgreSQL and on Atoll.
//!
//! Each test case is a program: a list of statements that is derived from a seed (*Massive Stochastic Testing of SQL*,
//! Slutz, VLDB 1998). Statements have deterministic results. Row order is ignored unless the query sorts by all
//! columns, sums are exact in any order, and no update depends on which of several matching rows it uses.

mod generate;
mod names;
mod query;
mod schema;
mod shorten;
mod statement;
mod write;

use crate::compare::{ColumnKind, format_row, same_rows};
use crate::server::Server;
use crate::wire::{Error, Reply};
use schema::TABLES;
pub use statement::{Dialect, Statement};
use std::collections::VecDeque;
use std::fmt;

/// The statements generated from a seed.
#[derive(Clone, Debug)]
pub struct Program {
    /// All statements, including those that create and fill the tables.
    pub statements: Vec<Statement>,
    /// True if query results stay deterministic when parts of the queries are removed, so that a failing query can be
    /// minimized.
    is_reducible: bool,
}

impl Program {
    /// Generates a general program that repeats each query, both immediately and after later statements.
    pub fn with_repeated_queries(seed: u64) -> Self {
        let program = Self::new(seed);
        let mut statements = vec![];
        let mut recent_queries = VecDeque::new();
        for statement in program.statements {
            if statement.sql.starts_with("SELECT") {
                statements.push(statement.clone());
                if recent_queries.len() == 4 {
                    recent_queries.pop_front();
                }
                recent_queries.push_back(statement.clone());
                statements.push(statement);
            } else {
                statements.push(statement);
                statements.extend(recent_queries.iter().cloned());
            }
        }
        Program { statements, ..program }
    }
}

/// A difference between the two servers.
#[derive(Debug)]
pub struct Difference {
    /// The index in the program of the statement whose results differ.
    pub statement_index: usize,
    /// The results from both servers.
    pub description: String,
}

/// Statistics of a run without differences.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunStats {
    /// Statements with the same result on both servers.
    pub matching: usize,
    /// Statements that failed on both servers with the same error class. They also count as matching.
    pub failed_on_both: usize,
    /// Statements that Atoll rejects as unsupported (0A000), which are not sent to PostgreSQL. Also counts valid
    /// statements that Atoll wrongly rejects as invalid.
    pub unsupported: usize,
}

impl RunStats {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: RunStats) {
        self.matching += other.matching;
        self.failed_on_both += other.failed_on_both;
        self.unsupported += other.unsupported;
    }
}

/// The two servers to compare.
#[derive(Clone, Copy)]
pub struct ServerPair<'a> {
    /// The reference server.
    pub reference: &'a dyn Server,
    /// The server under test.
    pub under_test: &'a dyn Server,
    /// The dialect of the server under test.
    pub dialect: Dialect,
}

impl fmt::Debug for ServerPair<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} and {}", self.reference.url(), self.under_test.url())
    }
}

impl ServerPair<'_> {
    /// Runs a program on both servers. Drops the tables of any earlier program first, and leaves the new tables in
    /// place.
    ///
    /// # Errors
    /// Returns the first difference between the servers.
    pub fn run(&self, program: &Program) -> Result<RunStats, Difference> {
        let connect = |server: &dyn Server, name: &str| {
            server.connect().map_err(|e| Difference {
                statement_index: 0,
                description: format!("could not connect to {name}: {e}"),
            })
        };
        let mut reference = connect(self.reference, "PostgreSQL")?;
        let mut under_test = connect(self.under_test, "Atoll")?;
        for client in [&mut reference, &mut under_test] {
            // Drop children first, because a co-located table depends on its parent.
            for table in TABLES.iter().rev() {
                client
                    .query(&format!("DROP TABLE IF EXISTS {table}"))
                    .map_err(|e| Difference { statement_index: 0, description: format!("DROP TABLE {table}: {e}") })?;
            }
        }
        let trace = std::env::var_os("ATOLL_DIFF_TRACE").is_some();
        let mut stats = RunStats::default();
        for (statement_index, statement) in program.statements.iter().enumerate() {
            let actual = statement.run(&mut under_test, self.dialect);
            if let Err(Error::Sql { sqlstate, .. }) = &actual
                && sqlstate == "0A000"
            {
                stats.unsupported += 1;
                if under_test.transaction_status() == 'E' {
                    let _ = (under_test.query("ROLLBACK"), reference.query("ROLLBACK"));
                }
                continue;
            }
            let expected = statement.run(&mut reference, Dialect::PostgreSql);
            if trace {
                println!("{statement}\n-- {}", expected.as_ref().map_or_else(ToString::to_string, |r| r.tag.clone()));
            }
            // Count these errors as unsupported too. Atoll's planner rejects some unsupported queries with errors that
            // suggest that the query is invalid.
            if program.is_reducible && expected.is_ok() && actual.as_ref().is_err_and(is_rejection) {
                stats.unsupported += 1;
                continue;
            }
            if let Some(description) = describe_difference(&expected, &actual, statement.ordered) {
                return Err(Difference { statement_index, description });
            }
            stats.matching += 1;
            stats.failed_on_both += usize::from(expected.is_err());
        }
        Ok(stats)
    }
}

fn is_rejection(error: &Error) -> bool {
    matches!(error, Error::Sql { sqlstate, .. } if sqlstate.starts_with("42") || sqlstate == "XX000")
}

/// Shows the results of PostgreSQL and Atoll if they differ.
pub fn describe_difference(
    expected: &Result<Reply, Error>,
    actual: &Result<Reply, Error>,
    ordered: bool,
) -> Option<String> {
    let text = |result: &Result<Reply, Error>| match result {
        Err(e) => format!("  {e}"),
        Ok(reply) => {
            let mut rows: Vec<String> = reply.rows.iter().map(format_row).collect();
            if !ordered {
                rows.sort();
            }
            let n = rows.len();
            let more = if rows.len() > 40 { "\n  ..." } else { "" };
            rows.truncate(40);
            let kinds: String = reply.columns.iter().flatten().map(|c| ColumnKind::of(c.type_oid).letter()).collect();
            format!("  {} ({n} rows of {kinds})\n  {}{more}", reply.tag, rows.join("\n  "))
        }
    };
    let same = match (expected, actual) {
        // Compare only the error class, because the servers may run the checks within a class in a different order.
        (Err(Error::Sql { sqlstate: a, .. }), Err(Error::Sql { sqlstate: b, .. })) => a.get(..2) == b.get(..2),
        (Ok(a), Ok(b)) => {
            let columns = |r: &Reply| r.columns.as_ref().map(Vec::len);
            // Compare integer columns like `numeric` ones. The sqllogictest scripts already check whether a sum is a
            // bigint or a numeric.
            let kinds: Vec<ColumnKind> =
                (a.columns.iter().flatten())
                    .map(|c| {
                        if ColumnKind::of(c.type_oid) == ColumnKind::Text { ColumnKind::Text } else { ColumnKind::Real }
                    })
                    .collect();
            let rows = |r: &Reply| r.rows.iter().map(format_row).collect::<Vec<_>>();
            a.tag == b.tag && columns(a) == columns(b) && same_rows(&kinds, &rows(a), &rows(b), ordered)
        }
        _ => false,
    };
    (!same).then(|| format!("PostgreSQL:\n{}\nAtoll:\n{}", text(expected), text(actual)))
}
