//! Clients that go on working whatever happens to the servers, and note what they were told, so that it can be held against the tables afterwards.
//!
//! Invariant: an outcome counts as unknown only where the connection broke or the server said so; every other refusal has to leave no trace.

use crate::asking::rows;
use crate::bank::{TOTAL, Teller, is_interrupted, is_transient};
use crate::cluster::PATIENCE;
use crate::linearizable::{self, Call, Op};
use crate::rng::Rng;
use crate::wire::{Client, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A client's values and rows have numbers from its own number times this.
const STRIDE: i64 = 100_000_000;

/// What one client does.
pub trait Worker: Send {
    /// What its sessions begin with.
    fn setting(&self) -> Option<&'static str> {
        None
    }

    /// One transaction.
    ///
    /// # Errors
    /// Whatever the server says; the transaction may still be open.
    fn step(&mut self, client: &mut Client) -> Result<(), Error>;
}

/// Whether a commit that has failed like this may have happened.
pub fn is_unknown(error: &Error) -> bool {
    error.sqlstate().is_none_or(|sqlstate| sqlstate == "40003" || sqlstate.starts_with("57P"))
}

/// The workers, as whoever causes the faults sees them.
#[derive(Debug)]
pub struct Load {
    /// The transactions that each has completed.
    steps: Vec<AtomicUsize>,
    stop: AtomicBool,
}

