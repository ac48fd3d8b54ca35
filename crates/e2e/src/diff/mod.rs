//! Differential testing: runs the same random tables, data and statements on PostgreSQL and on Atoll.
//!
//! Everything is derived from a seed (*Massive Stochastic Testing of SQL*, Slutz, VLDB 1998). Statements have
//! deterministic results. Row order is ignored unless the query sorts by all columns, sums are exact in any order, and
//! no update depends on which of several matching rows it uses.

mod names;
mod query;
mod schema;
mod shorten;
mod write;

use crate::compare::{Kind, format_row, same_rows};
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
    pub atoll: Option<Vec<String>>,
    /// The parameter values in text format.
    pub parameters: Option<Vec<Option<String>>>,
    /// True if the row order is deterministic.
    pub ordered: bool,
    /// True if the statement runs in its own transaction, which is rolled back.
    pub rolled_back: bool,
}

impl Statement {
    fn plain(sql: impl Into<String>) -> Self {
        Statement { sql: sql.into(), atoll: None, parameters: None, ordered: false, rolled_back: false }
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
        match (&self.parameters, &self.atoll, dialect) {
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
        match &self.atoll {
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
            let (times, rows) = if schema.tables[table].needs_parent { (20, 1) } else { (rng.between(1, 3), 12) };
            for _ in 0..times {
                statements.push(write::insert(&mut rng, &schema, table, rows));
            }
        }
        let mut open = false;
        for _ in 0..40 {
            match rng.below(100) {
                0..=59 => statements.push(query::query(&mut rng, &schema)),
                60..=89 => statements.push(write::write(&mut rng, &schema)),
                _ => statements.extend(write::control(&mut rng, &mut open)),
            }
        }
        if open {
            statements.push(Statement::plain("COMMIT"));
        }
        // The final table contents must match too.
        statements.extend(schema.tables.iter().map(|t| Statement::plain(format!("SELECT * FROM {}", t.name))));
        Program { statements, is_reducible: false }
    }
}

/// A difference between the two servers.
#[derive(Debug)]
pub struct Difference {
    /// The index in the program of the statement whose results differ.
    pub at: usize,
    /// The results from both servers.
    pub text: String,
}

/// Statistics of a run without differences.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Statements with the same result on both servers.
    pub same: usize,
    /// Statements that failed on both servers with the same error class. They also count as matching.
    pub failed: usize,
    /// Statements that Atoll rejects as unsupported (0A000), which are not sent to PostgreSQL. Also counts valid
    /// statements that Atoll wrongly rejects as invalid.
    pub unsupported: usize,
}

impl Tally {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: Tally) {
        self.same += other.same;
        self.failed += other.failed;
        self.unsupported += other.unsupported;
    }
}

/// The two servers to compare.
#[derive(Clone, Copy)]
pub struct Pair<'a> {
    /// The reference server.
    pub original: &'a dyn Server,
    /// The server under test.
    pub tested: &'a dyn Server,
    /// The dialect of the server under test.
    pub dialect: Dialect,
}

impl fmt::Debug for Pair<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} and {}", self.original.url(), self.tested.url())
    }
}

