//! Counts the requests between nodes in clusters of different sizes. `ATOLL_SCALE_NODES` sets the size of the larger.
//!
//! Invariant under test: a transaction with two remote participants needs no more requests in a larger cluster.

use std::sync::Arc;
use std::time::Duration;

use atoll_sim::{Run, Trace};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::client::Client;
use super::node::{self, name};
use super::recorder::{CounterRecorder, REQUESTS};
use super::{child, tick};

const SETUP: [&str; 5] = [
    "ALTER CLUSTER RESET ALL",
    "ALTER CLUSTER SET default_layout = 'spread'",
    "CREATE TABLE a (id int PRIMARY KEY, n int) TABLESPACE default_2",
    "CREATE TABLE b (id int PRIMARY KEY, n int) TABLESPACE default_3",
    "INSERT INTO a VALUES (1, 0); INSERT INTO b VALUES (1, 0)",
];

const WORKLOADS: [&str; 2] = [
    "UPDATE a SET n = n - 1 WHERE id = 1; UPDATE b SET n = n + 1 WHERE id = 1",
    "SELECT a.n + b.n FROM a, b WHERE a.id = 1 AND b.id = 1",
];

const TRANSACTIONS: u32 = 50;

/// The period in which requests are counted. It is a multiple of the intervals of frequent background traffic.
const PERIOD: Duration = Duration::from_secs(6);

/// The number of measurements, of which the lowest counts. Recovery and idle probes contact all nodes at most once a
/// minute, and nodes that have started together do so in the same period.
const ROUNDS: usize = 3;

/// Returns the requests since the previous call, without those of the failure detector and the high-water marks.
fn take_requests(recorder: &CounterRecorder) -> u64 {
    recorder.take(REQUESTS, |service| !matches!(service, "membership" | "marks"))
}

/// Returns the requests for each transaction of each workload, beyond those of an idle cluster.
async fn measure(mut client: Client, size: u16, requests: &CounterRecorder) -> atoll_model::Result<Vec<f64>> {
    let started_at = Instant::now();
    while client.number("SELECT count(DISTINCT node) FROM atoll.sites").await.ok() != Some(size.into()) {
        sleep(Duration::from_millis(500)).await;
    }
    for sql in SETUP.into_iter().chain(WORKLOADS) {
        client.query(sql).await?;
    }
    sleep(PERIOD).await;
    take_requests(requests);
    let mut lowest = [u64::MAX; 1 + WORKLOADS.len()];
    for _ in 0..ROUNDS {
        for (phase, lowest) in lowest.iter_mut().enumerate() {
            let end = Instant::now() + PERIOD;
            // The cluster is idle in the first phase.
            if phase > 0 {
                for _ in 0..TRANSACTIONS {
                    client.query(WORKLOADS[phase - 1]).await?;
                }
            }
            sleep_until(end).await;
            let count = take_requests(requests);
            println!("{size} nodes: {count} requests in phase {phase}, until {:.0?}", started_at.elapsed());
            *lowest = count.min(*lowest);
        }
    }
    let idle = lowest[0] as f64;
    let counts: Vec<f64> = lowest[1..].iter().map(|count| (*count as f64 - idle) / f64::from(TRANSACTIONS)).collect();
    let idle = idle / PERIOD.as_secs_f64() / f64::from(size);
    println!("{size} nodes: {counts:.1?} requests per write and read, {idle:.1} per idle node and second");
    Ok(counts)
}

fn simulate(size: u64) -> Result<Vec<f64>, String> {
    let size = u16::try_from(size).map_err(|error| error.to_string())?;
    let requests = CounterRecorder::default();
    let outcome = Arc::new(Mutex::new(None));
    let latency = Duration::from_millis(1);
    let mut sim = turmoil::Builder::new()
        .simulation_duration(Duration::from_secs(600))
        .min_message_latency(latency)
        .max_message_latency(latency)
        .tcp_capacity(1024)
        .build();
    for node in 1..=size {
        let shared = (requests.clone(), outcome.clone());
        sim.host(name(node), move || {
            let (requests, outcome) = shared.clone();
            node::run(node, async move |availability| {
                if node == size {
                    let counts = measure(Client::new(availability), size, &requests).await;
                    *outcome.lock() = Some(counts.map_err(|error| error.to_string()));
                }
                std::future::pending::<()>().await;
            })
        });
    }
    while outcome.lock().is_none() && sim.elapsed() < Duration::from_secs(300) {
        metrics::with_local_recorder(&requests, || tick(&mut sim))?;
    }
    outcome.lock().take().unwrap_or_else(|| Err(format!("the cluster of {size} nodes did not finish")))
}

#[test]
#[ignore = "long tier: simulating this many nodes is slow"]
fn requests_per_transaction_do_not_grow_with_the_cluster() -> Result<(), String> {
    let size = std::env::var("ATOLL_SCALE_NODES").ok().and_then(|size| size.parse().ok()).unwrap_or(8);
    let count = |size| child::run(Run { seed: size, trace: Trace::Printed }, simulate);
    for ((sql, small), large) in WORKLOADS.into_iter().zip(count(4)?).zip(count(size)?) {
        // One request to each additional node would add at least four.
        assert!(small >= 2.0 && large < small + 3.5, "{sql}: {small} requests with 4 nodes, {large} with {size}");
    }
    Ok(())
}
