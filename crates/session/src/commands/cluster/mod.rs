//! The statements that administer fragments and nodes.
//!
//! Invariant: only administrators may run these statements, and only outside a transaction block, because their work
//! continues independently of the session.

mod backup;
mod context;
mod events;
mod host_rules;
mod layout;
mod partition_region;
mod rejoin;
mod restore;
mod settings;
mod splits;
mod spread;
mod standby;
mod verify;

use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{Catalog, Error, ErrorKind, NodeId, RelationName, Result};
use atoll_ports::cluster::{MoveRequest, RebalanceRequest};
use atoll_ports::repair::{LossScope, Repair};
use atoll_ports::session::{Execution, Notice, ResultColumn};
use atoll_sql::syntax::tree::{ClusterOperation, DataLossScope, FragmentName, Name};
pub(crate) use context::{ClusterContext, DdlOptions};
use events::OperationEvents;
pub(crate) use restore::copy_for_standby;

/// Returns the result columns of an operation.
pub(crate) fn columns(operation: &ClusterOperation) -> Vec<ResultColumn> {
    match operation {
        ClusterOperation::SplitHotFragments(_) => splits::hot_fragment_columns(),
        ClusterOperation::Verify(_) => verify::columns(),
        ClusterOperation::Backup(action, _) => backup::columns(action),
        _ => vec![],
    }
}

/// Returns true if an operation will look up tables or fragments. It finds only those of the shared catalog.
pub(crate) fn resolves_tables(cx: &ClusterContext<'_>, operation: &ClusterOperation) -> bool {
    use ClusterOperation as Op;
    let names_no_table = matches!(
        operation,
        Op::ReopenSite { .. }
            | Op::SetSetting(..)
            | Op::ResetSetting(_)
            | Op::AddNode(_)
            | Op::DrainNode { .. }
            | Op::RemoveNode { .. }
            | Op::Rebalance { .. }
            | Op::ResetFragmentStatistics
            | Op::Backup(..)
            | Op::Standby(_)
    );
    !names_no_table && check_not_in_block(cx, operation, "").is_ok()
}

/// Runs an operation with its event triggers. For those, `new_context` returns a context of the client's session with
/// a new transaction. The caller must make a streamed result cancellable.
///
/// # Errors
/// `InsufficientPrivilege`, `ActiveTransaction`, or the error of the operation.
pub(crate) async fn run(
    cx: &ClusterContext<'_>,
    operation: &ClusterOperation,
    new_context: &(dyn Fn() -> StatementContext + Sync),
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    use ClusterOperation as Op;
    let catalog = cx.shared.cluster.catalog();
    let (command, action) = describe(operation);
    // A layout change requires the table's owner instead.
    if !matches!(operation, Op::ChangeLayout(_) | Op::CancelLayoutChange(_)) {
        if matches!(operation, Op::Backup(..) | Op::Standby(_)) {
            privileges::check_superuser(&catalog, &cx.identity.current_user, action)?;
        }
        privileges::check_administrator(&catalog, &cx.identity.current_user, action)?;
    }
    check_not_in_block(cx, operation, command)?;
    let events = Box::pin(OperationEvents::start(cx, operation, new_context)).await?;
    let execution = run_alone(cx, operation, command, notices).await?;
    if let Some(events) = events {
        Box::pin(events.end(cx, operation)).await?;
    }
    Ok(execution)
}

