//! Nodes in a simulated network and in virtual time (`turmoil`): all of the program but its entrances, with faults drawn from a seed.
//!
//! Clients at every node move money between accounts that have copies at two nodes each ([`client`]). Meanwhile nodes are killed, the network
//! between them is cut, held up and slow. Checked are: every sum of all accounts that is read is right; and when all is well again, each node
//! comes to serve everything, with nothing in doubt, with all transfers that were acknowledged, and none that was refused; and so with the tables that each
//! node has made meanwhile.
//!
//! A seed repeats the faults and the network's moods. What is drawn elsewhere (Raft's time-outs, the order of hash tables) it does not, so a seed
//! that has failed may have to be run several times to fail again.

mod client;
mod disks;
mod node;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_sim::{Campaign, Rng, Run, Trace, explore};
use client::{Counts, Ledger, Phase};
use node::{NODES, name};
use parking_lot::Mutex;
use turmoil::{Builder, Sim};

/// How long nodes are in trouble, in virtual time.
const TROUBLE: Duration = Duration::from_secs(30);

/// How long it may take until all is well, at the beginning and at the end.
const PATIENCE: Duration = Duration::from_secs(60);

/// Planning recurses deeply, and the nodes share one thread.
const STACK: usize = 64 << 20;

/// Something that is wrong for a while.
enum Fault {
    /// A process is killed.
    Killed(u16),
    /// Nothing gets from one node to another, or nothing in either direction.
    Cut(u16, u16, bool),
    /// What is said between two nodes arrives when this is over.
    Held(u16, u16),
}

impl Fault {
    fn drawn(rng: &mut Rng) -> Fault {
        let one = rng.between(1, u64::from(NODES)) as u16;
        let other = (one + rng.below(usize::from(NODES) - 1) as u16) % NODES + 1;
        match rng.below(4) {
            0 | 1 => Fault::Killed(one),
            2 => Fault::Cut(one, other, rng.chance(300)),
            _ => Fault::Held(one, other),
        }
    }

    fn begin(&self, sim: &mut Sim<'_>) {
        match *self {
            Fault::Killed(node) => sim.crash(name(node)),
            Fault::Cut(from, to, false) => sim.partition(name(from), name(to)),
            Fault::Cut(from, to, true) => sim.partition_oneway(name(from), name(to)),
            Fault::Held(one, other) => sim.hold(name(one), name(other)),
        }
    }

    fn end(&self, sim: &mut Sim<'_>) {
        match *self {
            Fault::Killed(node) => sim.bounce(name(node)),
            Fault::Cut(from, to, _) => sim.repair(name(from), name(to)),
            Fault::Held(one, other) => sim.release(name(one), name(other)),
        }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Fault::Killed(node) => write!(f, "node {node} is dead"),
            Fault::Cut(from, to, false) => write!(f, "nodes {from} and {to} are cut off from each other"),
            Fault::Cut(from, to, true) => write!(f, "nothing gets from node {from} to node {to}"),
            Fault::Held(one, other) => write!(f, "what nodes {one} and {other} say to each other is held up"),
        }
    }
}

/// Lets virtual time go on until something is so.
fn until(
    sim: &mut Sim<'_>,
    ledger: &Ledger,
    within: Duration,
    what: &str,
    is_so: impl Fn(&Ledger) -> bool,
) -> Result<(), String> {
    let end = sim.elapsed() + within;
    while !is_so(ledger) {
        if sim.elapsed() >= end {
            return Err(format!("after {within:?}, {what} is still to come\n{}", ledger.complaints()));
        }
        sim.step().map_err(|error| format!("a node has ended: {error}"))?;
        ledger.check()?;
    }
    Ok(())
}

fn network<'a>(seed: u64, rng: &mut Rng) -> Sim<'a> {
    Builder::new()
        .rng_seed(seed)
        .simulation_duration(Duration::from_secs(600))
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(rng.between(1, 10)))
        .build()
}

