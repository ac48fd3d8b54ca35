//! Benchmarks COPY of the demo's `reads` table into Atoll and PostgreSQL.

use std::time::{Duration, Instant};

use atoll_cli::news::{Scale, Table as News};
use atoll_cli::term;

use super::report::{Table, median, ratio};
use super::servers::Server;
use crate::error::BenchError;

const TABLE: &str = "CREATE TABLE reads (rid bigint PRIMARY KEY, uid text NOT NULL, aid text NOT NULL, \
    read_at timestamp NOT NULL, read_time_s int, agree boolean, comment boolean, share boolean)";

/// The time allowed for a server to clean up a dropped table.
const DROP_CLEANUP_DELAY: Duration = Duration::from_secs(3);

/// Runs the benchmark. `fragments` is appended to the first server's CREATE TABLE to set its layout.
pub async fn run(servers: [&Server; 2], fragments: &str, scale: f64, rounds: u32) -> Result<Table, BenchError> {
    let scale = Scale::of(scale);
    let data: Vec<Vec<u8>> = News::Reads.batches(scale).map(|b| b.data).collect();
    let bytes: usize = data.iter().map(Vec::len).sum();
    let mut seconds = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for (i, server) in servers.iter().enumerate() {
            term::eprint_line(format_args!("copy: round {} of {rounds}, {}", round + 1, server.name));
            let mut client = server.target.connect().await?;
            client.query("DROP TABLE IF EXISTS reads").await?;
            client.query(&format!("{TABLE} {}", if i == 0 { fragments } else { "" })).await?;
            let started_at = Instant::now();
            client.copy_start(&News::Reads.copy_statement()).await?;
            for batch in &data {
                client.copy_data(batch).await?;
            }
            let loaded = client.copy_end().await?;
            seconds[i].push(started_at.elapsed().as_secs_f64());
            if loaded != scale.reads {
                return Err(BenchError::Unexpected(format!("{} loaded {loaded} of {} rows", server.name, scale.reads)));
            }
            client.query("DROP TABLE reads").await?;
            client.close().await;
            // Wait, so that the cleanup does not slow down the other server's round.
            tokio::time::sleep(DROP_CLEANUP_DELAY).await;
        }
    }
    let rate = |i: usize| scale.reads as f64 / median(&seconds[i]);
    let mut table = Table::new(
        format!("COPY of {} reads ({:.0} MB of CSV)", term::thousands(scale.reads), bytes as f64 / 1e6),
        &["run", "Atoll, rows/s", "PostgreSQL, rows/s", "ratio"],
    );
    table.row([
        "one connection, one transaction, a primary key".to_owned(),
        term::thousands(rate(0) as u64),
        term::thousands(rate(1) as u64),
        ratio(rate(0), rate(1)),
    ]);
    table.note(format!(
        "Median of {rounds} rounds, alternating between the servers, into an empty table. Higher is better."
    ));
    Ok(table)
}
