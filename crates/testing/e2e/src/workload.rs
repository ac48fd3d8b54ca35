//! Workload clients that keep running during faults and record their outcomes, which are later checked against the
//! tables.
//!
//! Invariant: an outcome counts as unknown only if the connection broke or the server reported it as unknown. A
//! transaction that failed with any other error must have no effect.

use crate::bank::{TOTAL_BALANCE, Teller, is_interrupted, is_transient};
use crate::cluster::CLUSTER_TIMEOUT;
use crate::linearizable::{self, Call, Op};
use crate::pacer::Pacer;
use crate::rng::Rng;
use crate::sql_helpers::rows;
use crate::wire::{Client, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The size of each client's range of values and row IDs. Client `n` counts up from `n` times this size.
const IDS_PER_CLIENT: i64 = 100_000_000;

/// The workload of one client.
pub trait Worker: Send {
    /// Returns a statement to run at the start of each session, if any.
    fn session_setup_sql(&self) -> Option<&'static str> {
        None
    }

    /// Runs one transaction.
    ///
    /// # Errors
    /// Returns any server or connection error. The transaction may still be open.
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error>;
}

/// Returns true if a commit that failed with `error` may have succeeded anyway.
pub fn is_outcome_unknown(error: &Error) -> bool {
    error.sqlstate().is_none_or(|sqlstate| sqlstate == "40003" || sqlstate.starts_with("57P"))
}

/// A handle to the running workers, for use by the code that injects faults.
#[derive(Debug)]
pub struct Workload {
    /// The number of transactions completed by each worker.
    completed_transactions: Vec<AtomicUsize>,
    stop: AtomicBool,
}

