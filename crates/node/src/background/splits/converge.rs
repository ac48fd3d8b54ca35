//! The task that converges a table's replicas on the sites of its [`ReplicaChange`]. It only applies catalog steps.
//! The backfill tasks of [`crate::background::replicas`] copy the rows.
//!
//! Invariants: the next step follows from the catalog alone, so the task resumes after a crash. Surplus replicas are
//! dropped only after the remaining ones have responded.

use super::execute::SWITCH_LOCK_TIMEOUT;
use super::{RepartitionId, SplitManager, ended_error, layout};
use crate::background::chunking::is_transient;
use crate::background::replicas;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Catalog, CatalogCommand, ErrorKind, LayoutStep, ReplicaChange, Result, Table};
use atoll_ports::cluster::{CatalogAccess as _, SchemaChanges as _, SiteInfo as _};
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between checks of the backfills.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(manager: Weak<SplitManager>, started: Arc<Table>, id: RepartitionId, job: JobHandle) {
    job.set_name(started.name.as_str());
    while let Some(manager) = manager.upgrade() {
        let changed = manager.changed.clone();
        let changed = changed.notified();
        let catalog = manager.node.catalog.latest();
        let Some(table) = catalog.tables().get(&started.id).filter(|table| table.change_id() == Some(id)) else {
            return manager.end_task(&started, id, &catalog);
        };
        let delay = match Box::pin(advance(&manager, &catalog, table)).await {
            Ok(()) => {
                job.record_success();
                POLL_INTERVAL
            }
            Err(error) => {
                manager.update_progress(id, |info| info.last_error = Some(error.message().to_owned()));
                let delay = job.record_failure(&error);
                // The prerequisite is usually the purge of an earlier replica on the same site.
                let is_delayed = is_transient(&error) || error.kind() == ErrorKind::NotInPrerequisiteState;
                if !is_delayed && manager.abort_error(id).is_none() {
                    tracing::error!(table = %table.name, %error, "aborting layout change");
                    manager.record_outcome(id, "failed", Some(error));
                }
                delay
            }
        };
        drop(manager);
        let _ = tokio::time::timeout(delay, changed).await;
    }
}

/// Applies the next step, if there is one.
async fn advance(manager: &SplitManager, catalog: &Catalog, table: &Table) -> Result<()> {
    let Some(change) = &table.repartitioning.replica_change else { return Ok(()) };
    if manager.abort_error(change.id).is_some() {
        return apply(&manager.node, table, LayoutStep::Cancel).await;
    }
    observe_backfills(manager, catalog, table, change)?;
    let Some(step) = change.next_step(table) else { return Ok(()) };
    if step == LayoutStep::Finish {
        manager.update_progress(change.id, |info| info.state = "switching".into());
        layout::check_reachable(&manager.node, layout::target_sites(table)).await?;
    }
    apply(&manager.node, table, step).await
}

/// Updates the progress. Fails with the error of a backfill that has stopped.
fn observe_backfills(manager: &SplitManager, catalog: &Catalog, root: &Table, change: &ReplicaChange) -> Result<()> {
    let mut done = 0;
    let mut total = 0;
    let mut last_error = None;
    for table in catalog.placement().co_located_tables(root.id) {
        for (position, site) in change.added_replicas() {
            let fragment = &table.fragments[position];
            if fragment.joining.contains_key(&site) {
                replicas::backfill_error(&manager.replicas, (fragment.id, site)).map_or(Ok(()), Err)?;
            }
            let (written, error) = manager.replicas.progress((fragment.id, site));
            let rows = manager.node.sites.statistics(&table, fragment.id).rows.max(written);
            done += if fragment.replicas.contains(&site) { rows } else { written };
            total += rows;
            // Each step of the change makes the running backfills repeat a chunk.
            let error = error.filter(|error| error.kind() != ErrorKind::SerializationFailure);
            last_error = error.map(|error| error.message().to_owned()).or(last_error);
            if fragment.stale_replicas.contains_key(&site) {
                last_error = Some(format!("site \"{}\" is down", catalog.sites().name_of(site)));
            }
        }
    }
    manager.update_progress(change.id, |info| {
        (info.rows, info.rows_written, info.rows_estimated) = (done, done, total);
        info.last_error = last_error.or(info.last_error.take());
    });
    Ok(())
}

async fn apply(node: &Arc<NodeContext>, table: &Table, step: LayoutStep) -> Result<()> {
    let txn = Txn::begin(node, BranchOptions { lock_timeout: SWITCH_LOCK_TIMEOUT, ..BranchOptions::default() });
    txn.lock_definitions(&[]).await?;
    if txn.catalog().table(&table.name).and_then(|current| current.change_id()) != table.change_id() {
        return Err(ended_error());
    }
    txn.apply(CatalogCommand::Layout { table: table.name.clone(), step }).await?;
    replicas::commit_replica_change(node, txn).await?;
    node.serving.wake.notify_one();
    node.serving.step_finished.notify_waiters();
    Ok(())
}
