//! An in-memory database for one session at a time.
//!
//! Invariants:
//! - A statement works on a snapshot, which replaces the database's state only if the statement succeeds. A failure or
//!   a panic therefore changes nothing, apart from sequences.
//! - A clause that would affect results but is not implemented is rejected with 0A000.

mod backend;
mod catalog;
mod configuration;
mod copy;
mod dispatch;
mod drop;
mod functions;
mod heap;
mod index;
mod names;
mod scope;
mod sequence;
mod table;
mod table_builder;
mod transaction;
mod view;

use atoll_e2e::rng::Rng;
use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{Name, Statement};
use atoll_sql::types::{Datum, Field, Settings, TimestampTz, Type};
use catalog::Catalog;
use configuration::Configuration;
use parking_lot::Mutex;
use scope::Scope;
use std::collections::HashMap;
use std::sync::Arc;
use transaction::Transaction;

pub use configuration::OPTIMIZE_SETTING;

/// Returns all data of a COPY FROM STDIN. The argument is the number of columns.
pub type CopyInput<'a> = &'a mut dyn FnMut(usize) -> Result<Vec<u8>>;

/// The result of a statement.
#[derive(Debug)]
pub struct Output {
    /// The columns, if the statement returns rows.
    pub columns: Option<Vec<Field>>,
    /// The rows.
    pub rows: Vec<Vec<Datum>>,
    /// The command tag. It is empty for an empty statement.
    pub tag: String,
}

impl Output {
    fn command(tag: impl Into<String>) -> Self {
        Output { columns: None, rows: Vec::new(), tag: tag.into() }
    }
}

/// A statement that is ready to run. It is bound again for each execution.
#[derive(Debug)]
pub struct Prepared {
    text: Arc<str>,
    statement: Option<Statement>,
    declared_types: Vec<Option<TypeId>>,
    /// The types of the parameters.
    pub parameters: Vec<Type>,
    /// The result columns, if the statement was prepared by [`Database::prepare`] and returns rows.
    pub columns: Option<Vec<Field>>,
}

impl Prepared {
    /// Wraps a statement without parameters that was parsed from `text`. `None` is the empty statement.
    pub fn new(text: Arc<str>, statement: Option<Statement>) -> Self {
        Prepared { text, statement, declared_types: Vec::new(), parameters: Vec::new(), columns: None }
    }
}

/// Everything that a rollback restores. Cloning it copies no tables.
#[derive(Clone, Default)]
struct State {
    catalog: Catalog,
    configuration: Configuration,
    /// The configuration without the effects of SET LOCAL.
    session_configuration: Configuration,
}

/// The state of a session that a rollback does not restore.
struct Session {
    user: Name,
    database: Name,
    prepared: Mutex<HashMap<Name, Arc<Prepared>>>,
    /// The result of `currval` for each sequence.
    sequence_values: Mutex<HashMap<u32, i64>>,
    random: Mutex<Rng>,
}

impl Session {
    fn new(user: &str, database: &str) -> Self {
        Session {
            user: user.into(),
            database: database.into(),
            prepared: Mutex::default(),
            sequence_values: Mutex::default(),
            random: Mutex::new(Rng::new(rand::random())),
        }
    }

    fn prepared(&self, name: &str) -> Result<Arc<Prepared>> {
        self.prepared.lock().get(name).cloned().ok_or_else(|| {
            Error::new(ErrorKind::InvalidStatementName, format!("prepared statement \"{name}\" does not exist"))
        })
    }

    fn add_prepared(&self, name: &str, prepared: Prepared) -> Result<()> {
        let mut statements = self.prepared.lock();
        if !name.is_empty() && statements.contains_key(name) {
            let message = format!("prepared statement \"{name}\" already exists");
            return Err(Error::new(ErrorKind::DuplicatePrepared, message));
        }
        statements.insert(name.into(), Arc::new(prepared));
        Ok(())
    }
}

/// A database with its current session.
///
/// As in PostgreSQL's protocol, statements outside a transaction block join an implicit transaction. The caller ends it
/// with [`Database::sync`], and reports each error with [`Database::fail`].
pub struct Database {
    transaction: Transaction,
    session: Session,
    statement_time: TimestampTz,
}

