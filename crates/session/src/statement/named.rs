//! A session's named prepared statements.
//!
//! Invariant: PREPARE and the client protocol share one namespace. The front end keeps copies of its own statements.

use atoll_model::{Error, ErrorKind, Result, Row, Value, clock};
use atoll_ports::session::Prepared;
use atoll_sql::syntax::{self, tree::Statement};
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
    /// `None` for an empty query string.
    prepared: Option<Arc<Prepared>>,
    origin: Origin,
    /// The text of the statement that prepared it.
    sql: Arc<str>,
    /// The time of preparation in microseconds since the Unix epoch.
    prepared_at: i64,
}

enum Origin {
    Sql(Arc<PreparedSource>),
    /// With the types of the parameters. Routines seldom run such a statement, so they parse its text again.
    Protocol(Vec<Type>),
}

impl NamedStatement {
    fn row(&self, name: &str) -> Row {
        let text = |text: &str| Value::Text(text.to_owned());
        let types = self.prepared.iter().flat_map(|prepared| &prepared.param_types).map(|ty| {
            let name = ty.to_string();
            text(name.split_once('(').map_or(name.as_str(), |(base_name, _)| base_name))
        });
        vec![
            text(name),
            text(&self.sql),
            Value::TimestampTz(self.prepared_at),
            Value::Array(types.collect()),
            Value::Bool(matches!(self.origin, Origin::Sql(_))),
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
    /// The name in the last DEALLOCATE, until the front end has dropped its copy.
    pub(crate) deallocated: Option<String>,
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
        if self.find(name).is_ok() {
            let message = format!("prepared statement \"{name}\" already exists");
            return Err(Error::new(ErrorKind::DuplicatePrepared, message));
        }
        if self.from_sql.len() >= MAX_PREPARED_STATEMENTS {
            let message = format!("session cannot have more than {MAX_PREPARED_STATEMENTS} prepared statements");
            return Err(Error::new(ErrorKind::ProgramLimit, message)
                .hint("Use DEALLOCATE to remove statements that are no longer needed."));
        }
        let origin = Origin::Sql(Arc::new(source));
        let named = NamedStatement { prepared: Some(prepared), origin, sql, prepared_at: clock::now() };
        self.from_sql.insert(name.to_owned(), named);
        Ok(())
    }

    /// Adds a statement of the client protocol. The front end has checked that the name is unused.
    pub(crate) fn insert_parsed(&mut self, name: &str, prepared: Option<Arc<Prepared>>, parameters: Vec<Type>) {
        let sql = prepared.as_ref().map_or_else(|| Arc::from(""), |prepared| prepared.sql.clone());
        let named = NamedStatement { prepared, origin: Origin::Protocol(parameters), sql, prepared_at: clock::now() };
        self.from_protocol.insert(name.to_owned(), named);
    }

    fn find(&self, name: &str) -> Result<&NamedStatement> {
        self.from_sql.get(name).or_else(|| self.from_protocol.get(name)).ok_or_else(|| undefined(name))
    }

    /// Returns the statement for EXECUTE.
    pub(crate) fn get(&self, name: &str) -> Result<Arc<Prepared>> {
        self.find(name)?.prepared.clone().ok_or_else(empty)
    }

    /// Returns a statement that PREPARE has created.
    pub(crate) fn sql_statement(&self, name: &str) -> Option<Arc<Prepared>> {
        self.from_sql.get(name)?.prepared.clone()
    }

    /// Returns the source of the statement for EXECUTE in a routine.
    pub(crate) fn source(&self, name: &str) -> Result<Arc<PreparedSource>> {
        let named = self.find(name)?;
        match &named.origin {
            Origin::Sql(source) => Ok(source.clone()),
            Origin::Protocol(parameters) => {
                let statement = syntax::parse(&named.sql)?.pop().ok_or_else(empty)?.statement;
                Ok(Arc::new(PreparedSource { statement, text: named.sql.to_string(), parameters: parameters.clone() }))
            }
        }
    }

    /// Removes a statement. Returns false if it does not exist.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        self.from_sql.remove(name).or_else(|| self.from_protocol.remove(name)).is_some()
    }

    /// Executes DEALLOCATE.
    pub(crate) fn deallocate(&mut self, name: &str) -> Result<()> {
        if !self.remove(name) {
            return Err(undefined(name));
        }
        self.deallocated = Some(name.to_owned());
        Ok(())
    }

    pub(crate) fn clear(&mut self) {
        *self = NamedStatements::default();
    }

    /// Returns the rows of `pg_prepared_statements`.
    pub(super) fn rows(&self) -> Vec<Row> {
        self.from_sql.iter().chain(&self.from_protocol).map(|(name, named)| named.row(name)).collect()
    }
}

fn empty() -> Error {
    Error::unsupported("EXECUTE of an empty statement is not supported")
}

fn undefined(name: &str) -> Error {
    Error::new(ErrorKind::InvalidStatementName, format!("prepared statement \"{name}\" does not exist"))
}
