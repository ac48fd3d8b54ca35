//! A bank workload: accounts on several sites, clients that transfer money between them, and the invariants to check.
//!
//! A transfer updates two accounts, usually on different sites, and adds a row to the table `journal`. It also stores
//! its ID as the client's latest transfer in the table `marks`, which is replicated to every site. Each client records
//! which transfers were acknowledged. After a crash, the audit checks that no acknowledged transfer is missing, no
//! uncommitted one is present, and none is partially applied.

use crate::cluster::Cluster;
use crate::pacer::Pacer;
use crate::rng::Rng;
use crate::server::Server;
use crate::wire::{Client, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// Number of accounts, which are numbered from 0.
pub const ACCOUNTS: i64 = 60;
/// The initial balance of each account.
pub const OPENING_BALANCE: i64 = 1000;
/// The total balance, which never changes.
pub const TOTAL_BALANCE: i64 = ACCOUNTS * OPENING_BALANCE;
/// Size of each client's range of transfer IDs.
const IDS_PER_CLIENT: i64 = 100_000_000;

/// Returns the statements that create the bank. If `is_distributed` is true, they include Atoll's distribution clauses.
pub fn setup(is_distributed: bool, clients: i64) -> Vec<String> {
    let clause = |text: &str| {
        if is_distributed { format!(" {text}") } else { String::new() }
    };
    let mut statements = Vec::new();
    if is_distributed {
        statements.extend((1..=3).map(|n| format!("CREATE SITE s{n} ENGINE embedded")));
    }
    let hash = "PARTITION BY HASH (id) WITH (fragments = 6, sites = 's1, s2, s3')";
    statements.push(format!("CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL){}", clause(hash)));
    statements.push(format!(
        "CREATE TABLE journal (id bigint PRIMARY KEY, source int, target int, amount bigint){}",
        clause(hash)
    ));
    statements.push("CREATE INDEX journal_source ON journal (source)".to_string());
    statements.push(format!(
        "CREATE TABLE marks (client int PRIMARY KEY, last bigint){}",
        clause("WITH (sites = 's1, s2, s3', replication = 'all')")
    ));
    statements
        .push(format!("INSERT INTO accounts SELECT g, {OPENING_BALANCE} FROM generate_series(0, {}) g", ACCOUNTS - 1));
    statements.push(format!("INSERT INTO marks SELECT g, -1 FROM generate_series(0, {}) g", clients - 1));
    statements
}

/// Creates the bank in a cluster, with two replicas of every fragment and three of the table `marks`.
///
/// # Errors
/// Fails with the text and the error of the first statement that fails.
pub fn create_in_cluster(cluster: &Cluster, clients: i64) -> io::Result<()> {
    let replication_options = "replication = 'all', on_replica_down = 'catch_up'";
    let mut client = cluster.connect().map_err(io::Error::other)?;
    for sql in setup(true, clients) {
        let sql = sql.replace("fragments = 6,", &format!("fragments = 6, replicas = 2, {replication_options},"));
        let sql = sql.replace("s3', replication = 'all'", &format!("s3', {replication_options}"));
        client.query(&sql).map_err(|e| io::Error::other(format!("{sql}: {e}")))?;
    }
    Ok(())
}

/// Waits until the cluster has no in-doubt transactions and every replica is in the state `serving`, and then audits
/// the bank.
///
/// # Errors
/// Fails if the cluster does not reach that state in time.
///
/// # Panics
/// Panics if the audit fails, with the violations and the tail of every log.
pub fn wait_and_audit(cluster: &Cluster, tellers: &[Teller]) -> io::Result<()> {
    cluster.eventually("no transaction is in doubt", |client| {
        Ok(client.query("SELECT count(*) FROM atoll.in_doubt")?.scalar() == Some("0"))
    })?;
    cluster.eventually("every replica is serving", |client| {
        Ok(client.query("SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'")?.scalar() == Some("0"))
    })?;
    // The audit may run on a node that is still rejoining. Only its errors are retried, not its findings.
    let mut violations = vec![];
    cluster.eventually("the bank is audited", |client| {
        violations = audit(client, tellers)?;
        Ok(true)
    })?;
    assert!(violations.is_empty(), "{}\n{}", violations.join("\n"), cluster.logs());
    Ok(())
}

/// A client of the bank workload, with its record of transfers.
#[derive(Debug)]
pub struct Teller {
    number: i64,
    rng: Rng,
    next_transfer_id: i64,
    /// The statement that starts each transaction.
    begin: &'static str,
    /// Transfers whose COMMIT was acknowledged.
    acknowledged: BTreeSet<i64>,
    /// Transfers whose COMMIT was sent without a definite result. Each must be fully applied or absent.
    in_doubt: BTreeSet<i64>,
    /// Number of transactions that failed with a retryable error such as 40001.
    pub retries: u64,
}

impl Teller {
    /// Creates the client with the given number, counting from 0.
    pub fn new(number: i64, seed: u64) -> Self {
        let rng = Rng::new(seed.wrapping_add(number as u64 * 7919));
        Teller {
            number,
            rng,
            next_transfer_id: number * IDS_PER_CLIENT,
            begin: "BEGIN",
            acknowledged: BTreeSet::new(),
            in_doubt: BTreeSet::new(),
            retries: 0,
        }
    }

    /// Makes the client's transfers serializable.
    pub fn serializable(self) -> Self {
        Teller { begin: "BEGIN ISOLATION LEVEL SERIALIZABLE", ..self }
    }

    /// Returns the number of acknowledged transfers.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// Transfers money until `stop` is set or the connection is lost.
    ///
    /// # Errors
    /// Fails on any error that matches neither [`is_transient`] nor [`is_interrupted`].
    pub fn run_transfers(&mut self, server: &dyn Server, stop: &AtomicBool) -> Result<(), Error> {
        self.run_session(server, |_| stop.load(Ordering::Relaxed))
    }

    /// Transfers money until `is_done` returns true, and reconnects when the connection is lost.
    ///
    /// # Errors
    /// See [`Teller::run_transfers`].
    pub fn run_across_faults(
        &mut self,
        server: &dyn Server,
        mut pacer: Pacer,
        is_done: impl Fn(&Teller) -> bool,
    ) -> Result<(), Error> {
        while !is_done(self) {
            self.run_session(server, |teller| {
                pacer.pause();
                is_done(teller)
            })?;
            pacer.pause();
        }
        Ok(())
    }

    fn run_session(&mut self, server: &dyn Server, mut is_done: impl FnMut(&Teller) -> bool) -> Result<(), Error> {
        let Ok(mut client) = server.connect() else {
            return Ok(());
        };
        while !is_done(self) {
            match self.transfer(&mut client) {
                Ok(()) => {}
                Err(Error::Io(_)) => return Ok(()),
                Err(Error::Sql { sqlstate, .. }) if is_transient(&sqlstate) => {
                    self.retries += 1;
                    if client.query("ROLLBACK").is_err() {
                        return Ok(());
                    }
                }
                // The server is stopping, the cluster's term has ended, or a site is temporarily down.
                Err(Error::Sql { sqlstate, .. }) if is_interrupted(&sqlstate) => return Ok(()),
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }

    /// Runs one transfer.
    ///
    /// # Errors
    /// Any error from the server. The transaction may still be open.
    pub fn transfer(&mut self, client: &mut Client) -> Result<(), Error> {
        let id = self.next_transfer_id;
        self.next_transfer_id += 1;
        let source = self.rng.between(0, ACCOUNTS - 1);
        let target = self.rng.between(0, ACCOUNTS - 1);
        let amount = self.rng.between(1, 50);
        let text = |n: i64| n.to_string();
        client.query(self.begin)?;
        let debit = "UPDATE accounts SET balance = balance - $2 WHERE id = $1";
        let credit = "UPDATE accounts SET balance = balance + $2 WHERE id = $1";
        client.execute(debit, &[Some(&text(source)), Some(&text(amount))])?;
        client.execute(credit, &[Some(&text(target)), Some(&text(amount))])?;
        client.query(&format!("INSERT INTO journal VALUES ({id}, {source}, {target}, {amount})"))?;
        client.query(&format!("UPDATE marks SET last = {id} WHERE client = {}", self.number))?;
        if self.rng.chance(5) {
            client.query("ROLLBACK")?;
            return Ok(());
        }
        self.in_doubt.insert(id);
        match client.query("COMMIT") {
            Ok(reply) => {
                assert_eq!(reply.tag, "COMMIT", "unexpected command tag for COMMIT");
                self.in_doubt.remove(&id);
                self.acknowledged.insert(id);
                Ok(())
            }
            Err(Error::Sql { sqlstate, message }) => {
                // The transfer was rolled back, unless the outcome is unknown or the error closed the connection.
                if sqlstate != "40003" && !sqlstate.starts_with("57") {
                    self.in_doubt.remove(&id);
                }
                Err(Error::Sql { sqlstate, message })
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns true if the SQLSTATE means that the transaction should be retried.
pub fn is_transient(sqlstate: &str) -> bool {
    matches!(sqlstate, "40001" | "40P01" | "55P03")
}

/// Returns true if the SQLSTATE means that the client should reconnect or try later.
pub fn is_interrupted(sqlstate: &str) -> bool {
    sqlstate.starts_with("57P") || matches!(sqlstate, "57R01" | "40003" | "08006")
}

fn query_integers(client: &mut Client, sql: &str) -> Result<Vec<Vec<i64>>, Error> {
    let reply = client.query(sql)?;
    let number = |v: Option<String>| v.and_then(|t| t.parse().ok()).unwrap_or(i64::MIN);
    Ok(reply.rows.into_iter().map(|row| row.into_iter().map(number).collect()).collect())
}

/// Checks the bank against the clients' records, and returns one line per violation.
///
/// # Errors
/// Fails if a query fails.
pub fn audit(client: &mut Client, tellers: &[Teller]) -> Result<Vec<String>, Error> {
    let mut violations = Vec::new();
    let balances: BTreeMap<i64, i64> =
        query_integers(client, "SELECT id, balance FROM accounts")?.into_iter().map(|r| (r[0], r[1])).collect();
    let journal: BTreeMap<i64, Vec<i64>> = query_integers(client, "SELECT id, source, target, amount FROM journal")?
        .into_iter()
        .map(|r| (r[0], r))
        .collect();

    let sum: i64 = balances.values().sum();
    if sum != TOTAL_BALANCE || balances.len() as i64 != ACCOUNTS {
        violations.push(format!(
            "{} accounts hold {sum}, expected {ACCOUNTS} accounts holding {TOTAL_BALANCE}",
            balances.len()
        ));
    }
    let mut replayed: BTreeMap<i64, i64> = (0..ACCOUNTS).map(|id| (id, OPENING_BALANCE)).collect();
    for row in journal.values() {
        *replayed.entry(row[1]).or_default() -= row[3];
        *replayed.entry(row[2]).or_default() += row[3];
    }
    if balances != replayed {
        let differing: Vec<_> = balances.iter().filter(|(id, b)| replayed.get(id) != Some(b)).take(5).collect();
        violations.push(format!("balances do not match the journal; first differences: {differing:?}"));
    }
    for source in sources_to_audit(&journal, tellers) {
        let in_index = query_integers(client, &format!("SELECT count(*) FROM journal WHERE source = {source}"))?[0][0];
        let in_table = journal.values().filter(|row| row[1] == source).count() as i64;
        if in_index != in_table {
            violations.push(format!(
                "account {source} has {in_index} journal rows in the index, but {in_table} in the table"
            ));
        }
    }

    let mut possibly_committed = BTreeSet::new();
    for teller in tellers {
        let missing: Vec<_> = teller.acknowledged.iter().filter(|id| !journal.contains_key(id)).collect();
        if !missing.is_empty() {
            let n = missing.len();
            let first = missing[0];
            violations
                .push(format!("client {}: {n} acknowledged transfers are lost, starting with {first}", teller.number));
        }
        possibly_committed.extend(teller.acknowledged.iter().chain(&teller.in_doubt).copied());
        let range = teller.number * IDS_PER_CLIENT..(teller.number + 1) * IDS_PER_CLIENT;
        let last = journal.range(range).next_back().map_or(-1, |(id, _)| *id);
        // Read `marks` six times, to reach each of its three replicas twice.
        for _ in 0..6 {
            let mark =
                query_integers(client, &format!("SELECT last FROM marks WHERE client = {}", teller.number))?[0][0];
            if mark != last {
                violations.push(format!(
                    "client {}: table \"marks\" records transfer {mark}, but the last one in the journal is {last}",
                    teller.number
                ));
                break;
            }
        }
    }
    let unexpected: Vec<_> = journal.keys().filter(|id| !possibly_committed.contains(id)).collect();
    if let Some(first) = unexpected.first() {
        violations
            .push(format!("found {} transfers that were never committed, starting with {first}", unexpected.len()));
    }
    Ok(violations)
}

/// Returns the accounts whose journal rows are counted through the index. Each takes a query over all fragments, so a
/// default run checks only the transfers that a fault is likely to hit: each client's last one, and those in doubt.
fn sources_to_audit(journal: &BTreeMap<i64, Vec<i64>>, tellers: &[Teller]) -> BTreeSet<i64> {
    if crate::is_thorough() {
        return (0..ACCOUNTS).collect();
    }
    let transfers = tellers.iter().flat_map(|teller| teller.in_doubt.iter().chain(teller.acknowledged.iter().max()));
    transfers.filter_map(|id| journal.get(id)).map(|row| row[1]).collect()
}
