//! Network partition tests. Links between nodes are cut in one or both directions and then healed, while clients work
//! on every node.
//!
//! Each node shares a network namespace with its clients, so they can always reach it.

use atoll_e2e::bank::{self, TOTAL_BALANCE, Teller, create_in_cluster, wait_and_audit};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Node, unreplicated};
use atoll_e2e::network::Network;
use atoll_e2e::pacer::Pacer;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::require;
use atoll_e2e::server::Server;
use atoll_e2e::wire::{Client, Error, Reply};
use std::io;
use std::net::UdpSocket;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const NODES: usize = 3;
/// The minimum duration of a partition. It is longer than the time for which an isolated node's lease stays valid.
const PARTITION_DURATION: Duration = Duration::from_secs(4);
/// Each node has a teller, a writer and a reader.
const CLIENTS: usize = 3 * NODES;

/// Returns the longest allowed write stall on the majority side of a partition. Stalls of 2 to 4 s are expected, but
/// only the long tier runs these tests alone. Beside others, further leases and timeouts can expire.
fn max_write_stall() -> Duration {
    atoll_e2e::budget("ATOLL_MAX_STALL_SECONDS", 45)
}

/// Checks the test network itself, on which the partition test relies.
#[test]
fn cut_blocks_only_one_direction() -> TestResult {
    let network = require!(Network::if_permitted(), NAMESPACES);
    let namespaces = [network.add_host(1)?, network.add_host(2)?];
    let bind = |id: usize| namespaces[id - 1].run_inside(|| UdpSocket::bind((Network::address(id), 7000)))?;
    let sockets = [bind(1)?, bind(2)?];
    let arrives = |from: usize, to: usize| -> io::Result<bool> {
        sockets[to - 1].set_read_timeout(Some(Duration::from_millis(200)))?;
        sockets[from - 1].send_to(b"hello", (Network::address(to), 7000))?;
        Ok(sockets[to - 1].recv(&mut [0; 8]).is_ok())
    };
    assert_eq!([arrives(1, 2)?, arrives(2, 1)?], [true, true]);
    network.cut(1, 2)?;
    assert_eq!([arrives(1, 2)?, arrives(2, 1)?], [false, true]);
    network.heal(1, 2)?;
    assert_eq!([arrives(1, 2)?, arrives(2, 1)?], [true, true]);
    Ok(())
}

/// The links that are cut.
#[derive(Clone, Copy, Debug)]
enum Partition {
    IsolatedCoordinator,
    IsolatedFollower,
    /// A node is isolated just after it has relayed between the two others.
    IsolatedRelay,
    BetweenFollowers,
    BetweenCoordinatorAndFollower,
    OnlyFromCoordinator,
    OnlyToCoordinator,
    AllLinks,
}

/// Each test runs one half, and both in the long tier.
const PARTITIONS: [[Partition; 4]; 2] = {
    use Partition::*;
    [
        [IsolatedCoordinator, BetweenFollowers, OnlyToCoordinator, AllLinks],
        [IsolatedFollower, IsolatedRelay, BetweenCoordinatorAndFollower, OnlyFromCoordinator],
    ]
};

#[test]
fn default_tables_survive_network_partitions() -> TestResult {
    let cluster = Cluster::start_in_network(NODES, require!(Network::if_permitted(), NAMESPACES), &vec![]);
    let mut client = cluster.connect()?;
    for sql in bank::setup(false, NODES as i64) {
        // Transfers then commit in several groups.
        let options = if sql.starts_with("CREATE TABLE accounts") { " WITH (fragments = 3)" } else { "" };
        client.query(&(sql + options))?;
    }
    client.query("CREATE TABLE probe (id int PRIMARY KEY, n bigint)")?;
    check_partitions(&cluster, 0)
}

#[test]
fn write_all_tables_survive_network_partitions() -> TestResult {
    let cluster = Cluster::start_in_network(NODES, require!(Network::if_permitted(), NAMESPACES), &unreplicated());
    create_in_cluster(&cluster, NODES as i64)?;
    let options = "sites = 's1, s2, s3', replication = 'all', on_replica_down = 'catch_up'";
    cluster.connect()?.query(&format!("CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH ({options})"))?;
    check_partitions(&cluster, 1)
}

