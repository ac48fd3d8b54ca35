//! Starts and cancels layout changes, and runs those whose target fragments writers cannot keep up to date.
//!
//! Invariant: such targets stay empty until one transaction fills them and switches to them under the table locks.

use super::execute::{self, LOCK_TIMEOUT, SWITCH_LOCK_TIMEOUT};
use super::{RepartitionId, SplitManager, ended_error};
use crate::cluster::term::NodeRequest;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, LayoutRequest, LayoutStep, RelationName, RepartitionStep,
    Result, SiteId, Table, clock, probes,
};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, MoveInfo, SchemaChanges as _, SiteInfo as _, TableLock, TableLocks as _,
};
use atoll_ports::join::try_join_all;
use atoll_ports::site::BranchOptions;
use atoll_ports::task::delay_point;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which a cancellation asks the change to release its table locks.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a layout change, and returns the definition that records it. It replaces automatic spreading, and a split by
/// size.
pub(super) async fn begin(node: &Arc<NodeContext>, table: &Table, request: LayoutRequest) -> Result<Table> {
    let options = BranchOptions { lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() };
    if !node.sites.regions().is_empty() {
        Box::pin(await_regional_groups(node, options, table, &request)).await?;
    }
    loop {
        let outcome = begin_in(node, Txn::begin(node, options), table, request.clone()).await;
        let is_busy = outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotInPrerequisiteState);
        if !is_busy || end_of_automatic_change(&node.catalog.latest(), &table.name).is_none() {
            return outcome;
        }
        // This commits separately, because new replica groups cannot be created under the catalog lock.
        let txn = Txn::begin(node, options);
        txn.lock_definitions(&[]).await?;
        let end = end_of_automatic_change(&txn.catalog(), &table.name);
        if let Some(command) = end {
            probes::rare("spreading: gives way to a layout change");
            txn.apply(command).await?;
        }
        txn.commit().await?;
    }
}

/// Creates the regional groups that a change needs, and waits for their leaders. The table's writers would otherwise
/// wait for those elections.
async fn await_regional_groups(
    node: &Arc<NodeContext>,
    options: BranchOptions,
    table: &Table,
    request: &LayoutRequest,
) -> Result<()> {
    let earlier = node.catalog.latest();
    let step = LayoutStep::Begin(Box::new(request.clone()));
    // The start of the change reports any error of the request.
    let _ = Txn::begin(node, options).preview(vec![CatalogCommand::Layout { table: table.name.clone(), step }]).await;
    let mut created: BTreeSet<SiteId> = node.catalog.latest().sites().regional_groups().map(|group| group.id).collect();
    created.retain(|group| !earlier.sites().is_group(*group));
    check_reachable(node, created).await
}

/// Returns the command that ends a table's change in progress, if that change gives way to a layout change.
fn end_of_automatic_change(catalog: &Catalog, name: &RelationName) -> Option<CatalogCommand> {
    let table = catalog.table(name)?;
    if table.is_spreading_automatically() {
        return Some(CatalogCommand::Layout { table: name.clone(), step: LayoutStep::Cancel });
    }
    table.is_splitting_by_size().then(|| execute::step_command(name, RepartitionStep::Abort))
}

/// Starts a layout change in `txn`, and commits.
pub(super) async fn begin_in(
    node: &NodeContext,
    txn: Arc<Txn>,
    table: &Table,
    mut request: LayoutRequest,
) -> Result<Table> {
    request.down_sites =
        node.catalog.latest().sites().keys().copied().filter(|site| node.sites.is_down(*site)).collect();
    txn.apply(CatalogCommand::Layout { table: table.name.clone(), step: LayoutStep::Begin(Box::new(request)) }).await?;
    let is_unchanged = |own: &&Arc<Table>| {
        let fragments = if table.is_spreading_automatically() { &own.fragments } else { &table.fragments };
        own.eq_ignoring_replicas(&Table { fragments: fragments.clone(), ..table.clone() })
    };
    let Some(started) = txn.catalog().table(&table.name).filter(is_unchanged).cloned() else {
        let message = format!("the definition of table \"{}\" has changed since the statement began", table.name);
        return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the statement."));
    };
    // Writers wait meanwhile, and a group that has just defined its targets has responded.
    let mut unchecked = target_sites(&started);
    let catalog = txn.catalog();
    unchecked.retain(|site| started.target_fragments().is_empty() || !catalog.sites().is_group(*site));
    check_reachable(node, unchecked).await?;
    txn.commit().await?;
    Ok(Arc::unwrap_or_clone(started))
}