/// Runs an authorized operation, whose name is `command`, without its event triggers.
async fn run_alone(
    cx: &ClusterContext<'_>,
    operation: &ClusterOperation,
    command: &'static str,
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    use ClusterOperation as Op;
    let cluster = &cx.shared.cluster;
    let catalog = cluster.catalog();
    if catalog.is_following() && matches!(operation, Op::AcceptDataLoss(_) | Op::ReopenSite { accepts_loss: true, .. })
    {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cannot accept data loss on a standby")
            .detail("The standby would differ from its primary.")
            .hint("Start a new standby, or run PROMOTE WITH (detach) first."));
    }
    let catalog = match spread::needed_table(cx, &catalog, operation)? {
        Some(table) => Box::pin(spread::run(cx, table, notices)).await.map(|()| cluster.catalog())?,
        None => catalog,
    };
    let maintenance = cluster.maintenance();
    match operation {
        Op::MoveFragment { fragment, from, to, wait } => {
            let (table, fragment) = resolve_fragment(cx, &catalog, fragment)?;
            let from = from.as_ref().map(Name::to_string);
            let to = to.to_string();
            maintenance.move_fragment(MoveRequest { table, fragment, from, to, wait: *wait }).await?;
        }
        Op::ChangeLayout(change) => return Box::pin(layout::change(cx, &catalog, change, notices)).await,
        Op::CancelLayoutChange(table) => Box::pin(layout::cancel(cx, &catalog, table)).await?,
        Op::CancelMove(fragment) => {
            let (table, fragment) = resolve_fragment(cx, &catalog, fragment)?;
            maintenance.cancel_move(&table, &fragment).await?;
        }
        Op::RebuildFragment { fragment: FragmentName { name, table }, site, wait } => {
            let table = table.as_ref().map(|table| cx.table_name(table));
            let fragment = name.to_string();
            repair(cx, Repair::Rebuild { table, fragment, site: site.to_string(), wait: *wait }, notices).await?;
        }
        Op::AcceptDataLoss(scope) => repair(cx, Repair::AcceptLoss(loss_scope(cx, scope)), notices).await?,
        Op::ReopenSite { group, member, accepts_loss } => {
            let group = group.to_string();
            let member = member.to_string();
            repair(cx, Repair::Reopen { group, member, accepts_loss: *accepts_loss }, notices).await?;
        }
        Op::SetSetting(name, value) if host_rules::is_setting(name.as_str()) => {
            Box::pin(host_rules::change(cx, name.as_str(), Some(value.as_str()), notices)).await?;
        }
        Op::ResetSetting(Some(name)) if host_rules::is_setting(name.as_str()) => {
            Box::pin(host_rules::change(cx, name.as_str(), None, notices)).await?;
        }
        Op::SetSetting(name, value) => {
            Box::pin(settings::change(&**cluster, Some(name.as_str()), Some(value.as_str()), notices)).await?;
        }
        Op::ResetSetting(name) => Box::pin(settings::change(&**cluster, name.as_deref(), None, notices)).await?,
        Op::AddNode(address) => {
            maintenance.add_node(address).await?;
            settings::await_default_groups(&**cluster, notices).await;
        }
        Op::DrainNode { node, wait } | Op::RemoveNode { node, wait } => {
            let remove = matches!(operation, Op::RemoveNode { .. });
            maintenance.rebalance(RebalanceRequest { drained_node: Some(NodeId(*node)), remove, wait: *wait }).await?;
        }
        Op::Rebalance { wait } => {
            maintenance.rebalance(RebalanceRequest { drained_node: None, remove: false, wait: *wait }).await?;
        }
        Op::SplitFragment { fragment, at } => splits::split(cx, &catalog, fragment, at).await?,
        Op::MergeFragments { first, second, table } => {
            splits::merge(cx, &catalog, table.as_deref(), first, second).await?
        }
        Op::SaltKey { table, key, buckets } => return splits::salt(cx, &catalog, table, key, Some(*buckets)).await,
        Op::UnsaltKey { table, key } => return splits::salt(cx, &catalog, table, key, None).await,
        Op::SplitHotFragments(table) => return splits::split_hot(cx, table.as_ref()).await,
        Op::ResetFragmentStatistics => cluster.splitter().reset_loads().await?,
        Op::Backup(action, location) => return Box::pin(backup::run(cx, action, location, notices)).await,
        Op::Standby(action) => Box::pin(standby::run(cx, action, notices)).await?,
        Op::Verify(tables) => return verify::start(cx, &catalog, tables),
    }
    Ok(Execution::Done { tag: command, rows: None })
}