fn check_partitions(cluster: &Cluster, half: usize) -> TestResult {
    cluster.connect()?.query(&format!("INSERT INTO probe SELECT g, 0 FROM generate_series(1, {NODES}) g"))?;
    let mut tellers: Vec<Teller> = (0..NODES as i64).map(|n| Teller::new(n, 13)).collect();
    let between = |a, b| vec![(a, b), (b, a)];
    let isolate = |node, a, b| ([between(node, a), between(node, b)].concat(), vec![a, b]);
    for partition in if atoll_e2e::is_thorough() { PARTITIONS.as_flattened() } else { &PARTITIONS[half] } {
        let coordinator = cluster.coordinator()?;
        let b = 1 + coordinator % NODES;
        let c = 1 + (coordinator + 1) % NODES;
        println!("\n{partition:?}, with coordinator {coordinator}");
        // If only one link is cut, the third node relays its messages, so all nodes keep working.
        let all_nodes = vec![1, 2, 3];
        let (links, majority) = match partition {
            Partition::IsolatedCoordinator => isolate(coordinator, b, c),
            Partition::IsolatedFollower => isolate(c, coordinator, b),
            Partition::IsolatedRelay => {
                between(coordinator, c).iter().try_for_each(|(from, to)| cluster.network().cut(*from, *to))?;
                std::thread::sleep(PARTITION_DURATION);
                between(coordinator, c).iter().try_for_each(|(from, to)| cluster.network().heal(*from, *to))?;
                isolate(b, coordinator, c)
            }
            Partition::BetweenFollowers => (between(b, c), all_nodes),
            Partition::BetweenCoordinatorAndFollower => (between(coordinator, b), all_nodes),
            Partition::OnlyFromCoordinator => (vec![(coordinator, b)], all_nodes),
            Partition::OnlyToCoordinator => (vec![(b, coordinator)], all_nodes),
            Partition::AllLinks => ([isolate(coordinator, b, c).0, between(b, c)].concat(), vec![]),
        };
        run_with_partition(cluster, &mut tellers, &links, &majority)?;
    }
    let acknowledged: Vec<usize> = tellers.iter().map(Teller::acknowledged).collect();
    println!("\ntransfers acknowledged on each node: {acknowledged:?}");
    assert!(acknowledged.iter().all(|n| *n > 5), "too few transfers were acknowledged");
    Ok(())
}

/// Runs the workload while the given directed links are cut and then healed. The nodes in `majority` must resume
/// writing during the partition, and all nodes must resume afterwards.
fn run_with_partition(
    cluster: &Cluster,
    tellers: &mut [Teller],
    links: &[(usize, usize)],
    majority: &[usize],
) -> TestResult {
    let stop = AtomicBool::new(false);
    let probes: Vec<Probe> = (1..=NODES).map(Probe::new).collect();
    let result: TestResult = std::thread::scope(|scope| {
        let stop = &stop;
        let probes = &probes;
        let workers: Vec<_> = tellers
            .iter_mut()
            .zip(1..)
            .map(|(teller, id)| scope.spawn(move || run_teller(teller, cluster.node(id), stop)))
            .collect();
        let writers: Vec<_> = probes.iter().map(|probe| scope.spawn(move || probe.write(cluster, stop))).collect();
        let readers: Vec<_> =
            (1..=NODES).map(|id| scope.spawn(move || check_reads(cluster, id, probes, stop))).collect();
        let outcome = cut_and_heal(cluster, links, majority, probes);
        stop.store(true, Ordering::Relaxed);
        // Print the error now, because a client error below would hide it.
        if let Err(error) = &outcome {
            println!("{error}");
        }
        for worker in workers {
            worker.join().expect("client thread should not panic")?;
        }
        writers.into_iter().for_each(|writer| writer.join().expect("writer thread should not panic"));
        let reads: Result<Vec<usize>, String> =
            readers.into_iter().map(|reader| reader.join().expect("reader thread should not panic")).collect();
        println!("correct reads on each node: {:?}", reads?);
        outcome
    });
    if result.is_err() {
        println!("{}", cluster.logs());
    }
    result?;
    Ok(wait_and_audit(cluster, tellers)?)
}

/// Runs transfers on one node until stopped, and until at least two are acknowledged.
fn run_teller(teller: &mut Teller, node: &Node, stop: &AtomicBool) -> Result<(), Error> {
    let target = teller.acknowledged() + 2;
    teller.run_across_faults(node, Pacer::one_of(CLIENTS), |_| stop.load(Ordering::Relaxed))?;
    let stopped_at = Instant::now();
    teller.run_across_faults(node, Pacer::one_of(NODES), |teller| {
        teller.acknowledged() >= target || stopped_at.elapsed() > CLUSTER_TIMEOUT
    })
}

/// Cuts and heals the links, and checks how long writes stall on each node.
fn cut_and_heal(cluster: &Cluster, links: &[(usize, usize)], majority: &[usize], probes: &[Probe]) -> TestResult {
    let network = cluster.network();
    let all_nodes: Vec<usize> = (1..=NODES).collect();
    wait_for_writes(probes, &all_nodes, CLUSTER_TIMEOUT)?;
    let cut_at = Instant::now();
    links.iter().try_for_each(|(from, to)| network.cut(*from, *to))?;
    std::thread::sleep(PARTITION_DURATION);
    let majority_progress = wait_for_writes(probes, majority, max_write_stall());
    let healed_at = Instant::now();
    links.iter().try_for_each(|(from, to)| network.heal(*from, *to))?;
    let recovery = wait_for_writes(probes, &all_nodes, CLUSTER_TIMEOUT);
    // A rejoining node may still disrupt the others, so keep measuring.
    std::thread::sleep(Duration::from_secs(1));
    let end = Instant::now();
    for probe in probes {
        let (write_count, stall) = probe.writes_between(cut_at, healed_at);
        let (_, stall_after_heal) = probe.writes_between(healed_at, end);
        let node = probe.node;
        let partition_duration = healed_at - cut_at;
        println!(
            "node {node}: {write_count} writes in {partition_duration:.1?} of partition; longest stall {stall:.1?} during it, \
{stall_after_heal:.1?} after it"
        );
        if majority.contains(&node) && stall > max_write_stall() {
            return Err(format!("writes on node {node} stalled for {stall:?}").into());
        }
    }
    majority_progress.and(recovery)
}

