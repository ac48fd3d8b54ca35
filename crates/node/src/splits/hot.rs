//! Load-based splitting and merging. Runs continuously on the coordinator for tables with `auto_split`, and on request
//! for any table.
//!
//! Invariant: every decision is executed like a manual split or merge, so a wrong decision costs time but never loses a
//! row.

use super::load::{self, Load};
use super::policy::{self, Decision, MOST_FRAGMENTS, Obstacle, Policy};
use super::{SplitManager, orders};
use crate::rows::Describe;
use atoll_model::{Error, ErrorKind, Fragmentation, RelationId, Reshape, Result, Table};
use atoll_ports::splits::HotFragment;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between load checks.
const ROUND: Duration = Duration::from_secs(1);

/// Minimum operations per second for a fragment to count as hot in an on-request check.
const ASKED_RATE: f64 = 2.0;
const ASKED_OPERATIONS: f64 = 20.0;

/// Evaluates the policy periodically until the node is dropped.
pub(super) async fn run(manager: Weak<SplitManager>) {
    let (began, mut policies) = (Instant::now(), BTreeMap::<RelationId, Policy>::new());
    loop {
        tokio::time::sleep(ROUND).await;
        let Some(manager) = manager.upgrade() else { return };
        let catalog = manager.node.catalog.latest();
        policies.retain(|id, _| catalog.tables.get(id).is_some_and(|table| table.splitting.auto));
        let roots: Vec<&Arc<Table>> = catalog.tables.values().filter(|table| table.splitting.auto).collect();
        let together: Vec<_> = roots.iter().map(|root| catalog.co_located_tables(root.id)).collect();
        let loads = join_all(together.iter().map(|tables| load::together(&manager.node, tables))).await;
        for (root, loads) in roots.into_iter().zip(loads) {
            let name = |at: usize| root.fragments[at].name.clone();
            let reshape = match policies.entry(root.id).or_default().step(began.elapsed(), root, &loads) {
                Some(Decision::Split(at)) => Reshape::Split { fragment: name(at), at: None },
                Some(Decision::Merge(a, b)) => Reshape::Merge(name(a), name(b)),
                None => continue,
            };
            tracing::info!(table = root.name, ?reshape, "repartitioning a table because of its load");
            if let Err(error) = orders::begin(&manager.node, &root.name, reshape, true).await {
                tracing::info!(table = root.name, %error, "could not start load-based repartition");
            }
        }
    }
}

/// Splits the hot fragments now, and waits for the splits to finish.
pub(super) async fn split_now(manager: &SplitManager, table: Option<&str>) -> Result<Vec<HotFragment>> {
    let catalog = manager.node.catalog.latest();
    let roots: Vec<&Arc<Table>> = match table {
        Some(name) => {
            let missing = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
            vec![catalog.root_of(catalog.table(name).ok_or_else(missing)?)]
        }
        None => {
            let divides = |t: &&Arc<Table>| matches!(t.fragmentation, Fragmentation::Hash(_) | Fragmentation::Range(_));
            // Skip tables with a single fragment, which trivially has all of the load.
            let has_several = |t: &&Arc<Table>| t.fragments.len() > 1 || t.splitting.auto;
            catalog
                .tables
                .values()
                .filter(divides)
                .filter(has_several)
                .filter(|t| catalog.check_may_be_split(t).is_ok())
                .collect()
        }
    };
    // Sample all tables before splitting any, so that they are judged at the same time.
    let together: Vec<_> = roots.iter().map(|root| catalog.co_located_tables(root.id)).collect();
    let loads = join_all(together.iter().map(|tables| load::together(&manager.node, tables))).await;
    let mut found = vec![];
    for (root, loads) in roots.into_iter().zip(loads) {
        let (weights, floor) = weights(&loads);
        for at in policy::hot(&weights, floor) {
            let (action, outcome) = split(manager, root, at, &loads[at]).await;
            let detail = format!("{:.0} % of the load; {outcome}", 100.0 * weights[at] / weights.iter().sum::<f64>());
            found.push(HotFragment {
                table: root.name.clone(),
                fragment: root.fragments[at].name.clone(),
                action,
                detail,
            });
        }
    }
    Ok(found)
}

/// Returns the recent rates and the minimum for being hot. For a table that is idle now, uses the total operation
/// counts instead.
fn weights(loads: &[Load]) -> (Vec<f64>, f64) {
    if loads.iter().any(|load| load.per_second >= ASKED_RATE) {
        (loads.iter().map(|load| load.per_second).collect(), ASKED_RATE)
    } else {
        (loads.iter().map(|load| load.operations as f64).collect(), ASKED_OPERATIONS)
    }
}

/// Splits a hot fragment if that helps. Returns the action taken and its description.
async fn split(manager: &SplitManager, root: &Table, at: usize, load: &Load) -> (&'static str, String) {
    let why = match policy::obstacle(root, at, load) {
        Some(Obstacle::Kind) => "only hash and range fragments can be split".to_owned(),
        Some(Obstacle::TooMany) => format!("load-based splitting is limited to {MOST_FRAGMENTS} fragments per table"),
        Some(Obstacle::OneKey(key)) => {
            let columns: Vec<_> = root.fragmentation_positions().into_iter().map(|at| root.columns[at].id).collect();
            format!("most of it is on key {}, whose rows can be spread with SALT KEY", root.describe(&columns, &key))
        }
        None => {
            let reshape = Reshape::Split { fragment: root.fragments[at].name.clone(), at: None };
            let splitting = async {
                let begun = orders::begin(&manager.node, &root.name, reshape, true).await?;
                orders::wait_for(manager, &begun).await.map(|()| begun.heirs)
            };
            return match splitting.await {
                Ok(heirs) => ("split", format!("split into {}", heirs.join(" and "))),
                Err(error) => ("failed", error.message().to_owned()),
            };
        }
    };
    ("skipped", why)
}
