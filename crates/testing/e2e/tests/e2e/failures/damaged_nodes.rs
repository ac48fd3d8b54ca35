//! The matrix of damage to the files of a cluster: each fault in each kind of file, on nodes in each role, stopped and
//! running, under load.
//!
//! With one damaged node, clients see nothing that they would not see in a failover, and the cluster repairs itself.
//! With two, an answer is right or the statement fails.
//!
//! To run a part of the matrix, `ATOLL_DAMAGE_SKIP` omits the first cases and `ATOLL_DAMAGE_CASES` limits their number.

use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Worker, Workload};
use atoll_e2e::{is_thorough, sample, sample_number};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Enough rows for a bulk load, which writes table files.
const BALLAST_ROWS: usize = 25_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum FileKind {
    NodeLog,
    Journal,
    Table,
    Manifest,
    Current,
    /// The small files that describe the whole store.
    Other,
}

impl FileKind {
    const ALL: [FileKind; 6] =
        [FileKind::NodeLog, FileKind::Journal, FileKind::Table, FileKind::Manifest, FileKind::Current, FileKind::Other];

    fn of(path: &Path) -> Option<FileKind> {
        let name = path.file_name()?.to_str()?;
        let folder = path.parent()?.file_name()?.to_str()?;
        match (folder, name) {
            ("wal", _) => Some(FileKind::NodeLog),
            ("tables", _) => Some(FileKind::Table),
            (_, "current") => Some(FileKind::Current),
            (_, "FORMAT" | "INVENTORY" | "IDENTITY" | "IDENTITY2" | "version") => Some(FileKind::Other),
            _ if path.extension().is_some_and(|extension| extension == "jnl") => Some(FileKind::Journal),
            _ => name.strip_prefix('v')?.parse::<u64>().ok().map(|_| FileKind::Manifest),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Flip,
    Zero,
    Truncate,
    Delete,
    RollBack,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    /// The node that leads the group of the tables.
    Leader,
    Follower,
    Coordinator,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: FileKind,
    fault: Fault,
    role: Role,
    is_running: bool,
}

/// Returns the cases for one state of the node: all in the long tier, and otherwise `count` that `rng` draws.
fn cases(is_running: bool, count: usize, rng: &mut Rng) -> Vec<Case> {
    let mut all = vec![];
    for kind in FileKind::ALL {
        for fault in [Fault::Flip, Fault::Zero, Fault::Truncate, Fault::Delete, Fault::RollBack] {
            let roles = [Role::Leader, Role::Follower, Role::Coordinator];
            all.extend(roles.map(|role| Case { kind, fault, role, is_running }));
        }
    }
    for position in (1..all.len()).rev() {
        all.swap(position, rng.below(position + 1));
    }
    let default = if is_thorough() { all.len() } else { count };
    let skipped = count_from_environment("ATOLL_DAMAGE_SKIP").unwrap_or(0);
    let count = count_from_environment("ATOLL_DAMAGE_CASES").unwrap_or(default);
    all.into_iter().skip(skipped).take(count).collect()
}

fn count_from_environment(name: &str) -> Option<usize> {
    std::env::var(name).ok()?.parse().ok()
}

fn list_files(directory: &Path, kind: FileKind) -> Vec<PathBuf> {
    let mut paths = vec![];
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            paths.extend(list_files(&path, kind));
        } else if FileKind::of(&path) == Some(kind) {
            paths.push(path);
        }
    }
    paths.sort();
    paths
}

/// A file that is about to be damaged, with its earlier contents.
struct Target {
    path: PathBuf,
    earlier: Vec<u8>,
}

impl Target {
    /// Prefers large files, since most trees are empty.
    fn choose(data: &Path, kind: FileKind, rng: &mut Rng) -> io::Result<Target> {
        let files = list_files(data, kind);
        assert!(!files.is_empty(), "{} has no {kind:?}", data.display());
        let size = |path: &&PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
        let path = if rng.chance(50) { files.iter().max_by_key(size).expect("not empty") } else { rng.pick(&files) };
        Ok(Target { path: path.clone(), earlier: fs::read(path)? })
    }

