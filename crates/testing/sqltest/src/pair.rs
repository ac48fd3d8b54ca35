//! Runs statements on PostgreSQL and on the test database or an Atoll server, and compares the results.
//!
//! Invariant: the comparison is exact. It covers the text of each value, the names and types of the columns, the
//! command tag, and the SQLSTATE.

use crate::database::{OPTIMIZE_SETTING, VARY_PLANS_SETTING};
use crate::reference::Reference;
use crate::report::Verdict;
use crate::server::TestServer;
use atoll_e2e::compare::format_row;
use atoll_e2e::diff::Statement;
use atoll_e2e::server::Server;
use atoll_e2e::wire::{Client, Error, Reply};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_literal;

/// The length to which a result is shortened in a report.
const MAX_RESULT_CHARS: usize = 600;

/// Returns a statement without parameters whose row order is not compared.
pub(crate) fn statement(sql: String) -> Statement {
    Statement { sql, atoll_statements: None, parameters: None, ordered: false, rolled_back: false }
}

/// A connection to a test database of its own, or to an Atoll server.
struct Candidate {
    client: Client,
    pushes_down: bool,
    _server: Option<TestServer>,
}

pub(crate) struct Pair {
    pub reference: Client,
    candidates: Vec<Candidate>,
    /// The SET statements that are in effect, for examples.
    settings: String,
}

impl Pair {
    /// Starts one test database for each entry of `push_down`, which says whether it optimizes and plans.
    pub fn new(reference: &Reference, push_down: &[bool]) -> Result<Self, Error> {
        let mut candidates = Vec::new();
        for &pushes_down in push_down {
            let server = TestServer::start(0)?;
            let mut client = server.connect()?;
            client.query(&format!("SET {OPTIMIZE_SETTING} = '{}'", if pushes_down { "on" } else { "off" }))?;
            client.query(&format!("SET {VARY_PLANS_SETTING} = 'on'"))?;
            candidates.push(Candidate { client, pushes_down, _server: Some(server) });
        }
        Ok(Pair { reference: reference.connect()?, candidates, settings: String::new() })
    }

    /// Compares PostgreSQL with the server that `client` is connected to.
    pub fn with_client(reference: &Reference, client: Client) -> Result<Self, Error> {
        let candidates = vec![Candidate { client, pushes_down: true, _server: None }];
        Ok(Pair { reference: reference.connect()?, candidates, settings: String::new() })
    }

    /// Returns false if a transaction is open, or has failed, on only some of the servers.
    pub fn has_same_transaction_status(&self) -> bool {
        let expected = self.reference.transaction_status();
        self.candidates.iter().all(|candidate| candidate.client.transaction_status() == expected)
    }

    /// Runs SQL that must succeed on all servers.
    pub fn run_everywhere(&mut self, sql: &str) -> Result<(), Error> {
        self.reference.query(sql)?;
        self.candidates.iter_mut().try_for_each(|candidate| candidate.client.query(sql).map(|_| ()))
    }

    /// Runs SET statements, which must override all earlier ones.
    pub fn configure(&mut self, settings: &str) -> Result<(), Error> {
        self.settings = format!("{settings}\n");
        self.run_everywhere(settings)
    }

    /// Compares a statement that the test database must support. Fails only if a connection is lost.
    pub fn compare(&mut self, statement: &Statement) -> Result<Verdict, Error> {
        self.run(statement, false)
    }

    /// Like [`Pair::compare`], but a statement that the test database rejects with 0A000 is not sent to PostgreSQL.
    pub fn compare_if_supported(&mut self, statement: &Statement) -> Result<Verdict, Error> {
        self.run(statement, true)
    }

