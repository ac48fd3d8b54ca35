//! Applies triggers and policies to TRUNCATE and COPY, which have no plan of their own.
//!
//! Invariant: the BEFORE triggers of all truncated tables fire before any of these tables loses a row.

use crate::statement::StatementContext;
use atoll_model::{CatalogCommand, Error, ErrorKind, Result, TriggerTiming};
use atoll_query::row;

/// Fires the triggers of the tables that a command truncates, if it does.
pub(super) async fn fire_for_truncate(
    cx: &StatementContext,
    command: Option<&CatalogCommand>,
    timing: TriggerTiming,
) -> Result<()> {
    let (Some(CatalogCommand::Truncate { tables, .. }), catalog) = (command, cx.catalog()) else { return Ok(()) };
    let mut tables: Vec<_> = tables.iter().filter_map(|name| catalog.table(name).cloned()).collect();
    tables.retain(|table| !catalog.triggers().of(table.id).is_empty());
    if timing == TriggerTiming::Before && !tables.is_empty() {
        cx.txn.lock_definitions(&tables).await?;
    }
    for table in tables {
        let cx = cx.for_table(table.id);
        row::fire_truncate_triggers(&cx.run_context(), &cx.definitions(), cx.identity(), table.id, timing).await?;
    }
    Ok(())
}

/// Rejects COPY FROM for a view, and for a table whose policies apply. `insert` is the plan that it stands for.
pub(super) fn check_copy_target(insert: &row::RowPlan) -> Result<()> {
    match insert.accesses().first() {
        Some(target) if target.table.view.is_some() => {
            let message = format!("cannot copy to view \"{}\"", target.table.name);
            let kind = if insert.targets.is_empty() { ErrorKind::NotSupported } else { ErrorKind::WrongObjectType };
            Err(Error::new(kind, message).hint("Use INSERT statements instead."))
        }
        Some(target) if target.is_barrier => Err(Error::unsupported("COPY FROM not supported with row-level security")
            .hint("Use INSERT statements instead.")),
        _ => Ok(()),
    }
}
