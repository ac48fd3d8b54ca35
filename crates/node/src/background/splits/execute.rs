//! Starts a repartition (a split or merge) and waits for it to finish. The *target fragments* are the new fragments
//! that will replace the existing ones.
//!
//! Invariant: if writers cannot keep the target fragments up to date, a single transaction starts a split or merge,
//! fills the targets and switches to them.

use super::{RepartitionId, SplitManager, load};
use crate::background::replicas::commit_replica_change;
use crate::cluster::term::NodeRequest;
use crate::rows::Key;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, FragmentBounds, RelationName, RepartitionOp, RepartitionStep, Result,
    SiteId, Table, probes,
};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _, SiteInfo};
use atoll_ports::scheduler;
use atoll_ports::site::BranchOptions;
use atoll_ports::task::delay_point;
use futures::TryStreamExt as _;
use std::sync::Arc;
use std::time::Duration;

/// Lock timeout for starting a manual repartition. A load-based one uses a shorter timeout, so that writers do not wait
/// long.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const AUTO_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of row keys in the sample of a fragment.
const MAX_SAMPLED_KEYS: usize = 4096;

/// Time that the switch waits for existing writers, while blocking new ones, before it backs off.
pub(super) const SWITCH_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A repartition that has been started.
pub(super) struct StartedRepartition {
    /// The root table, as the first catalog of the repartition defines it.
    table: Arc<Table>,
    /// The names of the target fragments.
    pub(super) targets: Vec<String>,
}

/// Starts a repartition. A repartition that runs entirely under table locks has already finished when this returns.
pub(super) async fn begin(
    node: &Arc<NodeContext>,
    table: &RelationName,
    mut operation: RepartitionOp,
    by_load: bool,
) -> Result<StartedRepartition> {
    let catalog = node.catalog.latest();
    if let RepartitionOp::Split { fragment, at: split_key @ None } = &mut operation {
        *split_key =
            choose_split_key(node, &catalog, catalog.placement().fragment_named(Some(table), fragment)?).await?;
    }
    let down_sites = catalog.sites().keys().copied().filter(|site| node.sites.is_down(*site)).collect();
    let lock_timeout = if by_load { AUTO_LOCK_TIMEOUT } else { LOCK_TIMEOUT };
    let txn = Txn::begin(node, BranchOptions { lock_timeout, ..BranchOptions::default() });
    txn.apply(step_command(table, RepartitionStep::Begin { operation, by_load, down_sites })).await?;
    let catalog = txn.catalog();
    let tables = catalog.table(table).map(|table| catalog.placement().co_located_tables(table.id)).unwrap_or_default();
    let Some(root) = tables.first() else {
        return Err(Error::internal(format!("table \"{table}\" has no target fragments")));
    };
    if tables.iter().any(|table| catalog.placement().fills_targets_under_lock(table)) {
        for table in &tables {
            txn.target_fill().fill_targets(table, &|_| {}).await?;
        }
        switch(node, &txn, table).await?;
    } else {
        txn.commit().await?;
    }
    let targets = root.target_fragments().iter().map(|target| target.name.clone()).collect();
    Ok(StartedRepartition { table: root.clone(), targets })
}

pub(super) fn step_command(table: &RelationName, step: RepartitionStep) -> CatalogCommand {
    CatalogCommand::Repartition { table: table.to_owned(), step }
}

/// Switches to the target fragments and commits.
pub(super) async fn switch(node: &Arc<NodeContext>, txn: &Arc<Txn>, table: &RelationName) -> Result<()> {
    txn.apply(step_command(table, RepartitionStep::Switch)).await?;
    delay_point("repartition: before the commit of the switch").await;
    commit_replica_change(node, txn.clone()).await
}

/// Waits until the target fragments serve.
pub(super) async fn wait_for(manager: &SplitManager, started: &StartedRepartition) -> Result<()> {
    wait_for_change(manager, &started.table).await
}

/// Waits for the end of the repartition or replica change that the definition `started` records.
pub(super) async fn wait_for_change(manager: &SplitManager, started: &Table) -> Result<()> {
    let Some(id) = started.change_id() else { return Ok(()) };
    let (change, view) = match started.target_layout() {
        Some(_) => ("layout change", "atoll.layout_changes"),
        None if started.is_moving_by_repartition() => ("move", "atoll.moves"),
        None => ("fragment split or merge", "atoll.moves"),
    };
    loop {
        let changed = manager.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable();
        match manager.node.catalog.latest().tables().get(&started.id) {
            Some(table) if table.change_id() == Some(id) => {}
            Some(table) if has_succeeded(started, table) => return Ok(()),
            _ => return Err(fetch_abort_error(manager, id).await?.unwrap_or_else(|| cancelled_error(change))),
        }
        tokio::select! {
            () = changed => {}
            () = manager.node.role.term_ended() => return Err(coordinator_changed_error(change, view)),
        }
    }
}