impl Load {
    /// Has the workers work while something happens. `connect`: a connection for the worker of a number. The answer: errors that no fault
    /// explains, one line each.
    pub fn during(
        workers: Vec<&mut dyn Worker>,
        connect: &(dyn Fn(usize) -> Result<Client, Error> + Sync),
        happens: impl FnOnce(&Load),
    ) -> Vec<String> {
        /// Also a panic stops the workers: they would be waited for.
        struct Stop<'a>(&'a Load);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.stop.store(true, Ordering::Relaxed);
            }
        }
        let load = &Load { steps: workers.iter().map(|_| AtomicUsize::new(0)).collect(), stop: AtomicBool::new(false) };
        std::thread::scope(|scope| {
            let stop = Stop(load);
            let begin = |(at, worker)| scope.spawn(move || load.work(at, worker, connect));
            let threads: Vec<_> = workers.into_iter().enumerate().map(begin).collect();
            load.goes_on();
            happens(load);
            load.goes_on();
            drop(stop);
            println!("transactions of each client: {:?}", load.steps);
            threads.into_iter().flat_map(|thread| thread.join().expect("a client does not panic")).collect()
        })
    }

    /// Waits until every worker has completed a transaction that began after now.
    ///
    /// # Panics
    /// When one has not within [`PATIENCE`].
    pub fn goes_on(&self) {
        let (began, before) = (Instant::now(), self.steps.iter().map(|steps| steps.load(Ordering::Relaxed)));
        for (at, before) in before.collect::<Vec<_>>().into_iter().enumerate() {
            while self.steps[at].load(Ordering::Relaxed) < before + 2 {
                assert!(began.elapsed() < PATIENCE, "client {at} completes nothing");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    fn work(
        &self,
        at: usize,
        worker: &mut dyn Worker,
        connect: &dyn Fn(usize) -> Result<Client, Error>,
    ) -> Vec<String> {
        let (mut session, mut strange, mut errors) = (None, BTreeSet::new(), BTreeMap::new());
        while !self.stop.load(Ordering::Relaxed) {
            // Failure detectors need some of the processor, too.
            std::thread::sleep(Duration::from_millis(5));
            let Ok(mut client) = session.take().map_or_else(|| begin_session(connect(at)?, worker), Ok) else {
                continue;
            };
            let Err(error) = worker.step(&mut client) else {
                self.steps[at].fetch_add(1, Ordering::Relaxed);
                session = Some(client);
                continue;
            };
            let is_expected = match &error {
                Error::Io(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                Error::Sql { sqlstate, .. } => is_transient(sqlstate) || is_interrupted(sqlstate),
            };
            if !is_expected {
                strange.insert(format!("client {at}: {error} {}", client.advice()));
            }
            errors.entry(error.sqlstate().map(str::to_owned)).or_insert((0, error.to_string())).0 += 1;
            session = (error.sqlstate().is_some() && client.query("ROLLBACK").is_ok()).then_some(client);
        }
        for (count, first) in errors.values() {
            println!("client {at}: {count} errors like {first}");
        }
        strange.into_iter().take(5).collect()
    }
}

fn begin_session(mut client: Client, worker: &dyn Worker) -> Result<Client, Error> {
    client.set_timeout(PATIENCE)?;
    // Deadlocks over several sites end by it.
    client.query("SET lock_timeout = '1s'")?;
    worker.setting().map(|sql| client.query(sql)).transpose()?;
    Ok(client)
}

const AT_FOLLOWERS: &str = "SET atoll.read_consistency = 'follower'";

fn number(client: &mut Client, sql: &str) -> Result<i64, Error> {
    // No row, or several, is a value that nobody has written.
    Ok(client.query(sql)?.scalar().and_then(|text| text.parse().ok()).unwrap_or(i64::MIN))
}

/// The table `registers`, of which a few rows are in use at a time: unknown outcomes make the search long where many meet at one key.
#[derive(Debug)]
pub struct Registers {
    start: Instant,
    generation: AtomicUsize,
}

impl Registers {
    const AT_A_TIME: usize = 3;

    /// Makes the table at a site, for so many calls of [`Registers::turn`].
    pub fn create(client: &mut Client, site: &str, turns: usize) -> Self {
        let last = (turns + 1) * Self::AT_A_TIME - 1;
        rows(client, &format!("CREATE TABLE registers (id int PRIMARY KEY, value bigint NOT NULL) TABLESPACE {site}"));
        rows(client, &format!("INSERT INTO registers SELECT g, 0 FROM generate_series(0, {last}) g"));
        Registers { start: Instant::now(), generation: AtomicUsize::new(0) }
    }

    /// Has clients go on with other rows.
    pub fn turn(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// A client, with a number from 1, that reads, writes and swaps.
    pub fn client(&self, number: i64, seed: u64) -> Caller<'_> {
        let rng = Rng::new(seed ^ (number << 32) as u64);
        Caller {
            registers: self,
            rng,
            next: number * STRIDE,
            is_at_followers: false,
            seen: BTreeMap::new(),
            calls: vec![],
        }
    }

    /// What is wrong with the history that ends with the rows as they are now, one line each.
    pub fn audit(&self, client: &mut Client, callers: &[Caller]) -> Vec<String> {
        let began = self.start.elapsed();
        let values = rows(client, "SELECT value FROM registers ORDER BY id");
        let ended = Some(self.start.elapsed());
        let check = |(key, value): (usize, &String)| {
            let last = Call { op: Op::Read(value.parse().unwrap_or(i64::MIN)), began, ended };
            let calls = callers.iter().flat_map(|caller| &caller.calls).filter(|(at, _)| *at == key);
            let history: Vec<Call> = calls.map(|(_, call)| *call).chain([last]).collect();
            linearizable::check(0, &history).err().map(|why| format!("register {key} is not linearizable: {why}"))
        };
        values.iter().enumerate().filter_map(check).collect()
    }
}

/// A client of [`Registers`]. No value is written twice.
#[derive(Debug)]
pub struct Caller<'a> {
    registers: &'a Registers,
    rng: Rng,
    next: i64,
    is_at_followers: bool,
    /// What it expects when it swaps.
    seen: BTreeMap<usize, i64>,
    calls: Vec<(usize, Call)>,
}

impl Caller<'_> {
    /// One that only reads, at followers.
    pub fn at_followers(self) -> Self {
        Caller { is_at_followers: true, ..self }
    }
}

impl Worker for Caller<'_> {
    fn setting(&self) -> Option<&'static str> {
        self.is_at_followers.then_some(AT_FOLLOWERS)
    }

    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        let first = self.registers.generation.load(Ordering::Relaxed) * Registers::AT_A_TIME;
        let key = first + self.rng.below(Registers::AT_A_TIME);
        self.next += 1;
        let (from, to) = (self.seen.get(&key).copied().unwrap_or(0), self.next);
        let write = format!("UPDATE registers SET value = {to} WHERE id = {key}");
        let began = self.registers.start.elapsed();
        let (meant, done) = if self.is_at_followers || self.rng.chance(40) {
            (None, number(client, &format!("SELECT value FROM registers WHERE id = {key}")).map(Op::Read))
        } else if self.rng.chance(40) {
            (Some(Op::Write(to)), client.query(&write).map(|_| Op::Write(to)))
        } else {
            let (swap, reply) = (Op::Swap { from, to }, client.query(&format!("{write} AND value = {from}")));
            (Some(swap), reply.map(|reply| if reply.tag == "UPDATE 0" { Op::Mismatch(from) } else { swap }))
        };
        let call = match &done {
            Ok(op) => Some(Call { op: *op, began, ended: Some(self.registers.start.elapsed()) }),
            Err(error) => meant.filter(|_| is_unknown(error)).map(|op| Call { op, began, ended: None }),
        };
        self.calls.extend(call.map(|call| (key, call)));
        if let Op::Read(value) | Op::Write(value) | Op::Swap { to: value, .. } = done? {
            self.seen.insert(key, value);
        }
        Ok(())
    }
}

