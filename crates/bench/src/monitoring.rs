//! Measures the overhead of monitoring: statement statistics, a metrics scrape every second, and an open web console.
//!
//! Invariant: the compared value is the server's CPU time per `pgbench -S` statement, measured in alternating rounds.

use std::time::Duration;

use serde_json::json;

use super::http::Http;
use super::pgbench::{self, Layout, Options};
use super::report::Table;
use super::servers::{Server, process_cpu_seconds};
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::ratio::INTERVAL;

/// The queries of the console's first screen, each with its polling interval in seconds.
const CONSOLE_QUERIES: [(u32, &str); 13] = [
    (2, "SELECT * FROM atoll.nodes ORDER BY node"),
    (
        2,
        "SELECT name, engine, node, state FROM atoll.sites JOIN atoll.site_states ON site = name ORDER BY node, site_id",
    ),
    (2, "SELECT fragment_id, table_name, site, state FROM atoll.replicas"),
    (5, "SELECT * FROM atoll.cluster_history WHERE began > now() - interval '15 minutes' AND seconds >= 1"),
    (10, "SELECT * FROM atoll.node_resources"),
    (10, "SELECT * FROM atoll.changefeeds"),
    (10, "SELECT * FROM atoll.repositories"),
    (10, "SELECT * FROM atoll.change_log"),
    (10, "SELECT * FROM atoll.moves ORDER BY started_at DESC LIMIT 20"),
    (10, "SELECT * FROM atoll.consumers"),
    (10, "SELECT * FROM atoll.materialized_views WHERE last_error IS NOT NULL"),
    (10, "SELECT * FROM atoll.in_doubt"),
    (10, "SELECT current_user"),
];

/// Runs the monitoring overhead benchmark.
pub async fn run(options: &Options<'_>) -> Result<Table, BenchError> {
    let servers = [Server::atoll_with(&["--statistics", "false"]).await?, Server::atoll().await?];
    for server in &servers {
        pgbench::fill(server, Layout::all(""), options.scale).await?;
    }
    // A round covers the longest polling interval of the console.
    let seconds = options.base_seconds;
    let mut micros = Comparison::new("watching", options.rule, 2, &[0]);
    while let Some(order) = micros.next_round() {
        for system in order {
            let server = &servers[system];
            let monitor =
                tokio::spawn(poll_metrics_and_console(server.http_port, if system == 1 { seconds } else { 0 }));
            let before = process_cpu_seconds(server.process());
            let results = pgbench::run_pgbench(server, options.bin, &["-S", "-M", "prepared", "-c", "8"], seconds)?;
            let cpu_seconds = process_cpu_seconds(server.process()) - before;
            micros.record(system, cpu_seconds * 1e6 / (results.tps * f64::from(seconds)));
            monitor.await.map_err(|error| BenchError::Unexpected(error.to_string()))??;
        }
    }
    let header = ["server", "CPU µs per statement", "min", "max", "overhead", INTERVAL];
    let mut table = Table::new("Monitoring overhead under pgbench -S", &header);
    for (system, name) in ["statistics off, not monitored", "statistics, metrics and console"].into_iter().enumerate() {
        let spread = [f64::min, f64::max].map(|pick| micros.values(system).iter().copied().fold(f64::NAN, pick));
        let results = [micros.mean(system)].into_iter().chain(spread).map(|micros| format!("{micros:.2}"));
        let overhead = format!("{:+.1} %", 100.0 * (micros.mean(system) / micros.mean(0) - 1.0));
        table.row([name.to_owned()].into_iter().chain(results).chain([overhead, micros.interval_cell(system, 0)]));
    }
    table.note(format!(
        "Geometric means of alternating rounds of {seconds} s; prepared, 8 clients. The interval is that of the ratio."
    ));
    Ok(table)
}

async fn poll_metrics_and_console(port: u16, seconds: u32) -> Result<(), BenchError> {
    let mut http = Http::connect(port).await?;
    let mut clock = tokio::time::interval(Duration::from_secs(1));
    for second in 0..seconds {
        clock.tick().await;
        http.get("/metrics").await?;
        for (_, query) in CONSOLE_QUERIES.iter().filter(|(period, _)| second % period == 0) {
            http.post("/query", &json!({"query": query})).await?;
        }
    }
    Ok(())
}
