//! Tests that a replication slot continues its snapshot exactly, while all nodes write, fail and move data.

use super::TestResult;
use atoll_e2e::bank::{is_interrupted, is_transient};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::pacer::Pacer;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ACCOUNTS: usize = 60;
const READ_ACCOUNTS: &str = "SELECT id, balance, version FROM accounts";
const LOST_SLOTS: &str = "SELECT slot_name, wal_status = 'lost' FROM pg_replication_slots";

/// The balance and the version of each account.
type Accounts = BTreeMap<i64, (i64, i64)>;

fn parse_account<'a>(fields: impl Iterator<Item = &'a str>) -> (i64, (i64, i64)) {
    let numbers: Vec<i64> = fields.map(|field| field.parse().expect("a field should be a number")).collect();
    (numbers[0], (numbers[1], numbers[2]))
}

fn parse_accounts(lines: &[String]) -> Accounts {
    lines.iter().map(|line| parse_account(line.split(','))).collect()
}

/// Runs a statement that can be repeated. A slot stays active until the node of its last session is known to be down.
fn retry(node: &dyn Server, sql: &str) -> Vec<String> {
    let started = Instant::now();
    loop {
        match node.connect().and_then(|mut client| client.query(sql)) {
            Ok(reply) => return reply.rows.into_iter().flatten().flatten().collect(),
            Err(error) => {
                let is_passing = |state: &str| is_transient(state) || is_interrupted(state) || state == "55006";
                assert!(
                    error.sqlstate().is_none_or(is_passing) && started.elapsed() < CLUSTER_TIMEOUT,
                    "{sql}: {error}"
                );
            }
        }
        atoll_e2e::pause_polling(started);
    }
}

/// A copy of the table that a slot keeps current.
struct Replica {
    slot: String,
    accounts: Accounts,
}

impl Replica {
    /// Creates a slot at one node. If there is an importer, it reads the slot's snapshot.
    fn create(slot: &str, node: &dyn Server, importer: Option<&dyn Server>) -> Replica {
        let connected = Client::connect_for_replication(node.address(), node.user(), node.database());
        let client = &mut connected.expect("should connect");
        let create = format!("CREATE_REPLICATION_SLOT {slot} LOGICAL test_decoding");
        let lines = if let Some(importer) = importer {
            let created = rows(client, &format!("{create} (SNAPSHOT 'export')")).concat();
            let snapshot = created.split(',').nth(2).expect("the result should name a snapshot");
            let reader = &mut connect(importer);
            run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ");
            run(reader, &format!("SET TRANSACTION SNAPSHOT '{snapshot}'"));
            rows(reader, READ_ACCOUNTS)
        } else {
            run(client, "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ");
            run(client, &format!("{create} (SNAPSHOT 'use')"));
            rows(client, READ_ACCOUNTS)
        };
        Replica { slot: slot.to_owned(), accounts: parse_accounts(&lines) }
    }

    /// Returns the unconfirmed changes, each after its LSN.
    fn peek(&self, node: &dyn Server) -> Vec<String> {
        retry(
            node,
            &format!("SELECT lsn || ' ' || data FROM pg_logical_slot_peek_changes('{}', NULL, NULL)", self.slot),
        )
    }

    /// Applies and confirms all changes so far. Returns false if there were none.
    fn catch_up(&mut self, node: &dyn Server) -> bool {
        let lines = self.peek(node);
        for line in &lines {
            if let Some((_, fields)) = line.split_once("table public.accounts: UPDATE: ") {
                let (id, new) = parse_account(fields.split(' ').filter_map(|field| field.rsplit(':').next()));
                let (_, old_version) = self.accounts.insert(id, new).expect("the account should exist");
                assert_eq!(new.1, old_version + 1, "a change is missing, repeated or out of order: {line}");
            } else {
                assert!(line.contains(" BEGIN ") || line.contains(" COMMIT "), "{line}");
                assert_eq!(self.accounts.values().map(|(balance, _)| balance).sum::<i64>(), 0, "{line}");
            }
        }
        let Some((lsn, _)) = lines.last().and_then(|line| line.split_once(' ')) else { return false };
        retry(node, &format!("SELECT pg_replication_slot_advance('{}', '{lsn}')", self.slot));
        true
    }

    fn await_changes(&mut self, node: &dyn Server) {
        let started = Instant::now();
        while !self.catch_up(node) {
            assert!(started.elapsed() < CLUSTER_TIMEOUT, "slot {} gets no changes", self.slot);
            atoll_e2e::pause_polling(started);
        }
    }
}

