//! Prepares the sites, the cluster's settings and the declared partitions of a scenario, before any fault.

use std::time::Duration;

use atoll_model::{ErrorKind, Fragmentation, NodeId, RelationName};
use atoll_sim::Rng;

use super::{EXTRA_SITES, catalog, check_settled, draw_global, draw_partitions};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::{self, Context, Failure, Shape, Verdict, is_transient};
use crate::cluster::simulation::world::region_name;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LAYOUT_ATTEMPTS: usize = 80;

/// Waits until the cluster has all its nodes and default groups, and draws its settings.
pub async fn set_up_cluster(shape: Shape, cx: &mut Context) -> Verdict {
    if shape.is_standalone {
        for site in EXTRA_SITES {
            cx.client.query(&format!("CREATE SITE {site}")).await?;
        }
        return set_limits(cx).await;
    }
    wait_until_formed(cx).await?;
    for setting in draw_settings(shape, &mut cx.rng) {
        cx.client.query(&format!("ALTER CLUSTER SET {setting}")).await?;
    }
    if shape.regions > 0 && cx.rng.chance(800) {
        let region = region_name(cx.rng.between(1, shape.regions.into()) as u16, shape.regions);
        cx.client.query(&format!("ALTER CLUSTER SET primary_region = '{region}'")).await?;
    }
    set_limits(cx).await?;
    if cx.rng.chance(150) {
        workload::record_short_retention();
        let seconds = cx.rng.between(1, 5);
        cx.client.query(&format!("ALTER CLUSTER SET snapshot_retention = '{seconds}s'")).await?;
    }
    // The groups may need further members now.
    wait_until_formed(cx).await
}

/// Gives some of the shared tables range or list partitions, which `CREATE TABLE` cannot declare by itself, and
/// makes others global.
pub async fn partition_tables(cx: &mut Context) -> Verdict {
    for table in cx.tables.clone().iter() {
        let catalog = catalog(cx).await?;
        let definition = catalog.table(RelationName::public(&table.name));
        let has_own_layout = definition.is_some_and(|own| !matches!(own.fragmentation, Fragmentation::Derived { .. }));
        if has_own_layout && cx.rng.chance(120) {
            let partitions = draw_partitions(table, &mut cx.rng);
            change_layout(cx, &format!("ALTER TABLE {} {partitions}", table.name)).await?;
        } else if let Some(statement) = definition.and_then(|own| draw_global(&catalog, own, &mut cx.rng)) {
            change_layout(cx, &statement).await?;
        }
    }
    Ok(())
}

/// Repeats a change of layout while an automatic move or split of the table refuses it.
async fn change_layout(cx: &mut Context, statement: &str) -> Verdict {
    for _ in 1..LAYOUT_ATTEMPTS {
        match cx.client.query(statement).await {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotInPrerequisiteState => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
    cx.client.query(statement).await?;
    Ok(())
}

/// Draws the limits that a standalone server has too.
async fn set_limits(cx: &mut Context) -> Verdict {
    let statements = [
        (300, format!("ALTER CLUSTER SET split_threshold = '{}B'", one_of(&mut cx.rng, &[200, 500, 2000]))),
        (200, format!("ALTER CLUSTER SET copy_rate_limit = '{}'", one_of(&mut cx.rng, &["1MB", "1MB", "off"]))),
        // All nodes share the accounts of roles, and a kill returns nothing to them. No limit may therefore be reached.
        (150, "ALTER ROLE ALL SET atoll.max_bulk_statements = 10000".to_owned()),
        (150, "ALTER ROLE ALL SET atoll.memory_limit = '1TB'".to_owned()),
    ];
    for (share, statement) in statements {
        if cx.rng.chance(share) {
            cx.client.query(&statement).await?;
        }
    }
    Ok(())
}

fn draw_settings(shape: Shape, rng: &mut Rng) -> Vec<String> {
    let settings = [
        (150, "default_layout = 'spread'".to_owned()),
        (200, format!("spread_threshold = '{}B'", one_of(rng, &[1, 200, 1000]))),
        (150, "leaders_follow_clients = off".to_owned()),
        (250, format!("replace_after = '{}s'", rng.between(1, 6))),
        (150, format!("max_concurrent_repairs = {}", one_of(rng, &[1, 8]))),
        (100, "auto_rebalance = off".to_owned()),
        (if shape.nodes >= 5 { 200 } else { 0 }, format!("default_replicas = {}", rng.between(4, 5))),
    ];
    settings.into_iter().filter(|(share, _)| rng.chance(*share)).map(|(_, setting)| setting).collect()
}

async fn wait_until_formed(cx: &mut Context) -> Verdict {
    loop {
        match check_formed(cx).await {
            Err(Failure::Pending(reason)) => tracing::debug!(reason, "the cluster has not formed yet"),
            Err(Failure::Statement(error)) if is_transient(&error) => {}
            verdict => return verdict,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the cluster already survives what its size promises.
async fn check_formed(cx: &mut Context) -> Verdict {
    let nodes: Vec<NodeId> = cx.roster.nodes().into_iter().map(NodeId).collect();
    if !catalog(cx).await?.placement().default_groups_are_complete(&nodes) {
        return Err(Failure::Pending("a default group is missing or incomplete".into()));
    }
    if nodes.len() >= 3 && cx.client.number("SELECT count(*) FROM atoll.nodes WHERE is_voter").await? < 3 {
        return Err(Failure::Pending("there are too few voters".into()));
    }
    check_settled(cx).await
}
