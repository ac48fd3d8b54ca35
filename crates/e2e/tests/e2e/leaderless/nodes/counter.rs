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
    allowed: AtomicUsize,
    begun: AtomicUsize,
    done: AtomicUsize,
    /// The number of attempts rejected as duplicates of an earlier, successful attempt.
    recognized: AtomicUsize,
    is_stopped: AtomicBool,
}

impl CounterWorkload<'_> {
    fn connect(&self, at: usize) -> Result<Client, Error> {
        let connect = || Client::connect(self.forwarders[at].address(), "atoll", "atoll");
        let client = self.cluster.cluster().node(NODES[at]).within(connect)??;
        // An attempt that times out may still take effect later.
        client.set_timeout(Duration::from_secs(2))?;
        Ok(client)
    }

    fn attempt(&self, client: &mut Client, request: usize) -> Result<(), Error> {
        client.query(&format!("SET atoll.request_id = 'request-{request}'"))?;
        match client.query("UPDATE hits SET n = n + 1 WHERE id = 1") {
            Err(error) if error.sqlstate() == Some("23505") && client.constraint() == Some("atoll_request_id") => {
                self.recognized.fetch_add(1, SeqCst);
                Ok(())
            }
            outcome => outcome.map(|reply| assert_eq!(reply.tag, "UPDATE 1")),
        }
    }

    /// Runs one client, which rotates through the nodes.
    fn run_client(&self, first: usize) {
        let (mut sessions, mut request) = (NODES.map(|_| None), None);
        let may_begin = |begun| (begun < self.allowed.load(SeqCst)).then_some(begun + 1);
        for at in (first..).map(|turn| turn % NODES.len()).take_while(|_| !self.is_stopped.load(SeqCst)) {
            request = request.or_else(|| self.begun.fetch_update(SeqCst, SeqCst, may_begin).ok());
            let Some(number) = request else {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            };
            let session = sessions[at].take().map_or_else(|| self.connect(at), Ok);
            match session.and_then(|mut client| self.attempt(&mut client, number).map(|()| client)) {
                Ok(client) => {
                    (sessions[at], request) = (Some(client), None);
                    self.done.fetch_add(1, SeqCst);
                }
                Err(error) => assert!(error.sqlstate().is_none_or(|s| is_transient(s) || is_interrupted(s)), "{error}"),
            }
        }
    }

    /// Allows `count` additional increments, injects a fault when half of them have completed, and waits for the rest.
    fn run_with_fault(&self, more: usize, inject_fault: impl FnOnce()) {
        let before = self.allowed.fetch_add(more, SeqCst);
        self.await_done(before + more / 2);
        inject_fault();
        self.await_done(before + more);
    }

    fn await_done(&self, count: usize) {
        let (mut last, mut since) = (0, Instant::now());
        while last < count {
            let done = self.done.load(SeqCst);
            if done > last {
                (last, since) = (done, Instant::now());
            }
            assert!(since.elapsed() < CLUSTER_TIMEOUT, "no progress after {done} increments");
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
    let Some(bed) = SharedCluster::start_partitionable() else { return };
    let total: usize = env_value("ATOLL_LEADERLESS_INCREMENTS").unwrap_or(2000);
    bed.run(
        1,
        &format!("CREATE TABLE hits (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    bed.run(1, "INSERT INTO hits VALUES (1, 0)");
    bed.await_convergence("hits");
    let forwarders = NODES.map(|id| {
        let cluster = bed.cluster();
        let node = cluster.node(id);
        let forwarder = node.within(|| Forwarder::to(node.address())).flatten().expect("forwarder should bind a port");
        forwarder.drop_responses("UPDATE 1", DROPPED_RESPONSE_PERCENT, Rng::new(id as u64));
        forwarder
    });
    let [allowed, begun, done, recognized] = Default::default();
    let workload = &CounterWorkload {
        cluster: &bed,
        forwarders,
        allowed,
        begun,
        done,
        recognized,
        is_stopped: AtomicBool::new(false),
    };

    let began = Instant::now();
    std::thread::scope(|scope| {
        let _stop_guard = StopOnDrop(&workload.is_stopped);
        for first in 0..CLIENTS {
            scope.spawn(move || workload.run_client(first));
        }
        let part = total / 5;
        for is_coordinator in [false, true] {
            let coordinator = bed.cluster().coordinator().expect("cluster should have a coordinator");
            let id = if is_coordinator { coordinator } else { coordinator % NODES.len() + 1 };
            workload.run_with_fault(part, || bed.cut_off(id));
            bed.await_minority_mode(id);
            workload.run_with_fault(part, || bed.for_each_link(id, Network::heal));
            bed.await_all();
        }
        workload.run_with_fault(total - 4 * part, || ());
    });

    let (dropped, recognized) =
        (workload.forwarders.iter().map(Forwarder::dropped_responses).sum::<usize>(), workload.recognized.load(SeqCst));
    println!(
        "{total} increments in {:.1?}: {dropped} responses dropped, {recognized} duplicates detected",
        began.elapsed()
    );
    assert!(dropped * 100 > total * DROPPED_RESPONSE_PERCENT / 2, "too few responses were dropped");
    assert!(recognized > 0, "no replica detected a duplicate request");
    bed.await_rows(&NODES, "SELECT n FROM hits", &[total.to_string()]);
    bed.assert_converges_to("hits", "SELECT n FROM hits", &[total.to_string()]);
}