pub(super) async fn cancel(manager: &SplitManager, table: &RelationName) -> Result<()> {
    let node = &manager.node;
    let catalog = manager.node.catalog.latest();
    let head = catalog.table(table).and_then(|table| catalog.placement().changing_tables(table.id).into_iter().next());
    let id = head.filter(|head| head.target_layout().is_some()).and_then(|head| head.change_id());
    let txn = Txn::begin(node, BranchOptions { lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() });
    let interrupt = async {
        loop {
            tokio::time::sleep(INTERRUPT_INTERVAL).await;
            let Some(id) = id else { continue };
            let Some(term) = node.role.follower_term() else {
                manager.interrupt(id);
                continue;
            };
            if let Err(error) = term.call_coordinator::<()>(&NodeRequest::InterruptLayoutChange(id)).await {
                return error;
            }
        }
    };
    tokio::select! {
        outcome = txn.apply(CatalogCommand::Layout { table: table.clone(), step: LayoutStep::Cancel }) => outcome?,
        error = interrupt => return Err(error),
    }
    txn.commit().await?;
    node.serving.step_finished.notify_waiters();
    Ok(())
}

/// Fills the targets and switches to them. The catalog is locked only for the switch, so other DDL can run meanwhile.
pub(super) async fn fill_and_switch(manager: &SplitManager, head: &Table, id: RepartitionId) -> Result<()> {
    let txn =
        Txn::begin(&manager.node, BranchOptions { lock_timeout: SWITCH_LOCK_TIMEOUT, ..BranchOptions::default() });
    let mut interrupted = manager.interrupted.subscribe();
    let interruption = async { while interrupted.changed().await.is_ok() && *interrupted.borrow() != Some(id) {} };
    tokio::select! {
        outcome = fill(manager, &txn, head, id) => outcome?,
        () = interruption => return Err(ended_error()),
    }
    execute::switch(&manager.node, &txn, &head.name).await
}

/// Locks the tables, fills their targets, and locks the catalog.
async fn fill(manager: &SplitManager, txn: &Txn, head: &Table, id: RepartitionId) -> Result<()> {
    let catalog = txn.catalog();
    let tables = catalog.placement().changing_tables(head.id);
    if tables.first().and_then(|first| first.change_id()) != Some(id) {
        return Err(ended_error());
    }
    // Referencing tables are locked now, because a deadlock with their writers at the switch would waste the copy.
    let scheme = head.with_target_layout().fragmentation;
    let is_involved = |other: &&Arc<Table>| {
        matches!(scheme, Fragmentation::Derived { parent, .. } if parent == other.id)
            || tables.iter().any(|own| own.id == other.id || other.foreign_keys.iter().any(|key| key.parent == own.id))
    };
    let involved: Vec<Arc<Table>> = catalog.tables().values().filter(is_involved).cloned().collect();
    for table in &involved {
        txn.lock_table(table, TableLock::Exclusive).await?;
        txn.replica_sync().converge_replicas(table, None).await?;
    }
    manager.update_progress(id, |info| info.rows = 0);
    for table in &tables {
        txn.target_fill().fill_targets(table, &|rows| manager.count_copied_rows(id, table.id, rows)).await?;
    }
    delay_point("repartition: after a copy under the table lock").await;
    // Waiting for other DDL blocks the writers for less time than a second copy would.
    loop {
        match txn.lock_definitions(&[]).await {
            Err(error) if error.kind() == ErrorKind::LockTimeout => {}
            outcome => return outcome,
        }
    }
}

/// Returns the sites that will store a table after its layout change.
pub(super) fn target_sites(table: &Table) -> BTreeSet<SiteId> {
    table.with_target_layout().fragments.iter().flat_map(|fragment| &fragment.replicas).copied().collect()
}

/// Checks that all `sites` respond.
pub(super) async fn check_reachable(node: &NodeContext, sites: BTreeSet<SiteId>) -> Result<()> {
    let mut checks = Vec::with_capacity(sites.len());
    for site in sites {
        let site = node.sites.get(site)?.site;
        checks.push(async move { site.in_doubt().await.map(drop) });
    }
    try_join_all(checks).await.map(drop)
}

pub(super) fn initial_move_info(catalog: &Catalog, table: &Table) -> MoveInfo {
    MoveInfo {
        table: catalog.display_name(&table.name),
        fragment: String::new(),
        source: None,
        target: catalog.placement().describe_layout(&table.with_target_layout()),
        state: "copying".into(),
        rows: 0,
        rows_estimated: 0,
        rows_written: 0,
        started_at: Some(clock::now()),
        last_error: None,
    }
}
