//! Tests that a node whose log has lost its end, by damage or by a power failure, loses no acknowledged commit.

use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Worker, Workload};
use std::ops::Range;
use std::path::PathBuf;
use std::{fs, io};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const FILE_HEADER_BYTES: usize = 16;
const FRAME_HEADER_BYTES: usize = 32;

/// The newest file of a stopped node's log.
struct LogFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl LogFile {
    fn read(cluster: &Cluster, id: usize) -> io::Result<LogFile> {
        let paths = fs::read_dir(cluster.node(id).data().join("wal"))?.map(|entry| Ok(entry?.path()));
        let path = paths.collect::<io::Result<Vec<_>>>()?.into_iter().max().ok_or(io::ErrorKind::NotFound)?;
        Ok(LogFile { bytes: fs::read(&path)?, path })
    }

    fn frames(&self) -> Vec<Range<usize>> {
        let frame_at = |start: usize| {
            let length = u64::from_le_bytes(*self.bytes.get(start + 8..)?.first_chunk::<8>()?) as usize;
            Some(start..start + FRAME_HEADER_BYTES + length)
        };
        let later = |frame: &Range<usize>| frame_at(frame.end).filter(|next| next.len() > FRAME_HEADER_BYTES);
        std::iter::successors(frame_at(FILE_HEADER_BYTES), later).collect()
    }
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    Zeros,
}

/// Commits `value` on nodes 1 and 2, damages its frame on node 2, and runs only nodes 2 and 3.
fn lose_commit_on_node_2(cluster: &mut Cluster, value: &str, damage: Damage) -> TestResult {
    cluster.wait_for_default_groups()?;
    cluster.kill(3);
    cluster.eventually("all groups serve without node 3", |client| {
        client.query("UPDATE t SET v = v")?;
        Ok(client.query("SELECT 1 FROM atoll.groups WHERE problem IS NOT NULL")?.rows.is_empty())
    })?;
    run(&mut connect(cluster.node(1)), &format!("INSERT INTO t VALUES ('{value}')"));
    cluster.kill(2);
    cluster.kill(1);

    let mut file = LogFile::read(cluster, 2)?;
    let frames = file.frames();
    let has_value = |frame: &&Range<usize>| {
        file.bytes[frame.start..frame.end].windows(value.len()).any(|window| window == value.as_bytes())
    };
    let frame = frames.iter().find(has_value).ok_or("node 2 has not stored the commit")?;
    match damage {
        Damage::FlippedBit => file.bytes[frame.end - 1] ^= 1,
        Damage::Zeros => file.bytes[frame.start..].fill(0),
    }
    if frames.last() != Some(frame) {
        // Another group has written meanwhile.
        file.bytes.truncate(frame.end);
    }
    fs::write(&file.path, &file.bytes)?;
    cluster.launch(2)?;
    cluster.launch(3)?;
    cluster.wait_for_log_line(2, &["has lost its end", &file.path.display().to_string()])?;
    Ok(wait_until_all_groups_wait(cluster, "lost the end of its log")?)
}

fn wait_until_all_groups_wait(cluster: &Cluster, reason: &str) -> io::Result<()> {
    let waiting = format!("SELECT count(*) FROM atoll.groups WHERE problem LIKE '%or all of its members%{reason}%'");
    cluster.eventually("all groups wait for their members", |client| Ok(client.query(&waiting)?.scalar() == Some("3")))
}

fn values(cluster: &Cluster) -> Vec<String> {
    rows(&mut connect(cluster), "SELECT v FROM t ORDER BY v")
}

#[test]
fn groups_wait_for_the_node_that_has_a_damaged_commit() -> TestResult {
    let mut cluster = Cluster::start(3);
    run(&mut connect(&cluster), "CREATE TABLE t (v text)");
    let mut expected = vec![];
    for (value, damage) in [("1: flipped bit", Damage::FlippedBit), ("2: zeroed tail", Damage::Zeros)] {
        lose_commit_on_node_2(&mut cluster, value, damage)?;
        expected.push(value);
        // The mark outlives the truncation of the damaged frame.
        cluster.kill(2);
        cluster.launch(2)?;
        wait_until_all_groups_wait(&cluster, "lost the end of its log")?;
        cluster.restart(1)?;
        cluster.wait_for_default_groups()?;
        assert_eq!(values(&cluster), expected);
    }

    lose_commit_on_node_2(&mut cluster, "3: accepted loss", Damage::Zeros)?;
    let mut client = connect(cluster.node(3));
    let (sqlstate, message) = expect_sql_error(&mut client, "SELECT * FROM t");
    assert_eq!(sqlstate, "08006");
    assert!(message.contains("has lost the end of its log"), "{message}");
    assert!(client.detail_and_hint().contains("ACCEPT DATA LOSS"), "{}", client.detail_and_hint());
    cluster.eventually("the wait is logged", |_| {
        Ok([2, 3].into_iter().any(|id| cluster.node(id).log_output().contains("waits for its members")))
    })?;
    run(&mut client, "ACCEPT DATA LOSS FOR TABLE t");
    cluster.eventually("the group serves without node 1", |client| client.query("UPDATE t SET v = v").map(|_| true))?;
    // Node 2 may have applied the last commit before it was killed.
    assert_eq!(values(&cluster)[..2], expected);
    Ok(())
}

/// Kills all nodes, and then starts two of them.
fn kill_all_and_start_two(cluster: &mut Cluster, tears_logs: bool) -> io::Result<()> {
    cluster.wait_for_default_groups()?;
    (1..=3).for_each(|id| cluster.kill(id));
    if tears_logs {
        (1..=3).try_for_each(|id| tear_log(cluster, id))?;
    }
    (1..=2).try_for_each(|id| cluster.launch(id))
}

/// Leaves only the beginning of a new frame at the end of a node's log.
fn tear_log(cluster: &Cluster, id: usize) -> io::Result<()> {
    let mut file = LogFile::read(cluster, id)?;
    let end = file.frames().last().ok_or(io::ErrorKind::InvalidData)?.end;
    file.bytes.truncate(end);
    file.bytes.extend([0x5a; 100]);
    fs::write(&file.path, &file.bytes)
}

fn cut_power_and_then_kill(cluster: &mut Cluster, workload: &Workload) -> io::Result<()> {
    kill_all_and_start_two(cluster, true)?;
    wait_until_all_groups_wait(cluster, "may have lost the end of its log")?;
    cluster.restart(3)?;
    workload.wait_for_progress();
    // The members have caught up, and a kill leaves them sure. Two of them therefore suffice.
    kill_all_and_start_two(cluster, false)?;
    workload.wait_for_progress();
    cluster.restart(3)
}

#[test]
fn killed_nodes_are_sure_and_a_power_failure_needs_all_nodes() -> TestResult {
    let mut cluster = Cluster::start_spread(3);
    let mut client = connect(&cluster);
    for sql in bank::setup(false, 3) {
        run(&mut client, &sql);
    }
    let mut tellers = [0, 1, 2].map(|number| Teller::new(number, 7));
    let workers = tellers.iter_mut().map(|teller| teller as &mut dyn Worker).collect();
    let addresses = [1, 2].map(|id| cluster.node(id).address());
    let connect_worker = |index: usize| Client::connect(addresses[index % 2], "atoll", "atoll");
    let violations = Workload::run_during(workers, &connect_worker, |workload| {
        cut_power_and_then_kill(&mut cluster, workload).unwrap_or_else(|error| panic!("{error}"));
    });
    assert!(violations.is_empty(), "{violations:#?}");
    Ok(wait_and_audit(&cluster, &tellers)?)
}
