//! Support for blobs, idempotent requests, consumers and subscriptions, which sessions and background jobs share.
//!
//! Invariant: all persistent state but connection strings is kept in tables, and changes only in the caller's
//! transactions.

pub(crate) mod blobs;
pub(crate) mod consumers;
pub(crate) mod idempotency;
pub(crate) mod subscriptions;

use atoll_sql::syntax::tree::Dml;

/// Returns true for a change, and for a query with a change in its WITH clause.
fn changes_rows(statement: &Dml) -> bool {
    let Dml::Query(query) = statement else { return true };
    query.with.iter().flat_map(|with| &with.tables).any(|table| !matches!(table.statement, Dml::Query(_)))
}
