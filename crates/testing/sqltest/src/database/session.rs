//! The state of a session, its prepared statements and their results.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_e2e::rng::Rng;
use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{Name, Statement};
use atoll_sql::types::{Datum, Field, TimestampTz, Type};
use parking_lot::Mutex;

use super::catalog::Catalog;
use super::configuration::Configuration;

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
    pub(super) fn command(tag: impl Into<String>) -> Self {
        Output { columns: None, rows: Vec::new(), tag: tag.into() }
    }
}

/// A statement that is ready to run. It is bound again for each execution.
#[derive(Debug)]
pub struct Prepared {
    pub(super) text: Arc<str>,
    pub(super) statement: Option<Statement>,
    pub(super) declared_types: Vec<Option<TypeId>>,
    /// The types of the parameters.
    pub parameters: Vec<Type>,
    /// The result columns, if the statement was prepared by `Database::prepare` and returns rows.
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
pub(super) struct State {
    pub(super) catalog: Catalog,
    pub(super) configuration: Configuration,
    /// The configuration without the effects of SET LOCAL.
    pub(super) session_configuration: Configuration,
}

/// The state of a session that a rollback does not restore.
pub(super) struct Session {
    pub(super) user: Name,
    pub(super) database: Name,
    pub(super) prepared: Mutex<HashMap<Name, Arc<Prepared>>>,
    /// The result of `currval` for each sequence.
    pub(super) sequence_values: Mutex<HashMap<u32, i64>>,
    pub(super) random: Mutex<Rng>,
}

impl Session {
    pub(super) fn new(user: &str, database: &str) -> Self {
        Session {
            user: user.into(),
            database: database.into(),
            prepared: Mutex::default(),
            sequence_values: Mutex::default(),
            random: Mutex::new(Rng::new(rand::random())),
        }
    }

    pub(super) fn prepared(&self, name: &str) -> Result<Arc<Prepared>> {
        self.prepared.lock().get(name).cloned().ok_or_else(|| {
            Error::new(ErrorKind::InvalidStatementName, format!("prepared statement \"{name}\" does not exist"))
        })
    }

    pub(super) fn add_prepared(&self, name: &str, prepared: Prepared) -> Result<()> {
        let mut statements = self.prepared.lock();
        if !name.is_empty() && statements.contains_key(name) {
            let message = format!("prepared statement \"{name}\" already exists");
            return Err(Error::new(ErrorKind::DuplicatePrepared, message));
        }
        statements.insert(name.into(), Arc::new(prepared));
        Ok(())
    }
}

pub(super) fn current_time() -> TimestampTz {
    TimestampTz::from_unix_micros(clock::now())
}