/// Waits until each of `nodes` has completed another write.
fn wait_for_writes(probes: &[Probe], nodes: &[usize], timeout: Duration) -> TestResult {
    let started = Instant::now();
    for probe in probes.iter().filter(|probe| nodes.contains(&probe.node)) {
        while probe.writes_between(started, Instant::now()).0 == 0 {
            if started.elapsed() > timeout {
                return Err(format!("node {} completed no write within {timeout:?}", probe.node).into());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(())
}

/// A counter row that is incremented through one node and read through all nodes.
struct Probe {
    node: usize,
    /// The last acknowledged value. No later read may return less.
    last_acknowledged: AtomicI64,
    /// The time of each acknowledged write.
    write_times: Mutex<Vec<Instant>>,
}

impl Probe {
    fn new(node: usize) -> Self {
        Probe { node, last_acknowledged: AtomicI64::new(0), write_times: Mutex::default() }
    }

    fn write(&self, cluster: &Cluster, stop: &AtomicBool) {
        let mut client = None;
        let sql = format!("UPDATE probe SET n = n + 1 WHERE id = {} RETURNING n", self.node);
        let mut pacer = Pacer::one_of(CLIENTS);
        while !stop.load(Ordering::Relaxed) {
            pacer.pause();
            let Some(reply) = try_query(&mut client, cluster.node(self.node), &sql) else { continue };
            let n = reply.scalar().and_then(|n| n.parse().ok()).expect("UPDATE should return one number");
            self.last_acknowledged.fetch_max(n, Ordering::SeqCst);
            self.write_times.lock().expect("mutex should not be poisoned").push(Instant::now());
        }
    }

    /// Returns the number of writes between `from` and `to`, and the longest interval without a write.
    fn writes_between(&self, from: Instant, to: Instant) -> (usize, Duration) {
        let write_times = self.write_times.lock().expect("mutex should not be poisoned");
        let in_range: Vec<Instant> = write_times.iter().copied().filter(|time| (from..to).contains(time)).collect();
        let intervals = std::iter::once(from).chain(in_range.iter().copied()).zip(in_range.iter().copied().chain([to]));
        (in_range.len(), intervals.map(|(a, b)| b - a).max().unwrap_or_default())
    }
}

/// Reads repeatedly through one node. Checks that the sum of all accounts is constant and that each probe is at least
/// its last acknowledged value. Returns the number of successful reads.
fn check_reads(cluster: &Cluster, id: usize, probes: &[Probe], stop: &AtomicBool) -> Result<usize, String> {
    let mut successful_reads = 0;
    let mut client = None;
    let mut pacer = Pacer::one_of(CLIENTS);
    while !stop.load(Ordering::Relaxed) {
        pacer.pause();
        if let Some(sum) = try_query(&mut client, cluster.node(id), "SELECT sum(balance) FROM accounts") {
            if sum.scalar() != Some(&TOTAL_BALANCE.to_string()) {
                return Err(format!("node {id} read a sum of {:?} instead of {TOTAL_BALANCE}", sum.rows));
            }
            successful_reads += 1;
        }
        let acknowledged_values: Vec<i64> =
            probes.iter().map(|probe| probe.last_acknowledged.load(Ordering::SeqCst)).collect();
        if let Some(reply) = try_query(&mut client, cluster.node(id), "SELECT n FROM probe ORDER BY id") {
            let current = reply.rows.iter().map(|row| row[0].as_deref().and_then(|n| n.parse().ok()).unwrap_or(-1));
            if current.clone().count() != NODES
                || current.zip(&acknowledged_values).any(|(current, acknowledged)| current < *acknowledged)
            {
                let rows = reply.rows;
                return Err(format!(
                    "node {id} read stale probe values {rows:?} after {acknowledged_values:?} were acknowledged"
                ));
            }
            successful_reads += 1;
        }
    }
    Ok(successful_reads)
}

/// Runs `sql` on the existing connection, or on a new one if there is none. Returns `None` on any error.
fn try_query(client: &mut Option<Client>, node: &Node, sql: &str) -> Option<Reply> {
    let connection = client.take().map_or_else(|| node.connect(), Ok);
    let result = connection.and_then(|mut connection| {
        // A commit whose response is lost waits up to 10 s for its outcome, although the node serves other writes.
        connection.set_timeout(max_write_stall() / 3)?;
        let reply = connection.query(sql)?;
        Ok((connection, reply))
    });
    let (connection, reply) = result.ok()?;
    *client = Some(connection);
    Some(reply)
}
