//! A session's named objects, for `pg_prepared_statements` and `pg_cursors`.
//!
//! Invariant: statements named through the client protocol are owned by the front end. They are tracked here only for
//! display.

use super::cursor::Cursors;
use crate::clock;
use atoll_model::{Row, Value};
use atoll_ports::session::Prepared;
use std::collections::HashMap;
use std::sync::Arc;

/// A named prepared statement.
#[derive(Clone)]
pub(crate) struct NamedStatement {
    pub(super) prepared: Arc<Prepared>,
    /// The text of the statement that prepared it.
    sql: Arc<str>,
    /// The time of preparation in microseconds since the Unix epoch.
    prepared_at: i64,
}

impl NamedStatement {
    pub(super) fn new(prepared: Arc<Prepared>, sql: Arc<str>) -> Self {
        NamedStatement { prepared, sql, prepared_at: clock::now() }
    }
}

/// Prepared statements by name. The map is shared with running statements, which may query it.
pub(crate) type NamedStatements = Arc<HashMap<String, NamedStatement>>;

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

/// Returns the rows of `pg_prepared_statements`.
pub(super) fn statements(statements: &NamedStatements, from_sql: bool) -> impl Iterator<Item = Row> {
    statements.iter().map(move |(name, named)| {
        let types = named.prepared.param_types.iter().map(|ty| {
            let name = ty.to_string();
            text(name.split_once('(').map_or(name.as_str(), |(base_name, _)| base_name))
        });
        vec![
            text(name),
            text(&named.sql),
            Value::TimestampTz(named.prepared_at),
            Value::Array(types.collect()),
            Value::Bool(from_sql),
            // Generic and custom plans are not counted.
            Value::Int8(0),
            Value::Int8(0),
        ]
    })
}

/// Returns the rows of `pg_cursors`.
pub(super) fn cursors(cursors: &Cursors) -> Vec<Row> {
    let row = |(name, cursor): (&String, &super::cursor::Cursor)| {
        vec![
            text(name),
            text(&cursor.sql),
            Value::Bool(cursor.hold),
            Value::Bool(cursor.binary),
            Value::Bool(false),
            Value::TimestampTz(cursor.declared_at),
        ]
    };
    cursors.iter().map(row).collect()
}
