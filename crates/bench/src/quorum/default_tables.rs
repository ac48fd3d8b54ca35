//! Measures tables without placement options on three nodes: pgbench, and the pause after `kill -9` of a node.
//!
//! Invariant: before each measurement, every node leads its default group and all members have caught up.

use std::time::{Duration, Instant};

use atoll_cli::term;

use super::setup::create_table;
use super::{WAIT_TIMEOUT, query_values, start_cluster};
use crate::comparison::Comparison;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{start_spread_cluster, wait_for_default_groups};
use crate::pgbench::{Layout, Options, RUNS, fill, run_pgbench};
use crate::ratio::INTERVAL;
use crate::report::{Table, median};
use crate::servers::{Process, Server};

/// The number of rows that the client updates in turn, enough to reach every group.
const UPDATED_ROWS: usize = 30;
/// The time for which updates are observed after a kill, so that a late pause counts too.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Runs pgbench on replicated and on unreplicated tables.
pub async fn pgbench(options: &Options<'_>) -> Result<Table, BenchError> {
    let clusters = [start_spread_cluster(options.memory / 2).await?, start_cluster(options.memory / 2).await?];
    for nodes in &clusters {
        fill(&nodes[0], Layout::default(), options.scale).await?;
    }
    wait_for_default_groups(&clusters[0]).await?;
    let title = format!("pgbench on default tables, three nodes, scale {}", options.scale);
    let mut table = Table::new(title, &["run", "three replicas, tps", "one replica, tps", "ratio", INTERVAL]);
    let seconds = options.round_seconds;
    for (name, arguments) in RUNS {
        let mut tps = Comparison::new(format!("quorum, pgbench {name}"), options.rule, clusters.len(), &[1]);
        while let Some(order) = tps.next_round() {
            for system in order {
                tps.record(system, run_pgbench(&clusters[system][0], options.bin, arguments, seconds)?.tps);
            }
        }
        let [replicated, single] = [0, 1].map(|system| format!("{:.0}", tps.mean(system)));
        table.row([name.to_owned(), replicated, single, tps.ratio(0, 1).cell(), tps.interval_cell(0, 1)]);
    }
    table.note(format!(
        "Geometric means of alternating rounds of {seconds} s. All clients connect to one node, and the rows are \
spread over all three."
    ));
    Ok(table)
}

/// Kills the coordinator and other nodes, and measures how long writes pause.
pub async fn pauses(options: &Options<'_>) -> Result<Table, BenchError> {
    let mut nodes = start_spread_cluster(options.memory).await?;
    let mut processes: Vec<Process> = nodes.iter_mut().filter_map(|node| node.process.take()).collect();
    create_table(&nodes[0], "kept", "").await?;
    let mut table =
        Table::new("Pause of writes to a default table after kill -9", &["killed node", "median, ms", "worst, ms"]);
    let kills = 2 * options.fixed_rounds;
    for (name, condition) in [("the coordinator", "is_coordinator"), ("another node", "NOT is_coordinator")] {
        let mut pauses = vec![];
        for kill in 1..=kills {
            term::eprint_line(format_args!("quorum, killing {name}: kill {kill} of {kills}"));
            processes.iter_mut().try_for_each(Process::restart_if_exited)?;
            wait_for_default_groups(&nodes).await?;
            // Randomize the time of the kill relative to the heartbeats.
            tokio::time::sleep(Duration::from_millis(rand::random_range(300..800))).await;
            let id = query_values(&nodes[0], &format!("SELECT min(node) FROM atoll.nodes WHERE {condition}")).await?;
            let id: usize = id.concat().parse().map_err(unexpected)?;
            pauses.push(longest_pause(&nodes[id % nodes.len()], &mut processes[id - 1]).await?.as_secs_f64() * 1e3);
        }
        let worst = pauses.iter().copied().fold(0.0, f64::max);
        table.row([name.to_owned(), format!("{:.0}", median(&pauses)), format!("{worst:.0}")]);
    }
    table.note(format!(
        "{kills} kills each. A client of a surviving node updates rows of all groups in turn, and repeats a failed \
update. The pause is the longest gap between two acknowledged updates."
    ));
    Ok(table)
}

async fn longest_pause(survivor: &Server, victim: &mut Process) -> Result<Duration, BenchError> {
    let update = |count: usize| format!("UPDATE kept SET value = md5(value) WHERE id = {}", count % UPDATED_ROWS);
    let mut client = survivor.target.connect().await?;
    client.query(&update(0)).await?;
    let killed_at = Instant::now();
    victim.kill()?;
    let mut last_write_at = killed_at;
    let mut longest = Duration::ZERO;
    let mut count = 0;
    while count < UPDATED_ROWS || last_write_at < killed_at + OBSERVATION {
        match client.query(&update(count)).await {
            Ok(_) => {
                longest = longest.max(std::mem::replace(&mut last_write_at, Instant::now()).elapsed());
                count += 1;
            }
            Err(error) if killed_at.elapsed() > WAIT_TIMEOUT => return Err(error.into()),
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
    Ok(longest)
}
