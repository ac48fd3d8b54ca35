//! Backs up a cluster on three engines under load, crashes, moves and DDL, and restores it to random times.
//!
//! `ATOLL_RESTORE_ROUNDS` sets the number of rounds, and `ATOLL_RESTORE_SEED` the seed.

use super::{Vault, await_archive};
use atoll_e2e::bank::{self, OPENING_BALANCE, TOTAL_BALANCE, Teller, is_interrupted, is_transient};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Worker, Workload};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant, UNIX_EPOCH};

fn micros() -> i64 {
    UNIX_EPOCH.elapsed().expect("the clock is after 1970").as_micros() as i64
}

/// Writes 0, 1, 2 and so on to three counters at different sites in turn, each in a commit of its own.
#[derive(Default)]
struct Counting {
    /// The time at which each number was first sent.
    sent: Vec<i64>,
    /// The time at which each number was acknowledged.
    acknowledged: Vec<i64>,
}

impl Worker for Counting {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let number = self.acknowledged.len();
        self.sent.resize(number + 1, micros());
        client.query(&format!("UPDATE counter{} SET n = greatest(n, {number})", number % 3 + 1))?;
        self.acknowledged.push(micros());
        Ok(())
    }
}

impl Counting {
    /// Checks that a state has all commits up to one that was the latest at some time in `period`.
    fn audit(&self, client: &mut Client, period: &RangeInclusive<i64>) {
        let values = rows(client, "TABLE counter1 UNION ALL TABLE counter2 UNION ALL TABLE counter3 ORDER BY 1");
        let last: usize = values[2].parse().expect("a number");
        assert_eq!(values, [last - 2, last - 1, last].map(|n| n.to_string()), "an earlier commit is missing");
        assert!(self.sent[last] <= *period.end(), "commit {last} began after {period:?}");
        let next = self.acknowledged.get(last + 1);
        assert!(next.is_none_or(|time| time >= period.start()), "a commit of {next:?} is missing at {period:?}");
    }
}

/// Checks that the bank has whole transfers only.
fn audit_bank(client: &mut Client) {
    assert_eq!(rows(client, "SELECT sum(balance) FROM accounts"), [TOTAL_BALANCE.to_string()]);
    let balances = format!(
        "SELECT id FROM (SELECT id, {OPENING_BALANCE} - balance AS n FROM accounts UNION ALL
         SELECT source, -amount FROM journal UNION ALL SELECT target, amount FROM journal) t
         GROUP BY id HAVING sum(n) <> 0"
    );
    let marks =
        "SELECT * FROM marks WHERE last <> (SELECT coalesce(max(id), -1) FROM journal WHERE id / 100000000 = client)";
    assert_eq!([rows(client, &balances), rows(client, marks)].concat(), [""; 0]);
}

