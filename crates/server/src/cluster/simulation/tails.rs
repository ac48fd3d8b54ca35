//! Simulates a node that loses the end of a log while another node lags, and power failures that tear all node logs.
//!
//! Invariant under test: a read sees every row and table that was acknowledged before it began, or fails. Once all
//! nodes run, the cluster recovers without an operator.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_model::{ErrorKind, Result};
use atoll_sim::{Rng, Run, Trace};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::child::{self, explore};
use super::client::Client;
use super::disks::replace;
use super::fixture::{Cluster, RECOVERY_TIMEOUT, random_latency};
use super::node::{self, NODES};
use super::world::World;

/// The node that runs the statements, and leads the group.
const WRITER: u16 = 1;
/// The time for which the other nodes try to read without it.
const OUTAGE: Duration = Duration::from_secs(8);
/// The time in which two nodes take over from the third.
const FAILOVER_TIME: Duration = Duration::from_secs(4);

const SETUP: &str = "CREATE TABLE t (id bigint PRIMARY KEY) PARTITION BY HASH (id)
    WITH (fragments = 1, replicas = 3, replication = 'quorum')";
const NOT_VOTING: &str = "SELECT count(*) FROM atoll.group_members WHERE role NOT IN ('leader', 'follower')";

/// What a node loses.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// A bit of the node log's last frame.
    FlippedBit,
    /// The node log's last frame and end marker, during a power failure.
    ZeroedTail,
    /// The last writes to the node log's files.
    OlderNodeLog,
    /// The last entries of the cluster's log.
    OlderJournal,
    /// The last writes to the node log, without any trace. The members then act as if they had no rule for a lost tail.
    NodeLogWithoutTrace,
    /// Likewise, for the cluster's log.
    JournalWithoutTrace,
}

impl Loss {
    fn is_in_journal(self) -> bool {
        matches!(self, Loss::OlderJournal | Loss::JournalWithoutTrace)
    }

    /// Damages a data directory. `older` is a copy from before the last write.
    fn inflict(self, data: &Path, older: &Path) -> Result<(), String> {
        let copy = |file: &str, from: &Path, to: &Path| {
            fs::copy(from.join(file), to.join(file)).map(drop).map_err(|error| error.to_string())
        };
        match self {
            Loss::FlippedBit => edit_log(data, |bytes, end| bytes[end - 40] ^= 1),
            Loss::ZeroedTail => {
                edit_log(data, |bytes, end| bytes[end - 64..].fill(0))?;
                copy("wal.end", older, data)
            }
            Loss::OlderNodeLog => replace(&data.join("wal"), Some(&older.join("wal"))),
            Loss::OlderJournal => {
                copy("consensus.end", data, older)?;
                replace(data, Some(older))
            }
            Loss::NodeLogWithoutTrace | Loss::JournalWithoutTrace => replace(data, Some(older)),
        }
    }
}

/// Changes the only file of a node log. `edit` also gets the approximate end of its end marker, which has 32 bytes.
fn edit_log(data: &Path, edit: impl FnOnce(&mut [u8], usize)) -> Result<(), String> {
    let path = data.join("wal").join(format!("{:020}.wal", 1));
    let mut bytes = fs::read(&path).map_err(|error| error.to_string())?;
    let end = bytes.iter().rposition(|byte| *byte != 0).ok_or("the node log is empty")? + 1;
    edit(&mut bytes, end);
    fs::write(&path, bytes).map_err(|error| error.to_string())
}

/// The clients' observations. They are kept outside the nodes, so they survive node crashes.
#[derive(Default)]
struct Observations {
    /// A statement that the writer repeats until it succeeds.
    pending: Option<String>,
    /// The acknowledged rows of `t`.
    rows: i64,
    /// The acknowledged schemas.
    schemas: i64,
    /// For each node, the number of members without a vote that it saw after its last successful reads.
    not_voting: [Option<i64>; NODES as usize],
    last_error: String,
    violation: Option<String>,
}