impl Default for Database {
    fn default() -> Self {
        let now = current_time();
        Database { transaction: Transaction::new(now), session: Session::new("atoll", "atoll"), statement_time: now }
    }
}

impl Database {
    /// Starts a new session. The previous session's open transaction, temporary tables and settings are discarded.
    pub fn connect(&mut self, user: &str, database: &str) {
        self.transaction.roll_back();
        let mut catalog = self.transaction.state.catalog.clone();
        catalog.remove_temporary_objects();
        self.transaction.state = State { catalog, ..State::default() };
        self.transaction.commit();
        self.session = Session::new(user, database);
    }

    /// Records the arrival of a request, which is the start time of its statements.
    pub fn start_request(&mut self) {
        self.statement_time = current_time();
        self.transaction.begin(self.statement_time);
    }

    /// Parses and binds one statement, and stores it under `name`. The empty name can be reused.
    ///
    /// # Errors
    /// Those of the parser and the binder, and 42P05 if the name is in use.
    pub fn prepare(&mut self, name: &str, text: &str, declared_types: Vec<Option<TypeId>>) -> Result<()> {
        let mut statements = atoll_sql::syntax::parse_standard(text)?;
        if statements.len() > 1 {
            return Err(Error::new(ErrorKind::Syntax, "cannot insert multiple commands into a prepared statement"));
        }
        let statement = statements.pop().map(|parsed| parsed.statement);
        if let Some(statement) = &statement {
            self.transaction.admit(statement)?;
        }
        let prepared = dispatch::prepare(&self.scope(text), statement, declared_types)?;
        self.session.add_prepared(name, prepared)
    }

    /// Returns a prepared statement.
    ///
    /// # Errors
    /// 26000 if it does not exist.
    pub fn prepared(&self, name: &str) -> Result<Arc<Prepared>> {
        self.session.prepared(name)
    }

    /// Removes a prepared statement, if it exists.
    pub fn deallocate(&mut self, name: &str) {
        self.session.prepared.get_mut().remove(name);
    }

    /// Runs a statement to completion.
    ///
    /// # Errors
    /// Those of the statement, and 25P02 in a failed transaction.
    pub fn execute(&mut self, prepared: &Prepared, parameters: &[Datum], input: CopyInput<'_>) -> Result<Output> {
        let Some(statement) = &prepared.statement else { return Ok(Output::command("")) };
        self.transaction.begin(self.statement_time);
        self.transaction.admit(statement)?;
        if let Statement::Transaction(control) = statement {
            return self.transaction.control(control, self.statement_time).map(Output::command);
        }
        let mut scope = self.scope(&prepared.text);
        let output = match statement {
            Statement::Dml(_) => dispatch::run_prepared(&mut scope, prepared, parameters)?,
            _ => dispatch::run_utility(&mut scope, statement, input)?,
        };
        let state = scope.into_state();
        self.transaction.state = state;
        Ok(output)
    }

    /// Commits the implicit transaction, if there is one.
    pub fn sync(&mut self) {
        self.transaction.sync();
    }

    /// Aborts the current transaction after an error.
    pub fn fail(&mut self) {
        self.transaction.fail();
    }

    /// Returns the protocol's transaction status: `I`, `T` or `E`.
    pub fn transaction_status(&self) -> u8 {
        self.transaction.status_code()
    }

    /// Returns the settings with which values are read and printed.
    pub fn settings(&self) -> Settings {
        Settings { now: self.transaction.start_time, ..self.transaction.state.configuration.settings.clone() }
    }

    fn scope<'a>(&'a self, text: &'a str) -> Scope<'a> {
        Scope::new(self.transaction.state.clone(), &self.session, text, self.settings(), self.statement_time)
    }
}

fn current_time() -> TimestampTz {
    TimestampTz::from_unix_micros(clock::now())
}

/// Returns 0A000 for the first feature that is used.
fn reject(features: &[(bool, &str)]) -> Result<()> {
    features.iter().find(|(is_used, _)| *is_used).map_or(Ok(()), |(_, feature)| Err(unsupported(feature)))
}

fn unsupported(feature: &str) -> Error {
    Error::unsupported(format!("{feature} is not supported by the test database"))
}
