//! The network between the nodes of a cluster is cut, in both directions or in one, and healed, while clients work at every node.
//!
//! Each node is in a network namespace of its own, and so are its clients: they reach it all the time. Where this user may not make namespaces,
//! nothing is tested here.

use atoll_e2e::bank::{TOTAL, Teller, open_at_nodes, settle};
use atoll_e2e::cluster::{Cluster, Node, PATIENCE};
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
/// How long a cut lasts at least: longer than anybody may act who hears nothing of the others.
const CUT: Duration = Duration::from_secs(4);
/// For how long writes may stand still at nodes that are a majority. About 2 s are meant.
const GAP: Duration = Duration::from_secs(10);

/// A network, where this user may make one.
fn network() -> io::Result<Option<Network>> {
    match Network::new() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            println!("SKIPPED: this user may make no network namespaces ({error}); root may");
            Ok(None)
        }
        made => made.map(Some),
    }
}

/// What the other test relies on.
#[test]
fn a_cut_is_one_way() -> TestResult {
    let Some(network) = network()? else { return Ok(()) };
    let places = [network.place(1)?, network.place(2)?];
    let bind = |id: usize| places[id - 1].within(|| UdpSocket::bind((Network::address(id), 7000)))?;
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
fn nodes_may_be_cut_off() -> TestResult {
    let Some(network) = network()? else { return Ok(()) };
    let cluster = Cluster::start_apart(NODES, network);
    open_at_nodes(&cluster, NODES as i64)?;
    let mut client = cluster.connect()?;
    let copies = "sites = 's1, s2, s3', replication = 'all', on_replica_down = 'catch_up'";
    client.query(&format!("CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH ({copies})"))?;
    client.query(&format!("INSERT INTO probe SELECT g, 0 FROM generate_series(1, {NODES}) g"))?;
    let mut tellers: Vec<Teller> = (0..NODES as i64).map(|n| Teller::new(n, 13)).collect();

    // The coordinator and the next two; others coordinate each time.
    let roles = || cluster.coordinator().map(|first| [first, 1 + first % NODES, 1 + (first + 1) % NODES]);
    let both = |a, b| [(a, b), (b, a)];

    let [coordinator, b, c] = roles()?;
    println!("\n{coordinator}, which coordinates, is cut off from both others");
    through(&cluster, &mut tellers, &[both(coordinator, b), both(coordinator, c)].concat(), &[b, c])?;

    let [a, b, ordinary] = roles()?;
    println!("\n{ordinary} is cut off from both others, {a} coordinates");
    through(&cluster, &mut tellers, &[both(ordinary, a), both(ordinary, b)].concat(), &[a, b])?;

    // The third one reaches both, and passes on what they have to say to each other: all go on.
    let everybody = [1, 2, 3];
    let [a, b, c] = roles()?;
    println!("\n{b} and {c} are cut off from each other, {a} coordinates");
    through(&cluster, &mut tellers, &both(b, c), &everybody)?;

    // Whatever these two have begun by the third one is not lost with it for long.
    let [coordinator, between, other] = roles()?;
    println!(
        "\n{between}, which has passed on what {coordinator}, which coordinates, and {other} had to say to each other, is cut off"
    );
    both(coordinator, other).iter().try_for_each(|(from, to)| cluster.network().cut(*from, *to))?;
    std::thread::sleep(CUT);
    both(coordinator, other).iter().try_for_each(|(from, to)| cluster.network().heal(*from, *to))?;
    let ways = [both(between, coordinator), both(between, other)].concat();
    through(&cluster, &mut tellers, &ways, &[coordinator, other])?;

    let [coordinator, other, _] = roles()?;
    println!("\n{coordinator}, which coordinates, and {other} are cut off from each other");
    through(&cluster, &mut tellers, &both(coordinator, other), &everybody)?;

    let [coordinator, deaf, _] = roles()?;
    println!("\n{deaf} does not hear {coordinator}, which coordinates and hears it");
    through(&cluster, &mut tellers, &[(coordinator, deaf)], &everybody)?;

    let [coordinator, mute, _] = roles()?;
    println!("\n{coordinator}, which coordinates, does not hear {mute}, which hears it");
    through(&cluster, &mut tellers, &[(mute, coordinator)], &everybody)?;

    let [a, b, c] = roles()?;
    println!("\nall are cut off from each other, {a} has coordinated");
    through(&cluster, &mut tellers, &[both(a, b), both(b, c), both(c, a)].concat(), &[])?;

    let acknowledged: Vec<usize> = tellers.iter().map(Teller::acknowledged).collect();
    println!("\ntransfers acknowledged at each node: {acknowledged:?}");
    assert!(acknowledged.iter().all(|n| *n > 20), "hardly any load");
    Ok(())
}

/// Everybody works; some ways are cut and healed again. The nodes of a majority write again meanwhile, and all of them afterwards.
fn through(cluster: &Cluster, tellers: &mut [Teller], ways: &[(usize, usize)], majority: &[usize]) -> TestResult {
    let stop = AtomicBool::new(false);
    let probes: Vec<Probe> = (1..=NODES).map(Probe::new).collect();
    let gone_through: TestResult = std::thread::scope(|scope| {
        let (stop, probes) = (&stop, &probes);
        let workers: Vec<_> = tellers
            .iter_mut()
            .zip(1..)
            .map(|(teller, id)| scope.spawn(move || work(teller, cluster.node(id), stop)))
            .collect();
        let writers: Vec<_> = probes.iter().map(|probe| scope.spawn(move || probe.write(cluster, stop))).collect();
        let readers: Vec<_> = (1..=NODES).map(|id| scope.spawn(move || read(cluster, id, probes, stop))).collect();
        let course = cut_and_heal(cluster, ways, majority, probes);
        stop.store(true, Ordering::Relaxed);
        // What clients have met may hide it.
        if let Err(problem) = &course {
            println!("{problem}");
        }
        for worker in workers {
            worker.join().expect("a client does not panic")?;
        }
        writers.into_iter().for_each(|writer| writer.join().expect("a writer does not panic"));
        let reads: Result<Vec<usize>, String> =
            readers.into_iter().map(|reader| reader.join().expect("a reader does not panic")).collect();
        println!("reads at each node, all of them right: {:?}", reads?);
        course
    });
    if gone_through.is_err() {
        println!("{}", cluster.logs());
    }
    gone_through?;
    Ok(settle(cluster, tellers)?)
}

/// Transfers money at one node, whatever that says.
fn work(teller: &mut Teller, node: &Node, stop: &AtomicBool) -> Result<(), Error> {
    while !stop.load(Ordering::Relaxed) {
        teller.work(node, stop)?;
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// What happens to the network, and how long writes stand still for it.
fn cut_and_heal(cluster: &Cluster, ways: &[(usize, usize)], majority: &[usize], probes: &[Probe]) -> TestResult {
    let (network, everybody): (_, Vec<usize>) = (cluster.network(), (1..=NODES).collect());
    all_write(probes, &everybody, PATIENCE)?;
    let cut = Instant::now();
    ways.iter().try_for_each(|(from, to)| network.cut(*from, *to))?;
    std::thread::sleep(CUT);
    let gone_on = all_write(probes, majority, GAP);
    let healed = Instant::now();
    ways.iter().try_for_each(|(from, to)| network.heal(*from, *to))?;
    let back = all_write(probes, &everybody, PATIENCE);
    // Whoever comes back may yet disturb the others.
    std::thread::sleep(Duration::from_secs(1));
    let end = Instant::now();
    for probe in probes {
        let (meanwhile, still) = probe.between(cut, healed);
        let (_, afterwards) = probe.between(healed, end);
        let (node, lasted) = (probe.node, healed - cut);
        println!(
            "node {node}: {meanwhile} writes in the {lasted:.1?} of the cut, {still:.1?} without one, {afterwards:.1?} after it"
        );
        if majority.contains(&node) && still > GAP {
            return Err(format!("node {node} has written nothing for {still:?}").into());
        }
    }
    gone_on.and(back)
}

/// Waits until each of these nodes has written once more.
fn all_write(probes: &[Probe], nodes: &[usize], patience: Duration) -> TestResult {
    let began = Instant::now();
    for probe in probes.iter().filter(|probe| nodes.contains(&probe.node)) {
        while probe.between(began, Instant::now()).0 == 0 {
            if began.elapsed() > patience {
                return Err(format!("node {} writes nothing for {patience:?}", probe.node).into());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(())
}

/// A row that is counted up at one node, and read at all.
struct Probe {
    node: usize,
    /// What the row held when that was last acknowledged. Nobody may read less afterwards.
    floor: AtomicI64,
    /// When that was, each time.
    written: Mutex<Vec<Instant>>,
}

impl Probe {
    fn new(node: usize) -> Self {
        Probe { node, floor: AtomicI64::new(0), written: Mutex::default() }
    }

    fn write(&self, cluster: &Cluster, stop: &AtomicBool) {
        let (mut client, sql) = (None, format!("UPDATE probe SET n = n + 1 WHERE id = {} RETURNING n", self.node));
        while !stop.load(Ordering::Relaxed) {
            let Some(reply) = ask(&mut client, cluster.node(self.node), &sql) else { continue };
            let n = reply.scalar().and_then(|n| n.parse().ok()).expect("one row has one number");
            self.floor.fetch_max(n, Ordering::SeqCst);
            self.written.lock().expect("nobody panics with it").push(Instant::now());
        }
    }

    /// How often it was written in a time, and the longest part of that time without.
    fn between(&self, from: Instant, to: Instant) -> (usize, Duration) {
        let written = self.written.lock().expect("nobody panics with it");
        let then: Vec<Instant> = written.iter().copied().filter(|at| (from..to).contains(at)).collect();
        let ends = std::iter::once(from).chain(then.iter().copied()).zip(then.iter().copied().chain([to]));
        (then.len(), ends.map(|(a, b)| b - a).max().unwrap_or_default())
    }
}

/// Reads at one node, again and again: the sum of all accounts, which never changes, and the probes, which hold at least what was acknowledged
/// before. How often that was seen.
fn read(cluster: &Cluster, id: usize, probes: &[Probe], stop: &AtomicBool) -> Result<usize, String> {
    let (mut seen, mut client) = (0, None);
    while !stop.load(Ordering::Relaxed) {
        if let Some(sum) = ask(&mut client, cluster.node(id), "SELECT sum(balance) FROM accounts") {
            if sum.scalar() != Some(&TOTAL.to_string()) {
                return Err(format!("node {id} has read a sum of {:?}, not {TOTAL}", sum.rows));
            }
            seen += 1;
        }
        let floors: Vec<i64> = probes.iter().map(|probe| probe.floor.load(Ordering::SeqCst)).collect();
        if let Some(reply) = ask(&mut client, cluster.node(id), "SELECT n FROM probe ORDER BY id") {
            let now = reply.rows.iter().map(|row| row[0].as_deref().and_then(|n| n.parse().ok()).unwrap_or(-1));
            if now.clone().count() != NODES || now.zip(&floors).any(|(now, floor)| now < *floor) {
                let rows = reply.rows;
                return Err(format!("node {id} has read {rows:?} of the probes when {floors:?} were acknowledged"));
            }
            seen += 1;
        }
    }
    Ok(seen)
}

/// Asks a node with the client that there is, or a new one; `None` when that fails in any way.
fn ask(client: &mut Option<Client>, node: &Node, sql: &str) -> Option<Reply> {
    let now = client.take().map_or_else(|| node.connect(), Ok);
    let answer = now.and_then(|mut now| {
        now.set_timeout(Duration::from_secs(5))?;
        let reply = now.query(sql)?;
        Ok((now, reply))
    });
    let Ok((now, reply)) = answer else {
        std::thread::sleep(Duration::from_millis(10));
        return None;
    };
    *client = Some(now);
    Some(reply)
}
