//! Tests for leaderless tables on three nodes with one site each. A client reads the replica on its own node.

mod absence;
mod clocks;
mod copies;
mod counter;
mod cut;
mod racing;
mod retries;
mod rounds;
mod stories;
mod workers;

use super::{NOTHING, behind, findings, until};
use atoll_e2e::asking::run;
use atoll_e2e::cluster::{Cluster, PATIENCE};
use atoll_e2e::network::Network;
use atoll_e2e::server::Server as _;
use atoll_e2e::wire::{Client, Error, Reply};
use std::fmt::Debug;
use std::io;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

const NODES: [usize; 3] = [1, 2, 3];

/// A node in minority mode includes one of these phrases in the DETAIL or HINT when it rejects a statement.
const ISLAND: [&str; 2] = ["no majority", "in doubt"];

/// Returns the name of a node's site.
fn site(id: usize) -> &'static str {
    ["main", "node2", "node3"][id - 1]
}

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// Formats each row as comma-separated values, with `-` for NULL.
fn lines(reply: &Reply) -> Vec<String> {
    let line =
        |row: &Vec<Option<String>>| row.iter().map(|v| v.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(",");
    reply.rows.iter().map(line).collect()
}

/// Returns true if the statement had no effect and failed only because the cluster was between terms.
fn is_between_terms(error: &Error) -> bool {
    matches!(error.sqlstate(), Some("57P03" | "57R01" | "40001"))
}

/// A test cluster that can be shared between threads.
struct Bed(RwLock<Cluster>);

impl Bed {
    fn of(cluster: Cluster) -> Self {
        let bed = Bed(RwLock::new(cluster));
        for id in NODES {
            bed.run(id, &format!("CREATE TABLE only_at_{id} (id int) TABLESPACE {}", site(id)));
        }
        bed
    }

    /// Starts a cluster whose network links can be cut. Returns `None` if the current user cannot create network
    /// namespaces.
    fn apart() -> Option<Self> {
        match Network::new() {
            Ok(network) => Some(Bed::of(Cluster::start_apart(NODES.len(), network))),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                println!("SKIPPED: permission denied to create network namespaces ({error}); run as root");
                None
            }
            Err(error) => panic!("could not create the test network: {error}"),
        }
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
        until("connecting", None, || self.connect(id).map(|made| client = Some(made)).err().map(|e| e.to_string()));
        client.expect("polling should have produced a connection")
    }

    /// Runs `sql` in a new session and returns its rows, or the error message as the only row.
    fn ask(&self, id: usize, sql: &str) -> Vec<String> {
        match self.connect(id).and_then(|mut client| client.query(sql)) {
            Ok(reply) => lines(&reply),
            Err(error) => vec![error.to_string()],
        }
    }

    /// Runs a statement in a new session, retrying while it fails with a retryable error. Returns the last session and
    /// its result.
    #[track_caller]
    fn attempt(&self, id: usize, sql: &str, passes: fn(&Error) -> bool) -> (Client, Result<Reply, Error>) {
        let began = Instant::now();
        loop {
            let mut client = self.session(id);
            match client.query(sql) {
                Err(error) if passes(&error) && began.elapsed() < PATIENCE => {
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
    fn done(&self, id: usize, sql: &str) -> (Client, Vec<String>) {
        match self.attempt(id, sql, |error| is_between_terms(error) || error.sqlstate() == Some("08006")) {
            (client, Ok(reply)) => (client, lines(&reply)),
            (client, Err(error)) => panic!("on node {id}, {sql}: {error} {}", client.advice()),
        }
    }

    #[track_caller]
    fn run(&self, id: usize, sql: &str) -> Vec<String> {
        self.done(id, sql).1
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    #[track_caller]
    fn refused(&self, id: usize, sql: &str) -> String {
        match self.attempt(id, sql, is_between_terms).1 {
            Err(Error::Sql { sqlstate, .. }) => sqlstate,
            other => panic!("on node {id}, {sql}: {other:?}"),
        }
    }

    /// Runs the writes on their nodes in order, and commits them only afterwards, so that they are concurrent.
    #[track_caller]
    fn race(&self, writes: [(usize, &str); 2]) {
        for mut client in writes.map(|(id, sql)| self.done(id, &format!("BEGIN; {sql}")).0) {
            run(&mut client, "COMMIT");
        }
    }

    /// Waits until a query returns `expected` on each of `nodes`.
    #[track_caller]
    fn shows<E: Debug>(&self, nodes: &[usize], sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        for id in nodes {
            until(&format!("on node {id}, {sql}"), expected, || self.ask(*id, sql));
        }
    }

    /// Waits until all replicas of `table` have caught up, then verifies that they are identical.
    #[track_caller]
    fn settle(&self, table: &str) {
        self.shows(&[1], &behind(table), &NOTHING);
        assert_eq!(findings(self.run(1, &format!("VERIFY TABLE {table}"))), NOTHING);
    }

    /// Waits for `table` to converge, then asserts that a query returns `expected` on every node. A result that is only
    /// temporarily correct fails.
    #[track_caller]
    fn ends_with<E: Debug>(&self, table: &str, sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        self.settle(table);
        for id in NODES {
            assert_eq!(self.run(id, sql), expected, "on node {id}, {sql}");
        }
    }

    /// Applies an action to every link to and from a node.
    fn ways(&self, id: usize, does: fn(&Network, usize, usize) -> io::Result<()>) {
        for (from, to) in NODES.into_iter().filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]) {
            does(self.cluster().network(), from, to).expect("should reconfigure the link");
        }
    }

    fn cut_off(&self, id: usize) {
        // A node can enter minority mode only while it holds its shared lock on the catalog, which it reacquires
        // shortly after each change. No view shows when that has happened.
        std::thread::sleep(Duration::from_secs(1));
        self.ways(id, Network::cut);
    }

    /// Waits until a partitioned node has entered minority mode and the other nodes continue without it.
    #[track_caller]
    fn await_island(&self, id: usize) {
        let other = id % NODES.len() + 1;
        until("waiting for minority mode", None, || {
            let said = self.connect(id).and_then(|mut client| {
                let outcome = client.query(&format!("SELECT * FROM only_at_{other}"));
                if outcome.is_err() && ISLAND.iter().any(|words| client.advice().contains(words)) {
                    Ok(None)
                } else {
                    outcome.map(Some)
                }
            });
            said.transpose().map(|said| format!("{said:?}"))
        });
        self.await_absence(id);
    }

    /// Waits until the other nodes continue without node `id`.
    #[track_caller]
    fn await_absence(&self, id: usize) {
        for other in NODES.into_iter().filter(|other| *other != id) {
            self.shows(&[other], "SELECT node FROM atoll.nodes WHERE state <> 'alive'", &[id.to_string()]);
            self.shows(&[other], &format!("DELETE FROM only_at_{other}"), &NOTHING);
        }
    }

    /// Waits until every node can reach every other node.
    #[track_caller]
    fn await_all(&self) {
        for id in NODES {
            self.shows(&NODES, &format!("SELECT * FROM only_at_{id}"), &NOTHING);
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
