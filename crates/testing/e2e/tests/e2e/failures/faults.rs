//! Tests in which one node of a cluster is faulty or misconfigured.
//!
//! The node must report the problem and how to fix it, and the other nodes must keep working.

use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::certificates::create_certificate;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Settings, clock_offset};
use atoll_e2e::disk::SmallDisk;
use atoll_e2e::pacer::Pacer;
use atoll_e2e::prerequisite::MOUNTS;
use atoll_e2e::proxy::Proxy;
use atoll_e2e::require;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::wire::{Client, Error};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Creates the table `turns`, with one counter row per node ID and a replica on each of `nodes`.
fn create_counter_table(cluster: &Cluster, nodes: &[usize]) -> TestResult {
    let sites: Vec<String> = nodes.iter().map(|id| embedded_site_name(cluster, *id)).collect::<TestResult<_>>()?;
    let options = "replication = 'all', on_replica_down = 'catch_up'";
    let mut client = cluster.node(nodes[0]).connect()?;
    client.query(&format!(
        "CREATE TABLE turns (id int PRIMARY KEY, n int NOT NULL) WITH (sites = '{}', {options})",
        sites.join(", ")
    ))?;
    client.query("INSERT INTO turns SELECT g, 0 FROM generate_series(1, 9) g")?;
    Ok(())
}

/// Returns the name of a node's embedded site.
fn embedded_site_name(cluster: &Cluster, id: usize) -> TestResult<String> {
    let reply = cluster.connect()?.query(&format!("SELECT name FROM atoll.sites WHERE node = {id}"))?;
    Ok(reply.scalar().ok_or_else(|| format!("node {id} has the sites {:?}", reply.rows))?.to_owned())
}

/// Injects a fault while a client writes through each of `nodes`, and keeps writing briefly afterwards. After each
/// write, the client checks that a read through the next node in `nodes` returns the new value.
fn with_concurrent_writes<T>(
    cluster: &mut Cluster,
    nodes: &[usize],
    inject_fault: impl FnOnce(&mut Cluster) -> TestResult<T>,
) -> TestResult<T> {
    let next = |position: usize| nodes[(position + 1) % nodes.len()];
    let clients: Vec<(usize, Client, Client)> = (nodes.iter().enumerate())
        .map(|(position, id)| Ok((*id, cluster.node(*id).connect()?, cluster.node(next(position)).connect()?)))
        .collect::<TestResult<_>>()?;
    let stop = &AtomicBool::new(false);
    let (fault_result, written) = std::thread::scope(|scope| {
        let spawn_writer = |(id, mut local, mut remote): (usize, Client, Client)| {
            scope.spawn(move || {
                let written = increment_and_verify(id, &mut local, &mut remote, stop);
                written.map_err(|error| format!("client of node {id}: {error}"))
            })
        };
        let writers: Vec<_> = clients.into_iter().map(spawn_writer).collect();
        let fault_result = {
            let _stop_guard = StopOnDrop(stop);
            let fault_result = inject_fault(cluster);
            std::thread::sleep(Duration::from_millis(500));
            fault_result
        };
        let joined = writers.into_iter().map(|writer| writer.join().expect("client thread should not panic"));
        (fault_result, joined.collect::<Result<Vec<usize>, String>>())
    });
    let fault_result = fault_result?;
    let written = written?;
    println!("concurrent writes on nodes {nodes:?}: {written:?}");
    Ok(fault_result)
}

/// Drop guard that stops the clients even after a panic. Otherwise the thread scope would wait for them forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn increment_and_verify(id: usize, local: &mut Client, remote: &mut Client, stop: &AtomicBool) -> TestResult<usize> {
    let read = format!("SELECT n FROM turns WHERE id = {id}");
    let number = |client: &mut Client| -> TestResult<usize> {
        Ok(client.query(&read)?.scalar().ok_or("the row is missing")?.parse()?)
    };
    let initial = number(local)?;
    let mut written = 0;
    let mut pacer = Pacer::one_of(3);
    while !stop.load(Ordering::Relaxed) || written == 0 {
        pacer.pause();
        match local.query(&format!("UPDATE turns SET n = n + 1 WHERE id = {id}")) {
            Ok(_) => written += 1,
            // The table's replicas changed during the statement.
            Err(error) if error.sqlstate() == Some("40001") => continue,
            Err(error) => return Err(error.into()),
        }
        let actual = number(remote)?;
        if actual != initial + written {
            return Err(format!("the next node returned {actual} after {} was written", initial + written).into());
        }
    }
    Ok(written)
}

