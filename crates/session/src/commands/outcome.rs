//! Builds the results and the errors of commands.

use super::locks;
use crate::statement::StatementContext;
use atoll_model::Error;
use atoll_ports::session::Execution;
use atoll_sql::syntax::tree::Statement;

/// Adds the schema to an error about the existing rows of a table.
pub(super) fn with_table_schema(cx: &StatementContext, statement: &Statement, error: Error) -> Error {
    let target = locks::target(cx, statement);
    atoll_query::row::with_table_schema(error, &cx.catalog(), cx.identity(), target.as_slice())
}

pub(super) fn done(tag: &'static str) -> Execution {
    Execution::Done { tag, rows: None }
}
