//! Pins the requests between nodes and the flushes of a cluster of three nodes that runs no statements, and the
//! requests with which it creates tables beforehand.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_sim::{Run, Trace};
use tokio::time::sleep;

use super::child;
use super::client::Client;
use super::fixture::{fixed_latency, run_on_first_node};
use super::recorder::{CounterRecorder, FLUSHES, REQUESTS};
use super::world::World;

/// Time for the work that follows the last statement, such as trimming logs, and for the stores to count as idle.
const SETTLE_TIME: Duration = Duration::from_secs(27);
const PERIOD: Duration = Duration::from_secs(4);

/// The highest number of requests to a service per second in the whole cluster. No file may be flushed.
const BUDGETS: [(&str, u64); 7] = [
    ("consensus", 40),
    ("disks", 2),
    ("groups", 2),
    ("marks", 12),
    ("membership", 10),
    ("sites", 14),
    ("transactions", 14),
];

const TABLES: u64 = 5;
/// The highest number of requests to other nodes' sites for creating a table and inserting a row.
const REQUESTS_PER_TABLE: u64 = 30;

/// Returns the requests by service and the flushes by file since the previous call.
fn take_counts(recorder: &CounterRecorder) -> BTreeMap<String, u64> {
    [REQUESTS, FLUSHES].into_iter().flat_map(|metric| recorder.take_by_label(metric)).collect()
}

async fn set_up(mut client: Client, recorder: &CounterRecorder) -> atoll_model::Result<()> {
    client.set_up_default_groups().await?;
    client.query("ALTER CLUSTER SET default_layout = 'together'").await?;
    sleep(Duration::from_secs(1)).await;
    take_counts(recorder);
    for table in 0..TABLES {
        client.query(&format!("CREATE TABLE t{table} (id int PRIMARY KEY)")).await?;
        client.query(&format!("INSERT INTO t{table} VALUES (1)")).await?;
    }
    // Let the followers apply the log.
    sleep(Duration::from_millis(500)).await;
    let counts = take_counts(recorder);
    assert!(counts["journal"] > 0, "the counters should work");
    let requests = counts["sites"];
    tracing::info!(requests, "created the tables");
    assert!(requests <= TABLES * REQUESTS_PER_TABLE, "{TABLES} tables needed {requests} requests");
    sleep(SETTLE_TIME).await;
    Ok(())
}

fn simulate(seed: u64) -> Result<BTreeMap<String, u64>, String> {
    let recorder = CounterRecorder::install()?;
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    run_on_first_node(world, async move |handle| {
        set_up(handle.client(), &recorder).await?;
        take_counts(&recorder);
        sleep(PERIOD).await;
        Ok(take_counts(&recorder))
    })
}

#[test]
fn idle_cluster_stays_within_its_requests_and_flushes() -> Result<(), String> {
    let counts = child::run(Run { seed: 1, trace: Trace::Printed }, simulate)?;
    println!("in {PERIOD:?}: {counts:?}");
    let budgets = BTreeMap::from(BUDGETS);
    for (label, count) in &counts {
        let budget = budgets.get(label.as_str()).copied().unwrap_or(0) * PERIOD.as_secs();
        assert!(*count <= budget, "{label}: {count} exceeds {budget}");
    }
    assert!(counts["consensus"] > 0, "the counters should work");
    Ok(())
}
