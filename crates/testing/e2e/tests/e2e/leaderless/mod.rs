//! Tests for the guarantees of leaderless tables that `docs/concepts/leaderless.md` describes.
//!
//! Tests that need neither faults nor a second node use one process with three sites. The others are in [`nodes`].

mod columns;
mod large;
mod nodes;
mod rejections;
mod statements;

use atoll_e2e::cluster::CLUSTER_TIMEOUT;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::fmt::Debug;
use std::time::Instant;

const NO_ROWS: [&str; 0] = [];

/// Table options for a leaderless replica on each of three sites. The names are the default site names of a three-node
/// cluster.
const THREE_REPLICAS: &str = "sites = 'main, node2, node3', replication = 'leaderless'";

/// Polls until the result equals `expected`, and panics on timeout.
#[track_caller]
fn poll_until_eq<T: PartialEq<E> + Debug, E: Debug>(description: &str, expected: E, mut poll: impl FnMut() -> T) {
    let started = Instant::now();
    loop {
        let actual = poll();
        if actual == expected {
            return;
        }
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "{description}: expected {expected:?}, got {actual:?}");
        atoll_e2e::pause_polling(started);
    }
}

/// Returns a query for the replicas of `table` that have not caught up.
fn lagging_replicas_sql(table: &str) -> String {
    format!(
        "SELECT fragment, site, role, reachable, clock FROM atoll.leaderless_copies \
         WHERE table_name = '{table}' AND NOT (reachable AND in_sync AND role <> 'joining')"
    )
}

/// Returns a query for the replicas of `table` that have tombstones, and their tombstone counts.
fn tombstones_sql(table: &str) -> String {
    format!("SELECT site, tombstones FROM atoll.tombstones WHERE table_name = '{table}' AND tombstones > 0 ORDER BY 1")
}

/// Returns the problems in the output of VERIFY, without the summary rows.
fn findings(output: Vec<String>) -> Vec<String> {
    assert!(!output.is_empty(), "VERIFY returned no rows");
    output.into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// A standalone server with the sites in [`THREE_REPLICAS`], and a session on it.
struct Standalone {
    atoll: Atoll,
    client: Client,
}

impl Standalone {
    fn start() -> Self {
        let atoll = Atoll::start();
        let mut server = Standalone { client: connect(&atoll), atoll };
        server.run("CREATE SITE node2; CREATE SITE node3");
        server
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.client, sql);
    }

    fn rows(&mut self, sql: &str) -> Vec<String> {
        rows(&mut self.client, sql)
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    fn error_sqlstate(&mut self, sql: &str) -> String {
        expect_sql_error(&mut self.client, sql).0
    }

    /// Waits until all replicas of `table` have caught up, then verifies that they are identical.
    #[track_caller]
    fn await_convergence(&mut self, table: &str) {
        poll_until_eq(table, NO_ROWS, || self.rows(&lagging_replicas_sql(table)));
        assert_eq!(findings(self.rows(&format!("VERIFY TABLE {table}"))), NO_ROWS);
    }
}