#[test]
fn rejects_node_from_another_cluster() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut other = Cluster::start(1);
    create_counter_table(&cluster, &[1, 2, 3])?;
    let id = |cluster: &Cluster| -> TestResult<String> {
        let line = cluster.wait_for_log_line(1, &["founded a cluster", "cluster="])?;
        Ok(line.split("cluster=").last().unwrap_or_default().trim().to_owned())
    };
    let ids = [id(&cluster)?, id(&other)?];
    other.node(1).connect()?.query("CREATE TABLE precious (id int PRIMARY KEY)")?;
    other.kill(1);
    let join = ("ATOLL_JOIN", cluster.node(1).peers_address().to_string());
    let empty = tempfile::tempdir()?;
    with_concurrent_writes(&mut cluster, &[1, 2, 3], |_| {
        // The node's data directory belongs to another cluster.
        other.set_settings(1, vec![join.clone()]);
        other.launch(1)?;
        assert!(!other.wait_for_exit(1)?);
        other.wait_for_log_line(1, &["cannot start", &ids[0], &ids[1]])?;
        other.wait_for_log_line(1, &["HINT", "configuration"])?;
        // The node has an empty data directory, but its ID is already in use.
        other.set_settings(1, vec![join, ("ATOLL_DATA", empty.path().display().to_string())]);
        other.launch(1)?;
        assert!(!other.wait_for_exit(1)?);
        other.wait_for_log_line(1, &["cannot start", "node 1 of this cluster is already running at"])?;
        other.wait_for_log_line(1, &["HINT", "a different ID"])?;
        Ok(())
    })?;
    assert_eq!(cluster.connect()?.query("SELECT count(*) FROM atoll.nodes")?.scalar(), Some("3"));
    // The other cluster is unaffected.
    other.set_settings(1, vec![]);
    other.restart(1)?;
    other.node(1).connect()?.query("SELECT * FROM precious")?;
    Ok(())
}

#[test]
fn node_reports_expired_certificate() -> TestResult {
    let directory = tempfile::tempdir()?;
    let certify = |id: usize, clock: &Settings| create_certificate(directory.path(), id, "127.0.0.1", clock);
    let mut cluster = Cluster::start_with(3, &|node| certify(node.id, &vec![]).expect("should create a certificate"));
    create_counter_table(&cluster, &[1, 2, 3])?;
    cluster.kill(3);
    certify(3, &clock_offset("-30d")?)?;
    with_concurrent_writes(&mut cluster, &[1, 2], |cluster| {
        cluster.launch(3)?;
        assert!(!cluster.wait_for_exit(3)?);
        cluster.wait_for_log_line(3, &["cannot start", "the node's certificate", "has expired"])?;
        cluster.wait_for_log_line(3, &["HINT", "atoll cert"])?;
        certify(3, &vec![])?;
        cluster.restart(3)?;
        Ok(())
    })?;
    with_concurrent_writes(&mut cluster, &[1, 2, 3], |_| Ok(()))
}

