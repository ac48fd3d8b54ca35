//! A generated statement, in the dialects of both servers.

use std::fmt;

use crate::wire::{Client, Error, Reply};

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
    pub(super) fn from_sql(sql: impl Into<String>) -> Self {
        Statement { sql: sql.into(), atoll_statements: None, parameters: None, ordered: false, rolled_back: false }
    }

    pub(super) fn run(&self, client: &mut Client, dialect: Dialect) -> Result<Reply, Error> {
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