impl Pair<'_> {
    /// Runs a program on both servers. Drops the tables of any earlier program first, and leaves the new tables in
    /// place.
    ///
    /// # Errors
    /// Returns the first difference between the servers.
    pub fn run(&self, program: &Program) -> Result<Tally, Difference> {
        let connect = |server: &dyn Server, name: &str| {
            server.connect().map_err(|e| Difference { at: 0, text: format!("could not connect to {name}: {e}") })
        };
        let mut original = connect(self.original, "PostgreSQL")?;
        let mut tested = connect(self.tested, "Atoll")?;
        for client in [&mut original, &mut tested] {
            // Drop children first, because a co-located table depends on its parent.
            for table in TABLES.iter().rev() {
                client
                    .query(&format!("DROP TABLE IF EXISTS {table}"))
                    .map_err(|e| Difference { at: 0, text: format!("DROP TABLE {table}: {e}") })?;
            }
        }
        let trace = std::env::var_os("ATOLL_DIFF_TRACE").is_some();
        let mut tally = Tally::default();
        for (at, statement) in program.statements.iter().enumerate() {
            let found = statement.run(&mut tested, self.dialect);
            if let Err(Error::Sql { sqlstate, .. }) = &found
                && sqlstate == "0A000"
            {
                tally.unsupported += 1;
                if tested.transaction_status() == 'E' {
                    let _ = (tested.query("ROLLBACK"), original.query("ROLLBACK"));
                }
                continue;
            }
            let expected = statement.run(&mut original, Dialect::PostgreSql);
            if trace {
                println!("{statement}\n-- {}", expected.as_ref().map_or_else(ToString::to_string, |r| r.tag.clone()));
            }
            // The planner rejects some unsupported queries with errors that suggest that the query is invalid.
            if program.is_reducible && expected.is_ok() && found.as_ref().is_err_and(is_rejection) {
                tally.unsupported += 1;
                continue;
            }
            if let Some(text) = difference(&expected, &found, statement.ordered) {
                return Err(Difference { at, text });
            }
            tally.same += 1;
            tally.failed += usize::from(expected.is_err());
        }
        Ok(tally)
    }

    /// Minimizes a failing program by removing statements, and parts of the last statement, while the difference
    /// remains. The number of runs is bounded.
    pub fn shrink(&self, program: &Program, difference: Difference) -> (Program, Difference) {
        let (mut best, mut difference) = (program.clone(), difference);
        best.statements.truncate(difference.at + 1);
        let (mut runs, mut chunk) = (120, best.statements.len() / 2);
        while chunk > 0 {
            let mut from = 0;
            // Keep the last statement, which shows the difference.
            while from + chunk < best.statements.len() && runs > 0 {
                runs -= 1;
                let mut candidate = best.clone();
                candidate.statements.drain(from..from + chunk);
                match self.run(&candidate) {
                    // Ignore a new difference caused by removing a required statement, such as a `CREATE TABLE`.
                    Err(d) if d.at + 1 == candidate.statements.len() && !d.text.contains("42P01") => {
                        (best, difference) = (candidate, d);
                    }
                    _ => from += chunk,
                }
            }
            chunk /= 2;
        }
        if best.is_reducible { shorten::last_statement(self, best, difference) } else { (best, difference) }
    }
}

fn is_rejection(error: &Error) -> bool {
    matches!(error, Error::Sql { sqlstate, .. } if sqlstate.starts_with("42") || sqlstate == "XX000")
}

fn difference(expected: &Result<Reply, Error>, found: &Result<Reply, Error>, ordered: bool) -> Option<String> {
    let text = |result: &Result<Reply, Error>| match result {
        Err(e) => format!("  {e}"),
        Ok(reply) => {
            let mut rows: Vec<String> = reply.rows.iter().map(format_row).collect();
            if !ordered {
                rows.sort();
            }
            let (n, more) = (rows.len(), if rows.len() > 40 { "\n  ..." } else { "" });
            rows.truncate(40);
            let kinds: String = reply.columns.iter().flatten().map(|c| Kind::of(c.type_oid).letter()).collect();
            format!("  {} ({n} rows of {kinds})\n  {}{more}", reply.tag, rows.join("\n  "))
        }
    };
    let same = match (expected, found) {
        // Compare only the error class, because the servers may run the checks within a class in a different order.
        (Err(Error::Sql { sqlstate: a, .. }), Err(Error::Sql { sqlstate: b, .. })) => a.get(..2) == b.get(..2),
        (Ok(a), Ok(b)) => {
            let columns = |r: &Reply| r.columns.as_ref().map(Vec::len);
            // Compare integers numerically too. Whether a sum is a bigint or a numeric is covered by the test scripts.
            let kinds: Vec<Kind> = (a.columns.iter().flatten())
                .map(|c| if Kind::of(c.type_oid) == Kind::Text { Kind::Text } else { Kind::Real })
                .collect();
            let rows = |r: &Reply| r.rows.iter().map(format_row).collect::<Vec<_>>();
            a.tag == b.tag && columns(a) == columns(b) && same_rows(&kinds, &rows(a), &rows(b), ordered)
        }
        _ => false,
    };
    (!same).then(|| format!("PostgreSQL:\n{}\nAtoll:\n{}", text(expected), text(found)))
}
