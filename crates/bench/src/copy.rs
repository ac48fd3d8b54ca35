//! Benchmarks COPY of the demo's `reads` table into Atoll and PostgreSQL.

use std::time::{Duration, Instant};

use atoll_cli::news::{Scale, Table as News};
use atoll_cli::term;

use super::report::Table;
use super::servers::Server;
use crate::comparison::{Comparison, StoppingRule};
use crate::error::BenchError;
use crate::ratio::INTERVAL;

const TABLE: &str = "CREATE TABLE reads (rid bigint PRIMARY KEY, uid text NOT NULL, aid text NOT NULL, \
    read_at timestamp NOT NULL, read_time_s int, agree boolean, comment boolean, share boolean)";

/// The time allowed for a server to clean up a dropped table.
const DROP_CLEANUP_DELAY: Duration = Duration::from_secs(3);

/// Runs the benchmark. `fragments` is appended to the first server's CREATE TABLE to set its layout.
pub async fn run(servers: [&Server; 2], fragments: &str, scale: f64, rule: StoppingRule) -> Result<Table, BenchError> {
    let scale = Scale::of(scale);
    let data: Vec<Vec<u8>> = News::Reads.batches(scale).map(|b| b.data).collect();
    let bytes: usize = data.iter().map(Vec::len).sum();
    let mut rates = Comparison::new("copy", rule, 2, &[1]);
    while let Some(order) = rates.next_round() {
        for system in order {
            let server = servers[system];
            let mut client = server.target.connect().await?;
            client.query("DROP TABLE IF EXISTS reads").await?;
            client.query(&format!("{TABLE} {}", if system == 0 { fragments } else { "" })).await?;
            let started_at = Instant::now();
            client.copy_start(&News::Reads.copy_statement()).await?;
            for batch in &data {
                client.copy_data(batch).await?;
            }
            let loaded = client.copy_end().await?;
            rates.record(system, scale.reads as f64 / started_at.elapsed().as_secs_f64());
            if loaded != scale.reads {
                return Err(BenchError::Unexpected(format!("{} loaded {loaded} of {} rows", server.name, scale.reads)));
            }
            client.query("DROP TABLE reads").await?;
            client.close().await;
            // Wait, so that the cleanup does not slow down the other server's round.
            tokio::time::sleep(DROP_CLEANUP_DELAY).await;
        }
    }
    let mut table = Table::new(
        format!("COPY of {} reads ({:.0} MB of CSV)", term::thousands(scale.reads), bytes as f64 / 1e6),
        &["run", "Atoll, rows/s", "PostgreSQL, rows/s", "ratio", INTERVAL],
    );
    table.row([
        "one connection, one transaction, a primary key".to_owned(),
        term::thousands(rates.mean(0) as u64),
        term::thousands(rates.mean(1) as u64),
        rates.ratio(0, 1).cell(),
        rates.interval_cell(0, 1),
    ]);
    table.note("Geometric means of alternating rounds, into an empty table. Higher is better.");
    Ok(table)
}
