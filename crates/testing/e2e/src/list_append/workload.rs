//! Runs random transactions in every statement form, with timeouts and cancel requests, and records them. Between
//! them, the clients move [`tokens`].
//!
//! Invariant: only error 40003 and a lost connection leave an outcome unknown.

use super::forms::{self, APPENDS, READS};
use super::{History, Operation, Outcome, Transaction, tokens};
use crate::cluster::Cluster;
use crate::rng::Rng;
use crate::server::Server;
use crate::sql_helpers::{connect, run};
use crate::wire::{Client, Error, Protocol, Reply};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: usize = 4;
/// The number of keys in use at a time. A new key regularly replaces the oldest, which keeps the lists short.
const ACTIVE_KEYS: usize = 6;
const APPENDS_PER_KEY: usize = 20;
/// The percentage of transactions that use the tokens instead of the lists.
const TOKEN_SHARE: usize = 30;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The errors of conflicts, interrupts and node failures. MERGE can lose the race for a new key with 23505.
const EXPECTED_ERRORS: [&str; 8] = ["40001", "40P01", "55P03", "57014", "23505", "08006", "57R01", "57P03"];

/// Concurrent clients that use one isolation level.
#[derive(Debug)]
pub struct Workload {
    addresses: Vec<SocketAddr>,
    user: String,
    database: String,
    isolation: &'static str,
    /// The percentage of transaction blocks that relay all their statements.
    relayed_share: usize,
    next_element: AtomicUsize,
    next_instant: AtomicUsize,
    commits: AtomicUsize,
    is_stopped: AtomicBool,
    is_paused: AtomicBool,
    /// The only server that the clients use for now, if there is one.
    focus: Mutex<Option<SocketAddr>>,
}

impl Workload {
    /// Creates the tables with the given placement clause. The clients will connect to `addresses`.
    ///
    /// # Panics
    /// If a statement fails.
    pub fn new(server: &dyn Server, addresses: &[SocketAddr], placement: &str, isolation: &'static str) -> Self {
        let client = &mut connect(server);
        run(client, "DROP FUNCTION IF EXISTS lists_read, lists_append; DROP TABLE IF EXISTS lists, tokens");
        forms::setup(placement).iter().for_each(|sql| run(client, sql));
        tokens::setup(placement).iter().for_each(|sql| run(client, sql));
        Workload {
            addresses: addresses.to_vec(),
            user: server.user().into(),
            database: server.database().into(),
            isolation,
            relayed_share: 0,
            next_element: AtomicUsize::new(0),
            next_instant: AtomicUsize::new(0),
            commits: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            focus: Mutex::new(None),
        }
    }

    /// Makes half of the transaction blocks run with `atoll.relay = on`.
    #[must_use]
    pub fn with_relay(self) -> Self {
        Workload { relayed_share: 50, ..self }
    }

    /// Moves all clients to one server, or with `None` to random ones.
    ///
    /// # Panics
    /// If a client has panicked.
    pub fn focus_on(&self, address: Option<SocketAddr>) {
        *self.focus.lock().expect("no client should panic") = address;
    }

