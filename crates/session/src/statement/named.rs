//! A session's named prepared statements.
//!
//! Invariant: statements named through the client protocol are owned by the front end. They are tracked here only for
//! `pg_prepared_statements`.

use atoll_model::{Error, ErrorKind, Result, Row, Value, clock};
use atoll_ports::session::Prepared;
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::Type;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of statements that one session can create with PREPARE.
const MAX_PREPARED_STATEMENTS: usize = 4096;

/// What a routine needs to bind a statement that PREPARE has created.
pub(crate) struct PreparedSource {
    pub(crate) statement: Statement,
    /// The text that the statement was parsed from.
    pub(crate) text: String,
    pub(crate) parameters: Vec<Type>,
}

struct NamedStatement {
    prepared: Arc<Prepared>,
    /// Absent for a statement of the client protocol.
    source: Option<Arc<PreparedSource>>,
    /// The text of the statement that prepared it.
    sql: Arc<str>,
    /// The time of preparation in microseconds since the Unix epoch.
    prepared_at: i64,
}

impl NamedStatement {
    fn new(prepared: Arc<Prepared>, sql: Arc<str>) -> Self {
        NamedStatement { prepared, source: None, sql, prepared_at: clock::now() }
    }

    fn row(&self, name: &str, from_sql: bool) -> Row {
        let text = |text: &str| Value::Text(text.to_owned());
        let types = self.prepared.param_types.iter().map(|ty| {
            let name = ty.to_string();
            text(name.split_once('(').map_or(name.as_str(), |(base_name, _)| base_name))
        });
        vec![
            text(name),
            text(&self.sql),
            Value::TimestampTz(self.prepared_at),
            Value::Array(types.collect()),
            Value::Bool(from_sql),
            // Generic and custom plans are not counted.
            Value::Int8(0),
            Value::Int8(0),
        ]
    }
}

/// Prepared statements by name.
#[derive(Default)]
pub(crate) struct NamedStatements {
    from_sql: HashMap<String, NamedStatement>,
    from_protocol: HashMap<String, NamedStatement>,
}

impl NamedStatements {
    /// Adds the result of the PREPARE statement `sql`.
    pub(crate) fn insert(
        &mut self,
        name: &str,
        prepared: Arc<Prepared>,
        source: PreparedSource,
        sql: Arc<str>,
    ) -> Result<()> {
        if self.from_sql.contains_key(name) {
            let message = format!("prepared statement \"{name}\" already exists");
            return Err(Error::new(ErrorKind::DuplicatePrepared, message));
        }
        if self.from_sql.len() >= MAX_PREPARED_STATEMENTS {
            let message = format!("session cannot have more than {MAX_PREPARED_STATEMENTS} prepared statements");
            return Err(Error::new(ErrorKind::ProgramLimit, message)
                .hint("Use DEALLOCATE to remove statements that are no longer needed."));
        }
        let named = NamedStatement { source: Some(Arc::new(source)), ..NamedStatement::new(prepared, sql) };
        self.from_sql.insert(name.to_owned(), named);
        Ok(())
    }

    /// Returns a statement that PREPARE has created.
    pub(crate) fn get(&self, name: &str) -> Result<Arc<Prepared>> {
        self.from_sql.get(name).map(|named| named.prepared.clone()).ok_or_else(|| undefined(name))
    }

    /// Returns the source of a statement that PREPARE has created.
    pub(crate) fn source(&self, name: &str) -> Result<Arc<PreparedSource>> {
        self.from_sql.get(name).and_then(|named| named.source.clone()).ok_or_else(|| undefined(name))
    }

    /// Removes a statement that PREPARE has created.
    pub(crate) fn remove(&mut self, name: &str) -> Result<()> {
        self.from_sql.remove(name).map(drop).ok_or_else(|| undefined(name))
    }

    pub(crate) fn clear(&mut self) {
        *self = NamedStatements::default();
    }

    /// Registers or, for `None`, removes a name of the client protocol.
    pub(crate) fn set_protocol_name(&mut self, name: &str, prepared: Option<&Arc<Prepared>>) {
        match prepared {
            Some(prepared) => {
                self.from_protocol.insert(name.to_owned(), NamedStatement::new(prepared.clone(), prepared.sql.clone()))
            }
            None => self.from_protocol.remove(name),
        };
    }

    /// Returns the rows of `pg_prepared_statements`.
    pub(super) fn rows(&self) -> Vec<Row> {
        let from_sql = self.from_sql.iter().map(|(name, named)| named.row(name, true));
        from_sql.chain(self.from_protocol.iter().map(|(name, named)| named.row(name, false))).collect()
    }
}

fn undefined(name: &str) -> Error {
    Error::new(ErrorKind::InvalidStatementName, format!("prepared statement \"{name}\" does not exist"))
}