/// Returns true if the change that `started` records, which has ended, has taken effect in `current`.
pub(super) fn has_succeeded(started: &Table, current: &Table) -> bool {
    match &started.repartitioning.replica_change {
        Some(change) => change.is_complete(current),
        // A rewrite of a leaderless table also starts a generation.
        None if started.leaderless().is_some() && started.target_layout().is_some() => {
            started.change_id().is_some_and(|id| current.fragment_position(id).is_some())
        }
        None => current.repartitioning.generation > started.repartitioning.generation,
    }
}

fn cancelled_error(change: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("the {change} was aborted"))
        .detail("It was cancelled, or the table's definition or replicas were changed concurrently.")
}

fn coordinator_changed_error(change: &str, view: &str) -> Error {
    Error::new(
        ErrorKind::StatementCompletionUnknown,
        format!("the coordinator changed; the {change} continues on the new coordinator"),
    )
    .hint(format!("Use SELECT * FROM {view} to see its progress."))
    .indeterminate()
}

/// Returns the key at which to split a range fragment: the median key of its load if that is usable, and otherwise the
/// median key of its rows.
async fn choose_split_key(
    node: &Arc<NodeContext>,
    catalog: &Catalog,
    (table, fragment_index): (&Arc<Table>, usize),
) -> Result<Option<Key>> {
    if !matches!(table.fragments[fragment_index].bounds, FragmentBounds::Range { .. }) {
        return Ok(None);
    }
    let loads = load::co_located_loads(node, &catalog.placement().co_located_tables(table.id)).await;
    match loads.get(fragment_index).filter(|load| !load.is_ascending()).and_then(load::Load::median_key) {
        Some(key) => Ok(Some(key)),
        None => Ok(load::weighted_median(&sample_row_keys(node, table, fragment_index).await?)),
    }
}

/// Returns the fragmentation keys of evenly spaced rows of a fragment, with equal weights. The sampling stride doubles
/// whenever the sample is full.
pub(super) async fn sample_row_keys(
    node: &Arc<NodeContext>,
    table: &Arc<Table>,
    fragment_index: usize,
) -> Result<Vec<(Key, f64)>> {
    let txn = Txn::begin(node, BranchOptions { read_only: true, ..maintenance_options() });
    let rows = txn.storage().stored_columns(table, fragment_index, None, &table.fragmentation_positions()).await?;
    let mut rows = scheduler::paced(rows);
    let max_keys = probes::threshold("repartition: keys sampled for the median", 4, MAX_SAMPLED_KEYS);
    let mut keys = vec![];
    let mut stride = 1u64;
    let mut row_count = 0u64;
    while let Some(batch) = rows.try_next().await? {
        for key in batch {
            if row_count.is_multiple_of(stride) {
                keys.push((key, 1.0));
            }
            row_count += 1;
            if keys.len() == max_keys {
                keys = keys.into_iter().step_by(2).collect();
                stride *= 2;
            }
        }
    }
    Ok(keys)
}

/// Returns the error that ended a repartition, as the coordinator recorded it.
async fn fetch_abort_error(manager: &SplitManager, repartition_id: RepartitionId) -> Result<Option<Error>> {
    match manager.node.role.follower_term() {
        None => Ok(manager.abort_error(repartition_id)),
        Some(term) => term.call_coordinator(&NodeRequest::BackfillError(repartition_id, SiteId(0))).await,
    }
}

impl SplitManager {
    /// Records the outcome of a change that `catalog` no longer has.
    pub(super) fn end_task(&self, started: &Table, id: RepartitionId, catalog: &Catalog) {
        if let Some(table) = catalog.tables().get(&started.id).filter(|table| has_succeeded(started, table)) {
            tracing::info!(table = %table.name, layout = catalog.placement().describe_layout(table), "new layout is now serving");
            self.record_outcome(id, "done", None);
        } else if self.abort_error(id).is_none() {
            probes::rare("repartition: is cancelled or abandoned");
            self.record_outcome(id, "cancelled", None);
        }
        self.in_progress.lock().remove(&id);
    }
}
