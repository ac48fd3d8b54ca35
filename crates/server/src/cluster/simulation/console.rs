//! Lets a test run statements on simulated nodes from outside, so that it reads as a script between its faults.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_model::{Error, ErrorKind, Row};
use atoll_storage::Store;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::client::{Client, number};
use super::fixture::Cluster;
use super::node::NodeOptions;
use super::world::World;

/// The virtual time after which a wait fails.
const TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The statements for one node's client, and their results.
#[derive(Default)]
struct Mailbox {
    /// A statement stays here until it has its result.
    statements: Mutex<VecDeque<String>>,
    submitted: Notify,
    results: Mutex<Vec<Result<Vec<Row>, String>>>,
    /// The store of the node's latest process.
    store: Mutex<Weak<Store>>,
}

impl Mailbox {
    async fn serve(&self, mut client: Client) {
        loop {
            let submitted = self.submitted.notified();
            let next = self.statements.lock().front().cloned();
            let Some(sql) = next else {
                submitted.await;
                continue;
            };
            let result = client.query(&sql).await;
            self.results.lock().push(result.map_err(|error| format!("{sql}: {error} ({})", error.sqlstate())));
            self.statements.lock().pop_front();
        }
    }
}

/// A simulated cluster with one client on each node.
pub struct Console {
    pub cluster: Cluster,
    mailboxes: Arc<[Mailbox]>,
}

impl Console {
    /// Starts the nodes, gives them the settings of a new cluster, and waits until each leads its default group.
    pub fn start(world: World, size: u16) -> Result<Console, String> {
        let mut console = Console::launch(world, size, NodeOptions::member)?;
        console.await_default_groups(1)?;
        Ok(console)
    }

    /// Like [`Console::start`] with other options for each node, but does not wait for the groups.
    pub fn launch(world: World, size: u16, options: fn(u16) -> NodeOptions) -> Result<Console, String> {
        let mailboxes: Arc<[Mailbox]> = (0..size).map(|_| Mailbox::default()).collect();
        let shared = mailboxes.clone();
        let cluster = Cluster::start_with(world, size, options, async move |handle| {
            let mailbox = &shared[usize::from(handle.node) - 1];
            *mailbox.store.lock() = handle.store.clone();
            mailbox.serve(handle.client()).await;
        });
        let mut console = Console { cluster, mailboxes };
        console.await_number(1, "SELECT count(DISTINCT node) FROM atoll.sites", size.into())?;
        console.query(1, "ALTER CLUSTER RESET ALL")?;
        Ok(console)
    }

    /// Waits until all default groups are complete, and each node leads one.
    pub fn await_default_groups(&mut self, node: u16) -> Result<(), String> {
        let size = self.mailboxes.len() as i64;
        let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')";
        let leaders = "SELECT count(DISTINCT leader) FROM atoll.groups WHERE seal_quorum = 2 AND problem IS NULL";
        self.await_number(node, members, 3 * size)?;
        self.await_number(node, leaders, size)
    }

    /// Makes a running node take its store for damaged, although all of its files are readable.
    pub fn report_damage(&self, node: u16) -> Result<(), String> {
        let store = self.mailboxes[usize::from(node) - 1].store.lock().upgrade().ok_or("the node is not running")?;
        store.report_damage(Error::new(ErrorKind::DataCorrupted, "a test has reported damage"));
        Ok(())
    }

    /// Waits until a node's store has a prepared branch.
    pub fn await_prepared(&mut self, node: u16) -> Result<(), String> {
        let store = &self.mailboxes[usize::from(node) - 1].store;
        let has_prepared = || store.lock().upgrade().is_some_and(|store| !store.prepared().is_empty());
        self.cluster.run_until("a branch is prepared", TIMEOUT, has_prepared)
    }

    /// Queues a statement without waiting for it.
    pub fn submit(&self, node: u16, sql: String) {
        let mailbox = &self.mailboxes[usize::from(node) - 1];
        mailbox.statements.lock().push_back(sql);
        // The client of a killed process still waits, and would swallow a single notification.
        mailbox.submitted.notify_waiters();
    }

    /// Waits for the queued statements of one node. `finish` returns their results.
    pub fn await_statements(&mut self, node: u16) -> Result<(), String> {
        let mailbox = &self.mailboxes[usize::from(node) - 1];
        self.cluster.run_until("a node's statements have ended", TIMEOUT, || mailbox.statements.lock().is_empty())
    }

    /// Waits for all queued statements. Returns their results, or the first error.
    pub fn finish(&mut self) -> Result<Vec<Vec<Row>>, String> {
        let unfinished = || self.mailboxes.iter().find_map(|mailbox| mailbox.statements.lock().front().cloned());
        let outcome = self.cluster.run_until("a statement has ended", TIMEOUT, || unfinished().is_none());
        outcome.map_err(|error| format!("{error}: {}", unfinished().unwrap_or_default()))?;
        let mut results = vec![];
        for mailbox in self.mailboxes.iter() {
            results.append(&mut mailbox.results.lock());
        }
        results.into_iter().collect()
    }

    pub fn query(&mut self, node: u16, sql: &str) -> Result<Vec<Row>, String> {
        self.submit(node, sql.to_owned());
        Ok(self.finish()?.concat())
    }

    /// Repeats a query until its first value is `expected`.
    pub fn await_number(&mut self, node: u16, sql: &str, expected: i64) -> Result<(), String> {
        let deadline = self.cluster.elapsed() + TIMEOUT;
        loop {
            let result = self.query(node, sql).map(|rows| rows.first().and_then(number));
            if result == Ok(Some(expected)) {
                return Ok(());
            }
            if self.cluster.elapsed() > deadline {
                return Err(format!("{sql}: found {result:?}, expected {expected}"));
            }
            self.cluster.run_for(POLL_INTERVAL);
        }
    }

    /// Returns the node that leads the group of a table with one fragment.
    pub fn leader_of(&mut self, node: u16, table: &str) -> Result<u16, String> {
        let sql = format!(
            "SELECT s.node::bigint FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
             JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = '{table}'"
        );
        let leader = self.query(node, &sql)?.first().and_then(number).and_then(|leader| u16::try_from(leader).ok());
        leader.ok_or_else(|| format!("{table} has no leader"))
    }
}
