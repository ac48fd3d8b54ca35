//! Spreads an unspread table for a statement that names or changes its fragments.
//!
//! Invariant: the statement then finds the fragments that it would find if the table had been spread from the start.

use atoll_model::{Catalog, LayoutRequest, RelationId, Result, SpreadCause, Table};
use atoll_ports::session::Notice;
use atoll_sql::syntax::tree::ClusterOperation;

use super::context::ClusterContext;

/// The number of attempts, each of which concurrent DDL can abort.
const MAX_ATTEMPTS: u32 = 3;

/// Returns the unspread table that must spread before an operation.
pub(super) fn needed_table(
    cx: &ClusterContext<'_>,
    catalog: &Catalog,
    operation: &ClusterOperation,
) -> Result<Option<RelationId>> {
    use ClusterOperation as Op;
    let owner_of = |table: Option<&str>, fragment: &str| {
        catalog
            .placement()
            .unspread_table_of(table.map(|table| cx.table_name(table)).as_ref(), fragment)
            .map(|table| table.id)
    };
    Ok(match operation {
        Op::MoveFragment { fragment, to, .. } => match owner_of(fragment.table.as_deref(), &fragment.name) {
            Some(table) => catalog.placement().site_named(to).map(|_| Some(table))?,
            None => None,
        },
        Op::SplitFragment { fragment, .. } => owner_of(fragment.table.as_deref(), &fragment.name),
        Op::MergeFragments { first, table, .. } => owner_of(table.as_deref(), first),
        Op::SaltKey { table, .. } | Op::SplitHotFragments(Some(table)) => {
            let root = catalog.table(cx.relation_name(table)?).map(|table| catalog.tables().root_of(table));
            root.filter(|root| catalog.placement().is_unspread(root)).map(|root| root.id)
        }
        _ => None,
    })
}

/// Spreads a table online, unless another session has done so.
pub(super) async fn run(cx: &ClusterContext<'_>, id: RelationId, notices: &mut Vec<Notice>) -> Result<()> {
    let mut outcome = Ok(());
    for _ in 0..MAX_ATTEMPTS {
        let before = cx.shared.cluster.catalog();
        let Some(table) = before.tables().get(&id).filter(|table| before.placement().is_unspread(table)) else {
            return Ok(());
        };
        outcome = attempt(cx, table).await;
        let after = cx.shared.cluster.catalog();
        if let Some(table) = after.tables().get(&id).filter(|table| !after.placement().is_unspread(table)) {
            let message = format!("table \"{}\" now has {}", table.name, after.placement().describe_layout(table));
            notices.push(Notice::new("NOTICE", "00000", message));
            return Ok(());
        }
        if after.tables().get(&id) == Some(table) {
            break;
        }
    }
    outcome
}

async fn attempt(cx: &ClusterContext<'_>, table: &Table) -> Result<()> {
    let splitter = cx.shared.cluster.splitter();
    if table.change_id().is_some() && !table.is_spreading_automatically() {
        return splitter.await_layout_change(table).await;
    }
    let started = splitter.begin_layout_change(table, LayoutRequest::spreading(SpreadCause::Statement)).await?;
    splitter.await_layout_change(&started).await
}
