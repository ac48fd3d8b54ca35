//! Restores a node from a backup that holds a prepared branch of a transaction that has finished since.
//!
//! Invariant under test: the branch is resolved when the node rejoins, without waiting for the periodic sweep.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_sim::{Rng, Run, Trace};
use atoll_storage::Store;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::child;
use super::client::Client;
use super::disks::replace;
use super::fixture::{Cluster, random_latency};
use super::node::{self, NODES};
use super::world::World;

/// The node that runs the statements. It is not the coordinator, which sweeps all participants after any failure.
const WRITER: u16 = 2;
const VICTIM: u16 = 3;

/// The virtual time that each step may take. It is a third of the interval between periodic sweeps.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The virtual time after which the retries that a crash has caused have ended.
const SETTLING_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
struct State {
    /// A statement that the writer repeats until it succeeds.
    pending: Option<&'static str>,
    /// A killed process never drops its store, so the test must clear this.
    victim_store: Weak<Store>,
}

impl State {
    /// Returns the number of the victim's prepared branches, if it is running.
    fn prepared_count(&self) -> Option<usize> {
        self.victim_store.upgrade().map(|store| store.prepared().len())
    }

    fn is_idle(&self) -> bool {
        self.pending.is_none() && self.prepared_count() == Some(0)
    }
}

async fn run_writer(mut client: Client, state: &Mutex<State>) {
    client.wait_for_sites().await;
    loop {
        sleep(Duration::from_millis(100)).await;
        let Some(sql) = state.lock().pending else { continue };
        match client.query(sql).await {
            Ok(_) => state.lock().pending = None,
            Err(error) => tracing::info!(sql, %error, "statement failed"),
        }
    }
}

fn simulate(seed: u64) -> Result<(), String> {
    let state = Arc::new(Mutex::new(State::default()));
    let shared = state.clone();
    let world = World::new(seed, random_latency(&mut Rng::new(seed)));
    let mut cluster = Cluster::start(world, NODES, async move |handle| match handle.node {
        WRITER => run_writer(handle.client(), &shared).await,
        VICTIM => shared.lock().victim_store = handle.store.clone(),
        _ => {}
    });
    let submit = |sql| state.lock().pending = Some(sql);
    let is_idle = || state.lock().is_idle();
    let disk = node::directory(VICTIM);
    let backup = Path::new("backup");

    submit("CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'all')");
    cluster.run_until("the table exists", STEP_TIMEOUT, is_idle)?;
    submit("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING");
    cluster.run_until("the branch is prepared", STEP_TIMEOUT, || state.lock().prepared_count() == Some(1))?;
    cluster.kill(VICTIM);
    state.lock().victim_store = Weak::new();
    replace(backup, Some(&disk))?;
    cluster.start_node(VICTIM);
    cluster.run_until("the transaction has finished", STEP_TIMEOUT, is_idle)?;
    cluster.run_for(SETTLING_TIME);

    cluster.kill(VICTIM);
    state.lock().victim_store = Weak::new();
    replace(&disk, Some(backup))?;
    cluster.start_node(VICTIM);
    cluster.run_until("the restored branch is resolved", STEP_TIMEOUT, is_idle)
}

#[test]
fn restored_branch_is_resolved_when_its_node_rejoins() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
