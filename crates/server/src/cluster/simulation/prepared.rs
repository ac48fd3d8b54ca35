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
use turmoil::Sim;

use super::client::Client;
use super::disks::replace;
use super::node::{self, NODES, name};
use super::{child, network, tick};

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

/// Advances virtual time until `is_done`, which receives the time that has passed, returns true.
fn run_until(sim: &mut Sim<'_>, description: &str, is_done: impl Fn(Duration) -> bool) -> Result<(), String> {
    let started_at = sim.elapsed();
    while !is_done(sim.elapsed() - started_at) {
        if sim.elapsed() - started_at > STEP_TIMEOUT {
            return Err(format!("timed out waiting until {description}"));
        }
        tick(sim)?;
    }
    println!("{description}: at {:?}", sim.elapsed());
    Ok(())
}

fn simulate(seed: u64) -> Result<(), String> {
    let state = Arc::new(Mutex::new(State::default()));
    let mut sim = network(seed, &mut Rng::new(seed));
    for node in 1..=NODES {
        let state = state.clone();
        sim.host(name(node), move || {
            let state = state.clone();
            node::run_with_store(node, async move |availability, store| {
                match node {
                    WRITER => run_writer(Client::new(availability), &state).await,
                    VICTIM => state.lock().victim_store = store,
                    _ => {}
                }
                std::future::pending::<()>().await;
            })
        });
    }
    let submit = |sql| state.lock().pending = Some(sql);
    let is_idle = |_| state.lock().is_idle();
    let disk = node::directory(VICTIM);
    let backup = Path::new("backup");

    submit("CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'all')");
    run_until(&mut sim, "the table exists", is_idle)?;
    submit("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING");
    run_until(&mut sim, "the branch is prepared", |_| state.lock().prepared_count() == Some(1))?;
    sim.crash(name(VICTIM));
    replace(backup, Some(&disk))?;
    sim.bounce(name(VICTIM));
    run_until(&mut sim, "the transaction has finished", is_idle)?;
    run_until(&mut sim, "recovery is idle", |elapsed| elapsed > SETTLING_TIME)?;

    sim.crash(name(VICTIM));
    state.lock().victim_store = Weak::new();
    replace(&disk, Some(backup))?;
    sim.bounce(name(VICTIM));
    run_until(&mut sim, "the restored branch is resolved", is_idle)
}

#[test]
fn restored_branch_is_resolved_when_its_node_rejoins() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
