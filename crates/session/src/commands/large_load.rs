//! Recognizes the loads that exceed `spread_threshold`, so that their rows need not be copied a second time.
//!
//! Invariant: only the placement of the rows depends on this module, never the outcome of a statement.

use crate::ddl::{BoundDdl, DdlStep};
use atoll_model::{Catalog, CatalogCommand, Column, RelationId, Table};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::site::Isolation;
use atoll_query::row::{self, RowPlan};
use atoll_sql::algebra::Command;

/// Returns the empty table that should spread before the first statement of a transaction. The statement must then
/// start again with the new definition, which it can only at READ COMMITTED.
pub(crate) fn table_to_spread(plan: &RowPlan, txn: &dyn Transaction, cluster: &dyn Cluster) -> Option<RelationId> {
    let ([table], Command::Insert, false) = (plan.targets.as_slice(), plan.algebra.command, plan.is_point()) else {
        return None;
    };
    let is_large = row::load_bytes(plan, cluster)? > txn.catalog().placement().spread_size()?;
    (is_large && may_spread_first(table, txn, cluster)).then_some(table.id)
}

/// Returns the size from which a COPY into the columns at `positions` should start again on a spread table. Defaults
/// rule that out, because a sequence would skip the values of the first attempt.
pub(super) fn copy_threshold(
    table: &Table,
    positions: &[usize],
    txn: &dyn Transaction,
    cluster: &dyn Cluster,
) -> Option<u64> {
    let may_have_default =
        |column: &Column| column.default.is_some() || column.generated.is_some() || column.declared.is_some();
    let mut omitted = table.columns.iter().enumerate().filter(|(at, column)| !column.hidden && !positions.contains(at));
    let is_repeatable = !omitted.any(|(_, column)| may_have_default(column));
    txn.catalog().placement().spread_size().filter(|_| is_repeatable && may_spread_first(table, txn, cluster))
}

fn may_spread_first(table: &Table, txn: &dyn Transaction, cluster: &dyn Cluster) -> bool {
    txn.options().isolation == Isolation::ReadCommitted
        && !txn.options().read_only
        && txn.catalog().placement().is_unspread(table)
        && cluster.sites().statistics(table, table.fragments[0].id).rows == 0
}

/// Makes a new table start spread if its rows have this size, and that is large.
pub(super) fn choose_layout(create: &mut BoundDdl, bytes: u64, catalog: &Catalog) {
    let Some(threshold) = catalog.placement().spread_size() else { return };
    for step in &mut create.steps {
        if let DdlStep::Apply(CatalogCommand::CreateTable(table) | CatalogCommand::CreateMaterialized { table, .. }) =
            step
        {
            table.may_start_unspread &= bytes <= threshold;
        }
    }
}
