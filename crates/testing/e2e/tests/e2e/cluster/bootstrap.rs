//! `atoll init`, nodes that wait to become members, and host names in addresses.
//!
//! Invariant under test: nodes with the same join list form at most one cluster, whatever happens to their disks.

use super::TestResult;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Settings};
use atoll_e2e::server::{Server, atoll_command};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use std::io;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const NO_CLUSTER: &str = "this node is waiting to join a cluster";
const NO_MAJORITY: &str = "this node is waiting for a majority of its cluster";

fn host_name(cluster: &Cluster, id: usize) -> String {
    format!("localhost:{}", cluster.node(id).peers_address().port())
}

fn join_list(cluster: &Cluster) -> String {
    (1..=cluster.size()).map(|id| host_name(cluster, id)).collect::<Vec<_>>().join(", ")
}

/// Prepares nodes that advertise host names and have the same join list.
fn deployment(count: usize, shared: Settings) -> io::Result<Cluster> {
    let mut cluster = Cluster::unstarted(count)?;
    for id in 1..=count {
        let mut settings = shared.clone();
        settings.push(("ATOLL_JOIN", join_list(&cluster)));
        settings.push(("ATOLL_CLUSTER_ADVERTISE", host_name(&cluster, id)));
        cluster.set_settings(id, settings);
    }
    Ok(cluster)
}