    /// Changes the file in place, so that a running node sees the damage through its open descriptor.
    fn damage(&self, fault: Fault, rng: &mut Rng) -> io::Result<()> {
        let contents = fs::read(&self.path)?;
        // Logs end with preallocated zeros. Half of the faults hit their last records.
        let used = contents.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
        let span = if rng.chance(50) { used.min(200) } else { used };
        let offset = used - 1 - rng.below(span);
        println!("{fault:?} at {offset} of {used} in {}", self.path.display());
        let file = File::options().write(true).open(&self.path)?;
        match fault {
            Fault::Flip => file.write_all_at(&[contents[offset] ^ (1 << rng.below(8))], offset as u64),
            Fault::Zero => file.write_all_at(&vec![0; (used - offset).min(4096)], offset as u64),
            Fault::Truncate => file.set_len(offset as u64),
            Fault::Delete => fs::remove_file(&self.path),
            Fault::RollBack => fs::write(&self.path, &self.earlier),
        }
    }
}

/// A client that reads the whole ballast, and records wrong answers.
#[derive(Default)]
struct BallastReader {
    wrong_answers: Vec<String>,
}

impl Worker for BallastReader {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let reply = client.query("SELECT count(*) FROM ballast WHERE twice = 2 * id")?;
        if reply.scalar() != Some(&BALLAST_ROWS.to_string()) {
            self.wrong_answers.push(format!("the ballast has {:?} rows", reply.scalar()));
        }
        std::thread::sleep(Duration::from_millis(500));
        Ok(())
    }
}

fn start_cluster(scrub_interval: &str) -> Cluster {
    let cluster = Cluster::start_with(3, &|_| vec![("ATOLL_SCRUB_INTERVAL", scrub_interval.to_owned())]);
    let client = &mut connect(&cluster);
    bank::setup(false, 2).iter().for_each(|sql| run(client, sql));
    run(client, "CREATE TABLE ballast (id int PRIMARY KEY, twice int)");
    run(client, &format!("INSERT INTO ballast SELECT g, 2 * g FROM generate_series(1, {BALLAST_ROWS}) g"));
    cluster
}

fn node_with_role(cluster: &Cluster, role: Role) -> io::Result<usize> {
    let sql = "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
               JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = 'ballast'";
    let mut leader = 0;
    cluster.eventually("the tables have a leader", |client| {
        leader = client.query(sql)?.scalar().and_then(|node| node.parse().ok()).unwrap_or(0);
        Ok(leader > 0)
    })?;
    match role {
        Role::Leader => Ok(leader),
        Role::Follower => Ok(leader % 3 + 1),
        Role::Coordinator => cluster.coordinator(),
    }
}

/// Waits until all nodes are ready, no damage is open, and every group has three members.
fn await_repair(cluster: &Cluster) -> io::Result<()> {
    cluster.eventually("all nodes are ready and intact", |client| {
        for id in 1..=3 {
            if cluster.node(id).get("/ready?require=majority")?.0 != 200 {
                return Ok(false);
            }
        }
        Ok(client.query("SELECT FROM atoll.damage WHERE state <> 'repaired'")?.rows.is_empty())
    })?;
    cluster.wait_for_default_groups()
}

/// Waits for a scrub of the node's files that has begun after this call.
fn await_scrub(cluster: &Cluster, node: usize) -> io::Result<()> {
    let sql = format!("SELECT finished_at FROM atoll.scrubs WHERE kind = 'files' AND node = {node}");
    let mut times = vec![];
    cluster.eventually("the files are scrubbed twice", |client| {
        times.extend(client.query(&sql)?.scalar().map(str::to_owned));
        times.dedup();
        Ok(times.len() > 2)
    })
}

fn run_case(cluster: &mut Cluster, workload: &Workload, case: Case, rng: &mut Rng) -> io::Result<()> {
    let node = node_with_role(cluster, case.role)?;
    println!("{case:?} on node {node}");
    let target = Target::choose(&cluster.node(node).data(), case.kind, rng)?;
    workload.wait_for_progress();
    if !case.is_running {
        if rng.chance(50) { cluster.kill(node) } else { cluster.stop(node)? }
    }
    match target.damage(case.fault, rng) {
        // A compaction has replaced the file meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => result?,
    }
    if case.is_running {
        await_scrub(cluster, node)?;
        await_repair(cluster)?;
        // The node must not depend on its caches.
        cluster.kill(node);
    }
    cluster.launch(node)?;
    await_repair(cluster)?;
    workload.wait_for_progress();
    let mut findings = vec![];
    cluster.eventually("the replicas are compared", |client| {
        findings = client.query("VERIFY")?.rows.iter().map(|row| format!("{row:?}")).collect();
        findings.retain(|row| !row.contains("summary"));
        Ok(findings.iter().all(|row| !row.contains("not compared")))
    })?;
    assert!(findings.is_empty(), "{case:?}: {findings:#?}");
    Ok(())
}

