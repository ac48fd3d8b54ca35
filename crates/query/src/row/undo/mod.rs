//! Shows the rows that a logged transaction has changed, and reverses those changes.
//!
//! A reversal has three steps, each of which can spill: [`NetChanges`] reduces the changes to one for each row, `steps`
//! locks the rows and compares them with the log, and `write` applies the inverse changes.
//!
//! Invariants:
//! - Nothing is written until every row is locked and has the values that the transaction left.
//! - Neither triggers nor the actions of foreign keys run, because the log has their effects. Constraints are checked.

mod caller;
mod chunks;
mod definitions;
mod net;
mod policies;
mod steps;
mod view;
mod write;

pub use caller::Caller;
pub use definitions::check_compatible;
pub use net::{ChangedTable, NetChanges};
pub use steps::RowCounts;
pub use view::TableView;

use crate::row::bound::violations::redact_violation;
use atoll_model::{Result, Table};
use futures::future::BoxFuture;
use std::sync::Arc;

/// The numbers of changed rows in each table.
pub type TableCounts = Vec<(Arc<Table>, RowCounts)>;

/// Applies the inverse of `changes`, and returns what it has done to each table. The caller must have locked the
/// tables, and checked their [definitions](check_compatible) and its privileges.
///
/// # Errors
/// `NotInPrerequisiteState` if a row has changed since, `InsufficientPrivilege` if a policy rejects one, and those of
/// locks and constraints.
pub fn reverse(caller: Caller<'_>, changes: NetChanges) -> BoxFuture<'_, Result<TableCounts>> {
    Box::pin(async move {
        let steps = steps::prepare(caller, changes).await?;
        let counts: Vec<_> = steps.iter().map(|own| (own.table.clone(), own.counts)).collect();
        let tables: Vec<_> = steps.iter().map(|own| own.table.clone()).collect();
        let written = write::run(caller, steps).await;
        written.map_err(|error| redact_violation(error, &*caller.cx.txn, caller.identity, &tables))?;
        Ok(counts)
    })
}
