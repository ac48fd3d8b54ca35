//! Splitting and merging by load: for tables with `auto_split` all the time, at the node that leads; for any, when somebody asks.
//!
//! Invariant: what is decided here is an order like any other, so a wrong decision costs time and never a row.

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

/// How often loads are looked at.
const ROUND: Duration = Duration::from_secs(1);

/// For whoever asks: operations per second, and operations in all, below which nothing is hot.
const ASKED_RATE: f64 = 2.0;
const ASKED_OPERATIONS: f64 = 20.0;

/// Goes round until the node is gone.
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
            tracing::info!(table = root.name, ?reshape, "the load calls for other fragments");
            if let Err(error) = orders::begin(&manager.node, &root.name, reshape, true).await {
                tracing::info!(table = root.name, %error, "the fragments stay as they are for now");
            }
        }
    }
}

/// One round now, which waits for what it begins.
pub(super) async fn split_now(manager: &SplitManager, table: Option<&str>) -> Result<Vec<HotFragment>> {
    let catalog = manager.node.catalog.latest();
    let roots: Vec<&Arc<Table>> = match table {
        Some(name) => {
            let missing = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
            vec![catalog.root_of(catalog.table(name).ok_or_else(missing)?)]
        }
        None => {
            let divides = |t: &&Arc<Table>| matches!(t.fragmentation, Fragmentation::Hash(_) | Fragmentation::Range(_));
            // The only fragment of a table has all of its load, which says nothing.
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
    // All are judged by the same moment.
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

/// The loads of late, with their floor; of a table that is idle now, all that was counted.
fn weights(loads: &[Load]) -> (Vec<f64>, f64) {
    if loads.iter().any(|load| load.per_second >= ASKED_RATE) {
        (loads.iter().map(|load| load.per_second).collect(), ASKED_RATE)
    } else {
        (loads.iter().map(|load| load.operations as f64).collect(), ASKED_OPERATIONS)
    }
}

/// Splits a hot fragment if that helps: what was done, and what there is to say of it.
async fn split(manager: &SplitManager, root: &Table, at: usize, load: &Load) -> (&'static str, String) {
    let why = match policy::obstacle(root, at, load) {
        Some(Obstacle::Kind) => "only fragments by hash and by range are split".to_owned(),
        Some(Obstacle::TooMany) => format!("a table is split by load into {MOST_FRAGMENTS} fragments at most"),
        Some(Obstacle::OneKey(key)) => {
            let columns: Vec<_> = root.fragmentation_positions().into_iter().map(|at| root.columns[at].id).collect();
            format!("most of it is for the key {}, whose rows SALT KEY can spread", root.describe(&columns, &key))
        }
        None => {
            let reshape = Reshape::Split { fragment: root.fragments[at].name.clone(), at: None };
            let splitting = async {
                let begun = orders::begin(&manager.node, &root.name, reshape, true).await?;
                orders::wait_for(manager, &begun).await.map(|()| begun.heirs)
            };
            return match splitting.await {
                Ok(heirs) => ("split", format!("now {}", heirs.join(" and "))),
                Err(error) => ("failed", error.message().to_owned()),
            };
        }
    };
    ("skipped", why)
}