impl Workload {
    /// Runs the workers while `scenario` executes. `connect` opens a connection for the worker with the given index.
    /// Returns one line for each error that a fault cannot explain, up to five per worker.
    pub fn run_during(
        workers: Vec<&mut dyn Worker>,
        connect: &(dyn Fn(usize) -> Result<Client, Error> + Sync),
        scenario: impl FnOnce(&Workload),
    ) -> Vec<String> {
        /// Drop guard that stops the workers even after a panic. Otherwise the thread scope would wait for them
        /// forever.
        struct StopOnDrop<'a>(&'a Workload);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.stop.store(true, Ordering::Relaxed);
            }
        }
        let workload = &Workload {
            completed_transactions: workers.iter().map(|_| AtomicUsize::new(0)).collect(),
            stop: AtomicBool::new(false),
        };
        std::thread::scope(|scope| {
            let stop = StopOnDrop(workload);
            let spawn_worker = |(index, worker)| scope.spawn(move || workload.run_worker(index, worker, connect));
            let threads: Vec<_> = workers.into_iter().enumerate().map(spawn_worker).collect();
            workload.wait_for_progress();
            scenario(workload);
            workload.wait_for_progress();
            drop(stop);
            println!("transactions per client: {:?}", workload.completed_transactions);
            threads.into_iter().flat_map(|thread| thread.join().expect("client thread should not panic")).collect()
        })
    }

    /// Waits until every worker has completed a transaction that started after this call.
    ///
    /// # Panics
    /// Panics if this takes longer than [`CLUSTER_TIMEOUT`].
    pub fn wait_for_progress(&self) {
        let started = Instant::now();
        let before = self.completed_transactions.iter().map(|steps| steps.load(Ordering::Relaxed));
        for (index, before) in before.collect::<Vec<_>>().into_iter().enumerate() {
            while self.completed_transactions[index].load(Ordering::Relaxed) < before + 2 {
                assert!(started.elapsed() < CLUSTER_TIMEOUT, "client {index} made no progress");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    fn run_worker(
        &self,
        index: usize,
        worker: &mut dyn Worker,
        connect: &dyn Fn(usize) -> Result<Client, Error>,
    ) -> Vec<String> {
        let mut session = None;
        let mut unexpected = BTreeSet::new();
        let mut errors = BTreeMap::new();
        let mut pacer = Pacer::one_of(self.completed_transactions.len());
        while !self.stop.load(Ordering::Relaxed) {
            pacer.pause();
            let Ok(mut client) = session.take().map_or_else(|| begin_session(connect(index)?, worker), Ok) else {
                continue;
            };
            let Err(error) = worker.run_transaction(&mut client) else {
                self.completed_transactions[index].fetch_add(1, Ordering::Relaxed);
                session = Some(client);
                continue;
            };
            let is_expected = match &error {
                Error::Io(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                Error::Sql { sqlstate, .. } => is_transient(sqlstate) || is_interrupted(sqlstate),
            };
            if !is_expected {
                unexpected.insert(format!("client {index}: {error} {}", client.detail_and_hint()));
            }
            errors.entry(error.sqlstate().map(str::to_owned)).or_insert((0, error.to_string())).0 += 1;
            session = (error.sqlstate().is_some() && client.query("ROLLBACK").is_ok()).then_some(client);
        }
        for (count, first) in errors.values() {
            println!("client {index}: {count} errors, starting with {first}");
        }
        unexpected.into_iter().take(5).collect()
    }
}

fn begin_session(mut client: Client, worker: &dyn Worker) -> Result<Client, Error> {
    client.set_timeout(CLUSTER_TIMEOUT)?;
    // The lock timeout breaks deadlocks that span several sites.
    client.query("SET lock_timeout = '1s'")?;
    worker.session_setup_sql().map(|sql| client.query(sql)).transpose()?;
    Ok(client)
}

const SET_FOLLOWER_READS: &str = "SET atoll.read_consistency = 'follower'";

fn query_number(client: &mut Client, sql: &str) -> Result<i64, Error> {
    // If there is not exactly one value, return a number that no client ever writes.
    Ok(client.query(sql)?.scalar().and_then(|text| text.parse().ok()).unwrap_or(i64::MIN))
}

/// The table `registers`, used to check linearizability. Each row is one register. Only a few rows are in use at a
/// time, and the clients regularly move on to new rows, because many unknown outcomes on one key make the check slow.
#[derive(Debug)]
pub struct Registers {
    start: Instant,
    generation: AtomicUsize,
}

impl Registers {
    const ACTIVE_KEYS: usize = 3;

    /// Creates the table on `site`, with enough rows for `rotations` calls to [`Registers::rotate_keys`].
    pub fn create(client: &mut Client, site: &str, rotations: usize) -> Self {
        let last = (rotations + 1) * Self::ACTIVE_KEYS - 1;
        rows(client, &format!("CREATE TABLE registers (id int PRIMARY KEY, value bigint NOT NULL) TABLESPACE {site}"));
        rows(client, &format!("INSERT INTO registers SELECT g, 0 FROM generate_series(0, {last}) g"));
        Registers { start: Instant::now(), generation: AtomicUsize::new(0) }
    }

    /// Switches the clients to the next set of rows.
    pub fn rotate_keys(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a client that performs reads, writes and compare-and-swap operations. `number` starts at 1.
    pub fn client(&self, number: i64, seed: u64) -> RegisterClient<'_> {
        let rng = Rng::new(seed ^ (number << 32) as u64);
        RegisterClient {
            registers: self,
            rng,
            last_value: number * IDS_PER_CLIENT,
            reads_from_followers: false,
            last_observed: BTreeMap::new(),
            calls: vec![],
        }
    }

    /// Checks that each register's history, ending with its current value, is linearizable. Returns one line per
    /// violation.
    pub fn audit(&self, client: &mut Client, clients: &[RegisterClient]) -> Vec<String> {
        let invoked_at = self.start.elapsed();
        let values = rows(client, "SELECT value FROM registers ORDER BY id");
        let completed_at = Some(self.start.elapsed());
        let check = |(key, value): (usize, &String)| {
            let last = Call { op: Op::Read(value.parse().unwrap_or(i64::MIN)), invoked_at, completed_at };
            let calls = clients.iter().flat_map(|caller| &caller.calls).filter(|(index, _)| *index == key);
            let history: Vec<Call> = calls.map(|(_, call)| *call).chain([last]).collect();
            linearizable::check(0, &history).err().map(|reason| format!("register {key} is not linearizable: {reason}"))
        };
        values.iter().enumerate().filter_map(check).collect()
    }
}

/// A client of [`Registers`]. It never writes the same value twice.
#[derive(Debug)]
pub struct RegisterClient<'a> {
    registers: &'a Registers,
    rng: Rng,
    last_value: i64,
    reads_from_followers: bool,
    /// The last value observed for each key, used as the expected value in a compare-and-swap.
    last_observed: BTreeMap<usize, i64>,
    calls: Vec<(usize, Call)>,
}

impl RegisterClient<'_> {
    /// Makes this a read-only client that reads from followers.
    pub fn with_follower_reads(self) -> Self {
        RegisterClient { reads_from_followers: true, ..self }
    }
}

impl Worker for RegisterClient<'_> {
    fn session_setup_sql(&self) -> Option<&'static str> {
        self.reads_from_followers.then_some(SET_FOLLOWER_READS)
    }

    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let first = self.registers.generation.load(Ordering::Relaxed) * Registers::ACTIVE_KEYS;
        let key = first + self.rng.below(Registers::ACTIVE_KEYS);
        self.last_value += 1;
        let from = self.last_observed.get(&key).copied().unwrap_or(0);
        let to = self.last_value;
        let write = format!("UPDATE registers SET value = {to} WHERE id = {key}");
        let invoked_at = self.registers.start.elapsed();
        let (attempted, result) = if self.reads_from_followers || self.rng.chance(40) {
            (None, query_number(client, &format!("SELECT value FROM registers WHERE id = {key}")).map(Op::Read))
        } else if self.rng.chance(40) {
            (Some(Op::Write(to)), client.query(&write).map(|_| Op::Write(to)))
        } else {
            let swap = Op::Swap { from, to };
            let reply = client.query(&format!("{write} AND value = {from}"));
            (Some(swap), reply.map(|reply| if reply.tag == "UPDATE 0" { Op::Mismatch(from) } else { swap }))
        };
        let call = match &result {
            Ok(op) => Some(Call { op: *op, invoked_at, completed_at: Some(self.registers.start.elapsed()) }),
            Err(error) => {
                attempted.filter(|_| is_outcome_unknown(error)).map(|op| Call { op, invoked_at, completed_at: None })
            }
        };
        self.calls.extend(call.map(|call| (key, call)));
        if let Op::Read(value) | Op::Write(value) | Op::Swap { to: value, .. } = result? {
            self.last_observed.insert(key, value);
        }
        Ok(())
    }
}

