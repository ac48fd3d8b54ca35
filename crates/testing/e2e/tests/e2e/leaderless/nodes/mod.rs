//! Tests for leaderless tables on three nodes with one site each. A client reads the replica on its own node.

mod clocks;
mod counter;
mod network_partition;
mod node_down;
mod races;
mod replicas;
mod retries;
mod rounds;
mod scenarios;
mod workers;

use super::{NO_ROWS, findings, lagging_replicas_sql, poll_until_eq};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::network::Network;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::run;
use atoll_e2e::wire::{Client, Error, Reply};
use std::fmt::Debug;
use std::io;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

const NODES: [usize; 3] = [1, 2, 3];

/// A node in minority mode (the degraded mode of a node that cannot reach a majority) includes one of these phrases in
/// the DETAIL or HINT when it rejects a statement.
const MINORITY_REASONS: [&str; 2] = ["no majority", "in doubt"];

/// Returns the name of a node's site.
fn site_name(id: usize) -> &'static str {
    ["main", "node2", "node3"][id - 1]
}

fn env_value<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// Formats each row as comma-separated values, with `-` for NULL.
fn format_rows(reply: &Reply) -> Vec<String> {
    let line =
        |row: &Vec<Option<String>>| row.iter().map(|v| v.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(",");
    reply.rows.iter().map(line).collect()
}

/// Returns true if the statement had no effect and failed only because a coordinator failover was in progress.
fn is_failover_error(error: &Error) -> bool {
    matches!(error.sqlstate(), Some("57P03" | "57R01" | "40001"))
}

/// A test cluster that can be shared between threads.
struct SharedCluster(RwLock<Cluster>);

impl SharedCluster {
    fn new(cluster: Cluster) -> Self {
        let shared = SharedCluster(RwLock::new(cluster));
        for id in NODES {
            shared.run(id, &format!("CREATE TABLE only_at_{id} (id int) TABLESPACE {}", site_name(id)));
        }
        shared
    }

    /// Starts a cluster whose network links can be cut. Returns `None` if the current user cannot create network
    /// namespaces.
    fn start_partitionable() -> Option<Self> {
        Some(SharedCluster::new(Cluster::start_in_network(
            NODES.len(),
            Network::if_permitted()?,
            &atoll_e2e::cluster::unreplicated(),
        )))
    }

    fn cluster(&self) -> RwLockReadGuard<'_, Cluster> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn cluster_mut(&self) -> RwLockWriteGuard<'_, Cluster> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(&self, id: usize) -> Result<Client, Error> {
        self.cluster().node(id).connect()
    }

    /// Opens a new session, retrying until the node accepts it.
    #[track_caller]
    fn session(&self, id: usize) -> Client {
        let mut client = None;
        poll_until_eq("connecting", None, || {
            self.connect(id).map(|connection| client = Some(connection)).err().map(|e| e.to_string())
        });
        client.expect("polling should have produced a connection")
    }

    /// Runs `sql` in a new session and returns its rows, or the error message as the only row.
    fn rows_or_error(&self, id: usize, sql: &str) -> Vec<String> {
        match self.connect(id).and_then(|mut client| client.query(sql)) {
            Ok(reply) => format_rows(&reply),
            Err(error) => vec![error.to_string()],
        }
    }

    /// Runs a statement in a new session, retrying while it fails with a retryable error. Returns the last session and
    /// its result.
    #[track_caller]
    fn run_with_retry(&self, id: usize, sql: &str, is_retryable: fn(&Error) -> bool) -> (Client, Result<Reply, Error>) {
        let started = Instant::now();
        loop {
            let mut client = self.session(id);
            match client.query(sql) {
                Err(error) if is_retryable(&error) && started.elapsed() < CLUSTER_TIMEOUT => {
                    println!("retrying on node {id}, {sql}: {error}")
                }
                outcome => return (client, outcome),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Runs a statement exactly once, retrying only after errors that leave no effect. Returns the session and the
    /// rows.
    #[track_caller]
    fn run_once(&self, id: usize, sql: &str) -> (Client, Vec<String>) {
        match self.run_with_retry(id, sql, |error| is_failover_error(error) || error.sqlstate() == Some("08006")) {
            (client, Ok(reply)) => (client, format_rows(&reply)),
            (client, Err(error)) => panic!("on node {id}, {sql}: {error} {}", client.detail_and_hint()),
        }
    }

    #[track_caller]
    fn run(&self, id: usize, sql: &str) -> Vec<String> {
        self.run_once(id, sql).1
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    #[track_caller]
    fn error_sqlstate(&self, id: usize, sql: &str) -> String {
        match self.run_with_retry(id, sql, is_failover_error).1 {
            Err(Error::Sql { sqlstate, .. }) => sqlstate,
            other => panic!("on node {id}, {sql}: {other:?}"),
        }
    }

    /// Runs the writes on their nodes in order, and commits them only afterwards, so that they are concurrent.
    #[track_caller]
    fn write_concurrently(&self, writes: [(usize, &str); 2]) {
        for mut client in writes.map(|(id, sql)| self.run_once(id, &format!("BEGIN; {sql}")).0) {
            run(&mut client, "COMMIT");
        }
    }

    /// Waits until a query returns `expected` on each of `nodes`.
    #[track_caller]
    fn await_rows<E: Debug>(&self, nodes: &[usize], sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        for id in nodes {
            poll_until_eq(&format!("on node {id}, {sql}"), expected, || self.rows_or_error(*id, sql));
        }
    }

    /// Waits until all replicas of `table` have caught up, then verifies that they are identical.
    #[track_caller]
    fn await_convergence(&self, table: &str) {
        self.await_rows(&[1], &lagging_replicas_sql(table), &NO_ROWS);
        assert_eq!(findings(self.run(1, &format!("VERIFY TABLE {table}"))), NO_ROWS);
    }

    /// Waits for `table` to converge, then asserts that a query returns `expected` on every node. A result that is only
    /// temporarily correct fails.
    #[track_caller]
    fn assert_converges_to<E: Debug>(&self, table: &str, sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        self.await_convergence(table);
        for id in NODES {
            assert_eq!(self.run(id, sql), expected, "on node {id}, {sql}");
        }
    }

    /// Applies an action to every link to and from a node.
    fn for_each_link(&self, id: usize, action: fn(&Network, usize, usize) -> io::Result<()>) {
        for (from, to) in NODES.into_iter().filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]) {
            action(self.cluster().network(), from, to).expect("should reconfigure the link");
        }
    }

    fn isolate_node(&self, id: usize) {
        // A node can enter minority mode only while it holds the shared catalog lock, which it reacquires shortly after
        // each catalog change. No view shows when that has happened, so wait for a fixed time.
        std::thread::sleep(Duration::from_secs(1));
        self.for_each_link(id, Network::cut);
    }

    /// Waits until a partitioned node has entered minority mode and the other nodes continue without it.
    #[track_caller]
    fn await_minority_mode(&self, id: usize) {
        let other = id % NODES.len() + 1;
        poll_until_eq("waiting for minority mode", None, || {
            let result = self.connect(id).and_then(|mut client| {
                let outcome = client.query(&format!("SELECT * FROM only_at_{other}"));
                if outcome.is_err() && MINORITY_REASONS.iter().any(|words| client.detail_and_hint().contains(words)) {
                    Ok(None)
                } else {
                    outcome.map(Some)
                }
            });
            result.transpose().map(|result| format!("{result:?}"))
        });
        self.await_node_marked_down(id);
    }

    /// Waits until the other nodes have marked node `id` as down and can write without it.
    #[track_caller]
    fn await_node_marked_down(&self, id: usize) {
        for other in NODES.into_iter().filter(|other| *other != id) {
            self.await_rows(&[other], "SELECT node FROM atoll.nodes WHERE state <> 'alive'", &[id.to_string()]);
            self.await_rows(&[other], &format!("DELETE FROM only_at_{other}"), &NO_ROWS);
        }
    }

    /// Waits until every node can reach every other node.
    #[track_caller]
    fn await_full_connectivity(&self) {
        for id in NODES {
            self.await_rows(&NODES, &format!("SELECT * FROM only_at_{id}"), &NO_ROWS);
        }
    }

    fn kill(&self, id: usize) {
        self.cluster_mut().kill(id);
    }

    fn restart(&self, id: usize) {
        self.cluster_mut().restart(id).unwrap_or_else(|e| panic!("could not start node {id}: {e}"));
    }

    fn signal(&self, id: usize, signal: &str) {
        self.cluster().signal(id, signal).expect("node should be running");
    }
}
