//! Checks that a server whose disk has failed a write keeps running while the disk fails, and then writes again without
//! an operator.

use std::sync::Arc;
use std::time::Duration;

use atoll_sim::{Run, Trace};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::child;
use super::fixture::{Cluster, RECOVERY_TIMEOUT, fixed_latency};
use super::node::{self, NODES, NodeHandle, NodeOptions};
use super::world::{DiskFaults, World};

const VICTIM: u16 = 1;

/// What the victim's latest process has done.
#[derive(Default)]
struct Observations {
    starts: u32,
    has_written: bool,
    rejects_writes: bool,
}

async fn write_continually(handle: NodeHandle, observations: &Mutex<Observations>) {
    let starts = observations.lock().starts + 1;
    *observations.lock() = Observations { starts, ..Observations::default() };
    let mut client = handle.client();
    if handle.process.strong_count() > 0 {
        client.wait_for_sites().await;
    }
    let writing = async {
        loop {
            if client.query("CREATE TABLE IF NOT EXISTS t (n int); INSERT INTO t VALUES (1)").await.is_ok() {
                observations.lock().has_written = true;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    // In a cluster, a statement can outlast the failure of its node's store.
    let watching = async {
        while handle.store.upgrade().is_some_and(|store| store.write_error().is_none()) {
            sleep(Duration::from_millis(100)).await;
        }
        observations.lock().rejects_writes = true;
    };
    tokio::join!(writing, watching);
}

fn simulate(seed: u64, size: u16, options: fn(u16) -> NodeOptions) -> Result<(), String> {
    let observations = Arc::new(Mutex::new(Observations::default()));
    let shared = observations.clone();
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    let mut cluster = Cluster::start_with(world, size, options, async move |handle| {
        if handle.node == VICTIM {
            write_continually(handle, &shared).await;
        }
    });
    cluster.run_until("the server writes", RECOVERY_TIMEOUT, || observations.lock().has_written)?;

    cluster.world.set_disk(VICTIM, DiskFaults { errors_per_mille: 1000, ..DiskFaults::default() });
    cluster.run_until("the store rejects writes", RECOVERY_TIMEOUT, || observations.lock().rejects_writes)?;
    let stopped = cluster.run_until("the server stops", Duration::from_secs(15), || node::is_stopping(VICTIM));
    assert!(stopped.is_err(), "the server has stopped while its disk failed");

    cluster.world.set_disk(VICTIM, DiskFaults::default());
    cluster.run_until("a new process writes", RECOVERY_TIMEOUT, || {
        let observations = observations.lock();
        observations.starts == 2 && observations.has_written && !observations.rejects_writes
    })
}

#[test]
fn node_restarts_itself_once_its_disk_works_again() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| simulate(seed, NODES, NodeOptions::member))
}

#[test]
fn standalone_server_restarts_itself_once_its_disk_works_again() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| simulate(seed, 1, |_| NodeOptions::standalone()))
}