/// A client that inserts into `entries`. The table has no unique key, so an insert that is applied twice leaves a
/// duplicate row.
#[derive(Debug)]
pub struct Inserter {
    last_id: i64,
    /// True if each row gets a ticket number from the table `counter`, whose single row all such clients contend for.
    uses_tickets: bool,
    acknowledged: BTreeSet<i64>,
    outcome_unknown: BTreeSet<i64>,
}

impl Inserter {
    /// Creates the tables on `site` and returns three clients. One uses autocommit statements and two use explicit
    /// transactions.
    pub fn create(client: &mut Client, site: &str) -> [Inserter; 3] {
        rows(client, &format!("CREATE TABLE entries (id bigint NOT NULL, ticket bigint) TABLESPACE {site}"));
        rows(client, &format!("CREATE TABLE counter (id int PRIMARY KEY, n bigint NOT NULL) TABLESPACE {site}"));
        rows(client, "INSERT INTO counter VALUES (1, 0)");
        [0, 1, 2].map(|number| Inserter {
            last_id: number * IDS_PER_CLIENT,
            uses_tickets: number > 0,
            acknowledged: BTreeSet::new(),
            outcome_unknown: BTreeSet::new(),
        })
    }

    /// Checks the tables against the clients' recorded outcomes. Returns one line per kind of violation.
    pub fn audit(client: &mut Client, inserters: &[Inserter]) -> Vec<String> {
        let mut numbers = |sql: &str| -> Vec<i64> { rows(client, sql).iter().flat_map(|n| n.parse()).collect() };
        let ids = numbers("SELECT id FROM entries ORDER BY id");
        let tickets = numbers("SELECT ticket FROM entries WHERE ticket IS NOT NULL ORDER BY ticket");
        let counter_values = numbers("SELECT n FROM counter");
        let duplicates =
            |sorted: &[i64]| sorted.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
        let was_sent = |id: &i64| {
            inserters.iter().any(|inserter| inserter.acknowledged.contains(id) || inserter.outcome_unknown.contains(id))
        };
        let acknowledged = inserters.iter().flat_map(|inserter| &inserter.acknowledged).copied();
        let findings: [(&str, Vec<i64>); 5] = [
            ("acknowledged rows are missing", acknowledged.filter(|id| ids.binary_search(id).is_err()).collect()),
            ("rejected rows are present", ids.iter().copied().filter(|id| !was_sent(id)).collect()),
            ("rows are duplicated", duplicates(&ids)),
            ("tickets were issued twice", duplicates(&tickets)),
            (
                "counter does not match the number of tickets",
                counter_values.into_iter().filter(|n| *n != tickets.len() as i64).collect(),
            ),
        ];
        let violations = findings.into_iter().filter(|(_, offending)| !offending.is_empty());
        violations
            .map(|(problem, offending)| format!("{problem}: {} cases, starting with {}", offending.len(), offending[0]))
            .collect()
    }
}

impl Worker for Inserter {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        self.last_id += 1;
        let id = self.last_id;
        let committed = if self.uses_tickets {
            client.query("BEGIN")?;
            let ticket = query_number(client, "UPDATE counter SET n = n + 1 WHERE id = 1 RETURNING n")?;
            client.query(&format!("INSERT INTO entries VALUES ({id}, {ticket})"))?;
            client.query("COMMIT")
        } else {
            client.query(&format!("INSERT INTO entries VALUES ({id}, NULL)"))
        };
        match &committed {
            Ok(_) => self.acknowledged.insert(id),
            Err(error) => is_outcome_unknown(error) && self.outcome_unknown.insert(id),
        };
        committed.map(drop)
    }
}

impl Worker for Teller {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        self.transfer(client)
    }
}

/// A client that sums the account balances of the [bank](crate::bank), alternating between leader and follower reads.
#[derive(Debug, Default)]
pub struct BalanceChecker {
    reads_from_followers: bool,
    /// One line for each inconsistent read, in which the sum differed from the expected total.
    pub inconsistent_reads: Vec<String>,
}

impl Worker for BalanceChecker {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        self.reads_from_followers ^= true;
        let setting = if self.reads_from_followers { SET_FOLLOWER_READS } else { "RESET atoll.read_consistency" };
        client.query(setting)?;
        let sum = query_number(client, "SELECT sum(balance) FROM accounts")?;
        if sum != TOTAL_BALANCE && self.inconsistent_reads.len() < 5 {
            self.inconsistent_reads.push(format!("read a sum of {sum} instead of {TOTAL_BALANCE} after {setting}"));
        }
        Ok(())
    }
}
