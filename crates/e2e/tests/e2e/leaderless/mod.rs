//! Tests for the guarantees of leaderless tables that `docs/leaderless.md` describes.
//!
//! Tests that need neither faults nor a second node use one process with three sites. The others are in [`nodes`].

mod columns;
mod nodes;
mod refusals;
mod statements;

use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::cluster::PATIENCE;
use atoll_e2e::server::Atoll;
use atoll_e2e::wire::Client;
use std::fmt::Debug;
use std::time::{Duration, Instant};

const NOTHING: [&str; 0] = [];

/// Table options for a leaderless replica on each of three sites. The names are the default site names of a three-node
/// cluster.
const THREE: &str = "sites = 'main, node2, node3', replication = 'leaderless'";

/// Polls until the result equals `expected`, and panics on timeout.
#[track_caller]
fn until<T: PartialEq<E> + Debug, E: Debug>(what: &str, expected: E, mut ask: impl FnMut() -> T) {
    let began = Instant::now();
    loop {
        let found = ask();
        if found == expected {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{what}: expected {expected:?}, got {found:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns a query for the replicas of `table` that have not caught up.
fn behind(table: &str) -> String {
    format!(
        "SELECT fragment, site, role, reachable, clock FROM atoll.leaderless_copies \
         WHERE table_name = '{table}' AND NOT (reachable AND in_sync AND role <> 'joining')"
    )
}

/// Returns a query for the replicas of `table` that have tombstones, and their tombstone counts.
fn tombstones(table: &str) -> String {
    format!("SELECT site, tombstones FROM atoll.tombstones WHERE table_name = '{table}' AND tombstones > 0 ORDER BY 1")
}

/// Returns the problems in the output of VERIFY, without the summary rows.
fn findings(answer: Vec<String>) -> Vec<String> {
    assert!(!answer.is_empty(), "VERIFY returned no rows");
    answer.into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// A standalone server with the sites in [`THREE`], and a session on it.
struct Alone {
    atoll: Atoll,
    client: Client,
}

impl Alone {
    fn start() -> Self {
        let atoll = Atoll::start();
        let mut alone = Alone { client: connect(&atoll), atoll };
        alone.run("CREATE SITE node2; CREATE SITE node3");
        alone
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.client, sql);
    }

    fn rows(&mut self, sql: &str) -> Vec<String> {
        rows(&mut self.client, sql)
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    fn refused(&mut self, sql: &str) -> String {
        refused(&mut self.client, sql).0
    }

    /// Waits until all replicas of `table` have caught up, then verifies that they are identical.
    #[track_caller]
    fn settle(&mut self, table: &str) {
        until(table, NOTHING, || self.rows(&behind(table)));
        assert_eq!(findings(self.rows(&format!("VERIFY TABLE {table}"))), NOTHING);
    }
}
