//! Leaderless tables, against what `docs/leaderless.md` promises.
//!
//! What needs no fault and no second node is asked of one process with three sites; the rest is in [`nodes`].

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

/// Gives a table a copy at each of three sites, which a cluster of three has by these names.
const THREE: &str = "sites = 'main, node2, node3', replication = 'leaderless'";

/// Asks until the answer is this.
#[track_caller]
fn until<T: PartialEq<E> + Debug, E: Debug>(what: &str, expected: E, mut ask: impl FnMut() -> T) {
    let began = Instant::now();
    loop {
        let found = ask();
        if found == expected {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{what}: {found:?}, not {expected:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The copies of a table that do not have everything yet.
fn behind(table: &str) -> String {
    format!(
        "SELECT fragment, site, role, reachable, clock FROM atoll.leaderless_copies \
         WHERE table_name = '{table}' AND NOT (reachable AND in_sync AND role <> 'joining')"
    )
}

/// The copies of a table that have tombstones, and how many.
fn tombstones(table: &str) -> String {
    format!("SELECT site, tombstones FROM atoll.tombstones WHERE table_name = '{table}' AND tombstones > 0 ORDER BY 1")
}

/// What VERIFY has found, of its answer.
fn findings(answer: Vec<String>) -> Vec<String> {
    assert!(!answer.is_empty(), "VERIFY has looked at nothing");
    answer.into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// One process with the sites of [`THREE`], and a session there.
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

    /// The SQLSTATE with which a statement is refused.
    fn refused(&mut self, sql: &str) -> String {
        refused(&mut self.client, sql).0
    }

    /// Waits until all copies of a table have caught up; then they have to be alike.
    #[track_caller]
    fn settle(&mut self, table: &str) {
        until(table, NOTHING, || self.rows(&behind(table)));
        assert_eq!(findings(self.rows(&format!("VERIFY TABLE {table}"))), NOTHING);
    }
}
