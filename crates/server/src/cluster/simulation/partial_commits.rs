//! Delays the second phase of a commit at one of two unreplicated sites.
//!
//! Invariant under test: once a statement has seen the commit at one site, later statements see it at the other.

use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_model::Result;
use atoll_sim::{Run, Trace};
use atoll_storage::Store;
use futures::future::try_join;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::child;
use super::client::Client;
use super::fixture::{Cluster, RECOVERY_TIMEOUT, fixed_latency};
use super::node::NODES;
use super::world::{Link, World};

const WRITER: u16 = 1;
const READER: u16 = 2;
/// The node that learns the outcome late.
const LAGGING: u16 = 3;

/// Too short for a failover.
const LAG: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
struct State {
    is_set_up: bool,
    lagging_store: Weak<Store>,
    has_seen_commit: bool,
    /// The numbers of rows that a lookup and a scan have then found at the lagging site.
    counts: Option<(usize, usize)>,
}

impl State {
    fn is_prepared(&self) -> bool {
        self.is_set_up && self.lagging_store.upgrade().is_some_and(|store| !store.prepared().is_empty())
    }
}

async fn write(mut client: Client, state: &Mutex<State>) -> Result<()> {
    client.wait_for_sites().await;
    client.query("CREATE TABLE early (id int PRIMARY KEY) WITH (sites = 'node2')").await?;
    client.query("CREATE TABLE late (id int PRIMARY KEY) WITH (sites = 'node3')").await?;
    state.lock().is_set_up = true;
    client.query("INSERT INTO early VALUES (1); INSERT INTO late VALUES (1)").await.map(drop)
}

async fn read(mut first: Client, mut second: Client, state: &Mutex<State>) -> Result<()> {
    while !state.lock().is_set_up {
        sleep(POLL_INTERVAL).await;
    }
    while first.query("SELECT id FROM early").await?.is_empty() {
        sleep(POLL_INTERVAL).await;
    }
    state.lock().has_seen_commit = true;
    let lookup = first.query("SELECT id FROM late WHERE id = 1");
    let (found, scanned) = try_join(lookup, second.query("SELECT id FROM late")).await?;
    state.lock().counts = Some((found.len(), scanned.len()));
    Ok(())
}

fn simulate(seed: u64) -> Result<(), String> {
    let state = Arc::new(Mutex::new(State::default()));
    let shared = state.clone();
    let world = World::new(seed, fixed_latency(Duration::from_millis(3)));
    let mut cluster = Cluster::start(world, NODES, async move |handle| match handle.node {
        WRITER => write(handle.client(), &shared).await.expect("the rows should be written"),
        READER => read(handle.client(), handle.client(), &shared).await.expect("the rows should be read"),
        _ => shared.lock().lagging_store = handle.store.clone(),
    });
    cluster.run_until("the branch is prepared", RECOVERY_TIMEOUT, || state.lock().is_prepared())?;
    cluster.world.set_link(WRITER, LAGGING, Link::Held);
    cluster.run_until("the commit is seen", LAG, || state.lock().has_seen_commit)?;
    assert!(state.lock().is_prepared(), "the lagging site should not know the outcome");
    cluster.run_for(LAG);
    cluster.world.set_link(WRITER, LAGGING, Link::Open);
    cluster.run_until("the reads have ended", RECOVERY_TIMEOUT, || state.lock().counts.is_some())?;
    assert_eq!(state.lock().counts, Some((1, 1)));
    Ok(())
}

#[test]
fn commit_that_was_seen_at_one_site_is_seen_at_the_other() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
