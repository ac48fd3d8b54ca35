//! Measures how the nodes of a cluster share the work of analytical queries, compared with a standalone server.
//!
//! Invariant: all nodes share this machine's processors, so the measure is CPU time. Every result of the cluster is
//! compared with that of the standalone server.

use std::fs;
use std::path::Path;
use std::slice;
use std::time::Duration;

use atoll_cli::free_port::free_port;
use futures::future::try_join_all;

use super::results::{Row, are_permutations, difference};
use super::workload::Workload;
use super::{Data, Engine, load};
use crate::args::BenchArgs;
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::kept::{LOADED, prepare};
use crate::local_cluster::{
    check_count, let_leaders_follow_clients, retry_until_ok, spread_new_tables, wait_for_default_groups,
};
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

/// The cost of a query, in milliseconds.
#[derive(Default)]
struct Cost {
    /// The CPU time of each process.
    cpu: Vec<f64>,
    elapsed: f64,
}

impl Cost {
    fn add(&mut self, other: &Cost, weight: f64) {
        self.cpu.resize(other.cpu.len(), 0.0);
        self.cpu.iter_mut().zip(&other.cpu).for_each(|(own, other)| *own += other * weight);
        self.elapsed += other.elapsed * weight;
    }

    fn busiest(&self) -> f64 {
        self.cpu.iter().copied().fold(0.0, f64::max)
    }

    fn total(&self) -> f64 {
        self.cpu.iter().sum()
    }
}

/// The runs of one query on the standalone server, and on the cluster with and without distributed queries.
#[derive(Default)]
struct QueryRuns {
    /// For each of the three, the cost in each round.
    costs: [Vec<Cost>; 3],
    /// The results, without consecutive duplicates. The first is the standalone server's.
    results: Vec<Vec<Row>>,
    error: Option<String>,
}

impl QueryRuns {
    /// Runs the query on each system in `order`, unless it has failed before.
    async fn add_round(&mut self, subjects: &mut [(Engine, &[Server]); 3], order: &[usize], sql: &str) {
        for &system in order {
            if self.error.is_some() {
                return;
            }
            let (engine, servers) = &mut subjects[system];
            let before = cpu_milliseconds(servers);
            match engine.query(sql).await {
                Ok(result) => {
                    let used = cpu_milliseconds(servers).into_iter().zip(before).map(|(after, before)| after - before);
                    self.costs[system].push(Cost { cpu: used.collect(), elapsed: result.milliseconds });
                    if self.results.last() != Some(&result.rows) {
                        self.results.push(result.rows);
                    }
                }
                Err(error) => self.error = Some(error.to_string().replace('\n', " ")),
            }
        }
    }

    fn mean_costs(&self) -> [Cost; 3] {
        self.costs.each_ref().map(|rounds| {
            let mut mean = Cost::default();
            rounds.iter().for_each(|cost| mean.add(cost, 1.0 / rounds.len() as f64));
            mean
        })
    }

    /// Returns the first difference between the results.
    fn mismatch(&self) -> Option<String> {
        let expected = self.results.first()?;
        self.results.iter().find_map(|rows| match difference(rows, expected)? {
            _ if are_permutations(rows, expected) => Some("in another order".to_owned()),
            description => Some(description),
        })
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
    let root = args.root(&workload, temporary.path())?;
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
        let_leaders_follow_clients(&nodes[0], false).await?;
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
    let (runs, cpu) = compare(&mut subjects, &queries, args).await;
    let mut table = Table::new(format!("{}: CPU time on {size} nodes", workload.title), &HEADER);
    let mut totals = <[Cost; 3]>::default();
    let mut matches = 0;
    for ((name, _), runs) in queries.iter().zip(runs) {
        if let Some(error) = runs.error {
            table.row([vec![name.clone()], vec!["-".to_owned(); HEADER.len() - 2], vec![error]].concat());
            continue;
        }
        let costs = runs.mean_costs();
        let mismatch = runs.mismatch();
        totals.iter_mut().zip(&costs).for_each(|(total, cost)| total.add(cost, 1.0));
        matches += usize::from(mismatch.is_none());
        table.row(row(name, &costs, mismatch.unwrap_or_else(|| "equal".to_owned())));
    }
    table.row(row("all", &totals, format!("{matches} of {} match", queries.len())));
    table.note(
        "Milliseconds, and percentages of the standalone server's CPU time: the means of alternating rounds after a \
         warm-up round. The client connects to the first node. The tables have three replicas. \"off\" is \
         `atoll.distribute = off`. CPU time includes the nodes' background work, and is counted in steps of 10 ms.",
    );
    table.note(format!(
        "The 95 % interval for the ratio of all nodes to the standalone server: {}. With \"off\": {}.",
        cpu.interval_cell(1, 0),
        cpu.interval_cell(2, 0)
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

/// Returns the runs of each query, and the comparison of the CPU times of whole rounds.
async fn compare(
    subjects: &mut [(Engine, &[Server]); 3],
    queries: &[(String, String)],
    args: &BenchArgs,
) -> (Vec<QueryRuns>, Comparison) {
    let mut all = Vec::new();
    for (_, sql) in queries {
        let mut warm_up = QueryRuns::default();
        warm_up.add_round(subjects, &[0, 1, 2], sql).await;
        all.push(QueryRuns { costs: Default::default(), ..warm_up });
    }
    let mut cpu = Comparison::new("queries", args.stopping_rule(), subjects.len(), &[0]);
    while let Some(order) = cpu.next_round() {
        for ((_, sql), runs) in queries.iter().zip(&mut all) {
            runs.add_round(subjects, &order, sql).await;
        }
        for system in order {
            let costs = all.iter().filter(|runs| runs.error.is_none()).filter_map(|runs| runs.costs[system].last());
            cpu.record(system, costs.map(Cost::total).sum());
        }
    }
    (all, cpu)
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