fn simulate(seed: u64) -> Result<Counts, String> {
    let mut rng = Rng::new(seed);
    let data = node::directory().map_err(|error| error.to_string())?;
    let ledger = Arc::new(Ledger::default());
    let mut sim = network(seed, &mut rng);
    for node in 1..=NODES {
        let (ledger, data) = (ledger.clone(), data.path().join(name(node)));
        sim.host(name(node), move || {
            let ledger = ledger.clone();
            node::run(node, data.clone(), async move |place| client::work(node, place, ledger.clone()).await)
        });
    }
    until(&mut sim, &ledger, PATIENCE, "the first transfer", |ledger| ledger.transfers() > 0)?;

    let (began, mut faults) = (sim.elapsed(), Vec::<(Duration, Fault)>::new());
    let mut next = began;
    while sim.elapsed() < began + TROUBLE {
        let now = sim.elapsed();
        if next <= now {
            next = now + Duration::from_millis(rng.between(500, 6000));
            let fault = Fault::drawn(&mut rng);
            // One process dies at a time: with two, a fragment's last copy would be gone for a while, which is another test.
            let is_dead = faults.iter().any(|(_, other)| matches!(other, Fault::Killed(_)));
            if !(is_dead && matches!(fault, Fault::Killed(_))) {
                let lasts = Duration::from_millis(rng.between(50, 8000));
                tracing::info!("{:?}: for {lasts:?}, {fault}", now - began);
                fault.begin(&mut sim);
                faults.push((now + lasts, fault));
            }
        }
        for (_, over) in faults.extract_if(.., |(end, _)| *end <= now) {
            tracing::info!("{:?}: no longer: {over}", now - began);
            over.end(&mut sim);
        }
        sim.step().map_err(|error| format!("a node has ended: {error}"))?;
        ledger.check()?;
    }
    tracing::info!("all is well from now on");
    faults.iter().for_each(|(_, fault)| fault.end(&mut sim));
    ledger.enter(Phase::Settling);
    until(&mut sim, &ledger, PATIENCE, "the end of all trouble", |ledger| ledger.settled() == usize::from(NODES))?;
    Ok(ledger.counts())
}

/// What the nodes of a run have told, kept for the case that it fails: the next time it may not.
static TOLD: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Writes there.
struct Telling;

impl io::Write for Telling {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        TOLD.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn listen(trace: Trace) {
    let filter = std::env::var("ATOLL_LOG_LEVEL").unwrap_or_else(|_| "info,openraft=warn,lsm_tree=warn".into());
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter);
    // The second time there is one already.
    let _ = match trace {
        Trace::Printed => subscriber.with_test_writer().try_init(),
        _ => subscriber.with_ansi(false).with_writer(|| Telling).try_init(),
    };
    TOLD.lock().clear();
}

/// Runs a simulation, and prints the nodes' logs if it fails.
fn logged<T: Send + 'static>(Run { seed, trace }: Run, simulate: fn(u64) -> Result<T, String>) -> Result<T, String> {
    listen(trace);
    let simulation = std::thread::Builder::new().stack_size(STACK).spawn(move || simulate(seed));
    let simulated = simulation.map_err(|error| error.to_string())?.join();
    let outcome = simulated.unwrap_or_else(|_| Err("the simulation has panicked".into()));
    if outcome.is_err() {
        println!("{}", String::from_utf8_lossy(&TOLD.lock()));
    }
    outcome
}

#[test]
fn money_is_neither_lost_nor_made() -> Result<(), String> {
    let campaign = Campaign {
        package: "atoll-server",
        target: "--bin atoll",
        test: "cluster::simulation::money_is_neither_lost_nor_made",
        regressions: include_str!("regressions.txt"),
        seconds: 20,
    };
    let explored = explore(campaign, |_| true, |run| logged(run, simulate))?;
    assert!(explored.is_replay || explored.total.transfers > 0, "{:?}", explored.total);
    Ok(())
}
