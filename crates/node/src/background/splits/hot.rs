//! Load-based splitting and merging. Runs continuously on the coordinator for tables with `auto_split`, and on request
//! for any table.
//!
//! Invariant: every decision is executed like a manual split or merge, so a wrong decision costs time but never loses a
//! row.

use super::load::{self, Load};
use super::policy::{self, Decision, MAX_FRAGMENTS, Policy, SplitObstacle};
use super::{SplitManager, execute, sizes};
use crate::rows::Describe;
use atoll_model::{Error, ErrorKind, RelationId, RelationName, RepartitionOp, Result, Table};
use atoll_ports::join::join_all;
use atoll_ports::splits::HotFragment;
use atoll_ports::ticks;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between load checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum operations per second for a fragment to count as hot in an on-request check.
const MIN_HOT_RATE: f64 = 2.0;
const MIN_HOT_OPERATIONS: f64 = 20.0;

/// Evaluates the policy periodically until the node is dropped.
pub(super) async fn run(manager: Weak<SplitManager>) {
    let started_at = Instant::now();
    let mut policies = BTreeMap::<RelationId, Policy>::new();
    loop {
        ticks::pause(CHECK_INTERVAL).await;
        let Some(manager) = manager.upgrade() else { return };
        let catalog = manager.node.catalog.latest();
        policies.retain(|id, _| catalog.tables().get(id).is_some_and(|table| table.repartitioning.auto));
        let is_split =
            |table: &&Arc<Table>| table.repartitioning.auto && sizes::unspread_fragments(&catalog, table).is_empty();
        let roots: Vec<&Arc<Table>> = catalog.tables().values().filter(is_split).collect();
        let co_located: Vec<_> = roots.iter().map(|root| catalog.placement().co_located_tables(root.id)).collect();
        let loads = join_all(co_located.iter().map(|tables| load::co_located_loads(&manager.node, tables))).await;
        for (root, loads) in roots.into_iter().zip(loads) {
            let name = |fragment_index: usize| root.fragments[fragment_index].name.clone();
            let bytes = |position: usize| sizes::combined_bytes(&manager.node, &catalog, root, position);
            let max_bytes = catalog.cluster_settings().split_threshold;
            let fit_together = |a: usize, b: usize| max_bytes.is_none_or(|max| bytes(a) + bytes(b) <= max);
            let decision = policies.entry(root.id).or_default().step(started_at.elapsed(), root, &loads, fit_together);
            let operation = match decision {
                Some(Decision::Split(fragment_index)) => {
                    RepartitionOp::Split { fragment: name(fragment_index), at: None }
                }
                Some(Decision::Merge(a, b)) => RepartitionOp::Merge(name(a), name(b)),
                None => continue,
            };
            tracing::info!(table = %root.name, reshape = ?operation, "repartitioning a table because of its load");
            if let Err(error) = execute::begin(&manager.node, &root.name, operation, true).await {
                tracing::info!(table = %root.name, %error, "could not start load-based repartition");
            }
        }
    }
}

/// Splits the hot fragments now, and waits for the splits to finish.
pub(super) async fn split_now(manager: &SplitManager, table: Option<&RelationName>) -> Result<Vec<HotFragment>> {
    let catalog = manager.node.catalog.latest();
    let roots: Vec<&Arc<Table>> = match table {
        Some(name) => {
            let missing = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
            vec![catalog.tables().root_of(catalog.table(name).ok_or_else(missing)?)]
        }
        None => {
            let is_splittable = |t: &&Arc<Table>| t.fragmentation.has_halves();
            // Skip tables with a single fragment, which trivially has all of the load.
            let has_several = |t: &&Arc<Table>| {
                t.fragments.len() > 1 || (t.repartitioning.auto && !catalog.placement().is_unspread(t))
            };
            catalog
                .tables()
                .values()
                .filter(is_splittable)
                .filter(has_several)
                .filter(|t| catalog.placement().check_may_be_split(t).is_ok())
                .collect()
        }
    };
    // Sample all tables before splitting any, so that their loads are measured at the same time.
    let co_located: Vec<_> = roots.iter().map(|root| catalog.placement().co_located_tables(root.id)).collect();
    let loads = join_all(co_located.iter().map(|tables| load::co_located_loads(&manager.node, tables))).await;
    let mut hot_fragments = vec![];
    for (root, loads) in roots.into_iter().zip(loads) {
        let (weights, min_load) = weights(&loads);
        for fragment_index in policy::hot_fragments(&weights, min_load) {
            let (action, outcome) = split(manager, root, fragment_index, &loads[fragment_index]).await;
            let detail = format!(
                "{:.0} % of the load; {outcome}",
                100.0 * weights[fragment_index] / weights.iter().sum::<f64>()
            );
            hot_fragments.push(HotFragment {
                table: root.name.to_string(),
                fragment: root.fragments[fragment_index].name.clone(),
                action,
                detail,
            });
        }
    }
    Ok(hot_fragments)
}

/// Returns the recent operation rates, and the minimum value at which a fragment is hot. For a table that is currently
/// idle, uses the total operation counts instead.
fn weights(loads: &[Load]) -> (Vec<f64>, f64) {
    if loads.iter().any(|load| load.per_second >= MIN_HOT_RATE) {
        (loads.iter().map(|load| load.per_second).collect(), MIN_HOT_RATE)
    } else {
        (loads.iter().map(|load| load.operations as f64).collect(), MIN_HOT_OPERATIONS)
    }
}

/// Splits a hot fragment if that helps. Returns the action taken and its description.
async fn split(manager: &SplitManager, root: &Table, fragment_index: usize, load: &Load) -> (&'static str, String) {
    let reason = match policy::split_obstacle(root, fragment_index, load) {
        Some(SplitObstacle::UnsupportedKind) => "only hash and range fragments can be split".to_owned(),
        Some(SplitObstacle::TooManyFragments) => {
            format!("load-based splitting is limited to {MAX_FRAGMENTS} fragments per table")
        }
        Some(SplitObstacle::DominantKey(key)) => {
            let columns: Vec<_> = root
                .fragmentation_positions()
                .into_iter()
                .map(|fragment_index| root.columns[fragment_index].id)
                .collect();
            format!("most of it is on key {}, whose rows can be spread with SALT KEY", root.describe(&columns, &key))
        }
        None => {
            let operation = RepartitionOp::Split { fragment: root.fragments[fragment_index].name.clone(), at: None };
            let result = async {
                let started = execute::begin(&manager.node, &root.name, operation, true).await?;
                execute::wait_for(manager, &started).await.map(|()| started.targets)
            };
            return match result.await {
                Ok(targets) => ("split", format!("split into {}", targets.join(" and "))),
                Err(error) => ("failed", error.message().to_owned()),
            };
        }
    };
    ("skipped", reason)
}
