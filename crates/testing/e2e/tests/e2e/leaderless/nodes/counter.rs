//! Tests that a counter stays exact despite lost responses and network partitions. A client that gets no response
//! retries on the next node with the same request ID.
//!
//! `ATOLL_LEADERLESS_INCREMENTS` sets the number of increments.

use super::{NODES, SharedCluster, env_value};
use crate::leaderless::THREE_REPLICAS;
use atoll_e2e::bank::{is_interrupted, is_transient};
use atoll_e2e::cluster::CLUSTER_TIMEOUT;
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::require;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server as _;
use atoll_e2e::wire::{Client, Error};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

const CLIENTS: usize = 6;
/// The percentage of responses that are dropped.
const DROPPED_RESPONSE_PERCENT: usize = 5;

/// State shared by the clients.
struct CounterWorkload<'a> {
    cluster: &'a SharedCluster,
    /// A forwarder in front of each node.
    forwarders: [Forwarder; NODES.len()],
    /// The limit on the number of increments started so far. It is raised in steps, so that some increments remain for
    /// each fault.
    start_limit: AtomicUsize,
    started_count: AtomicUsize,
    completed_count: AtomicUsize,
    /// The number of attempts rejected as duplicates of an earlier, successful attempt.
    detected_duplicates: AtomicUsize,
    is_stopped: AtomicBool,
}

impl CounterWorkload<'_> {
    fn connect(&self, node_index: usize) -> Result<Client, Error> {
        let connect = || Client::connect(self.forwarders[node_index].address(), "atoll", "atoll");
        let client = self.cluster.cluster().node(NODES[node_index]).run_in_namespace(connect)??;
        // An attempt that times out may still take effect later.
        client.set_timeout(Duration::from_secs(2))?;
        Ok(client)
    }

    fn attempt(&self, client: &mut Client, request: usize) -> Result<(), Error> {
        client.query(&format!("SET atoll.request_id = 'request-{request}'"))?;
        match client.query("UPDATE hits SET n = n + 1 WHERE id = 1") {
            Err(error) if error.sqlstate() == Some("23505") && client.constraint() == Some("atoll_request_id") => {
                self.detected_duplicates.fetch_add(1, SeqCst);
                Ok(())
            }
            outcome => outcome.map(|reply| assert_eq!(reply.tag, "UPDATE 1")),
        }
    }

    /// Runs one client, which rotates through the nodes.
    fn run_client(&self, first: usize) {
        let mut sessions = NODES.map(|_| None);
        let mut request = None;
        let claim_next = |started_count| (started_count < self.start_limit.load(SeqCst)).then_some(started_count + 1);
        for node_index in (first..).map(|turn| turn % NODES.len()).take_while(|_| !self.is_stopped.load(SeqCst)) {
            request = request.or_else(|| self.started_count.try_update(SeqCst, SeqCst, claim_next).ok());
            let Some(number) = request else {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            };
            let session = sessions[node_index].take().map_or_else(|| self.connect(node_index), Ok);
            match session.and_then(|mut client| self.attempt(&mut client, number).map(|()| client)) {
                Ok(client) => {
                    (sessions[node_index], request) = (Some(client), None);
                    self.completed_count.fetch_add(1, SeqCst);
                }
                Err(error) => assert!(error.sqlstate().is_none_or(|s| is_transient(s) || is_interrupted(s)), "{error}"),
            }
        }
    }

    /// Allows `count` additional increments, injects a fault when half of them have completed, and waits for the rest.
    fn run_with_fault(&self, count: usize, inject_fault: impl FnOnce()) {
        let before = self.start_limit.fetch_add(count, SeqCst);
        self.await_completed(before + count / 2);
        inject_fault();
        self.await_completed(before + count);
    }

    fn await_completed(&self, count: usize) {
        let mut last = 0;
        let mut last_progress_at = Instant::now();
        while last < count {
            let completed_count = self.completed_count.load(SeqCst);
            if completed_count > last {
                (last, last_progress_at) = (completed_count, Instant::now());
            }
            assert!(last_progress_at.elapsed() < CLUSTER_TIMEOUT, "no progress after {completed_count} increments");
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Drop guard that stops the clients even after a panic. Otherwise the thread scope would wait for them forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn counter_is_exact_despite_retries_and_partitions() {
    let shared_cluster = require!(SharedCluster::start_partitionable(), NAMESPACES);
    let total: usize = env_value("ATOLL_LEADERLESS_INCREMENTS").unwrap_or(1000);
    shared_cluster.run(
        1,
        &format!("CREATE TABLE hits (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    shared_cluster.run(1, "INSERT INTO hits VALUES (1, 0)");
    shared_cluster.await_convergence("hits");
    let forwarders = NODES.map(|id| {
        let cluster = shared_cluster.cluster();
        let node = cluster.node(id);
        let forwarder =
            node.run_in_namespace(|| Forwarder::to(node.address())).flatten().expect("forwarder should bind a port");
        forwarder.drop_responses("UPDATE 1", DROPPED_RESPONSE_PERCENT, Rng::new(id as u64));
        forwarder
    });
    let [start_limit, started_count, completed_count, detected_duplicates] = Default::default();
    let workload = &CounterWorkload {
        cluster: &shared_cluster,
        forwarders,
        start_limit,
        started_count,
        completed_count,
        detected_duplicates,
        is_stopped: AtomicBool::new(false),
    };

    let start_time = Instant::now();
    std::thread::scope(|scope| {
        let _stop_guard = StopOnDrop(&workload.is_stopped);
        for first in 0..CLIENTS {
            scope.spawn(move || workload.run_client(first));
        }
        let increments_per_fault = total / 5;
        for is_coordinator in [false, true] {
            let coordinator = shared_cluster.cluster().coordinator().expect("cluster should have a coordinator");
            let id = if is_coordinator { coordinator } else { coordinator % NODES.len() + 1 };
            workload.run_with_fault(increments_per_fault, || shared_cluster.isolate_node(id));
            shared_cluster.await_minority_mode(id);
            workload.run_with_fault(increments_per_fault, || shared_cluster.for_each_link(id, Network::heal));
            shared_cluster.await_full_connectivity();
        }
        workload.run_with_fault(total - 4 * increments_per_fault, || ());
    });

    let dropped = workload.forwarders.iter().map(Forwarder::dropped_responses).sum::<usize>();
    let detected_duplicates = workload.detected_duplicates.load(SeqCst);
    println!(
        "{total} increments in {:.1?}: {dropped} responses dropped, {detected_duplicates} duplicates detected",
        start_time.elapsed()
    );
    assert!(dropped * 100 > total * DROPPED_RESPONSE_PERCENT / 2, "too few responses were dropped");
    shared_cluster.await_rows(&NODES, "SELECT n FROM hits", &[total.to_string()]);
    shared_cluster.assert_converges_to("hits", "SELECT n FROM hits", &[total.to_string()]);
    // The clients' retries race with the replication of their requests. After convergence, every node must detect one.
    for id in NODES {
        let retry = "SET atoll.request_id = 'request-0'; UPDATE hits SET n = n + 1 WHERE id = 1";
        assert_eq!(shared_cluster.error_sqlstate(id, retry), "23505", "on node {id}");
    }
}