#[test]
fn node_reports_clock_skew() -> TestResult {
    let skewed_clock = clock_offset("+1h")?;
    let mut cluster = Cluster::start_with(3, &|node| if node.id == 3 { skewed_clock.clone() } else { vec![] });
    create_counter_table(&cluster, &[1, 2, 3])?;
    let hours = "SELECT round(extract(epoch FROM now()) / 3600)";
    let [correct_hours, skewed_hours] = [1, 3].map(|id| cluster.node(id).connect()?.query(hours));
    println!("hours since 1970 on node 1: {:?}, on node 3: {:?}", correct_hours?.scalar(), skewed_hours?.scalar());
    with_concurrent_writes(&mut cluster, &[1, 2, 3], |cluster| {
        cluster.wait_for_log_line(3, &["WARN", "this node's clock is", "ahead", "NTP"])?;
        Ok(())
    })?;
    assert!(!cluster.node(1).log_output().contains("this node's clock"), "{}", cluster.node(1).log_output());
    // The latest write wins, regardless of the nodes' clocks.
    let mut clients: Vec<Client> = (1..=3).map(|id| cluster.node(id).connect()).collect::<Result<_, _>>()?;
    for round in 0..12 {
        clients[round % 3].query(&format!("UPDATE turns SET n = {round} WHERE id = 9"))?;
        for client in &mut clients {
            let actual = client.query("SELECT n FROM turns WHERE id = 9")?;
            assert_eq!(actual.scalar(), Some(round.to_string().as_str()));
        }
    }
    // The node also tolerates its clock jumping backwards.
    cluster.kill(3);
    cluster.set_settings(3, vec![]);
    cluster.restart(3)?;
    with_concurrent_writes(&mut cluster, &[1, 2, 3], |_| Ok(()))
}

#[test]
fn corrupted_messages_do_not_affect_data() -> TestResult {
    const CLIENTS: i64 = 4;
    let node_proxy = std::cell::OnceCell::new();
    let cluster = Cluster::start_with(3, &|node| {
        if node.id != 2 {
            return vec![];
        }
        let proxy = node_proxy.get_or_init(|| Proxy::to(node.peers_address()).expect("proxy should bind a port"));
        vec![("ATOLL_CLUSTER_ADVERTISE", proxy.address().to_string())]
    });
    let node_proxy = node_proxy.into_inner().ok_or("node 2 was not configured")?;
    let mut client = cluster.connect()?;
    for sql in bank::setup(false, CLIENTS) {
        // Transfers then commit in several groups.
        let options = if sql.starts_with("CREATE TABLE accounts") { " WITH (fragments = 3)" } else { "" };
        client.query(&(sql + options))?;
    }
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, 17)).collect();
    let stop = AtomicBool::new(false);
    let run_teller = |teller: &mut Teller| {
        teller.run_across_faults(&cluster, Pacer::one_of(CLIENTS as usize), |_| stop.load(Ordering::Relaxed))
    };
    let teller_results: Result<Vec<()>, _> = std::thread::scope(|scope| {
        let workers: Vec<_> = tellers.iter_mut().map(|teller| scope.spawn(move || run_teller(teller))).collect();
        node_proxy.set_corrupting(true);
        std::thread::sleep(Duration::from_secs(4));
        let started = Instant::now();
        let is_detected = || cluster.node(2).log_output().contains("was corrupted in transit");
        while (node_proxy.flipped_bits() < 10 || !is_detected()) && started.elapsed() < CLUSTER_TIMEOUT {
            atoll_e2e::pause_polling(started);
        }
        node_proxy.set_corrupting(false);
        std::thread::sleep(Duration::from_secs(1));
        stop.store(true, Ordering::Relaxed);
        workers.into_iter().map(|worker| worker.join().expect("client thread should not panic")).collect()
    });
    let acknowledged: Vec<usize> = tellers.iter().map(Teller::acknowledged).collect();
    println!("{} messages corrupted; transfers acknowledged per client: {acknowledged:?}", node_proxy.flipped_bits());
    teller_results?;
    assert!(node_proxy.flipped_bits() > 5);
    cluster.wait_for_log_line(2, &["WARN", "was corrupted in transit"])?;
    wait_and_audit(&cluster, &tellers)?;
    Ok(())
}