/// Stops the writers, also if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Transfers between random accounts. Any outcome is fine, because the replicas are compared with the table.
fn transfer_until(stop: &AtomicBool, address: SocketAddr, (user, database): &(String, String), seed: u64) {
    let mut rng = Rng::new(seed);
    let mut pacer = Pacer::one_of(3);
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        // Ascending IDs rule out deadlocks.
        let from = rng.below(ACCOUNTS / 2);
        let to = ACCOUNTS / 2 + rng.below(ACCOUNTS / 2);
        let update = "UPDATE accounts SET version = version + 1, balance = balance";
        let sql = format!("{update} - 1 WHERE id = {from}; {update} + 1 WHERE id = {to}");
        client = client.or_else(|| Client::connect(address, user, database).ok());
        client.take_if(|client| client.query(&sql).is_err());
        pacer.pause();
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Moves a fragment of the table and the stream itself, and changes the table's layout.
    Relocate,
    KillCoordinator,
    /// Kills the node at this distance from the coordinator.
    KillOther(usize),
    PauseCoordinator,
    KillAll,
}

impl Fault {
    /// Injects the fault, and checks that the slot has the same changes and LSNs afterwards.
    fn inject(self, cluster: &mut Cluster, replica: &mut Replica) -> TestResult {
        let coordinator = cluster.coordinator()?;
        let node_at = |distance: usize| 1 + (coordinator - 1 + distance) % 3;
        let victim = if let Fault::KillOther(distance) = self { node_at(distance) } else { coordinator };
        let survivor = 1 + victim % 3;
        let before = replica.peek(cluster.node(victim));
        match self {
            Fault::Relocate => relocate(cluster),
            Fault::KillCoordinator | Fault::KillOther(_) => cluster.kill(victim),
            Fault::PauseCoordinator => {
                cluster.signal(victim, "-STOP")?;
                std::thread::sleep(Duration::from_secs(4));
                cluster.signal(victim, "-CONT")?;
            }
            Fault::KillAll => {
                (1..=3).for_each(|id| cluster.kill(id));
                (1..=3).try_for_each(|id| cluster.launch(id))?;
            }
        }
        assert!(replica.peek(cluster.node(survivor)).starts_with(&before), "{self:?} has changed the stream");
        replica.catch_up(cluster.node(survivor));
        replica.await_changes(cluster.node(survivor));
        if !cluster.node(victim).is_running() {
            cluster.restart(victim)?;
        }
        Ok(())
    }
}

fn relocate(cluster: &Cluster) {
    let client = &mut connect(cluster);
    for table in ["accounts", "atoll.change_stream"] {
        let target = "CASE site WHEN 'default_1' THEN 'default_2' ELSE 'default_1' END";
        let command = format!("format('MOVE FRAGMENT %I TO %s', fragment, {target})");
        let sql = format!("SELECT {command} FROM atoll.replicas WHERE table_name = '{table}' LIMIT 1");
        let command = rows(client, &sql).concat();
        assert!(!command.is_empty(), "{table} has no replica");
        run(client, &command);
    }
    run(client, "ALTER TABLE accounts SET (fragments = 5)");
}

fn check_under_load(mut cluster: Cluster, options: &str, faults: &[Fault]) -> TestResult {
    let client = &mut connect(&cluster);
    run(client, &format!("CREATE TABLE accounts (id int PRIMARY KEY, balance int, version int) {options}"));
    run(client, &format!("INSERT INTO accounts SELECT g, 0, 0 FROM generate_series(0, {ACCOUNTS} - 1) g"));
    let login = (cluster.user().to_owned(), cluster.database().to_owned());
    let stop = AtomicBool::new(false);
    let mut replicas = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for id in 1..=3 {
            let address = cluster.node(id).address();
            let stop = &stop;
            let login = &login;
            scope.spawn(move || transfer_until(stop, address, login, id as u64));
        }
        await_query_result(client, "SELECT sum(version) > 10 FROM accounts", &["t"]);
        let mut used = Replica::create("used", cluster.node(2), None);
        // This slot is read only at the end.
        let exported = Replica::create("exported", cluster.node(3), Some(cluster.node(1)));
        used.await_changes(cluster.node(1));
        faults.iter().try_for_each(|fault| fault.inject(&mut cluster, &mut used)).map(|()| [used, exported])
    })?;
    // A transfer whose node was killed has ended once its locks are free.
    retry(cluster.node(1), "SELECT 1 FROM accounts FOR UPDATE");
    let expected = parse_accounts(&retry(cluster.node(1), "SELECT concat_ws(',', id, balance, version) FROM accounts"));
    for (replica, id) in replicas.iter_mut().zip(2..) {
        replica.catch_up(cluster.node(id));
        assert_eq!(replica.accounts, expected, "slot {}", replica.slot);
    }
    Ok(())
}