/// Returns the name of an operation, and the action that a permission error reports.
fn describe(operation: &ClusterOperation) -> (&'static str, &'static str) {
    use ClusterOperation as Op;
    match operation {
        Op::MoveFragment { .. } => ("MOVE FRAGMENT", "move a fragment"),
        Op::ChangeLayout(_) => ("a layout change", "change a layout"),
        Op::CancelLayoutChange(_) => ("CANCEL LAYOUT CHANGE", "change a layout"),
        Op::CancelMove(_) => ("CANCEL MOVE", "move a fragment"),
        Op::RebuildFragment { .. } => ("REBUILD FRAGMENT", "rebuild a replica"),
        Op::AcceptDataLoss(_) => ("ACCEPT DATA LOSS", "accept data loss"),
        Op::ReopenSite { .. } => ("REOPEN SITE", "accept data loss"),
        Op::SetSetting(..) | Op::ResetSetting(_) => ("ALTER CLUSTER", "change cluster settings"),
        Op::AddNode(_) => ("ADD NODE", "add a node"),
        Op::DrainNode { .. } => ("DRAIN NODE", "move fragments between nodes"),
        Op::RemoveNode { .. } => ("REMOVE NODE", "move fragments between nodes"),
        Op::Rebalance { .. } => ("REBALANCE", "move fragments between nodes"),
        Op::SplitFragment { .. } => ("SPLIT FRAGMENT", "split a fragment"),
        Op::MergeFragments { .. } => ("MERGE FRAGMENTS", "merge fragments"),
        Op::SaltKey { .. } => ("SALT KEY", "salt a key"),
        Op::UnsaltKey { .. } => ("UNSALT KEY", "unsalt a key"),
        Op::SplitHotFragments(_) => ("SPLIT HOT FRAGMENTS", "split a fragment"),
        Op::ResetFragmentStatistics => ("RESET FRAGMENT STATISTICS", "reset fragment statistics"),
        // VERIFY changes nothing, but it reveals row keys and blocks DDL.
        Op::Verify(_) => ("VERIFY", "verify tables"),
        Op::Backup(action, _) => backup::describe(action),
        Op::Standby(action) => standby::describe(action),
    }
}

fn check_not_in_block(cx: &ClusterContext<'_>, operation: &ClusterOperation, command: &str) -> Result<()> {
    let is_verify = matches!(operation, ClusterOperation::Verify(_));
    // An implicit transaction counts too, because earlier statements in the query string are not committed yet.
    if !cx.is_in_block && !cx.txn.is_some_and(|txn| is_verify || txn.has_writes()) {
        return Ok(());
    }
    let error = Error::new(ErrorKind::ActiveTransaction, format!("{command} cannot run inside a transaction block"));
    Err(if is_verify { error.detail("VERIFY checks committed data in separate transactions.") } else { error })
}

/// Returns the names of a fragment's table and of the fragment.
fn resolve_fragment(
    cx: &ClusterContext<'_>,
    catalog: &Catalog,
    fragment: &FragmentName,
) -> Result<(RelationName, String)> {
    let (table, index) = catalog
        .placement()
        .fragment_named(fragment.table.as_ref().map(|table| cx.table_name(table)).as_ref(), &fragment.name)?;
    Ok((table.name.clone(), table.fragments[index].name.clone()))
}

async fn repair(cx: &ClusterContext<'_>, repair: Repair, notices: &mut Vec<Notice>) -> Result<()> {
    for message in cx.shared.cluster.maintenance().repair(repair).await? {
        notices.push(Notice::new("NOTICE", "00000", message));
    }
    Ok(())
}

fn loss_scope(cx: &ClusterContext<'_>, scope: &DataLossScope) -> LossScope {
    match scope {
        DataLossScope::Fragment { fragment, using } => LossScope::Fragment {
            table: fragment.table.as_ref().map(|table| cx.table_name(table)),
            fragment: fragment.name.to_string(),
            keep: using.as_ref().map(Name::to_string),
        },
        DataLossScope::Table(table) => LossScope::Table(cx.table_name(table)),
        DataLossScope::Site(site) => LossScope::Site(site.to_string()),
        DataLossScope::Region(region) => LossScope::Region(region.to_string()),
    }
}
