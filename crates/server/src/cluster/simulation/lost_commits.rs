//! Kills a node while it leads one group and coordinates commits in the others.
//!
//! The surviving clients must learn every outcome as soon as the group has a new leader. The dead node's transactions
//! must be resolved without it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::{Outcome, Result};
use atoll_sim::{Run, Trace};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::fixture::{Cluster, RECOVERY_TIMEOUT, fixed_latency};
use super::node::NODES;
use super::world::World;
use super::{child, costs};

const VICTIM: u16 = 2;
const CLIENTS: usize = 6;
const FIRST_ID: i64 = 1000;
/// The number of transactions before the kill, and after it.
const TRANSACTIONS: i64 = 60;
/// The longest time for a commit, including the failover.
const MAX_LATENCY: Duration = Duration::from_secs(6);

#[derive(Default)]
struct History {
    is_set_up: bool,
    started: i64,
    /// For each transaction whose client got a response, true if it has committed.
    results: BTreeMap<i64, bool>,
    is_checked: bool,
}

/// Returns the number of rows that a transaction inserts. Every other transaction stays in one group.
fn row_count(id: i64) -> i64 {
    if id % 2 == 0 { 1 } else { 8 }
}

async fn insert_rows(mut client: Client, history: &Mutex<History>) {
    while history.lock().started < 2 * TRANSACTIONS {
        let id = FIRST_ID + history.lock().started;
        history.lock().started += 1;
        let rows: Vec<String> = (0..row_count(id)).map(|row| format!("({}, {id}, 0)", 10 * id + row)).collect();
        let started_at = Instant::now();
        let result = client.query(&format!("INSERT INTO spread VALUES {}", rows.join(", "))).await;
        assert!(result.as_ref().err().is_none_or(|error| error.outcome() == Outcome::Determinate), "{result:?}");
        assert!(started_at.elapsed() < MAX_LATENCY, "transaction {id} took {:?}", started_at.elapsed());
        history.lock().results.insert(id, result.is_ok());
    }
}

async fn check_rows(client: &mut Client, history: &Mutex<History>) -> Result<()> {
    let started_at = Instant::now();
    let rows = client.query("SELECT k FROM spread").await?;
    assert!(started_at.elapsed() < MAX_LATENCY, "transactions stayed in doubt for {:?}", started_at.elapsed());
    let mut history = history.lock();
    for id in FIRST_ID..FIRST_ID + history.started {
        let found = rows.iter().filter(|row| row[0].as_i64() == Some(id)).count() as i64;
        let is_committed = history.results.get(&id).copied().unwrap_or(found > 0);
        assert_eq!(found, if is_committed { row_count(id) } else { 0 }, "transaction {id}");
    }
    history.is_checked = true;
    Ok(())
}

async fn run_clients(node: u16, connect: impl Fn() -> Client, history: &Mutex<History>) -> Result<()> {
    if node == 1 {
        costs::set_up(&mut connect()).await?;
        history.lock().is_set_up = true;
    }
    while !history.lock().is_set_up {
        sleep(Duration::from_millis(10)).await;
    }
    if node == 1 || node == VICTIM {
        join_all((0..CLIENTS).map(|_| insert_rows(connect(), history))).await;
    }
    if node == 1 { check_rows(&mut connect(), history).await } else { Ok(()) }
}

fn simulate(seed: u64) -> Result<(), String> {
    let history = Arc::new(Mutex::new(History::default()));
    let shared = history.clone();
    let world = World::new(seed, fixed_latency(Duration::from_millis(2)));
    let mut cluster = Cluster::start(world, NODES, async move |handle| {
        let result = run_clients(handle.node, || handle.client(), &shared).await;
        result.expect("the table should be created and read");
    });
    cluster.run_until("the clients are busy", RECOVERY_TIMEOUT, || history.lock().started >= TRANSACTIONS)?;
    cluster.kill(VICTIM);
    cluster.run_until("the rows are checked", RECOVERY_TIMEOUT, || history.lock().is_checked)
}

#[test]
fn lost_commit_responses_are_resolved() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Printed }, simulate)
}
