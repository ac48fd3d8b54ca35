//! Measures how evenly clusters of several sizes share their work, and how many requests a transaction causes.
//!
//! Invariant: all nodes share this machine's processors, so the results are counts and ratios instead of throughputs.

use std::time::{Duration, Instant};

use atoll_cli::free_port::free_port;
use atoll_cli::term;
use futures::future::try_join_all;

use super::local_cluster::{
    REQUESTS, check_count, let_leaders_follow_clients, query_values, retry_until_ok, spread_new_tables, sum_metrics,
};
use super::pgbench::Options;
use super::report::{Table, ratio};
use super::servers::{Process, Server, process_cpu_seconds};
use crate::error::BenchError;

const SIZES: [usize; 3] = [3, 6, 12];
const ACCOUNTS: usize = 10_000;

/// The longest duration of one measurement, in seconds.
const MAX_SECONDS: u32 = 6;

/// Runs the benchmark.
pub async fn run(options: &Options<'_>) -> Result<Table, BenchError> {
    let header =
        ["nodes", "busiest CPU / mean", "requests per write", "requests per read", "idle requests per node and second"];
    let mut table = Table::new("Work and messages by cluster size", &header);
    let duration = Duration::from_secs(options.base_seconds.min(MAX_SECONDS).into());
    for size in SIZES {
        term::eprint_line(format_args!("scale: {size} nodes"));
        let mut nodes = start(size, options.memory).await?;
        table.row(measure(&nodes, duration).await?);
        // In an orderly shutdown, each node would first hand its groups to the remaining ones.
        nodes.iter_mut().filter_map(|node| node.process.as_mut()).try_for_each(Process::kill)?;
    }
    table.note(format!(
        "One client on each node, for {} s per column. CPU: transfers between scattered rows of a default table. \
         Requests: a transaction writes or reads one row in each of two groups that other nodes lead. They are summed \
         over all nodes, include replication, and exclude the idle traffic.",
        duration.as_secs()
    ));
    Ok(table)
}

/// Starts a cluster with the default table `accounts`, and one more table in the default group of each node.
async fn start(size: usize, memory: u64) -> Result<Vec<Server>, BenchError> {
    let mut nodes = vec![];
    let first = format!("127.0.0.1:{}", free_port()?);
    let share = (memory / size as u64).to_string();
    for id in 1..=size {
        let number = id.to_string();
        let address = format!("127.0.0.1:{}", free_port()?);
        let address_flags: &[&str] = if id == 1 { &[&first] } else { &[&address, "--join", &first] };
        let flags: &[&str] = &["--limits-total-memory", &share, "--node-id", &number, "--cluster-addr"];
        nodes.push(Server::atoll_with(&[flags, address_flags].concat()).await?);
    }
    for (sql, expected) in [
        ("SELECT count(*) FROM (SELECT member FROM atoll.group_members GROUP BY member HAVING count(*) = 3) m", size),
        ("SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 3 * size),
        ("SELECT count(DISTINCT leader) FROM atoll.groups", size),
    ] {
        retry_until_ok(async || check_count(&nodes[0], sql, expected).await).await?;
    }
    spread_new_tables(&nodes[0]).await?;
    let_leaders_follow_clients(&nodes[0], false).await?;
    let placed = (0..size).map(|index| (format!("t{index}"), format!("TABLESPACE default_{}", index + 1), size));
    for (name, placement, rows) in placed.chain([("accounts".to_owned(), String::new(), ACCOUNTS)]) {
        query_values(&nodes[0], &format!("CREATE TABLE {name} (id int PRIMARY KEY, n bigint) {placement}")).await?;
        query_values(&nodes[0], &format!("INSERT INTO {name} SELECT g, 0 FROM generate_series(0, {rows}) g")).await?;
    }
    Ok(nodes)
}

async fn measure(nodes: &[Server], duration: Duration) -> Result<[String; 5], BenchError> {
    let size = nodes.len();
    let cpu = || nodes.iter().map(|node| process_cpu_seconds(node.process()));
    let before: Vec<f64> = cpu().collect();
    run_clients(nodes, duration, &|node, round| {
        // Rows are locked in ascending order, which prevents deadlocks.
        let from = (round * size + node) * 7919 % (ACCOUNTS / 2);
        let to = from + ACCOUNTS / 2;
        format!("UPDATE accounts SET n = n - 1 WHERE id = {from}; UPDATE accounts SET n = n + 1 WHERE id = {to}")
    })
    .await?;
    let used: Vec<f64> = cpu().zip(before).map(|(after, before)| after - before).collect();
    let imbalance = ratio(used.iter().copied().fold(0.0, f64::max), used.iter().sum::<f64>() / size as f64);

    tokio::time::sleep(Duration::from_secs(2)).await;
    let started = Instant::now();
    let before = requests(nodes).await?;
    tokio::time::sleep(duration).await;
    let seconds = started.elapsed().as_secs_f64();
    let idle_rate = (requests(nodes).await? - before) / seconds;

    let per_transaction = async |template: &str| {
        let started = Instant::now();
        let before = requests(nodes).await?;
        let transactions = run_clients(nodes, duration, &|node, _| {
            let table = |offset: usize| format!("t{}", (node + offset) % size);
            template.replace("$a", &table(1)).replace("$b", &table(2)).replace("$id", &node.to_string())
        })
        .await?;
        let idle = idle_rate * started.elapsed().as_secs_f64();
        Ok::<_, BenchError>(format!("{:.1}", (requests(nodes).await? - before - idle) / transactions as f64))
    };
    let read = per_transaction("SELECT a.n + b.n FROM $a a, $b b WHERE a.id = $id AND b.id = $id").await?;
    let write =
        per_transaction("UPDATE $a SET n = n - 1 WHERE id = $id; UPDATE $b SET n = n + 1 WHERE id = $id").await?;
    Ok([size.to_string(), imbalance, write, read, format!("{:.0}", idle_rate / size as f64)])
}

/// Runs one client on each node, and returns the number of transactions. `sql` gets the node's index and the round.
async fn run_clients(
    nodes: &[Server],
    duration: Duration,
    sql: &dyn Fn(usize, usize) -> String,
) -> Result<usize, BenchError> {
    let end = Instant::now() + duration;
    let clients = nodes.iter().enumerate().map(|(index, node)| async move {
        let mut client = node.target.connect().await?;
        let mut rounds = 0;
        while Instant::now() < end {
            client.query(&sql(index, rounds)).await?;
            rounds += 1;
        }
        client.close().await;
        Ok::<usize, BenchError>(rounds)
    });
    Ok(try_join_all(clients).await?.into_iter().sum())
}

/// Returns the number of requests that the nodes have sent to each other.
async fn requests(nodes: &[Server]) -> Result<f64, BenchError> {
    sum_metrics(nodes, [REQUESTS]).await.map(|[requests]| requests)
}
