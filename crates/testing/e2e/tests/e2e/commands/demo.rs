//! Tests for `atoll demo --nodes 3`: the claims in its final message hold, and it shuts down without warnings or
//! errors.

use atoll_e2e::repository;
use atoll_e2e::server::atoll_command;
use atoll_e2e::wire::{Client, Error, Row};
use std::fs::File;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(180);

/// A node of the demo cluster, parsed from the demo's output.
#[derive(Debug)]
struct Node {
    pid: u32,
    sql: SocketAddr,
}

/// The demo and its nodes. They run in their own process group, as they would under a shell.
struct Demo {
    process: Child,
    nodes: Vec<Node>,
    directory: TempDir,
}

impl Demo {
    /// Starts the demo and waits until it has printed its final message.
    fn start() -> Result<Demo, Box<dyn std::error::Error>> {
        Demo::start_with(&[])
    }

    fn start_with(options: &[&str]) -> Result<Demo, Box<dyn std::error::Error>> {
        let directory = tempfile::Builder::new().prefix("atoll-demo-").tempdir()?;
        let output = File::create(directory.path().join("output"))?;
        let mut command = atoll_command()?;
        command.args(["demo", "--nodes", &NODES.to_string(), "--scale", "0.01", "--data"]);
        command.arg(directory.path().join("data")).args(["--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"]);
        command.args(options).stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output).process_group(0);
        let mut demo = Demo { process: command.spawn()?, nodes: vec![], directory };
        let started = Instant::now();
        while !demo.output().contains("Ctrl-C stops it") {
            if started.elapsed() > TIMEOUT || demo.process.try_wait()?.is_some() {
                return Err(format!("the demo is not ready:\n{}", demo.output()).into());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        demo.nodes = demo.output().lines().filter_map(parse_node_line).collect();
        assert_eq!(demo.nodes.len(), NODES, "{}", demo.output());
        Ok(demo)
    }

    /// Returns the output of the demo and its nodes so far.
    fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.directory.path().join("output")).unwrap_or_default()).into_owned()
    }

    fn wait_for_exit(&mut self) -> Result<ExitStatus, Box<dyn std::error::Error>> {
        let started = Instant::now();
        loop {
            match self.process.try_wait()? {
                Some(status) => return Ok(status),
                None if started.elapsed() > TIMEOUT => {
                    return Err(format!("the demo did not exit:\n{}", self.output()).into());
                }
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // This fails only if all processes have already exited.
        let _ = signal("-KILL", &format!("-{}", self.process.id()));
        let _ = self.process.wait();
    }
}

/// Sends a signal to a process, or to a process group if the ID has a leading minus sign.
fn signal(signal: &str, target: &str) -> io::Result<ExitStatus> {
    Command::new("kill").args([signal, "--", target]).stderr(Stdio::null()).status()
}

/// Parses a line such as `node 2, process 4711: psql -h 127.0.0.1 -p 5002 -U atoll atoll`.
fn parse_node_line(line: &str) -> Option<Node> {
    let (process, rest) = line.trim().strip_prefix("node ")?.split_once(", process ")?.1.split_once(": psql -h ")?;
    let (host, port) = rest.split_once(" -U ")?.0.split_once(" -p ")?;
    Some(Node { pid: process.parse().ok()?, sql: format!("{host}:{port}").parse().ok()? })
}

/// Runs each of the demo's queries on `node` and returns their rows.
fn run_queries(node: &Node) -> Result<Vec<Vec<Row>>, Error> {
    let queries = std::fs::read_to_string(repository().join("examples/news/queries.sql"))?;
    let mut client = Client::connect(node.sql, "atoll", "atoll")?;
    let queries = queries.split(";\n").filter(|query| query.contains("SELECT"));
    queries.map(|query| client.query(query).map(|reply| reply.rows)).collect()
}

/// Like `run_queries`, but retries the transient errors that occur during failover.
fn run_queries_with_retry(node: &Node) -> Result<Vec<Vec<Row>>, Error> {
    let started = Instant::now();
    loop {
        match run_queries(node) {
            Err(error) if matches!(error.sqlstate(), Some("57R01" | "40001")) && started.elapsed() < TIMEOUT => {}
            outcome => return outcome,
        }
    }
}

#[test]
fn demo_survives_loss_of_any_node() -> TestResult {
    for victim in atoll_e2e::sample(0..NODES, NODES) {
        let demo = Demo::start()?;
        assert!(demo.output().contains("even after one of them has failed"), "{}", demo.output());
        let before = run_queries(&demo.nodes[victim])?;
        assert!(before.len() == 8 && before.iter().all(|rows| !rows.is_empty()), "{before:?}");
        signal("-KILL", &demo.nodes[victim].pid.to_string())?;
        for (node_index, node) in demo.nodes.iter().enumerate().filter(|(node_index, _)| *node_index != victim) {
            let after = run_queries_with_retry(node)
                .map_err(|e| format!("node {} without node {}: {e}", node_index + 1, victim + 1))?;
            assert_eq!(after, before, "node {} without node {}", node_index + 1, victim + 1);
            // Writes keep working too.
            Client::connect(node.sql, "atoll", "atoll")?.query("UPDATE users SET grade = 'x'")?;
        }
    }
    Ok(())
}

/// Repeats a statement on a node until it returns `expected`, or fails if that is `None`.
fn await_result(node: &Node, sql: &str, expected: Option<&str>) {
    let started = Instant::now();
    loop {
        let client = Client::connect(node.sql, "atoll", "atoll");
        let reply = client.and_then(|mut client| client.query(&format!("SET statement_timeout = '5s'; {sql}")));
        if reply.as_ref().ok().map(|reply| reply.scalar().unwrap_or_default()) == expected {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{sql}: {:?}", reply.map(|reply| reply.rows));
        atoll_e2e::pause_polling(started);
    }
}

#[test]
#[ignore = "long tier: loads the data across simulated distance"]
fn a_region_is_cut_off_and_returns() -> TestResult {
    let mut demo = Demo::start_with(&["--regions", "--round-trip-ms", "20"])?;
    let mut input = demo.process.stdin.take().ok_or("the demo has no input")?;
    let update = |region: &str, user: &str| {
        format!("UPDATE users SET grade = 'x' WHERE region = '{region}' AND uid = '{user}' RETURNING uid")
    };
    let hongkong = &demo.nodes[1];
    await_result(hongkong, &update("singapore", "u2"), Some("u2"));

    writeln!(input, "cut singapore")?;
    await_result(hongkong, &update("singapore", "u2"), None);
    await_result(hongkong, &update("hongkong", "u1"), Some("u1"));
    await_result(hongkong, "SELECT count(*) FROM articles", Some("100"));

    writeln!(input, "heal")?;
    await_result(&demo.nodes[2], &update("singapore", "u2"), Some("u2"));
    Ok(())
}

/// The demo has five sites on three nodes, so replicas on different sites could still end up on the same node.
#[test]
fn replicas_of_new_tables_are_on_different_nodes() -> TestResult {
    let demo = Demo::start()?;
    let mut client = Client::connect(demo.nodes[0].sql, "atoll", "atoll")?;
    for (table, options) in [
        ("by_quorum", "replication = 'quorum'"),
        ("hashed_quorum", "replication = 'quorum', fragments = 2"),
        ("whole", "replication = 'all'"),
        ("paired", "replicas = 2, fragments = 5"),
        ("no_leader", "replication = 'leaderless', replicas = 3, fragments = 5"),
    ] {
        client.query(&format!("CREATE TABLE {table} (id int PRIMARY KEY) WITH ({options})"))?;
        client.query(&format!("INSERT INTO {table} VALUES (1)"))?;
    }
    let same_node_sql = "SELECT r.fragment_id FROM atoll.replicas r JOIN atoll.sites s ON s.name = r.site \
        WHERE r.table_name IN ('whole', 'paired', 'no_leader') GROUP BY r.fragment_id, s.node HAVING count(*) > 1";
    let same_node_fragments = client.query(same_node_sql)?.rows;
    assert!(same_node_fragments.is_empty(), "{same_node_fragments:?}");
    Ok(())
}

#[test]
fn clean_shutdown_logs_no_warnings() -> TestResult {
    // Ctrl-C signals all processes, and a service manager signals only the demo. A node may have been stopped before.
    let cases = [("Ctrl-C", true, None), ("SIGTERM", false, None), ("a node first", false, Some(1))];
    for (name, is_ctrl_c, node_stopped_first) in atoll_e2e::sample(cases, 3) {
        let mut demo = Demo::start()?;
        let before = demo.output().len();
        if let Some(node) = node_stopped_first {
            signal("-TERM", &demo.nodes[node].pid.to_string())?;
            // Query the remaining nodes so that they notice the stopped node.
            let remaining: Vec<&Node> =
                demo.nodes.iter().enumerate().filter(|(node_index, _)| *node_index != node).map(|(_, n)| n).collect();
            for node in &remaining {
                run_queries(node)?;
            }
        }
        let demo_pid = demo.process.id();
        if is_ctrl_c {
            signal("-INT", &format!("-{demo_pid}"))?;
        } else {
            signal("-TERM", &demo_pid.to_string())?;
        }
        let status = demo.wait_for_exit()?;
        let output = demo.output().split_off(before);
        assert!(
            status.success() && !output.contains("WARN") && !output.contains("ERROR"),
            "{name}: {status}\n{output}"
        );
    }
    Ok(())
}