fn check_one_node(is_running: bool) -> io::Result<()> {
    let mut rng = Rng::new(sample_number() as u64 * 2 + u64::from(is_running));
    let mut cluster = start_cluster("3s");
    let mut tellers = [0, 1].map(|number| Teller::new(number, 7));
    let mut reader = BallastReader::default();
    let mut workers: Vec<_> = tellers.iter_mut().map(|teller| teller as &mut dyn Worker).collect();
    workers.push(&mut reader);
    let addresses = [1, 2, 3].map(|id| cluster.node(id).address());
    let connect_worker = |index: usize| Client::connect(addresses[index % 3], "atoll", "atoll");
    let errors = Workload::run_during(workers, &connect_worker, |workload| {
        for case in cases(is_running, 1, &mut rng) {
            run_case(&mut cluster, workload, case, &mut rng).unwrap_or_else(|error| panic!("{case:?}: {error}"));
        }
    });
    assert_eq!([errors, reader.wrong_answers].concat(), [""; 0]);
    wait_and_audit(&cluster, &tellers)
}

#[test]
fn cluster_repairs_damage_to_a_stopped_node() -> io::Result<()> {
    check_one_node(false)
}

#[test]
fn cluster_repairs_damage_to_a_running_node() -> io::Result<()> {
    check_one_node(true)
}

#[test]
fn scrub_of_a_cluster_reports_and_repairs_a_file_that_nothing_reads() -> io::Result<()> {
    let cluster = start_cluster("2s");
    let node = node_with_role(&cluster, Role::Follower)?;
    // This waits until the follower has the rows.
    run(&mut connect(&cluster), "VERIFY TABLE ballast");
    let files = list_files(&cluster.node(node).data(), FileKind::Table);
    let path = files.into_iter().max_by_key(|path| fs::metadata(path).map_or(0, |metadata| metadata.len()));
    let file = File::options().write(true).open(path.expect("the load should write a table file"))?;
    file.write_all_at(&[0xA5; 16], 1000)?;
    let repaired =
        format!("SELECT FROM atoll.damage WHERE node = {node} AND state = 'repaired' AND detail ~ 'tables/'");
    cluster.eventually("the repair is listed", |client| Ok(client.query(&repaired)?.rows.len() == 1))?;
    cluster.eventually("the metric shows the repair", |_| {
        Ok(cluster.node(node % 3 + 1).get("/metrics")?.1.contains("atoll_damage{state=\"repaired\"} 1"))
    })?;
    await_repair(&cluster)?;
    assert_eq!(rows(&mut connect(cluster.node(node)), "SELECT count(*) FROM ballast"), [BALLAST_ROWS.to_string()]);
    Ok(())
}

/// The intact node is down during the last commit, so only the damaged ones have it.
#[test]
fn cluster_with_two_damaged_nodes_gives_no_wrong_answer() -> io::Result<()> {
    let mut rng = Rng::new(sample_number() as u64);
    // Two disks that return to an earlier state look like a cluster that has committed less.
    let faults = [Fault::Flip, Fault::Zero, Fault::Truncate, Fault::Delete];
    let cases = FileKind::ALL.into_iter().flat_map(|kind| faults.map(|fault| (kind, fault)));
    for (kind, fault) in sample(cases, FileKind::ALL.len() * faults.len()) {
        let mut cluster = start_cluster("0");
        run(&mut connect(&cluster), "VERIFY TABLE ballast");
        cluster.kill(3);
        cluster.eventually("the last row is committed", |client| {
            client.query("INSERT INTO ballast VALUES (0, 0) ON CONFLICT DO NOTHING").map(|_| true)
        })?;
        (1..=2).for_each(|id| cluster.kill(id));
        for id in 1..=2 {
            Target::choose(&cluster.node(id).data(), kind, &mut rng)?.damage(fault, &mut rng)?;
        }
        (1..=3).try_for_each(|id| cluster.launch(id))?;
        for id in (1..=3).cycle().take(24) {
            let sql = "SET statement_timeout = '2s'; SELECT count(*) FROM ballast WHERE twice = 2 * id";
            match cluster.node(id).connect().and_then(|mut client| client.query(sql)) {
                Ok(reply) => assert_eq!(reply.scalar(), Some(&*(BALLAST_ROWS + 1).to_string()), "{kind:?} {fault:?}"),
                Err(_) => std::thread::sleep(Duration::from_millis(400)),
            }
        }
    }
    Ok(())
}
