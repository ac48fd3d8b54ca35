//! Differential testing: runs the same random tables, data and statements on PostgreSQL and on Atoll.
//!
//! Each test case is a program: a list of statements that is derived from a seed (*Massive Stochastic Testing of SQL*,
//! Slutz, VLDB 1998). Statements have deterministic results. Row order is ignored unless the query sorts by all
//! columns, sums are exact in any order, and no update depends on which of several matching rows it uses.

mod names;
mod query;
mod schema;
mod shorten;
mod write;

use crate::compare::{ColumnKind, format_row, same_rows};
use crate::rng::Rng;
use crate::server::Server;
use crate::wire::{Client, Error, Reply};
use schema::Schema;
use std::collections::VecDeque;
use std::fmt;

/// A statement, with parameters if it uses the extended protocol.
#[derive(Clone, Debug)]
pub struct Statement {
    /// The text for PostgreSQL.
    pub sql: String,
    /// The statements to run on Atoll instead of `sql`, such as a `CREATE TABLE` followed by its partitions.
    pub atoll_statements: Option<Vec<String>>,
    /// The parameter values in text format.
    pub parameters: Option<Vec<Option<String>>>,
    /// True if the row order is deterministic.
    pub ordered: bool,
    /// True if the statement runs in its own transaction, which is rolled back.
    pub rolled_back: bool,
}

impl Statement {
    fn from_sql(sql: impl Into<String>) -> Self {
        Statement { sql: sql.into(), atoll_statements: None, parameters: None, ordered: false, rolled_back: false }
    }

    fn run(&self, client: &mut Client, dialect: Dialect) -> Result<Reply, Error> {
        if !self.rolled_back {
            return self.send(client, dialect);
        }
        client.query("BEGIN")?;
        let result = self.send(client, dialect);
        client.query("ROLLBACK")?;
        result
    }

    fn send(&self, client: &mut Client, dialect: Dialect) -> Result<Reply, Error> {
        match (&self.parameters, &self.atoll_statements, dialect) {
            (Some(parameters), ..) => {
                let parameters: Vec<Option<&str>> = parameters.iter().map(Option::as_deref).collect();
                client.execute(&self.sql, &parameters)
            }
            (None, Some(statements), Dialect::Atoll) => {
                statements.iter().try_fold(Reply::default(), |_, sql| client.query(sql))
            }
            _ => client.query(&self.sql),
        }
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.atoll_statements {
            Some(statements) => write!(f, "{};", statements.join(";\n"))?,
            None if self.rolled_back => write!(f, "BEGIN; {}; ROLLBACK;", self.sql)?,
            None => write!(f, "{};", self.sql)?,
        }
        match &self.parameters {
            Some(parameters) => write!(f, " -- with {parameters:?}"),
            None => Ok(()),
        }
    }
}

/// The SQL dialect of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Without distribution clauses.
    PostgreSql,
    /// With distribution clauses.
    Atoll,
}

/// The tables that a program can use. Child tables come after their parent.
const TABLES: [&str; 3] = ["t0", "t1", "t2"];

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
    /// Generates a program that tests name resolution.
    pub fn name_resolution(seed: u64) -> Self {
        names::program(seed)
    }

    /// Generates a general program that repeats each query, both immediately and after later statements.
    pub fn with_repeated_queries(seed: u64) -> Self {
        let program = Self::new(seed);
        let (mut statements, mut recent_queries) = (vec![], VecDeque::new());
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

    /// Generates a general program with columns of all types.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let schema = Schema::random(&mut rng);
        let mut statements = schema.create(&mut rng);
        for table in 0..schema.tables.len() {
            // Insert rows one at a time where they can be rejected, because one bad row fails the whole statement.
            let (insert_count, rows) =
                if schema.tables[table].needs_parent { (20, 1) } else { (rng.between(1, 3), 12) };
            for _ in 0..insert_count {
                statements.push(write::insert(&mut rng, &schema, table, rows));
            }
        }
        let mut in_transaction = false;
        for _ in 0..40 {
            match rng.below(100) {
                0..=59 => statements.push(query::query(&mut rng, &schema)),
                60..=89 => statements.push(write::write(&mut rng, &schema)),
                _ => statements.extend(write::transaction_control(&mut rng, &mut in_transaction)),
            }
        }
        if in_transaction {
            statements.push(Statement::from_sql("COMMIT"));
        }
        // The final table contents must match too.
        statements.extend(schema.tables.iter().map(|t| Statement::from_sql(format!("SELECT * FROM {}", t.name))));
        Program { statements, is_reducible: false }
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

    /// Minimizes a failing program by removing statements, and parts of the last statement, while the difference
    /// remains. The number of runs is bounded.
    pub fn shrink(&self, program: &Program, difference: Difference) -> (Program, Difference) {
        let (mut best, mut difference) = (program.clone(), difference);
        best.statements.truncate(difference.statement_index + 1);
        let (mut remaining_runs, mut chunk) = (120, best.statements.len() / 2);
        while chunk > 0 {
            let mut from = 0;
            // Keep the last statement, which shows the difference.
            while from + chunk < best.statements.len() && remaining_runs > 0 {
                remaining_runs -= 1;
                let mut candidate = best.clone();
                candidate.statements.drain(from..from + chunk);
                match self.run(&candidate) {
                    // Ignore a new difference caused by removing a required statement, such as a `CREATE TABLE`.
                    Err(d)
                        if d.statement_index + 1 == candidate.statements.len() && !d.description.contains("42P01") =>
                    {
                        (best, difference) = (candidate, d);
                    }
                    _ => from += chunk,
                }
            }
            chunk /= 2;
        }
        if best.is_reducible { shorten::minimize_last_statement(self, best, difference) } else { (best, difference) }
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
            let (n, more) = (rows.len(), if rows.len() > 40 { "\n  ..." } else { "" });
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