fn start_init(join: &str, wait: &str) -> io::Result<Child> {
    let mut command = atoll_command()?;
    command.args(["init", "--node-id", "2", "--wait", wait]).env("ATOLL_JOIN", join);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Checks the exit code of a command, and returns its output.
fn assert_exit_code(code: i32, command: Child) -> io::Result<String> {
    let output = command.wait_with_output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    Ok(text)
}

/// Waits until a node rejects SQL clients with `reason`, and returns its response to `/ready`.
fn wait_for_not_ready(cluster: &Cluster, id: usize, reason: &str) -> io::Result<String> {
    let node = cluster.node(id);
    let started = Instant::now();
    while !node.connect().is_err_and(|error| error.sqlstate() == Some("57P03") && error.to_string().contains(reason)) {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "node {id} did not report {reason:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(node.get("/health")?.0, 200);
    let (status, response) = node.get("/ready")?;
    assert!(status == 503 && response.contains(reason), "{response}");
    Ok(response)
}

#[test]
fn init_creates_one_cluster_once_all_nodes_respond() -> TestResult {
    let mut cluster = deployment(3, vec![])?;
    let join = join_list(&cluster);
    (1..=2).try_for_each(|id| cluster.launch(id))?;
    for id in 1..=2 {
        assert!(wait_for_not_ready(&cluster, id, NO_CLUSTER)?.contains("atoll init"));
    }
    let failure_output = assert_exit_code(1, start_init(&join, "1s")?)?;
    assert!(failure_output.contains(&host_name(&cluster, 3)), "{failure_output}");
    assert_eq!(cluster.node(2).log_output().matches(NO_CLUSTER).count(), 1);

    // Node 1, which will found the cluster, is restarted while two `atoll init` commands wait.
    cluster.kill(1);
    let first = start_init(&join, "60s")?;
    let second = start_init(&join, "60s")?;
    cluster.launch(3)?;
    cluster.launch(1)?;
    let output = [assert_exit_code(0, first)?, assert_exit_code(0, second)?].concat();
    assert_eq!((output.matches("Founded").count(), output.matches("already exists").count()), (1, 1), "{output}");
    let addresses: Vec<String> = (1..=3).map(|id| host_name(&cluster, id)).collect();
    for id in 1..=3 {
        assert_eq!(rows(&mut connect(cluster.node(id)), "SELECT address FROM atoll.nodes ORDER BY node"), addresses);
    }
    assert!(assert_exit_code(0, start_init(&join, "60s")?)?.contains("already exists"));
    Ok(())
}

#[test]
fn founder_with_new_disk_rejoins_and_init_is_no_op() -> TestResult {
    let mut cluster = deployment(3, vec![])?;
    let join = join_list(&cluster);
    (1..=3).try_for_each(|id| cluster.launch(id))?;
    assert_exit_code(0, start_init(&join, "60s")?)?;
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'all')");
    run(&mut client, "INSERT INTO t VALUES (1), (2)");
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.replace_disk(1, None)?;

    cluster.launch(1)?;
    wait_for_not_ready(&cluster, 1, NO_CLUSTER)?;
    assert_exit_code(1, start_init(&join, "0")?)?;
    // The node checks its own join list, regardless of the list passed to the command.
    assert_exit_code(1, start_init(&host_name(&cluster, 1), "0")?)?;

    cluster.launch(2)?;
    wait_for_not_ready(&cluster, 1, NO_MAJORITY)?;
    for list in [join, host_name(&cluster, 1)] {
        assert!(assert_exit_code(0, start_init(&list, "60s")?)?.contains("already exists"));
    }

    cluster.launch(3)?;
    cluster.eventually("node 1 reads the table", |_| {
        Ok(cluster.node(1).connect()?.query("SELECT count(*) FROM t")?.scalar() == Some("2"))
    })?;
    assert!(!cluster.node(1).log_output().contains("founded a cluster"));
    Ok(())
}

#[test]
fn shared_password_works_when_init_returns() -> TestResult {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("password");
    std::fs::write(&file, "s3cret\n")?;
    let mut cluster = deployment(2, vec![("ATOLL_PASSWORD_FILE", file.display().to_string())])?;
    (1..=2).try_for_each(|id| cluster.launch(id))?;
    assert_exit_code(0, start_init(&join_list(&cluster), "60s")?)?;
    for id in 1..=2 {
        for (password, is_correct) in [("s3cret", true), ("wrong", false)] {
            let url = format!("postgres://atoll:{password}@{}/atoll", cluster.node(id).address());
            let output = atoll_command()?.args(["sql", "-c", "SELECT 1", &url]).output()?;
            assert_eq!(output.status.success(), is_correct, "{}", String::from_utf8_lossy(&output.stderr));
        }
    }
    Ok(())
}

#[test]
fn configuration_error_stops_waiting_node() -> TestResult {
    let mut cluster = Cluster::unstarted(1)?;
    let mut duplicate = Cluster::unstarted(1)?;
    let join = ("ATOLL_JOIN", host_name(&cluster, 1));
    duplicate.set_settings(1, vec![join.clone(), ("ATOLL_CLUSTER_ADVERTISE", "0.0.0.0:7433".to_owned())]);
    duplicate.launch(1)?;
    assert!(!duplicate.wait_for_exit(1)?);
    duplicate.wait_for_log_line(1, &["HINT", "--cluster-advertise"])?;

    duplicate.set_settings(1, vec![join]);
    duplicate.launch(1)?;
    wait_for_not_ready(&duplicate, 1, NO_CLUSTER)?;
    cluster.launch(1)?;
    assert!(!duplicate.wait_for_exit(1)?);
    duplicate.wait_for_log_line(1, &["cannot start", "node 1 of this cluster is already running at"])?;
    Ok(())
}

#[test]
fn spare_node_reports_waiting_to_be_added() -> TestResult {
    let mut cluster = Cluster::unstarted(1)?;
    cluster.set_settings(1, vec![("ATOLL_SPARE", "true".to_owned())]);
    cluster.launch(1)?;
    assert!(wait_for_not_ready(&cluster, 1, "this node is waiting for a cluster to add it")?.contains("ADD NODE"));
    cluster.wait_for_log_line(1, &["listening", "sql="])?;
    Ok(cluster.stop(1)?)
}

#[test]
fn member_can_replace_ip_address_with_host_name() -> TestResult {
    let mut cluster = Cluster::start(3);
    let name = host_name(&cluster, 3);
    cluster.stop(3)?;
    cluster.set_settings(3, vec![("ATOLL_CLUSTER_ADVERTISE", name.clone())]);
    cluster.restart(3)?;
    await_query_result(
        &mut connect(cluster.node(3)),
        "SELECT address FROM atoll.nodes WHERE node = 3",
        &[name.as_str()],
    );
    Ok(())
}
