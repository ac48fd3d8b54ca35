//! Network partition tests. Links between nodes are cut in one or both directions and then healed, while clients work
//! on every node.
//!
//! Each node shares a network namespace with its clients, so they can always reach it. The tests are skipped if the
//! current user cannot create namespaces.

use atoll_e2e::bank::{TOTAL, Teller, create_in_cluster, wait_and_audit};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Node};
use atoll_e2e::network::Network;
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
/// The longest allowed write stall on the majority side of a partition. Stalls of about 2 s are expected.
const MAX_WRITE_STALL: Duration = Duration::from_secs(10);

/// Creates the test network, or returns `None` if the current user lacks the permission.
fn network() -> io::Result<Option<Network>> {
    match Network::new() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            println!("SKIPPED: permission denied to create network namespaces ({error}); run as root");
            Ok(None)
        }
        made => made.map(Some),
    }
}

/// Checks the test network itself, on which the partition test relies.
#[test]
fn cut_blocks_only_one_direction() -> TestResult {
    let Some(network) = network()? else { return Ok(()) };
    let namespaces = [network.add_host(1)?, network.add_host(2)?];
    let bind = |id: usize| namespaces[id - 1].within(|| UdpSocket::bind((Network::address(id), 7000)))?;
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

#[test]
fn survives_network_partitions() -> TestResult {
    let Some(network) = network()? else { return Ok(()) };
    let cluster = Cluster::start_in_network(NODES, network);
    create_in_cluster(&cluster, NODES as i64)?;
    let mut client = cluster.connect()?;
    let options = "sites = 's1, s2, s3', replication = 'all', on_replica_down = 'catch_up'";
    client.query(&format!("CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH ({options})"))?;
    client.query(&format!("INSERT INTO probe SELECT g, 0 FROM generate_series(1, {NODES}) g"))?;
    let mut tellers: Vec<Teller> = (0..NODES as i64).map(|n| Teller::new(n, 13)).collect();

    // Returns the current coordinator and the two other nodes. The coordinator can change between scenarios.
    let roles = || cluster.coordinator().map(|first| [first, 1 + first % NODES, 1 + (first + 1) % NODES]);
    let both = |a, b| [(a, b), (b, a)];

    let [coordinator, b, c] = roles()?;
    println!("\ncoordinator {coordinator} is partitioned from both other nodes");
    run_with_partition(&cluster, &mut tellers, &[both(coordinator, b), both(coordinator, c)].concat(), &[b, c])?;

    let [a, b, ordinary] = roles()?;
    println!("\nnode {ordinary} is partitioned from both other nodes (coordinator: {a})");
    run_with_partition(&cluster, &mut tellers, &[both(ordinary, a), both(ordinary, b)].concat(), &[a, b])?;

    // The third node can reach both and relays their messages, so all nodes keep working.
    let all_nodes = [1, 2, 3];
    let [a, b, c] = roles()?;
    println!("\nnodes {b} and {c} are partitioned from each other (coordinator: {a})");
    run_with_partition(&cluster, &mut tellers, &both(b, c), &all_nodes)?;

    // Requests between two nodes that were relayed by the third must recover quickly when that relay is partitioned.
    let [coordinator, relay, other] = roles()?;
    println!("\nnode {relay}, which relayed between coordinator {coordinator} and node {other}, is partitioned");
    both(coordinator, other).iter().try_for_each(|(from, to)| cluster.network().cut(*from, *to))?;
    std::thread::sleep(PARTITION_DURATION);
    both(coordinator, other).iter().try_for_each(|(from, to)| cluster.network().heal(*from, *to))?;
    let links = [both(relay, coordinator), both(relay, other)].concat();
    run_with_partition(&cluster, &mut tellers, &links, &[coordinator, other])?;

    let [coordinator, other, _] = roles()?;
    println!("\ncoordinator {coordinator} and node {other} are partitioned from each other");
    run_with_partition(&cluster, &mut tellers, &both(coordinator, other), &all_nodes)?;

    let [coordinator, receiver, _] = roles()?;
    println!("\nmessages from coordinator {coordinator} to node {receiver} are dropped");
    run_with_partition(&cluster, &mut tellers, &[(coordinator, receiver)], &all_nodes)?;

    let [coordinator, sender, _] = roles()?;
    println!("\nmessages to coordinator {coordinator} from node {sender} are dropped");
    run_with_partition(&cluster, &mut tellers, &[(sender, coordinator)], &all_nodes)?;

    let [a, b, c] = roles()?;
    println!("\nall nodes are partitioned from each other (last coordinator: {a})");
    run_with_partition(&cluster, &mut tellers, &[both(a, b), both(b, c), both(c, a)].concat(), &[])?;

    let acknowledged: Vec<usize> = tellers.iter().map(Teller::acknowledged).collect();
    println!("\ntransfers acknowledged on each node: {acknowledged:?}");
    assert!(acknowledged.iter().all(|n| *n > 20), "too few transfers were acknowledged");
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
        let (stop, probes) = (&stop, &probes);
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
        if let Err(problem) = &outcome {
            println!("{problem}");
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

/// Runs transfers on one node until stopped, reconnecting after each failure.
fn run_teller(teller: &mut Teller, node: &Node, stop: &AtomicBool) -> Result<(), Error> {
    while !stop.load(Ordering::Relaxed) {
        teller.work(node, stop)?;
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Cuts and heals the links, and checks how long writes stall on each node.
fn cut_and_heal(cluster: &Cluster, links: &[(usize, usize)], majority: &[usize], probes: &[Probe]) -> TestResult {
    let (network, all_nodes): (_, Vec<usize>) = (cluster.network(), (1..=NODES).collect());
    wait_for_writes(probes, &all_nodes, CLUSTER_TIMEOUT)?;
    let cut = Instant::now();
    links.iter().try_for_each(|(from, to)| network.cut(*from, *to))?;
    std::thread::sleep(PARTITION_DURATION);
    let majority_progress = wait_for_writes(probes, majority, MAX_WRITE_STALL);
    let healed = Instant::now();
    links.iter().try_for_each(|(from, to)| network.heal(*from, *to))?;
    let recovery = wait_for_writes(probes, &all_nodes, CLUSTER_TIMEOUT);
    // A rejoining node may still disrupt the others, so keep measuring.
    std::thread::sleep(Duration::from_secs(1));
    let end = Instant::now();
    for probe in probes {
        let (write_count, stall) = probe.writes_between(cut, healed);
        let (_, afterwards) = probe.writes_between(healed, end);
        let (node, lasted) = (probe.node, healed - cut);
        println!(
            "node {node}: {write_count} writes in {lasted:.1?} of partition; longest stall {stall:.1?} during it, \
{afterwards:.1?} after it"
        );
        if majority.contains(&node) && stall > MAX_WRITE_STALL {
            return Err(format!("writes on node {node} stalled for {stall:?}").into());
        }
    }
    majority_progress.and(recovery)
}

/// Waits until each of `nodes` has completed another write.
fn wait_for_writes(probes: &[Probe], nodes: &[usize], timeout: Duration) -> TestResult {
    let began = Instant::now();
    for probe in probes.iter().filter(|probe| nodes.contains(&probe.node)) {
        while probe.writes_between(began, Instant::now()).0 == 0 {
            if began.elapsed() > timeout {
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
    floor: AtomicI64,
    /// The time of each acknowledged write.
    written: Mutex<Vec<Instant>>,
}

impl Probe {
    fn new(node: usize) -> Self {
        Probe { node, floor: AtomicI64::new(0), written: Mutex::default() }
    }

    fn write(&self, cluster: &Cluster, stop: &AtomicBool) {
        let (mut client, sql) = (None, format!("UPDATE probe SET n = n + 1 WHERE id = {} RETURNING n", self.node));
        while !stop.load(Ordering::Relaxed) {
            let Some(reply) = try_query(&mut client, cluster.node(self.node), &sql) else { continue };
            let n = reply.scalar().and_then(|n| n.parse().ok()).expect("UPDATE should return one number");
            self.floor.fetch_max(n, Ordering::SeqCst);
            self.written.lock().expect("mutex should not be poisoned").push(Instant::now());
        }
    }

    /// Returns the number of writes between `from` and `to`, and the longest interval without a write.
    fn writes_between(&self, from: Instant, to: Instant) -> (usize, Duration) {
        let written = self.written.lock().expect("mutex should not be poisoned");
        let in_range: Vec<Instant> = written.iter().copied().filter(|at| (from..to).contains(at)).collect();
        let ends = std::iter::once(from).chain(in_range.iter().copied()).zip(in_range.iter().copied().chain([to]));
        (in_range.len(), ends.map(|(a, b)| b - a).max().unwrap_or_default())
    }
}

/// Reads repeatedly through one node. Checks that the sum of all accounts is constant and that each probe is at least
/// its last acknowledged value. Returns the number of successful reads.
fn check_reads(cluster: &Cluster, id: usize, probes: &[Probe], stop: &AtomicBool) -> Result<usize, String> {
    let (mut seen, mut client) = (0, None);
    while !stop.load(Ordering::Relaxed) {
        if let Some(sum) = try_query(&mut client, cluster.node(id), "SELECT sum(balance) FROM accounts") {
            if sum.scalar() != Some(&TOTAL.to_string()) {
                return Err(format!("node {id} read a sum of {:?} instead of {TOTAL}", sum.rows));
            }
            seen += 1;
        }
        let floors: Vec<i64> = probes.iter().map(|probe| probe.floor.load(Ordering::SeqCst)).collect();
        if let Some(reply) = try_query(&mut client, cluster.node(id), "SELECT n FROM probe ORDER BY id") {
            let current = reply.rows.iter().map(|row| row[0].as_deref().and_then(|n| n.parse().ok()).unwrap_or(-1));
            if current.clone().count() != NODES || current.zip(&floors).any(|(current, floor)| current < *floor) {
                let rows = reply.rows;
                return Err(format!("node {id} read stale probe values {rows:?} after {floors:?} were acknowledged"));
            }
            seen += 1;
        }
    }
    Ok(seen)
}

/// Runs `sql` on the existing connection, or on a new one if there is none. Returns `None` on any error.
fn try_query(client: &mut Option<Client>, node: &Node, sql: &str) -> Option<Reply> {
    let current = client.take().map_or_else(|| node.connect(), Ok);
    let result = current.and_then(|mut current| {
        current.set_timeout(Duration::from_secs(5))?;
        let reply = current.query(sql)?;
        Ok((current, reply))
    });
    let Ok((current, reply)) = result else {
        std::thread::sleep(Duration::from_millis(10));
        return None;
    };
    *client = Some(current);
    Some(reply)
}
