//! Tests clusters that were killed with transactions in doubt before all their groups had the node log.

use super::releases::{check_answers, extract, wait_until_whole};
use crate::recovery::salvage::{query_restored, salvage_all};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::ports::IN_DOUBT_PORTS;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A cluster of release 0.3.0.
const IN_DOUBT: &str = "e23eae3/in_doubt";
/// A cluster of release 0.4.0 that has switched some of its groups.
const SWITCHING: &str = "3787b99/switching";

/// Counts the clients whose two accounts and receipts agree.
const WHOLE_TRANSFERS: &str = "
    SELECT count(*) FROM accounts payer JOIN accounts payee ON payee.id = payer.id + 1
    WHERE payer.id % 2 = 0 AND payer.n + payee.n = 2000
      AND payee.n - 1000 = (SELECT count(*) FROM receipts WHERE client = payer.id / 2)";
const CLIENTS: &str = "12";

/// The log lines that mark the steps of the conversion.
const STEPS: [&str; 4] = [
    "is switching to the node log",
    "moved a member to the node log",
    "has switched to the node log",
    "resolved a prepared transaction",
];

fn path(archive: &str, extension: &str) -> PathBuf {
    atoll_e2e::repository().join(format!("tests/releases/{archive}.{extension}"))
}

fn unpack(archive: &str) -> io::Result<TempDir> {
    let directory = tempfile::tempdir()?;
    extract(&path(archive, "tgz"), directory.path());
    Ok(directory)
}

fn launch(archive: &str, nodes: &[usize]) -> io::Result<Cluster> {
    let mut cluster = Cluster::archived(unpack(archive)?.path(), IN_DOUBT_PORTS)?;
    nodes.iter().try_for_each(|id| cluster.launch(*id))?;
    Ok(cluster)
}

/// Checks the first result that the cluster returns, which can precede the end of its recovery.
fn check_first_read(cluster: &Cluster) -> io::Result<()> {
    cluster.eventually("the accounts can be read", |client| {
        assert_eq!(client.query(WHOLE_TRANSFERS)?.scalar(), Some(CLIENTS));
        Ok(true)
    })
}

fn check_whole(cluster: &Cluster, archive: &str) -> io::Result<()> {
    wait_until_whole(cluster)?;
    check_answers(cluster, &path(archive, "sql"), &path(archive, "txt"));
    Ok(())
}

/// Returns true if a line in the log of a node's latest process has all the words.
fn has_logged(cluster: &Cluster, words: &[&str]) -> bool {
    let has_words = |line: &str| words.iter().all(|word| line.contains(word));
    (1..=3).any(|id| cluster.node(id).log_output().lines().any(has_words))
}

/// Checks that the archive had transactions in doubt with either outcome.
fn check_recovery(cluster: &Cluster) {
    for outcome in ["commit=true", "commit=false"] {
        assert!(has_logged(cluster, &["resolved a prepared transaction", outcome, "Resolved"]), "{outcome}");
    }
}

/// The cases share one test, because they need the same ports.
#[test]
fn killed_clusters_are_converted_with_all_nodes_or_a_late_one() -> io::Result<()> {
    for archive in [IN_DOUBT, SWITCHING] {
        let cluster = launch(archive, &[1, 2, 3])?;
        check_first_read(&cluster)?;
        check_whole(&cluster, archive)?;
        check_recovery(&cluster);
    }

    let mut cluster = launch(IN_DOUBT, &[1, 2])?;
    check_first_read(&cluster)?;
    check_recovery(&cluster);
    cluster.restart(3)?;
    check_whole(&cluster, IN_DOUBT)?;
    assert!(has_logged(&cluster, &["rebuilding a member"]));
    // The late members are now part of every quorum.
    cluster.kill(1);
    cluster.eventually("the groups commit", |client| client.query("UPDATE accounts SET n = n").map(|_| true))?;
    check_first_read(&cluster)
}

#[test]
fn salvage_reads_unconverted_directories() -> io::Result<()> {
    for archive in [IN_DOUBT, SWITCHING] {
        let directory = unpack(archive)?;
        let nodes = ["n1", "n2", "n3"].map(|node| directory.path().join(node));
        let (repository, _, output) = salvage_all(&nodes.each_ref().map(PathBuf::as_path));
        assert_eq!(query_restored(&repository, WHOLE_TRANSFERS), [CLIENTS], "{archive}: {output}");
    }
    Ok(())
}

#[test]
#[ignore = "long tier: opens a cluster eight times"]
fn cluster_survives_a_crash_at_each_step_of_its_conversion() -> io::Result<()> {
    for line in STEPS {
        for kills_all in [false, true] {
            let mut cluster = launch(IN_DOUBT, &[1, 2, 3])?;
            let actor = await_step(&cluster, line);
            let victims = if kills_all { vec![1, 2, 3] } else { vec![actor] };
            victims.iter().for_each(|id| cluster.kill(*id));
            victims.iter().try_for_each(|id| cluster.launch(*id))?;
            check_first_read(&cluster)?;
            check_whole(&cluster, IN_DOUBT)?;
        }
    }
    Ok(())
}

/// Returns the first node that logs a line. It polls quickly, because the steps are milliseconds apart.
fn await_step(cluster: &Cluster, line: &str) -> usize {
    let started = Instant::now();
    loop {
        if let Some(id) = (1..=3).find(|id| cluster.node(*id).log_output().contains(line)) {
            return id;
        }
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "no node has logged {line:?}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