async fn run_client(node: u16, mut client: Client, observations: &Mutex<Observations>) {
    client.wait_for_sites().await;
    let mut next_read = Instant::now();
    loop {
        sleep(Duration::from_millis(2)).await;
        let pending = observations.lock().pending.clone().filter(|_| node == WRITER);
        let result = match pending {
            Some(sql) => write(&mut client, &sql).await.map(|()| observations.lock().pending = None),
            None if Instant::now() < next_read => continue,
            None => read(node, &mut client, observations).await,
        };
        next_read = Instant::now() + Duration::from_millis(300);
        if let Err(error) = result {
            observations.lock().last_error = format!("node {node}: {error}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn write(client: &mut Client, sql: &str) -> Result<()> {
    match client.query(sql).await {
        // An earlier attempt has succeeded.
        Err(error) if error.kind() == ErrorKind::UniqueViolation => Ok(()),
        result => result.map(drop),
    }
}

async fn read(node: u16, client: &mut Client, observations: &Mutex<Observations>) -> Result<()> {
    let schemas = (observations.lock().schemas, "SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'written%'");
    let rows = (observations.lock().rows, "SELECT count(*) FROM t");
    for (expected, sql) in [schemas, rows] {
        let found = client.number(sql).await?;
        if found < expected {
            let violation = format!("a write is lost: {sql} returns {found} at node {node}, and not {expected}");
            observations.lock().violation.get_or_insert(violation);
        }
    }
    let not_voting = client.number(NOT_VOTING).await?;
    observations.lock().not_voting[usize::from(node) - 1] = Some(not_voting);
    Ok(())
}

struct Simulation {
    cluster: Cluster,
    rng: Rng,
    observations: Arc<Mutex<Observations>>,
}

impl Simulation {
    fn start(seed: u64) -> Result<Self, String> {
        let mut rng = Rng::new(seed);
        let world = World::new(seed, random_latency(&mut rng));
        let observations = Arc::new(Mutex::new(Observations::default()));
        let shared = observations.clone();
        let cluster = Cluster::start(world, NODES, async move |handle| {
            run_client(handle.node, handle.client(), &shared).await;
        });
        let mut simulation = Simulation { cluster, rng, observations };
        simulation.execute(SETUP.to_owned())?;
        simulation.run_until_healthy()?;
        Ok(simulation)
    }

    /// Advances virtual time until `is_done` holds, and fails if a client has seen a violation by then.
    fn run_until(&mut self, goal: &str, is_done: impl Fn(&Observations) -> bool) -> Result<(), String> {
        let outcome = self.cluster.run_until(goal, RECOVERY_TIMEOUT, || {
            let observations = self.observations.lock();
            observations.violation.is_some() || is_done(&observations)
        });
        let observations = self.observations.lock();
        outcome.map_err(|error| format!("{error}: {}", observations.last_error))?;
        observations.violation.clone().map_or(Ok(()), Err)
    }

    fn run_until_healthy(&mut self) -> Result<(), String> {
        self.observations.lock().not_voting.fill(None);
        self.run_until("all members vote", |observations| observations.not_voting.iter().all(|count| *count == Some(0)))
    }

    fn execute(&mut self, sql: String) -> Result<(), String> {
        self.observations.lock().pending = Some(sql);
        self.run_until("a statement succeeds", |observations| observations.pending.is_none())
    }

    fn insert_row(&mut self) -> Result<(), String> {
        let id = self.observations.lock().rows;
        self.execute(format!("INSERT INTO t VALUES ({id})"))?;
        self.observations.lock().rows += 1;
        Ok(())
    }

    fn create_schema(&mut self) -> Result<(), String> {
        let number = self.observations.lock().schemas;
        self.execute(format!("CREATE SCHEMA IF NOT EXISTS written{number}"))?;
        self.observations.lock().schemas += 1;
        Ok(())
    }

    /// Leaves a write on the writer alone, and runs the other two nodes without it for a while.
    fn lose_tail(&mut self, loss: Loss) -> Result<(), String> {
        let damaged = if self.rng.chance(500) { 2 } else { 3 };
        let lagging = if damaged == 2 { 3 } else { 2 };
        tracing::info!(?loss, damaged, lagging, "losing the end of a log");
        self.cluster.kill(lagging);
        self.cluster.run_for(FAILOVER_TIME);
        self.insert_row()?;
        let older = PathBuf::from("older");
        replace(&older, Some(&node::directory(damaged)))?;
        if loss.is_in_journal() {
            self.create_schema()?;
        } else {
            self.insert_row()?;
        }
        self.cluster.kill(damaged);
        self.cluster.kill(WRITER);
        loss.inflict(&node::directory(damaged), &older)?;
        self.cluster.start_node(damaged);
        self.cluster.start_node(lagging);
        self.cluster.run_for(OUTAGE);
        self.cluster.start_node(WRITER);
        self.run_until_healthy()
    }

    /// Crashes all nodes while they begin to write a frame.
    fn cut_power(&mut self) -> Result<(), String> {
        tracing::info!("cutting the power");
        self.insert_row()?;
        for node in 1..=NODES {
            self.cluster.kill(node);
            edit_log(&node::directory(node), |bytes, end| bytes[end - 16..end].fill(0x5a))?;
        }
        (1..=NODES).for_each(|node| self.cluster.start_node(node));
        self.run_until_healthy()
    }
}

/// Returns the number of acknowledged rows.
fn simulate(seed: u64) -> Result<i64, String> {
    let mut simulation = Simulation::start(seed)?;
    let in_node_log = [Loss::FlippedBit, Loss::ZeroedTail, Loss::OlderNodeLog][simulation.rng.below(3)];
    simulation.lose_tail(in_node_log)?;
    simulation.cut_power()?;
    simulation.lose_tail(Loss::OlderJournal)?;
    let rows = simulation.observations.lock().rows;
    Ok(rows)
}

#[test]
fn lost_and_torn_tails_lose_no_writes() -> Result<(), String> {
    assert!(explore(simulate)? > 0);
    Ok(())
}

/// Asserts that a simulation finds a lost write. This verifies that the checks can fail.
fn assert_detected(simulation: child::Simulation<bool>) -> Result<(), String> {
    assert!(child::run(Run { seed: 1, trace: Trace::Off }, simulation)?, "the lost write was not detected");
    Ok(())
}

fn finds_lost_write(seed: u64, loss: Loss) -> Result<bool, String> {
    let mut simulation = Simulation::start(seed)?;
    let outcome = simulation.lose_tail(loss);
    let has_violation = simulation.observations.lock().violation.is_some();
    if has_violation { Ok(true) } else { outcome.map(|()| false) }
}

#[test]
fn detects_a_member_that_is_sure_after_losing_its_tail() -> Result<(), String> {
    assert_detected(|seed| finds_lost_write(seed, Loss::NodeLogWithoutTrace))
}

#[test]
fn detects_a_voter_that_is_trusted_after_losing_entries() -> Result<(), String> {
    assert_detected(|seed| finds_lost_write(seed, Loss::JournalWithoutTrace))
}