/// Malformed input on the peer port is logged and does not affect the cluster.
#[test]
fn tolerates_garbage_on_peer_port() -> TestResult {
    let mut cluster = Cluster::start(3);
    create_counter_table(&cluster, &[1, 2, 3])?;
    let mut rng = Rng::new(19);
    let noise: Vec<u8> = (0..1 << 16).map(|_| rng.below(256) as u8).collect();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let http_request = b"GET / HTTP/1.1\r\nHost: atoll\r\n\r\n";
    // An SQL client waits for a response after these few bytes.
    let ssl_request = b"\x00\x00\x00\x08\x04\xD2\x16\x2F";
    let garbage = [http_request.to_vec(), ssl_request.to_vec(), noise.clone(), [&preface[..], &noise].concat()];
    let address = cluster.node(2).peers_address();
    with_concurrent_writes(&mut cluster, &[1, 2, 3], |cluster| {
        for garbage in &garbage {
            let port = send_garbage(address, garbage)?;
            cluster.wait_for_log_line(2, &["WARN", &port.to_string()])?;
        }
        Ok(())
    })
}

/// A node with a certificate keeps connecting to one without.
#[test]
fn unexpected_tls_on_peer_port_is_logged_once() -> TestResult {
    const REASON: &str = "the peer uses TLS, and this node does not";
    let cluster = Cluster::start(1);
    let client_hello = b"\x16\x03\x01\x00\xF0\x01";
    for _ in 0..3 {
        send_garbage(cluster.node(1).peers_address(), client_hello)?;
    }
    cluster.wait_for_log_line(1, &["WARN", REASON])?;
    assert_eq!(cluster.node(1).log_output().matches(REASON).count(), 1);
    Ok(())
}

/// Sends `garbage` to an address and reads until the connection closes or times out. Returns the local port.
fn send_garbage(address: SocketAddr, garbage: &[u8]) -> io::Result<u16> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let port = stream.local_addr()?.port();
    // The server may close the connection before everything is sent.
    let _ = stream.write_all(garbage).and_then(|()| stream.read_to_end(&mut vec![]));
    Ok(port)
}

/// Tracks the rows of a table that is stored on one node and written through any node.
struct RowTracker {
    acknowledged: usize,
}

impl RowTracker {
    fn insert(&mut self, cluster: &Cluster, node_id: usize) -> Result<(), Error> {
        let first = self.acknowledged;
        let last = self.acknowledged + 99;
        let sql = format!("INSERT INTO t SELECT g, 'through node {node_id}' FROM generate_series({first}, {last}) g");
        cluster.node(node_id).connect()?.query(&sql)?;
        self.acknowledged += 100;
        Ok(())
    }

    fn check(&self, cluster: &Cluster, node_id: usize) -> TestResult {
        let actual = cluster.node(node_id).connect()?.query("SELECT count(*) FROM t")?;
        assert_eq!(actual.scalar(), Some(self.acknowledged.to_string().as_str()));
        Ok(())
    }

    /// Checks that inserts through each of the given nodes fail with a disk-full error and that existing rows remain
    /// readable.
    fn assert_inserts_rejected(&mut self, cluster: &Cluster, disk: &SmallDisk, node_id: &[usize]) -> TestResult {
        // Free space is only checked periodically.
        std::thread::sleep(Duration::from_secs(1));
        for &node_id in node_id {
            let error = self.insert(cluster, node_id).expect_err("insert should fail on a full disk");
            println!("through node {node_id}: {error}");
            assert_eq!(error.sqlstate(), Some("53100"), "{error}");
            assert!(error.to_string().contains(&disk.path().display().to_string()), "{error}");
            self.check(cluster, node_id)?;
        }
        Ok(())
    }
}

