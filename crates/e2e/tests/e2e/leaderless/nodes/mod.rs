//! Leaderless tables at three nodes, each with its site. A client sees the copy at its node.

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

/// One of these is in the reason that an island gives for what it does not serve.
const ISLAND: [&str; 2] = ["no majority", "in doubt"];

/// The site of a node.
fn site(id: usize) -> &'static str {
    ["main", "node2", "node3"][id - 1]
}

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// Values separated by commas, NULL as `-`.
fn lines(reply: &Reply) -> Vec<String> {
    let line =
        |row: &Vec<Option<String>>| row.iter().map(|v| v.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(",");
    reply.rows.iter().map(line).collect()
}

/// Whether nothing was done only because the nodes were finding out who is there.
fn is_between_terms(error: &Error) -> bool {
    matches!(error.sqlstate(), Some("57P03" | "57R01" | "40001"))
}

/// The cluster, for several threads.
struct Bed(RwLock<Cluster>);

impl Bed {
    fn of(cluster: Cluster) -> Self {
        let bed = Bed(RwLock::new(cluster));
        for id in NODES {
            bed.run(id, &format!("CREATE TABLE only_at_{id} (id int) TABLESPACE {}", site(id)));
        }
        bed
    }

    /// One whose ways can be cut, where this user may make such.
    fn apart() -> Option<Self> {
        match Network::new() {
            Ok(network) => Some(Bed::of(Cluster::start_apart(NODES.len(), network))),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                println!("SKIPPED: this user may make no network namespaces ({error}); root may");
                None
            }
            Err(error) => panic!("a network: {error}"),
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

    /// A new session, as soon as the node takes one.
    #[track_caller]
    fn session(&self, id: usize) -> Client {
        let mut client = None;
        until("connecting", None, || self.connect(id).map(|made| client = Some(made)).err().map(|e| e.to_string()));
        client.expect("it was waited for")
    }

    /// The rows of an answer in a new session, or why there is none.
    fn ask(&self, id: usize, sql: &str) -> Vec<String> {
        match self.connect(id).and_then(|mut client| client.query(sql)) {
            Ok(reply) => lines(&reply),
            Err(error) => vec![error.to_string()],
        }
    }

    /// Runs a statement in a new session, and again while it is refused with what passes. The session, and what came of it.
    #[track_caller]
    fn attempt(&self, id: usize, sql: &str, passes: fn(&Error) -> bool) -> (Client, Result<Reply, Error>) {
        let began = Instant::now();
        loop {
            let mut client = self.session(id);
            match client.query(sql) {
                Err(error) if passes(&error) && began.elapsed() < PATIENCE => println!("again at {id}, {sql}: {error}"),
                outcome => return (client, outcome),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Has a statement done exactly once. The session that did it, and its rows.
    #[track_caller]
    fn done(&self, id: usize, sql: &str) -> (Client, Vec<String>) {
        match self.attempt(id, sql, |error| is_between_terms(error) || error.sqlstate() == Some("08006")) {
            (client, Ok(reply)) => (client, lines(&reply)),
            (client, Err(error)) => panic!("at node {id}, {sql}: {error} {}", client.advice()),
        }
    }

    #[track_caller]
    fn run(&self, id: usize, sql: &str) -> Vec<String> {
        self.done(id, sql).1
    }

    /// The SQLSTATE with which a statement is refused.
    #[track_caller]
    fn refused(&self, id: usize, sql: &str) -> String {
        match self.attempt(id, sql, is_between_terms).1 {
            Err(Error::Sql { sqlstate, .. }) => sqlstate,
            other => panic!("at node {id}, {sql}: {other:?}"),
        }
    }

    /// Has each of these nodes write, in this order, before any commits: so none knows of another.
    #[track_caller]
    fn race(&self, writes: [(usize, &str); 2]) {
        for mut client in writes.map(|(id, sql)| self.done(id, &format!("BEGIN; {sql}")).0) {
            run(&mut client, "COMMIT");
        }
    }

    /// Waits until a query gives this at each of these nodes.
    #[track_caller]
    fn shows<E: Debug>(&self, nodes: &[usize], sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        for id in nodes {
            until(&format!("at node {id}, {sql}"), expected, || self.ask(*id, sql));
        }
    }

    /// Waits until all copies of a table have caught up; then they have to be alike.
    #[track_caller]
    fn settle(&self, table: &str) {
        self.shows(&[1], &behind(table), &NOTHING);
        assert_eq!(findings(self.run(1, &format!("VERIFY TABLE {table}"))), NOTHING);
    }

    /// The same, after which a query has to give this at every node: what is right for a moment does not count.
    #[track_caller]
    fn ends_with<E: Debug>(&self, table: &str, sql: &str, expected: &[E])
    where
        String: PartialEq<E>,
    {
        self.settle(table);
        for id in NODES {
            assert_eq!(self.run(id, sql), expected, "at node {id}, {sql}");
        }
    }

    /// Does something to each way to and from a node.
    fn ways(&self, id: usize, does: fn(&Network, usize, usize) -> io::Result<()>) {
        for (from, to) in NODES.into_iter().filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]) {
            does(self.cluster().network(), from, to).expect("the network obeys");
        }
    }

    fn cut_off(&self, id: usize) {
        // A node goes on alone only with its share in the catalog, which it takes back a moment after each change. No view tells when.
        std::thread::sleep(Duration::from_secs(1));
        self.ways(id, Network::cut);
    }

    /// Waits until a node that is cut off goes on by itself, and the others without it.
    #[track_caller]
    fn await_island(&self, id: usize) {
        let other = id % NODES.len() + 1;
        until("what a node says instead of being an island", None, || {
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

    /// Waits until the others go on without a node.
    #[track_caller]
    fn await_absence(&self, id: usize) {
        for other in NODES.into_iter().filter(|other| *other != id) {
            self.shows(&[other], "SELECT node FROM atoll.nodes WHERE state <> 'alive'", &[id.to_string()]);
            self.shows(&[other], &format!("DELETE FROM only_at_{other}"), &NOTHING);
        }
    }

    /// Waits until every node reaches every other.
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
        self.cluster_mut().restart(id).unwrap_or_else(|e| panic!("starting node {id}: {e}"));
    }

    fn signal(&self, id: usize, signal: &str) {
        self.cluster().signal(id, signal).expect("it runs");
    }
}