    fn run(&mut self, statement: &Statement, may_be_unsupported: bool) -> Result<Verdict, Error> {
        let atoll_sql = statement.atoll_statements.as_ref().map(|statements| statements.join("; "));
        let atoll_sql = atoll_sql.as_deref().unwrap_or(&statement.sql);
        let results = self.candidates.iter_mut().map(|candidate| run_on(&mut candidate.client, statement, atoll_sql));
        let results = results.collect::<Result<Vec<_>, _>>()?;
        if may_be_unsupported && results.iter().all(|result| result.sqlstate() == Some("0A000")) {
            return Ok(Verdict::Skipped);
        }
        let expected = run_on(&mut self.reference, statement, &statement.sql)?;
        if expected.is_inconclusive() {
            return Ok(Verdict::Skipped);
        }
        let mut differing = results.iter().zip(&self.candidates).filter(|(actual, _)| !expected.matches(actual));
        let Some((actual, candidate)) = differing.next() else { return Ok(Verdict::Same) };
        let mut description = actual.describe();
        if differing.count() + 1 < results.len() {
            description += if candidate.pushes_down { "\nonly with pushdown" } else { "\nonly without pushdown" };
        }
        Ok(Verdict::different(&format!("{}{}", self.settings, runnable(statement)), &expected.describe(), &description))
    }
}

/// Returns a statement as SQL that psql can run.
pub(crate) fn runnable(statement: &Statement) -> String {
    let Some(parameters) = &statement.parameters else { return statement.to_string() };
    let literal = |value: &Option<String>| value.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal);
    let values: Vec<String> = parameters.iter().map(literal).collect();
    format!("PREPARE p AS {}; EXECUTE p({}); DEALLOCATE p;", statement.sql, values.join(", "))
}

/// A server's response to a statement.
enum Outcome {
    /// The rows are sorted, unless their order is to be compared.
    Success(Reply),
    Failure {
        sqlstate: String,
        message: String,
    },
}

/// Runs a statement. `sql` is its text for this server.
fn run_on(client: &mut Client, statement: &Statement, sql: &str) -> Result<Outcome, Error> {
    if statement.rolled_back {
        client.query("BEGIN")?;
    }
    let result = match &statement.parameters {
        Some(values) => client.execute(sql, &values.iter().map(Option::as_deref).collect::<Vec<_>>()),
        None => client.query(sql),
    };
    let outcome = match result {
        Ok(mut reply) => {
            if !statement.ordered {
                reply.rows.sort();
            }
            Outcome::Success(reply)
        }
        Err(Error::Sql { sqlstate, message }) => Outcome::Failure { sqlstate, message },
        Err(Error::Io(error)) => {
            return Err(std::io::Error::new(error.kind(), format!("{error}, in {}", runnable(statement))).into());
        }
    };
    if statement.rolled_back {
        client.query("ROLLBACK")?;
    }
    Ok(outcome)
}

impl Outcome {
    fn sqlstate(&self) -> Option<&str> {
        match self {
            Outcome::Success(_) => None,
            Outcome::Failure { sqlstate, .. } => Some(sqlstate),
        }
    }

    /// Returns true for a timeout, and for a FULL JOIN that PostgreSQL's planner cannot run.
    fn is_inconclusive(&self) -> bool {
        matches!(self, Outcome::Failure { sqlstate, message }
            if sqlstate == "57014" || message.starts_with("FULL JOIN is only supported"))
    }

    fn matches(&self, actual: &Outcome) -> bool {
        match (self, actual) {
            (Outcome::Success(expected), Outcome::Success(actual)) => expected == actual,
            // PostgreSQL also reports some internal errors, but a panic is never the right result.
            (_, Outcome::Failure { message, .. }) if message.starts_with("panic:") => false,
            _ => self.sqlstate() == actual.sqlstate(),
        }
    }

    fn describe(&self) -> String {
        let reply = match self {
            Outcome::Success(reply) => reply,
            Outcome::Failure { sqlstate, message } => return shorten(format!("{sqlstate} {message}")),
        };
        let type_name =
            |oid: u32| TypeId::from_oid(oid).map_or_else(|| oid.to_string(), |id| id.info().name.to_owned());
        let columns = reply.columns.iter().flatten();
        let columns: Vec<String> =
            columns.map(|column| format!("{} {}", column.name, type_name(column.type_oid))).collect();
        let rows: Vec<String> = reply.rows.iter().map(format_row).collect();
        let separator = if rows.len() > 1 { "\n" } else { " " };
        shorten(format!("{} ({}){separator}{}", reply.tag, columns.join(", "), rows.join("\n")))
    }
}

fn shorten(text: String) -> String {
    match text.char_indices().nth(MAX_RESULT_CHARS) {
        Some((end, _)) => format!("{}… ({} bytes)", &text[..end], text.len()),
        None => text,
    }
}
