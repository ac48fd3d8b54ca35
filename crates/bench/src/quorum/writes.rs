//! Measures single-row writes on three nodes, comparing a replica group with `replication = 'all'` and with etcd.
//!
//! Invariant: the same loop drives all stores. Each client has its own connection to the leader, and keys that no other
//! client uses.

use std::path::Path;
use std::time::{Duration, Instant};

use atoll_cli::term;
use futures::future::try_join_all;
use tokio_postgres::Statement;

use super::etcd::{self, Etcd};
use super::setup::{ROWS, create_group, create_table};
use super::{NODE_SITES, start_cluster};
use crate::comparison::Comparison;
use crate::error::{BenchError, unexpected};
use crate::pgbench::Options;
use crate::ratio::INTERVAL;
use crate::report::{Table, geometric_mean, median};
use crate::servers::{Server, process_cpu_seconds};

/// Number of clients in the throughput measurement.
const THROUGHPUT_CLIENTS: usize = 64;

/// The system under test.
#[derive(Clone, Copy)]
pub enum Store<'a> {
    /// An Atoll table.
    Table(&'a Server, &'a str),
    /// The etcd member at this port.
    Etcd(u16),
}

enum Writer {
    Sql(tokio_postgres::Client, Statement),
    Etcd(etcd::Client),
}

impl Writer {
    async fn connect(store: Store<'_>) -> Result<Writer, BenchError> {
        match store {
            Store::Etcd(port) => etcd::Client::connect(port).await.map(Writer::Etcd),
            Store::Table(server, table) => {
                let client = crate::driver::connect(&server.url("atoll")).await?;
                let update = client.prepare(&format!("UPDATE {table} SET value = $2 WHERE id = $1")).await;
                Ok(Writer::Sql(client, update.map_err(unexpected)?))
            }
        }
    }

    async fn write(&mut self, key: i32, value: &str) -> Result<(), BenchError> {
        match self {
            Writer::Etcd(client) => client.put(&key.to_be_bytes(), value.as_bytes()).await,
            Writer::Sql(client, update) => match client.execute(&*update, &[&key, &value]).await {
                Ok(1) => Ok(()),
                other => Err(unexpected(format!("expected the update to affect one row: {other:?}"))),
            },
        }
    }
}

/// The results of one round.
pub struct RoundResult {
    /// The median write latency.
    pub latency_ms: f64,
    per_second: f64,
    /// This process's CPU time per write.
    client_us: f64,
}

/// Measures writes from `clients` concurrent clients for the given duration.
pub async fn measure_round(store: Store<'_>, clients: usize, duration: Duration) -> Result<RoundResult, BenchError> {
    let writers = try_join_all((0..clients).map(|_| Writer::connect(store))).await?;
    let cpu_time = || process_cpu_seconds(Some(std::process::id()));
    let started = Instant::now();
    let cpu_time_before = cpu_time();
    let write = |(mut writer, first_key): (Writer, i32)| async move {
        let mut latencies = vec![];
        for key in (first_key..ROWS).step_by(clients).cycle().take_while(|_| started.elapsed() < duration) {
            let value = format!("{:064x}", rand::random::<u64>());
            let sent_at = Instant::now();
            writer.write(key, &value).await?;
            latencies.push(sent_at.elapsed().as_secs_f64() * 1e3);
        }
        Ok::<_, BenchError>(latencies)
    };
    let latencies = try_join_all(writers.into_iter().zip(0..).map(write)).await?.concat();
    let count = latencies.len() as f64;
    let per_second = count / started.elapsed().as_secs_f64();
    let client_us = (cpu_time() - cpu_time_before) * 1e6 / count;
    Ok(RoundResult { latency_ms: median(&latencies), per_second, client_us })
}

/// Runs the write benchmark.
pub async fn run(options: &Options<'_>, etcd: &Path) -> Result<Table, BenchError> {
    let etcd = Etcd::start(etcd)?;
    let nodes = start_cluster(options.memory).await?;
    let sites = NODE_SITES.join(", ");
    create_group(&nodes[0], "grouped", &sites, "").await?;
    create_table(&nodes[0], "copied", &format!("WITH (sites = '{sites}', replication = 'all')")).await?;
    // The group's first member leads it.
    let leader = &nodes[0];
    let mut stores = vec![
        ("replication = 'quorum'".to_owned(), Store::Table(leader, "grouped")),
        ("replication = 'all'".to_owned(), Store::Table(leader, "copied")),
    ];
    if let Some(etcd) = &etcd {
        stores.push((format!("etcd {}", etcd.version), Store::Etcd(etcd.leader().await?)));
    }
    let duration = Duration::from_secs(options.base_seconds.into()) * 3 / 10;
    let mut rates = Comparison::new("quorum, writes", options.rule, stores.len(), &[0]);
    let mut latencies = vec![Vec::new(); stores.len()];
    let mut client_micros = vec![Vec::new(); stores.len()];
    while let Some(order) = rates.next_round() {
        for system in order {
            let (_, store) = stores[system];
            latencies[system].push(measure_round(store, 1, duration).await?.latency_ms);
            let many_clients = measure_round(store, THROUGHPUT_CLIENTS, duration).await?;
            rates.record(system, many_clients.per_second);
            client_micros[system].push(many_clients.client_us);
        }
    }
    let mut table = Table::new(
        "Single-row writes with three replicas",
        &[
            "store",
            "one client, ms",
            "many clients, writes per second",
            "replica group's ratio",
            "client CPU, µs per write",
            INTERVAL,
        ],
    );
    for (system, (name, _)) in stores.into_iter().enumerate() {
        table.row([
            name,
            format!("{:.2}", geometric_mean(&latencies[system])),
            format!("{:.0}", rates.mean(system)),
            rates.ratio(0, system).cell(),
            format!("{:.0}", geometric_mean(&client_micros[system])),
            rates.interval_cell(0, system),
        ]);
    }
    table.note(format!(
        "Geometric means of alternating rounds of {duration:.1?}. Each write stores 64 bytes under one of {} keys, \
with a prepared UPDATE or a gRPC Put. Throughput uses {THROUGHPUT_CLIENTS} clients, each with a connection to the \
leader. The clients share the CPUs with the three servers, and their usage has its own column.",
        term::thousands(ROWS as u64),
    ));
    if etcd.is_none() {
        table.note("etcd was not found. Install it, or specify its path with --etcd.");
    }
    Ok(table)
}