/// Runs a statement on a node until no earlier fault interrupts it, and returns its first value.
pub(super) fn retry(node: &dyn Server, sql: &str) -> String {
    let started = Instant::now();
    loop {
        match node.connect().and_then(|mut client| client.query(sql)) {
            Ok(reply) => return reply.rows.first().and_then(|row| row[0].clone()).unwrap_or_default(),
            Err(error) => {
                let is_busy = |state| matches!(state, "55000" | "55006");
                let may_pass =
                    error.sqlstate().is_none_or(|own| is_transient(own) || is_interrupted(own) || is_busy(own));
                assert!(may_pass && started.elapsed() < CLUSTER_TIMEOUT, "{sql}: {error}");
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

struct System {
    cluster: Cluster,
    postgres: PostgreSql,
    forwarder: Forwarder,
    mariadb: MariaDb,
    rng: Rng,
}

impl System {
    fn start(seed: u64) -> Self {
        let cluster = Cluster::start_unreplicated(3);
        let postgres = PostgreSql::start();
        let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
        let client = &mut connect(&cluster);
        let database = mariadb.fresh_database().expect("should create a database");
        let forwarder = Forwarder::to(postgres.address()).expect("should listen");
        let url = postgres.url().replace(&postgres.address().to_string(), &forwarder.address().to_string());
        run(client, "CREATE SITE s1 ENGINE embedded OPTIONS (node '2')");
        run(client, &format!("CREATE SITE s2 ENGINE postgres OPTIONS (url '{url}')"));
        run(client, &format!("CREATE SITE s3 ENGINE mysql OPTIONS (url '{database}')"));
        bank::setup(true, 2).iter().filter(|sql| !sql.starts_with("CREATE SITE")).for_each(|sql| run(client, sql));
        for site in 1..=3 {
            run(client, &format!("CREATE TABLE counter{site} (n int) WITH (sites = 's{site}')"));
            run(client, &format!("INSERT INTO counter{site} VALUES (-1)"));
        }
        System { cluster, postgres, forwarder, mariadb, rng: Rng::new(seed) }
    }

    fn run(&mut self, sql: &str) -> String {
        println!("{sql}");
        retry(self.cluster.node(1 + self.rng.below(3)), sql)
    }

    fn move_and_alter(&mut self) {
        let table = *self.rng.pick(&["accounts", "journal"]);
        let number = self.rng.below(6);
        let from = self.run(&format!("SELECT site FROM atoll.replicas WHERE fragment = '{table}_{number}'"));
        let others: Vec<&str> = ["s1", "s2", "s3"].into_iter().filter(|site| *site != from).collect();
        let to = *self.rng.pick(&others);
        self.run(&format!("MOVE FRAGMENT {table}_{number} TO {to}"));
        let statement = *self.rng.pick(&[
            "ALTER TABLE accounts ADD IF NOT EXISTS extra int DEFAULT 5",
            "ALTER TABLE accounts DROP IF EXISTS extra",
            "ALTER TABLE accounts ALTER balance TYPE bigint USING balance + 0",
            "CREATE INDEX IF NOT EXISTS negated ON accounts ((-balance))",
            "DROP INDEX IF EXISTS negated",
        ]);
        self.run(statement);
    }

    fn crash(&mut self, round: u64) -> std::io::Result<()> {
        let node = match round % 4 {
            0 => self.cluster.coordinator()?,
            1 => {
                // The server gets a new port.
                self.postgres.crash();
                return self.postgres.start_again().map(|()| self.forwarder.redirect_to(self.postgres.address()));
            }
            2 => {
                self.mariadb.crash();
                return self.mariadb.start_again();
            }
            _ => 1 + self.rng.below(3),
        };
        self.cluster.kill(node);
        self.cluster.restart(node)
    }

    /// Takes a backup. Returns the clause that restores it, and the period that contains its moment.
    fn back_up(&mut self, location: &str) -> (String, RangeInclusive<i64>) {
        let started = micros();
        let id = self.run(&format!("BACKUP TO {location}"));
        (format!("WITH (sites = '* = main', backup = '{id}')"), started..=micros())
    }

    /// Returns the clause that restores a random time since `start`, and that time.
    fn random_time(&mut self, start: i64) -> (String, RangeInclusive<i64>) {
        let time = self.rng.between(start, micros());
        let text = self.run(&format!("SELECT timestamptz 'epoch' + interval '{time} microseconds'"));
        (format!("AS OF '{text}' WITH (sites = '* = main')"), time..=time)
    }
}

#[test]
fn restored_states_are_consistent_under_faults() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let rounds = setting("ATOLL_RESTORE_ROUNDS", 2);
    let seed = setting("ATOLL_RESTORE_SEED", 1);
    let mut system = System::start(seed);
    let vault = Vault::new();
    let mut points = vec![];
    let addresses = [1, 2, 3].map(|node| system.cluster.node(node).address());
    let mut first = Teller::new(0, seed);
    let mut second = Teller::new(1, seed);
    let mut counting = Counting::default();
    let connect_worker = |index: usize| Client::connect(addresses[index], "atoll", "atoll");
    let errors = Workload::run_during(vec![&mut first, &mut second, &mut counting], &connect_worker, |workload| {
        // A backup finds its moment in another way while the log is off.
        for _ in 0..rounds.div_ceil(4) {
            workload.wait_for_progress();
            points.push(system.back_up(&vault.url));
        }
        vault.start_log(&mut connect(&system.cluster));
        for round in 0..rounds {
            let started = micros();
            system.move_and_alter();
            points.push(system.random_time(started));
            system.crash(round).expect("server should start again");
            let restarted = micros();
            workload.wait_for_progress();
            points.push(system.random_time(restarted));
            points.push(system.back_up("vault"));
        }
    });
    assert_eq!(errors, [""; 0]);
    await_archive(&mut connect(&system.cluster));
    drop(system);
    let target = Atoll::start();
    let client = &mut connect(&target);
    for (clause, period) in points {
        println!("{clause}: {:?}", rows(client, &format!("RESTORE FROM {} {clause}", vault.url)));
        audit_bank(client);
        counting.audit(client, &period);
        run(client, "DROP TABLE accounts, journal, marks, counter1, counter2, counter3");
    }
}