/// A client that inserts into `entries`, which has no key that would keep a row from being there twice.
#[derive(Debug)]
pub struct Inserter {
    next: i64,
    /// Each of its rows has a ticket from `counter`, a single row for which all such clients wait.
    draws_tickets: bool,
    acknowledged: BTreeSet<i64>,
    unknown: BTreeSet<i64>,
}

impl Inserter {
    /// Makes the tables at a site, and three clients for them: one with statements by themselves, two with transactions.
    pub fn create(client: &mut Client, site: &str) -> [Inserter; 3] {
        rows(client, &format!("CREATE TABLE entries (id bigint NOT NULL, ticket bigint) TABLESPACE {site}"));
        rows(client, &format!("CREATE TABLE counter (id int PRIMARY KEY, n bigint NOT NULL) TABLESPACE {site}"));
        rows(client, "INSERT INTO counter VALUES (1, 0)");
        [0, 1, 2].map(|number| Inserter {
            next: number * STRIDE,
            draws_tickets: number > 0,
            acknowledged: BTreeSet::new(),
            unknown: BTreeSet::new(),
        })
    }

    /// What is wrong with the tables, one line each.
    pub fn audit(client: &mut Client, inserters: &[Inserter]) -> Vec<String> {
        let mut numbers = |sql: &str| -> Vec<i64> { rows(client, sql).iter().flat_map(|n| n.parse()).collect() };
        let ids = numbers("SELECT id FROM entries ORDER BY id");
        let tickets = numbers("SELECT ticket FROM entries WHERE ticket IS NOT NULL ORDER BY ticket");
        let drawn = numbers("SELECT n FROM counter");
        let twice = |sorted: &[i64]| sorted.windows(2).filter(|two| two[0] == two[1]).map(|two| two[0]).collect();
        let was_sent = |id: &i64| inserters.iter().any(|by| by.acknowledged.contains(id) || by.unknown.contains(id));
        let acknowledged = inserters.iter().flat_map(|by| &by.acknowledged).copied();
        let findings: [(&str, Vec<i64>); 5] = [
            ("acknowledged rows are lost", acknowledged.filter(|id| ids.binary_search(id).is_err()).collect()),
            ("refused rows are there", ids.iter().copied().filter(|id| !was_sent(id)).collect()),
            ("rows are there twice", twice(&ids)),
            ("tickets were drawn twice", twice(&tickets)),
            (
                "the counter is not the number of tickets",
                drawn.into_iter().filter(|n| *n != tickets.len() as i64).collect(),
            ),
        ];
        let found = findings.into_iter().filter(|(_, which)| !which.is_empty());
        found.map(|(what, which)| format!("{what}: {}, first {}", which.len(), which[0])).collect()
    }
}

impl Worker for Inserter {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        self.next += 1;
        let id = self.next;
        let committed = if self.draws_tickets {
            client.query("BEGIN")?;
            let ticket = number(client, "UPDATE counter SET n = n + 1 WHERE id = 1 RETURNING n")?;
            client.query(&format!("INSERT INTO entries VALUES ({id}, {ticket})"))?;
            client.query("COMMIT")
        } else {
            client.query(&format!("INSERT INTO entries VALUES ({id}, NULL)"))
        };
        match &committed {
            Ok(_) => self.acknowledged.insert(id),
            Err(error) => is_unknown(error) && self.unknown.insert(id),
        };
        committed.map(drop)
    }
}

impl Worker for Teller {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        self.transfer(client)
    }
}

/// A client that adds up the accounts of the [bank](crate::bank), at leaders and at followers in turn.
#[derive(Debug, Default)]
pub struct Accountant {
    is_at_followers: bool,
    /// Sums that were not the total, one line each.
    pub torn: Vec<String>,
}

impl Worker for Accountant {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        self.is_at_followers ^= true;
        let setting = if self.is_at_followers { AT_FOLLOWERS } else { "RESET atoll.read_consistency" };
        client.query(setting)?;
        let sum = number(client, "SELECT sum(balance) FROM accounts")?;
        if sum != TOTAL && self.torn.len() < 5 {
            self.torn.push(format!("a sum of {sum}, not {TOTAL}, was read after {setting}"));
        }
        Ok(())
    }
}