#[test]
fn slot_continues_its_snapshot_across_moves_and_a_failover() -> TestResult {
    check_under_load(Cluster::start_spread(3), "", &[Fault::Relocate, Fault::KillCoordinator])
}

#[test]
#[ignore = "long tier: every fault under each placement"]
fn slot_continues_its_snapshot_across_all_faults() -> TestResult {
    use Fault::{KillAll, KillCoordinator, KillOther, PauseCoordinator, Relocate};
    let faults = [KillOther(1), KillCoordinator, PauseCoordinator, KillOther(2), KillAll].repeat(2);
    check_under_load(Cluster::start(3), "", &faults)?;
    check_under_load(Cluster::start_spread(3), "", &[&[Relocate][..], &faults[..]].concat())?;
    let write_all = "WITH (fragments = 3, replicas = 3, replication = 'all', on_replica_down = 'catch_up')";
    check_under_load(Cluster::start_unreplicated(3), write_all, &[KillCoordinator])
}

#[test]
fn snapshot_of_a_slot_covers_groups_and_an_external_database() {
    let cluster = Cluster::start(3);
    let postgres = PostgreSql::start();
    let node = cluster.node(2);
    let client = &mut connect(node);
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, "CREATE TABLE inside (id int PRIMARY KEY)");
    run(client, "CREATE TABLE outside (id int PRIMARY KEY) WITH (sites = 'pg')");
    run(client, "INSERT INTO inside VALUES (1); INSERT INTO outside VALUES (1)");

    let connected = Client::connect_for_replication(node.address(), node.user(), node.database());
    let reader = &mut connected.expect("should connect");
    let started = Instant::now();
    for attempt in 0.. {
        run(reader, "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ");
        let create = format!("CREATE_REPLICATION_SLOT s{attempt} LOGICAL test_decoding (SNAPSHOT 'use')");
        let Err(error) = reader.query(&create) else { break };
        // On a busy machine, the snapshots can take longer than commits may be paused.
        assert!(error.sqlstate() == Some("55P03") && started.elapsed() < CLUSTER_TIMEOUT, "{error}");
        run(reader, "ROLLBACK");
    }
    run(client, "INSERT INTO inside VALUES (2); INSERT INTO outside VALUES (2)");
    assert_eq!(rows(reader, "SELECT id FROM inside"), ["1"]);
    assert_eq!(rows(reader, "SELECT id FROM outside"), ["1"]);
}

/// Creates a table that only one node stores, and the slot `kept`. Returns that node, and a client of another.
fn depend_on_one_node(cluster: &Cluster) -> Result<(usize, Client), Box<dyn std::error::Error>> {
    let victim = 1 + cluster.coordinator()? % 3;
    let mut client = connect(cluster.node(1 + victim % 3));
    let sites = format!("SELECT name FROM atoll.sites WHERE node = {victim} AND engine = 'embedded'");
    let site = rows(&mut client, &sites).concat();
    run(&mut client, &format!("CREATE TABLE fragile (id int PRIMARY KEY) WITH (sites = '{site}')"));
    run(&mut client, "SELECT pg_create_logical_replication_slot('kept', 'test_decoding')");
    Ok((victim, client))
}

#[test]
#[ignore = "long tier: waits for the removal of a node"]
fn slots_of_a_failed_node_are_released_and_lost_changes_invalidate_them() -> TestResult {
    let mut cluster = Cluster::start(3);
    let (victim, mut client) = depend_on_one_node(&cluster)?;
    let holder = &mut connect(cluster.node(victim));
    run(holder, "SELECT pg_create_logical_replication_slot('brief', 'test_decoding', true)");
    assert_eq!(expect_sql_error(&mut client, "SELECT pg_drop_replication_slot('brief')").0, "55006");
    run(&mut client, "INSERT INTO fragile VALUES (1)");
    cluster.kill(victim);
    await_query_result(&mut client, LOST_SLOTS, &["kept,f"]);
    cluster.restart_empty(victim)?;
    await_query_result(&mut client, LOST_SLOTS, &["kept,t"]);
    Ok(())
}

#[test]
#[ignore = "long tier: waits for the check of the backlog"]
fn changes_that_cannot_be_merged_count_toward_the_limit() -> TestResult {
    let mut cluster = Cluster::start(3);
    let (victim, mut client) = depend_on_one_node(&cluster)?;
    run(&mut client, "CREATE TABLE t (body text)");
    run(&mut client, "ALTER CLUSTER SET slot_disk_limit = '1MB'");
    cluster.kill(victim);
    retry(cluster.node(1 + victim % 3), "INSERT INTO t VALUES (repeat('x', 2000000))");
    await_query_result(&mut client, LOST_SLOTS, &["kept,t"]);
    Ok(())
}
