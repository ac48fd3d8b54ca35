//! Benchmarks an event consumer against a hand-written one on PostgreSQL, which dequeues a thousand rows at a time from
//! a table.

use std::time::{Duration, Instant};

use atoll_cli::client::Client;
use atoll_cli::term;

use super::report::{Table, median};
use super::servers::Server;
use crate::comparison::{Comparison, StoppingRule};
use crate::error::BenchError;
use crate::ratio::INTERVAL;

/// Number of events queued before the consumer starts.
const EVENTS: u64 = 200_000;

/// Number of events sent individually.
const SINGLE_EVENTS: u32 = 1500;

const RESULT_TABLE_DDL: &str = "DROP TABLE IF EXISTS done; CREATE TABLE done (n bigint PRIMARY KEY)";

/// The usual SQL for dequeuing events from a table. It also works with concurrent consumers.
const DEQUEUE_SQL: &str = "WITH taken AS (DELETE FROM events WHERE id IN \
     (SELECT id FROM events ORDER BY id LIMIT 1000 FOR UPDATE SKIP LOCKED) RETURNING n) \
     INSERT INTO done SELECT n FROM taken";

/// The interval between checks for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the benchmark.
pub async fn run([atoll, postgres]: [&Server; 2], rule: StoppingRule) -> Result<Table, BenchError> {
    let mut rates = Comparison::new("events", rule, 2, &[1]);
    while let Some(order) = rates.next_round() {
        for system in order {
            let elapsed =
                if system == 0 { consume_with_atoll(atoll).await? } else { consume_by_hand(postgres).await? };
            rates.record(system, EVENTS as f64 / elapsed.as_secs_f64());
        }
    }
    let header = ["run", "Atoll, events/s", "PostgreSQL, hand-written, events/s", "ratio", INTERVAL];
    let mut table = Table::new(format!("Events: a backlog of {} into a table", term::thousands(EVENTS)), &header);
    table.row([
        "one consumer".to_owned(),
        term::thousands(rates.mean(0) as u64),
        term::thousands(rates.mean(1) as u64),
        rates.ratio(0, 1).cell(),
        rates.interval_cell(0, 1),
    ]);
    let latencies = measure_latencies(atoll).await?;
    let p99_latency_ms = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(f64::NAN);
    table.note(format!(
        "Geometric means of alternating rounds. A single event reaches Atoll's table {:.1} ms after its INSERT is sent \
(median of {}; {p99_latency_ms:.1} ms at the 99th percentile).",
        median(&latencies),
        latencies.len()
    ));
    Ok(table)
}

/// Returns the time in which a new consumer processes the backlog. The consumer stays.
async fn consume_with_atoll(atoll: &Server) -> Result<Duration, BenchError> {
    let mut client = atoll.target.connect().await?;
    client.query("DROP TOPIC IF EXISTS events CASCADE").await?;
    client.query(RESULT_TABLE_DDL).await?;
    client.query("CREATE TOPIC events (n bigint)").await?;
    client.query(&format!("INSERT INTO events SELECT generate_series(1, {EVENTS})")).await?;
    client.query("CREATE CONSUMER done ON events AS INSERT INTO done SELECT n FROM events").await?;
    let started_at = Instant::now();
    while query_number(&mut client, "SELECT count(*) FROM done").await? < EVENTS {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let elapsed = started_at.elapsed();
    client.close().await;
    Ok(elapsed)
}

async fn consume_by_hand(postgres: &Server) -> Result<Duration, BenchError> {
    let mut client = postgres.target.connect().await?;
    client.query("DROP TABLE IF EXISTS events").await?;
    client.query(RESULT_TABLE_DDL).await?;
    client.query("CREATE TABLE events (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n bigint)").await?;
    client.query(&format!("INSERT INTO events (n) SELECT generate_series(1, {EVENTS})")).await?;
    client.query("VACUUM ANALYZE events").await?;
    let started_at = Instant::now();
    while client.query(DEQUEUE_SQL).await?.affected() > 0 {}
    let elapsed = started_at.elapsed();
    client.close().await;
    Ok(elapsed)
}

/// Returns the sorted milliseconds from the INSERT of each single event until its row is visible.
async fn measure_latencies(atoll: &Server) -> Result<Vec<f64>, BenchError> {
    let mut client = atoll.target.connect().await?;
    let mut latencies = vec![];
    for n in EVENTS + 1..=EVENTS + u64::from(SINGLE_EVENTS) {
        let started_at = Instant::now();
        client.query(&format!("INSERT INTO events VALUES ({n})")).await?;
        while query_number(&mut client, &format!("SELECT count(*) FROM done WHERE n = {n}")).await? == 0 {}
        latencies.push(started_at.elapsed().as_secs_f64() * 1e3);
    }
    client.close().await;
    latencies.sort_by(f64::total_cmp);
    Ok(latencies)
}

/// Runs a query and returns its single number.
pub async fn query_number(client: &mut Client, query: &str) -> Result<u64, BenchError> {
    let result = client.query(query).await?;
    let text = result.rows.first().and_then(|row| row.get(0)).unwrap_or_default().into_owned();
    text.parse().map_err(|_| BenchError::Unexpected(format!("{query} returned {text:?}, expected a number")))
}
