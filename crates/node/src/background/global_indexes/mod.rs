//! The coordinator's job that completes global indexes while their tables are in use.
//!
//! Writers maintain an entry table from its creation on, but it lacks the entries of older rows. After a loss of data
//! it may also have wrong ones. A [`build`] repairs both. It then [compares](compare) the entries with the rows, and
//! marks the index as complete. Progress is not stored, so a new coordinator starts again.
//!
//! Invariant: the job completes an index only if its entries have matched the rows in one snapshot since it was last
//! invalidated.

mod build;
pub(super) mod compare;

use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{EntryTable, RelationId, Result, SiteId, Table, probes};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _};
use atoll_ports::scheduler;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use build::Build;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between checks for incomplete indexes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the job until the node is dropped.
pub(crate) async fn run(node: Weak<NodeContext>, job: JobHandle) {
    let mut builds = BTreeMap::new();
    let interval = probes::threshold("global index: interval of checks", Duration::from_millis(100), CHECK_INTERVAL);
    let mut delay = interval;
    loop {
        ticks::pause(delay).await;
        let Some(node) = node.upgrade() else { return };
        delay = job.record_round(advance_all(&node, &mut builds).await, interval);
    }
}

/// Lets the builds take turns until each has ended or failed. A failed one keeps its progress.
async fn advance_all(node: &Arc<NodeContext>, builds: &mut BTreeMap<RelationId, Build>) -> Result<()> {
    let mut failed = BTreeSet::new();
    let mut outcome = Ok(());
    loop {
        let catalog = node.catalog.latest();
        let states = catalog.global_index_states();
        builds.retain(|id, build| states.get(id) == Some(&build.state));
        for (id, state) in states.iter().filter(|(_, state)| !state.is_complete) {
            builds.entry(*id).or_insert_with(|| Build::new(node, *id, *state));
        }
        if builds.keys().all(|id| failed.contains(id)) {
            return outcome;
        }
        for (id, build) in builds.iter_mut() {
            if failed.contains(id) {
                continue;
            }
            let started_at = Instant::now();
            let result = Box::pin(build.step(node)).await;
            // The build of an index that has been dropped or invalidated ends without an error.
            if let Err(error) = result
                && node.catalog.latest().global_index_states().get(id) == Some(&build.state)
            {
                probes::rare("global index: a step of the build is repeated");
                failed.insert(*id);
                outcome = Err(error);
            }
            scheduler::pace(started_at.elapsed()).await;
        }
    }
}

/// Stops all reliance on the global indexes that have rows or entries on these sites, which may lose commits. The job
/// then builds them again. This takes no table lock, because writers may be waiting for the sites.
pub(super) async fn invalidate(node: &Arc<NodeContext>, sites: &BTreeSet<SiteId>) -> Result<()> {
    let is_on_sites =
        |table: &Table| table.fragments.iter().flat_map(|own| &own.replicas).any(|site| sites.contains(site));
    let is_affected = |entries: &EntryTable| is_on_sites(&entries.indexed) || is_on_sites(&entries.stored);
    if !node.catalog.latest().global_indexes().all().iter().any(is_affected) {
        return Ok(());
    }
    let txn = Txn::begin(node, maintenance_options());
    txn.lock_definitions(&[]).await?;
    let all = txn.catalog().global_indexes().all();
    for entries in all {
        if is_affected(&entries) {
            let mut state = entries.state;
            state.generation += 1;
            state.is_complete = false;
            txn.apply(build::state_command(&entries, state)).await?;
        }
    }
    txn.commit().await.map(drop)
}
