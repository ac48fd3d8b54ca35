//! Compares a three-node cluster with a standalone server: the cost of connecting to a node that does not store the
//! row, and the total throughput when each node's clients write local rows.
//!
//! Invariant: all processes run on this machine, and those not being measured are idle.

use super::local_cluster;
use super::pgbench::{Layout, Options, POINT_READS, fill, run_pgbench};
use super::report::Table;
use super::servers::Server;
use crate::comparison::Comparison;
use crate::error::BenchError;

/// Rows per node.
const ROWS: u32 = 100_000;

/// The pgbench script. Each node's clients update a key range that no other node's clients use.
const WRITES: &str = "\\set id random(:first, :first + 99999)\nUPDATE counters SET n = n + 1 WHERE id = :id;\n";

/// Runs the cluster benchmarks.
pub async fn run(standalone: &Server, options: &Options<'_>) -> Result<[Table; 2], BenchError> {
    let nodes = local_cluster::start_cluster(options.memory).await?;
    Ok([reads(standalone, &nodes, options).await?, writes(standalone, &nodes, options).await?])
}

/// Returns a handle to a cluster node, with its name in the report.
fn named_node(nodes: &[Server], name: &'static str, node: usize) -> Server {
    Server::unmanaged(name, nodes[node].target.clone(), nodes[node].port)
}

async fn reads(standalone: &Server, nodes: &[Server], options: &Options<'_>) -> Result<Table, BenchError> {
    let read_nodes = [named_node(nodes, "the node that stores the row", 1), named_node(nodes, "another node", 2)];
    fill(standalone, Layout::default(), options.scale).await?;
    fill(&read_nodes[0], Layout::all("WITH (sites = 'node2')"), options.scale).await?;
    let servers = [standalone, &read_nodes[0], &read_nodes[1]];
    let mut tps = Comparison::new("pgbench, point reads", options.rule, servers.len(), &[0]);
    while let Some(order) = tps.next_round() {
        for system in order {
            tps.record(system, run_pgbench(servers[system], options.bin, POINT_READS, options.round_seconds)?.tps);
        }
    }
    let title = format!("Point reads through the nodes of a cluster, pgbench scale {}", options.scale);
    let mut table = tps.throughputs(title, "connected to", &["standalone server", servers[1].name, servers[2].name]);
    table.note(format!(
        "Geometric means of alternating rounds of {} s: select only, prepared, 8 clients. Higher is better.",
        options.round_seconds
    ));
    Ok(table)
}

/// Measures three groups of three clients. In the cluster, each group writes rows that are local to its node.
async fn writes(standalone: &Server, nodes: &[Server], options: &Options<'_>) -> Result<Table, BenchError> {
    let cluster_nodes =
        [named_node(nodes, "node 1", 0), named_node(nodes, "node 2", 1), named_node(nodes, "node 3", 2)];
    let script = tempfile::Builder::new().suffix(".sql").tempfile()?;
    std::fs::write(script.path(), WRITES)?;
    let columns = "(id int PRIMARY KEY, n bigint NOT NULL)";
    let mut statements = vec![format!("CREATE TABLE counters {columns} PARTITION BY RANGE (id)")];
    for (node_index, site) in ["main", "node2", "node3"].into_iter().enumerate() {
        let first = node_index as u32 * ROWS;
        let bounds = format!("FROM ({first}) TO ({})", first + ROWS);
        statements.push(format!(
            "CREATE TABLE counters_{node_index} PARTITION OF counters FOR VALUES {bounds} TABLESPACE {site}"
        ));
    }
    let fill = format!("INSERT INTO counters SELECT g, 0 FROM generate_series(0, {}) g", 3 * ROWS - 1);
    for (server, statements) in
        [(standalone, vec![format!("CREATE TABLE counters {columns}")]), (&cluster_nodes[0], statements)]
    {
        let mut client = server.target.connect().await?;
        for statement in statements.iter().chain([&fill]) {
            client.query(statement).await?;
        }
        client.close().await;
    }
    let script = script.path().to_string_lossy();
    let total_tps = |servers: [&Server; 3]| {
        let node_tps = |node_index: usize| {
            let first = format!("first={}", node_index as u32 * ROWS);
            let arguments = ["-M", "prepared", "-c", "3", "-j", "1", "-f", &script, "-D", &first];
            run_pgbench(servers[node_index], options.bin, &arguments, options.round_seconds).map(|results| results.tps)
        };
        std::thread::scope(|scope| {
            let running = [0, 1, 2].map(|node_index| scope.spawn(move || node_tps(node_index)));
            running
                .into_iter()
                .map(|thread| thread.join().expect("pgbench thread panicked"))
                .sum::<Result<f64, BenchError>>()
        })
    };
    let systems = [[standalone; 3], cluster_nodes.each_ref()];
    let mut tps = Comparison::new("pgbench, writes of disjoint keys", options.rule, systems.len(), &[0]);
    while let Some(order) = tps.next_round() {
        for system in order {
            tps.record(system, total_tps(systems[system])?);
        }
    }
    let mut table = tps.throughputs("Writes of disjoint keys", "server", &["standalone server", "three nodes"]);
    table.note(format!(
        "Geometric means of alternating rounds of {} s: prepared single-row updates by key, nine clients. \
In the cluster, each node has three clients that update its local rows.",
        options.round_seconds
    ));
    Ok(table)
}