#[test]
fn node_reports_full_disk() -> TestResult {
    let disk = require!(SmallDisk::mount(512), MOUNTS);
    let mut cluster = Cluster::start_unreplicated_with(3, &|node| match node.id {
        3 => vec![("ATOLL_DATA", disk.path().display().to_string())],
        _ => vec![],
    });
    create_counter_table(&cluster, &[1, 2])?;
    let remote = embedded_site_name(&cluster, 3)?;
    cluster.connect()?.query(&format!("CREATE TABLE t (id int PRIMARY KEY, at text) WITH (sites = '{remote}')"))?;
    let mut rows = RowTracker { acknowledged: 0 };
    (1..=3).try_for_each(|node_id| rows.insert(&cluster, node_id))?;

    // The remaining free space is less than the amount reserved for cluster metadata. Row writes fail, but the node
    // still takes part in the cluster.
    disk.fill(64)?;
    with_concurrent_writes(&mut cluster, &[1, 2], |cluster| {
        rows.assert_inserts_rejected(cluster, &disk, &[1, 3])?;
        cluster.node(3).connect()?.query("CREATE TABLE made_meanwhile (id int PRIMARY KEY)")?;
        Ok(disk.remove_filler()?)
    })?;
    cluster.eventually("inserts succeed again", |_| rows.insert(&cluster, 3).map(|()| true))?;

    // Now there is no room for cluster metadata either. The node stalls, and resumes when space is freed. Meanwhile its
    // own clients may get an error that there is no coordinator.
    disk.fill(16)?;
    with_concurrent_writes(&mut cluster, &[1, 2], |cluster| {
        rows.assert_inserts_rejected(cluster, &disk, &[1, 2])?;
        cluster.node(1).connect()?.query("DROP TABLE made_meanwhile")?;
        cluster.wait_for_log_line(3, &["WARN", "is taking a long time; retrying", "of disk space left for"])?;
        Ok(disk.remove_filler()?)
    })?;
    cluster.eventually("inserts succeed again", |_| rows.insert(&cluster, 3).map(|()| true))?;
    cluster.node(3).connect()?.query("CREATE TABLE made_again (id int PRIMARY KEY)")?;

    // The disk is completely full.
    disk.fill(0)?;
    with_concurrent_writes(&mut cluster, &[1, 2], |cluster| {
        rows.assert_inserts_rejected(cluster, &disk, &[1, 2])?;
        disk.remove_filler()?;
        cluster.kill(3);
        Ok(cluster.restart(3)?)
    })?;
    cluster.eventually("node 1 can read the table again", |_| {
        cluster.node(1).connect()?.query("SELECT * FROM t LIMIT 1").map(|_| true)
    })?;
    rows.check(&cluster, 1)?;
    rows.insert(&cluster, 3)?;
    rows.check(&cluster, 2)
}

/// A node that starts while the rest of its cluster is down immediately reports which nodes it is waiting for. It is
/// healthy but not ready.
#[test]
fn node_started_alone_reports_missing_nodes() -> TestResult {
    let mut cluster = Cluster::start(3);
    assert_eq!(cluster.node(2).get("/ready")?.0, 200);
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.launch(2)?;
    let expected_message = "this node is waiting for nodes 1 and 3";
    let started = Instant::now();
    while !cluster.node(2).connect().is_err_and(|error| error.to_string().contains(expected_message)) {
        assert!(started.elapsed() < Duration::from_secs(30), "{}", cluster.node(2).log_output());
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("missing nodes reported after {:?}", started.elapsed());
    let second_attempt = Instant::now();
    let error = cluster.node(2).connect().expect_err("connection should be rejected without a majority");
    assert_eq!(error.sqlstate(), Some("57P03"), "{error}");
    assert!(
        second_attempt.elapsed() < Duration::from_secs(3),
        "connection should be rejected promptly: {:?}",
        second_attempt.elapsed()
    );
    let (status, body) = cluster.node(2).get("/ready")?;
    assert!(status == 503 && body.contains(expected_message) && body.contains("57P03"), "{status} {body}");
    assert_eq!(cluster.node(2).get("/health")?.0, 200);
    // A second node forms a majority.
    cluster.restart(3)?;
    let started = Instant::now();
    while cluster.node(2).get("/ready")?.0 != 200 {
        assert!(started.elapsed() < Duration::from_secs(30), "{}", cluster.node(2).log_output());
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(cluster.node(2).connect()?.query("SELECT 1")?.scalar(), Some("1"));
    Ok(())
}
