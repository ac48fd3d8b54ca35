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
mod create_sequence;
mod dispatch;
mod drop;
mod execute;
mod functions;
mod heap;
mod index;
mod names;
mod planning;
mod rejection;
mod scope;
mod select_into;
mod sequence;
mod session;
mod table;
mod table_builder;
mod transaction;
mod view;

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::{Datum, Settings, TimestampTz};
use scope::Scope;
use session::{Session, State, current_time};
use std::sync::Arc;
use transaction::Transaction;

pub use configuration::{OPTIMIZE_SETTING, VARY_PLANS_SETTING};
pub use planning::planner_choices;
pub use session::{CopyInput, Output, Prepared};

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
            Statement::Dml(_) => execute::run_prepared(&mut scope, prepared, parameters)?,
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
        Scope::new(
            self.transaction.state.clone(),
            &self.session,
            text,
            self.settings(),
            self.statement_time,
            |function| functions::lookup(function).is_some(),
        )
    }
}
