//! Measures how the nodes of a cluster share the work of analytical queries, compared with a standalone server.
//!
//! Invariant: all nodes share this machine's processors, so the measure is CPU time. Every result of the cluster is
//! compared with that of the standalone server.

use std::fs;
use std::path::Path;
use std::slice;
use std::time::Duration;

use atoll_cli::free_port::free_port;
use atoll_cli::term;
use futures::future::try_join_all;

use super::results::{Row, are_permutations, difference};
use super::workload::{LOADED, Workload, prepare};
use super::{Data, Engine, load};
use crate::args::BenchArgs;
use crate::error::BenchError;
use crate::local_cluster::{check_count, retry_until_ok, spread_new_tables, wait_for_default_groups};
use crate::report::Table;
use crate::servers::{Process, Server, process_cpu_seconds};

/// A server is idle if it uses less CPU time than this in a second.
const IDLE_MILLISECONDS: f64 = 100.0;
const MAX_IDLE_WAIT_SECONDS: u32 = 120;

const HEADER: [&str; 9] = [
    "query",
    "standalone",
    "each node",
    "busiest",
    "all nodes",
    "off: busiest",
    "off: all nodes",
    "elapsed: standalone / auto / off",
    "results",
];

/// The mean cost of a query, in milliseconds.
#[derive(Default)]
struct Cost {
    /// The CPU time of each process.
    cpu: Vec<f64>,
    elapsed: f64,
}

impl Cost {
    fn add(&mut self, other: &Cost) {
        self.cpu.resize(other.cpu.len(), 0.0);
        self.cpu.iter_mut().zip(&other.cpu).for_each(|(own, other)| *own += other);
        self.elapsed += other.elapsed;
    }

    fn busiest(&self) -> f64 {
        self.cpu.iter().copied().fold(0.0, f64::max)
    }

    fn total(&self) -> f64 {
        self.cpu.iter().sum()
    }
}

/// Runs a workload on a standalone server and on `size` nodes, which share `memory` bytes and get `cluster_data`.
pub async fn run(
    workload: Workload,
    cluster_data: &dyn Fn() -> Data,
    size: usize,
    memory: u64,
    args: &BenchArgs,
) -> Result<Vec<Table>, BenchError> {
    let options = &args.analytics;
    let temporary = tempfile::TempDir::with_prefix("atoll-bench-")?;
    let root = options.root(&workload, temporary.path())?;
    let queries = options.selected_queries(&workload);

    let home = prepare(&root, "Atoll")?;
    let standalone = Server::atoll_in(Some(&home), &[]).await?;
    let mut reference = Engine::connect(&standalone).await?;
    if !home.join(LOADED).exists() {
        load(&mut [&mut reference], (workload.data)()?, options.indexes_last).await?;
        fs::write(home.join(LOADED), "")?;
    }

    let home = prepare(&root, &format!("Atoll-{size}-nodes"))?;
    let mut nodes = start_nodes(&home, size, memory).await?;
    let mut auto = Engine::connect(&nodes[0]).await?;
    let mut off = Engine::connect(&nodes[0]).await?;
    if !home.join(LOADED).exists() {
        spread_new_tables(&nodes[0]).await?;
        load(&mut [&mut auto], cluster_data(), options.indexes_last).await?;
        fs::write(home.join(LOADED), "")?;
        wait_for_default_groups(&nodes).await?;
    }
    // A group may have a new leader, which has no segments yet.
    auto.query("ANALYZE").await?;
    off.query("SET atoll.distribute = off").await?;

    let mut subjects = [(reference, slice::from_ref(&standalone)), (auto, &nodes[..]), (off, &nodes[..])];
    for (engine, servers) in &mut subjects {
        wait_until_idle(servers).await;
        engine.query(&format!("SET statement_timeout = '{}s'", options.query_timeout)).await?;
    }
    let mut table = Table::new(format!("{}: CPU time on {size} nodes", workload.title), &HEADER);
    let mut totals = <[Cost; 3]>::default();
    let mut matches = 0;
    for (name, sql) in &queries {
        let cells = match compare(&mut subjects, sql, args.rounds).await {
            Ok((costs, mismatch)) => {
                totals.iter_mut().zip(&costs).for_each(|(total, cost)| total.add(cost));
                matches += usize::from(mismatch.is_none());
                row(name, &costs, mismatch.unwrap_or_else(|| "equal".to_owned()))
            }
            Err(error) => {
                let message = error.to_string().replace('\n', " ");
                [vec![name.clone()], vec!["-".to_owned(); HEADER.len() - 2], vec![message]].concat()
            }
        };
        term::eprint_line(cells.join(" | "));
        table.row(cells);
    }
    table.row(row("all", &totals, format!("{matches} of {} match", queries.len())));
    table.note(format!(
        "Milliseconds, and percentages of the standalone server's CPU time: the mean of {} runs after a warm-up run. \
         The client connects to the first node. The tables have three replicas. \"off\" is `atoll.distribute = off`. \
         CPU time includes the nodes' background work, and is counted in steps of 10 ms.",
        args.rounds
    ));
    for ((engine, _), name) in subjects.iter().zip(["standalone server", "cluster"]) {
        if let Some(seconds) = engine.load_seconds {
            table.note(format!("Loading the {name} took {seconds:.1} s."));
        }
    }
    drop(subjects);
    // In an orderly shutdown, each node would first hand its groups to the remaining ones.
    nodes.iter_mut().filter_map(|node| node.process.as_mut()).try_for_each(Process::kill)?;
    Ok(vec![table])
}

