//! The third node is killed, the first is written at a steady rate, and the third is started again: how long it takes to catch up, and what it receives.
//!
//! Invariant: only keys are written that the third node has never had, so it has caught up when it has as many rows as the first. The rows that it had
//! stay as they are: to send those again would show.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use atoll_cli::term;
use futures::future::try_join_all;

use super::garage::{Garage, Program};
use super::store::{Store, VALUE, Write, Writer};
use super::{COPIES, NO_GARAGE, ROWS, catch_up};
use crate::report::{Table, ratio};
use crate::servers::{Process, Server};
use crate::three::{ask, counts, nodes, until};
use crate::{BenchError, wrong};

/// Writes a second, of all clients together.
const RATE: u32 = 500;
const CLIENTS: i32 = 10;
/// The bytes of a row's key and value.
const ROW: usize = size_of::<i32>() + VALUE;
const GARAGE_PATIENCE: Duration = Duration::from_secs(60);

/// What was written while the node was dead.
struct Written {
    per_second: f64,
    distinct: usize,
}

struct Figures {
    written: Written,
    /// From the start of the process: until it answers, and until it has caught up, if it did.
    answers: Duration,
    has_all: Option<Duration>,
    received_bytes: Option<f64>,
}

/// Writes as many new keys as there are old ones, each again and again by chance.
async fn write(store: Store<'_>, span: Duration) -> Result<Written, BenchError> {
    let writers = try_join_all((0..CLIENTS).map(|_| store.connect())).await?;
    let began = Instant::now();
    let work = |(mut writer, own): (Writer, i32)| async move {
        let (mut keys, mut count) = (HashSet::new(), 0);
        let mut pace = tokio::time::interval(Duration::from_secs(CLIENTS as u64) / RATE);
        while began.elapsed() < span {
            pace.tick().await;
            let key = ROWS + rand::random_range(0..ROWS / CLIENTS) * CLIENTS + own;
            writer.write(if keys.insert(key) { Write::Insert } else { Write::Update }, key).await?;
            count += 1;
        }
        Ok::<_, BenchError>((count, keys.len()))
    };
    let each = try_join_all(writers.into_iter().zip(0..).map(work)).await?;
    let per_second = each.iter().map(|(count, _)| f64::from(*count)).sum::<f64>() / began.elapsed().as_secs_f64();
    Ok(Written { per_second, distinct: each.iter().map(|(_, keys)| keys).sum() })
}

fn process(node: &mut Server) -> Result<&mut Process, BenchError> {
    node.process.as_mut().ok_or_else(|| wrong("the node was not started here"))
}

async fn at_atoll(replication: &str, span: Duration, memory: u64) -> Result<Figures, BenchError> {
    let mut nodes = nodes(memory).await?;
    Store::table(&nodes, "kept", &format!("{COPIES}, {replication}")).await?;
    process(&mut nodes[2])?.kill()?;
    until(async || counts(&nodes[0], "SELECT count(*) FROM atoll.nodes WHERE state = 'alive'", 2).await).await?;
    until(async || ask(&nodes[0], "UPDATE kept SET value = value WHERE id = 0").await).await?;
    let written = write(Store::Table(&nodes, "kept"), span).await?;

    let began = Instant::now();
    process(&mut nodes[2])?.revive()?;
    until(async || ask(&nodes[2], "SELECT 1").await).await?;
    let answers = began.elapsed();
    catch_up(&nodes[2]).await?;
    until(async || counts(&nodes[2], "SELECT count(*) FROM kept", ROWS as usize + written.distinct).await).await?;
    let has_all = Some(began.elapsed());

    let received = ask(&nodes[2], "SELECT received_bytes FROM atoll.leaderless_copies WHERE site = 'node3'").await?;
    // Its summary, and a row for each finding.
    if ask(&nodes[0], "VERIFY TABLE kept").await?.len() != 1 {
        return Err(wrong("the copies differ after the outage"));
    }
    Ok(Figures { written, answers, has_all, received_bytes: received.concat().parse().ok() })
}

async fn at_garage(program: &Program, span: Duration) -> Result<Figures, BenchError> {
    let mut garage = Garage::start(program, 1).await?;
    Store::garage(&garage).await?;
    garage.nodes[2].process.kill()?;
    let written = write(Store::Garage(&garage), span).await?;

    let began = Instant::now();
    garage.nodes[2].process.revive()?;
    until(async || garage.items(2).await).await?;
    let (answers, mut has_all) = (began.elapsed(), None);
    garage.repair().await?;
    while has_all.is_none() && began.elapsed() < GARAGE_PATIENCE {
        tokio::time::sleep(Duration::from_millis(200)).await;
        has_all = (garage.items(2).await? == ROWS as usize + written.distinct).then(|| began.elapsed());
    }
    Ok(Figures { written, answers, has_all, received_bytes: None })
}

/// Runs it.
pub async fn run(garage: Option<&Program>, span: Duration, memory: u64) -> Result<Table, BenchError> {
    term::say(format_args!("leaderless, outage: {span:?} at Atoll"));
    let leaderless = ("replication = 'leaderless'", at_atoll("replication = 'leaderless'", span, memory).await?);
    term::say(format_args!("leaderless, outage: {span:?} beside it"));
    let peer = match garage {
        Some(program) => ("Garage's K2V", at_garage(program, span).await?),
        None => {
            ("replication = 'all'", at_atoll("replication = 'all', on_replica_down = 'catch_up'", span, memory).await?)
        }
    };
    let mut table = Table::new(
        format!("Catching up after an outage of {span:?}"),
        &[
            "at",
            "writes a second",
            "distinct rows",
            "answers after, s",
            "has all after, s",
            "bytes received",
            "of the rows' bytes",
        ],
    );
    for (name, Figures { written, answers, has_all, received_bytes }) in [leaderless, peer] {
        let seconds = |time: Duration| format!("{:.2}", time.as_secs_f64());
        table.row([
            name.to_owned(),
            format!("{:.0}", written.per_second),
            written.distinct.to_string(),
            seconds(answers),
            has_all.map_or_else(|| format!("more than {}", GARAGE_PATIENCE.as_secs()), seconds),
            received_bytes.map_or_else(|| "-".to_owned(), |bytes| format!("{bytes:.0}")),
            ratio(received_bytes.unwrap_or(f64::NAN), (written.distinct * ROW) as f64),
        ]);
    }
    table.note(format!(
        "One of three nodes is killed, and another is given {RATE} writes a second, to rows of {ROW} bytes beside {} that do not change. Times count from \
         the start of the new process.",
        term::thousands(ROWS as u64),
    ));
    table.note(match garage {
        Some(_) => "Garage is made to compare its tables when the node answers; Atoll is told nothing.",
        None => NO_GARAGE,
    });
    Ok(table)
}