    /// Sets whether the clients wait before their next transactions.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Relaxed);
    }

    fn focus(&self) -> Option<SocketAddr> {
        *self.focus.lock().expect("no client should panic")
    }

    /// Runs the clients until `meanwhile` returns.
    ///
    /// # Panics
    /// If a client gets an unexpected error.
    pub fn run(&self, meanwhile: impl FnOnce()) -> History {
        let transactions = self.run_clients(&|_| self.run_client(&self.addresses), meanwhile);
        History { transactions, lists: self.final_lists(self.addresses[0]) }
    }

    /// Like [`Workload::run`], but each client stays in the network namespace of one node.
    ///
    /// # Panics
    /// Also if a namespace cannot be entered.
    pub fn run_in_network(&self, cluster: &Cluster, meanwhile: impl FnOnce()) -> History {
        let client = |number: usize| {
            let node = cluster.node(number % cluster.size() + 1);
            node.run_in_namespace(|| self.run_client(&[node.address()])).expect("namespace should exist")
        };
        let transactions = self.run_clients(&client, meanwhile);
        let node = cluster.node(1);
        let lists = node.run_in_namespace(|| self.final_lists(node.address())).expect("namespace should exist");
        History { transactions, lists }
    }

    fn run_clients(
        &self,
        client: &(dyn Fn(usize) -> Vec<Transaction> + Sync),
        meanwhile: impl FnOnce(),
    ) -> Vec<Transaction> {
        thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
            let stop = StopOnDrop(self);
            meanwhile();
            drop(stop);
            clients.into_iter().flat_map(|client| client.join().expect("client should not fail")).collect()
        })
    }

    fn final_lists(&self, address: SocketAddr) -> BTreeMap<usize, Vec<usize>> {
        let started_at = Instant::now();
        let read = |mut client: Client| {
            tokens::check_rows(&mut client)?;
            // The lock waits for the commits whose outcome is unknown.
            client.query("SELECT k, v FROM lists FOR SHARE")
        };
        loop {
            match self.connect(address).and_then(read) {
                Ok(reply) => return parse_lists(&reply),
                Err(error) => assert!(started_at.elapsed() < PROGRESS_TIMEOUT, "could not read the lists: {error}"),
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until `count` more transactions have committed an append.
    ///
    /// # Panics
    /// If the clients stop making progress.
    pub fn await_commits(&self, count: usize) {
        for reached in (self.commits.load(Relaxed)..).take(count) {
            let started_at = Instant::now();
            while self.commits.load(Relaxed) <= reached {
                assert!(started_at.elapsed() < PROGRESS_TIMEOUT && !self.is_stopped.load(Relaxed), "no progress");
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    fn connect(&self, address: SocketAddr) -> Result<Client, Error> {
        let mut client = Client::connect(address, &self.user, &self.database)?;
        let isolation = self.isolation;
        client.query(&format!("SET default_transaction_isolation = '{isolation}'; SET lock_timeout = '200ms'"))?;
        Ok(client)
    }

    fn run_client(&self, addresses: &[SocketAddr]) -> Vec<Transaction> {
        let _stop = StopOnDrop(self);
        let mut rng = Rng::new(Rng::fresh_seed());
        let mut transactions = vec![];
        while !self.is_stopped.load(Relaxed) {
            let focus = self.focus();
            let Ok(mut client) = self.connect(focus.unwrap_or(*rng.pick(addresses))) else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            while !self.is_stopped.load(Relaxed) && self.focus() == focus {
                if self.is_paused.load(Relaxed) {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
                if rng.chance(TOKEN_SHARE) {
                    match tokens::run_statement(&mut client, &mut rng) {
                        Err(error) if outcome_of(&error, "a statement on the tokens") == Outcome::Unknown => break,
                        _ => continue,
                    }
                }
                let record = Transaction { began_at: self.next_instant.fetch_add(1, SeqCst), ..Transaction::default() };
                let record = Attempt { workload: self, client: &mut client, rng: &mut rng, record }.run();
                let has_committed = record.outcome == Outcome::Committed;
                self.commits.fetch_add(usize::from(has_committed && record.appends().next().is_some()), Relaxed);
                transactions.push(record);
                if !has_committed && client.query("ROLLBACK").is_err() {
                    break;
                }
            }
        }
        transactions
    }
}

/// Returns what an error says about its transaction. `context` describes that transaction if the error is unexpected.
fn outcome_of(error: &Error, context: impl Debug) -> Outcome {
    match error.sqlstate() {
        None | Some("40003" | "57P01") => Outcome::Unknown,
        Some(sqlstate) => {
            assert!(EXPECTED_ERRORS.contains(&sqlstate), "{error:?} in {context:?}");
            Outcome::Aborted
        }
    }
}

/// Stops all clients, also after a panic.
struct StopOnDrop<'a>(&'a Workload);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
    }
}

/// One random transaction.
struct Attempt<'a> {
    workload: &'a Workload,
    client: &'a mut Client,
    rng: &'a mut Rng,
    record: Transaction,
}

impl Attempt<'_> {
    fn run(mut self) -> Transaction {
        let result = if self.rng.chance(25) { self.access(false) } else { self.run_block() };
        self.record.ended_at = self.workload.next_instant.fetch_add(1, SeqCst);
        let conflict = result.as_ref().err().filter(|error| error.sqlstate() == Some("40001"));
        self.record.conflict = conflict.map(Error::to_string);
        self.record.outcome = result.map_or_else(|error| outcome_of(&error, &self.record), |()| Outcome::Committed);
        self.record
    }

    fn run_block(&mut self) -> Result<(), Error> {
        let is_read_only = self.rng.chance(20);
        self.send(if is_read_only { "BEGIN READ ONLY" } else { "BEGIN" })?;
        if is_read_only && self.rng.chance(50) {
            self.send("SET LOCAL atoll.read_consistency = 'follower'")?;
        }
        if self.rng.chance(self.workload.relayed_share) {
            self.send("SET LOCAL atoll.relay = on")?;
        }
        for _ in 0..self.rng.between(2, 4) {
            self.access(is_read_only)?;
            if self.rng.chance(5) {
                let milliseconds = self.rng.between(1, 5);
                self.send(&format!("SET LOCAL statement_timeout = {milliseconds}"))?;
            }
        }
        assert_eq!(self.send("COMMIT")?.tag, "COMMIT");
        Ok(())
    }

    fn access(&mut self, is_read_only: bool) -> Result<(), Error> {
        let key = self.workload.next_element.load(Relaxed) / APPENDS_PER_KEY + self.rng.below(ACTIVE_KEYS);
        let (reply, lists_read) = if is_read_only || self.rng.chance(50) {
            let (sql, count) = *self.rng.pick(&READS[usize::from(is_read_only)..]);
            (self.send(&forms::read(sql, key))?, count)
        } else {
            let element = self.workload.next_element.fetch_add(1, Relaxed);
            let form = *self.rng.pick(&APPENDS);
            let sql = forms::append(form, key, element);
            self.record.operations.push(Operation::Append(key, element));
            let reply = self.send(&sql)?;
            let is_missing = reply.tag.ends_with(" 0");
            self.record.operations.pop_if(|_| is_missing);
            let count = usize::from(is_missing || reply.columns.is_some());
            (reply, count)
        };
        let mut lists = parse_lists(&reply);
        let read = |key| Operation::Read(key, lists.remove(&key).unwrap_or_default());
        self.record.operations.extend((key..key + lists_read).map(read));
        Ok(())
    }

    /// Runs a statement, sometimes with a concurrent cancel request.
    fn send(&mut self, sql: &str) -> Result<Reply, Error> {
        self.record.statements.push(sql.to_owned());
        let protocol = *self.rng.pick(&[Protocol::Simple, Protocol::Extended]);
        let delay = Duration::from_micros(self.rng.bits() % 3000);
        thread::scope(|scope| {
            if let Some(cancel) = self.client.cancel_handle().filter(|_| self.rng.chance(3)) {
                scope.spawn(move || {
                    thread::sleep(delay);
                    // The node may be down.
                    let _ = cancel();
                });
            }
            self.client.run(sql, protocol)
        })
    }
}

fn parse_lists(reply: &Reply) -> BTreeMap<usize, Vec<usize>> {
    let numbers = |text: &Option<String>| forms::parse_list(text.as_deref().unwrap_or("")).expect("should be numbers");
    let lists: BTreeMap<_, _> = reply.rows.iter().map(|row| (numbers(&row[0])[0], numbers(&row[1]))).collect();
    assert_eq!(lists.len(), reply.rows.len(), "a key is not unique: {reply:?}");
    lists
}