/// Founds or restarts the cluster in `home`, and waits until its nodes have equal shares of the replica groups.
async fn start_nodes(home: &Path, size: usize, memory: u64) -> Result<Vec<Server>, BenchError> {
    // The nodes of a cluster cannot all change their addresses at once.
    let file = home.join("addresses");
    if !file.exists() {
        let lines = (0..size).map(|_| free_port().map(|port| format!("127.0.0.1:{port}\n")));
        fs::write(&file, lines.collect::<Result<String, _>>()?)?;
    }
    let text = fs::read_to_string(&file)?;
    let founder = text.lines().next().unwrap_or_default();
    let share = memory / size as u64;
    let starts = (1..=size).zip(text.lines()).map(|(id, address)| async move {
        let number = id.to_string();
        let share = share.to_string();
        let directory = home.join(format!("node-{id}"));
        let mut flags = vec!["--limits-total-memory", &share, "--node-id", &number, "--cluster-addr", address];
        if id > 1 {
            flags.extend(["--join", founder]);
        }
        Server::atoll_in(Some(&directory), &flags).await
    });
    let nodes = try_join_all(starts).await?;
    let balanced = "SELECT count(*) FROM (SELECT member FROM atoll.group_members GROUP BY 1 HAVING count(*) = 3) m";
    retry_until_ok(async || check_count(&nodes[0], balanced, size).await).await?;
    wait_for_default_groups(&nodes).await?;
    Ok(nodes)
}

/// Returns the cost of a query on each subject, and the first difference between their results.
async fn compare(
    subjects: &mut [(Engine, &[Server]); 3],
    sql: &str,
    rounds: u32,
) -> Result<([Cost; 3], Option<String>), BenchError> {
    let mut costs = <[Cost; 3]>::default();
    let mut results = Vec::<Vec<Row>>::new();
    for ((engine, servers), cost) in subjects.iter_mut().zip(&mut costs) {
        results.push(engine.query(sql).await?.rows);
        let before = cpu_milliseconds(servers);
        for _ in 0..rounds {
            let result = engine.query(sql).await?;
            cost.elapsed += result.milliseconds / f64::from(rounds);
            results.push(result.rows);
        }
        let used = cpu_milliseconds(servers).into_iter().zip(before).map(|(after, before)| after - before);
        cost.cpu = used.map(|used| used / f64::from(rounds)).collect();
    }
    let expected = &results[0];
    let mismatch = results.iter().find_map(|rows| match difference(rows, expected)? {
        _ if are_permutations(rows, expected) => Some("in another order".to_owned()),
        description => Some(description),
    });
    Ok((costs, mismatch))
}

/// Waits for the compactions and log replay that follow a load, which would otherwise count as the cost of queries.
pub(super) async fn wait_until_idle(servers: &[Server]) {
    for _ in 0..MAX_IDLE_WAIT_SECONDS {
        let before = cpu_milliseconds(servers);
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !cpu_milliseconds(servers).into_iter().zip(before).any(|(after, before)| after - before >= IDLE_MILLISECONDS)
        {
            return;
        }
    }
}

fn cpu_milliseconds(servers: &[Server]) -> Vec<f64> {
    servers.iter().map(|server| process_cpu_seconds(server.process()) * 1e3).collect()
}

fn row(name: &str, [standalone, auto, off]: &[Cost; 3], verdict: String) -> Vec<String> {
    let base = standalone.total();
    let percent = |cpu: f64| if base > 0.0 { format!("{:.0}%", 100.0 * cpu / base) } else { "-".to_owned() };
    let list = |times: &[f64]| times.iter().map(|time| format!("{time:.0}")).collect::<Vec<_>>().join(" / ");
    vec![
        name.to_owned(),
        list(&standalone.cpu),
        list(&auto.cpu),
        percent(auto.busiest()),
        percent(auto.total()),
        percent(off.busiest()),
        percent(off.total()),
        list(&[standalone.elapsed, auto.elapsed, off.elapsed]),
        verdict,
    ]
}
