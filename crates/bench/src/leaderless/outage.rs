//! Measures catch-up after an outage. The third node is killed, the first is written to at a steady rate, and the third
//! is restarted. Reports the catch-up time and the bytes received.
//!
//! Invariant: only keys that the third node has never stored are written, so it has caught up when it has as many rows
//! as the first. The rows that the third node already has do not change, so any needless resending of them would show
//! in the byte count.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use atoll_cli::term;
use futures::future::try_join_all;

use super::garage::{Garage, Program};
use super::setup::{NO_GARAGE, REPLICA_OPTIONS, ROWS, wait_for_catch_up};
use super::store::{Store, VALUE_BYTES, Write, Writer};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{check_count, query_values, retry_until_ok, start_cluster};
use crate::report::{Table, ratio};
use crate::servers::{Process, Server};

/// Total writes per second of all clients.
const RATE: u32 = 500;
const CLIENTS: i32 = 10;
/// The size of a row's key and value in bytes.
const ROW_BYTES: usize = size_of::<i32>() + VALUE_BYTES;
const GARAGE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The writes performed during the outage.
struct OutageWrites {
    per_second: f64,
    distinct: usize,
}

struct OutageResult {
    written: OutageWrites,
    /// The time from the restart until the node responds. `caught_up_after` is the time until it has caught up, if it
    /// did.
    responds_after: Duration,
    caught_up_after: Option<Duration>,
    received_bytes: Option<f64>,
}

/// Repeatedly writes random keys from `ROWS..2 * ROWS`, a range that does not overlap the preloaded keys.
async fn write(store: Store<'_>, duration: Duration) -> Result<OutageWrites, BenchError> {
    let writers = try_join_all((0..CLIENTS).map(|_| store.connect())).await?;
    let started_at = Instant::now();
    let work = |(mut writer, client_index): (Writer, i32)| async move {
        let mut keys = HashSet::new();
        let mut count = 0;
        let mut ticker = tokio::time::interval(Duration::from_secs(CLIENTS as u64) / RATE);
        while started_at.elapsed() < duration {
            ticker.tick().await;
            let key = ROWS + rand::random_range(0..ROWS / CLIENTS) * CLIENTS + client_index;
            writer.write(if keys.insert(key) { Write::Insert } else { Write::Update }, key).await?;
            count += 1;
        }
        Ok::<_, BenchError>((count, keys.len()))
    };
    let per_client = try_join_all(writers.into_iter().zip(0..).map(work)).await?;
    let per_second =
        per_client.iter().map(|(count, _)| f64::from(*count)).sum::<f64>() / started_at.elapsed().as_secs_f64();
    Ok(OutageWrites { per_second, distinct: per_client.iter().map(|(_, keys)| keys).sum() })
}

fn process(node: &mut Server) -> Result<&mut Process, BenchError> {
    node.process.as_mut().ok_or_else(|| unexpected("node was not started by the benchmark"))
}

async fn measure_atoll(replication: &str, duration: Duration, memory: u64) -> Result<OutageResult, BenchError> {
    let mut nodes = start_cluster(memory).await?;
    Store::table(&nodes, "kept", &format!("{REPLICA_OPTIONS}, {replication}")).await?;
    process(&mut nodes[2])?.kill()?;
    retry_until_ok(async || check_count(&nodes[0], "SELECT count(*) FROM atoll.nodes WHERE state = 'alive'", 2).await)
        .await?;
    retry_until_ok(async || query_values(&nodes[0], "UPDATE kept SET value = value WHERE id = 0").await).await?;
    let written = write(Store::Table(&nodes, "kept"), duration).await?;

    let started_at = Instant::now();
    process(&mut nodes[2])?.restart_if_exited()?;
    retry_until_ok(async || query_values(&nodes[2], "SELECT 1").await).await?;
    let responds_after = started_at.elapsed();
    wait_for_catch_up(&nodes[2]).await?;
    retry_until_ok(async || {
        check_count(&nodes[2], "SELECT count(*) FROM kept", ROWS as usize + written.distinct).await
    })
    .await?;
    let caught_up_after = Some(started_at.elapsed());

    let received =
        query_values(&nodes[2], "SELECT received_bytes FROM atoll.leaderless_copies WHERE site = 'node3'").await?;
    // VERIFY returns one summary row, plus one row for each finding.
    if query_values(&nodes[0], "VERIFY TABLE kept").await?.len() != 1 {
        return Err(unexpected("replicas differ after the outage"));
    }
    Ok(OutageResult { written, responds_after, caught_up_after, received_bytes: received.concat().parse().ok() })
}

async fn measure_garage(program: &Program, duration: Duration) -> Result<OutageResult, BenchError> {
    let mut garage = Garage::start(program, 1).await?;
    Store::garage(&garage).await?;
    garage.nodes[2].process.kill()?;
    let written = write(Store::Garage(&garage), duration).await?;

    let started_at = Instant::now();
    garage.nodes[2].process.restart_if_exited()?;
    retry_until_ok(async || garage.items(2).await).await?;
    let responds_after = started_at.elapsed();
    let mut caught_up_after = None;
    garage.repair().await?;
    while caught_up_after.is_none() && started_at.elapsed() < GARAGE_CATCH_UP_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(200)).await;
        caught_up_after = (garage.items(2).await? == ROWS as usize + written.distinct).then(|| started_at.elapsed());
    }
    Ok(OutageResult { written, responds_after, caught_up_after, received_bytes: None })
}

/// Runs the benchmark.
pub async fn run(garage: Option<&Program>, duration: Duration, memory: u64) -> Result<Table, BenchError> {
    term::eprint_line(format_args!("leaderless, outage: {duration:?} on Atoll"));
    let leaderless =
        ("replication = 'leaderless'", measure_atoll("replication = 'leaderless'", duration, memory).await?);
    term::eprint_line(format_args!("leaderless, outage: {duration:?} on the comparison system"));
    let peer = match garage {
        Some(program) => ("Garage's K2V", measure_garage(program, duration).await?),
        None => (
            "replication = 'all'",
            measure_atoll("replication = 'all', on_replica_down = 'catch_up'", duration, memory).await?,
        ),
    };
    let mut table = Table::new(
        format!("Catching up after an outage of {duration:?}"),
        &[
            "system",
            "writes/s",
            "distinct rows",
            "responds after, s",
            "caught up after, s",
            "bytes received",
            "ratio to row bytes",
        ],
    );
    for (name, OutageResult { written, responds_after, caught_up_after, received_bytes }) in [leaderless, peer] {
        let seconds = |time: Duration| format!("{:.2}", time.as_secs_f64());
        table.row([
            name.to_owned(),
            format!("{:.0}", written.per_second),
            written.distinct.to_string(),
            seconds(responds_after),
            caught_up_after.map_or_else(|| format!("more than {}", GARAGE_CATCH_UP_TIMEOUT.as_secs()), seconds),
            received_bytes.map_or_else(|| "-".to_owned(), |bytes| format!("{bytes:.0}")),
            ratio(received_bytes.unwrap_or(f64::NAN), (written.distinct * ROW_BYTES) as f64),
        ]);
    }
    table.note(format!(
        "One of three nodes is killed while another receives {RATE} writes per second to rows of {ROW_BYTES} bytes. \
{} other rows do not change. Times are measured from the restart.",
        term::thousands(ROWS as u64),
    ));
    table.note(match garage {
        Some(_) => {
            "Garage's table comparison is triggered manually once the node responds. Atoll catches up automatically."
        }
        None => NO_GARAGE,
    });
    Ok(table)
}
