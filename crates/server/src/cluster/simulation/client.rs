//! The simulated clients of a node. They transfer money, read the total, and record the outcome of each transaction.
//!
//! Checked invariant: an acknowledged transfer is present, and a definitely rejected one is absent. Other transfers may
//! be either.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::{Error, ErrorKind, Outcome, Result, Row, SqlType, Value};
use atoll_ports::rows::value_at;
use atoll_ports::session::{Execution, Session, Startup};
use atoll_ports::task::TaskSet;
use atoll_sim::Rng;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::node::NODES;
use crate::cluster::AvailabilityWatch;

const ACCOUNTS: u64 = 24;
const INITIAL_BALANCE: u64 = 100;

/// Number of clients on each node that transfer money.
const TRANSFER_CLIENTS: u64 = 2;

const SETUP: &str = "
    CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL) PARTITION BY HASH (id)
      WITH (fragments = 6, replicas = 2, replication = 'all', on_replica_down = 'catch_up');
    CREATE TABLE transfers (id bigint PRIMARY KEY) PARTITION BY HASH (id)
      WITH (fragments = 3, replicas = 2, replication = 'all', on_replica_down = 'catch_up');
    CREATE TABLE pairs (id int PRIMARY KEY, n bigint NOT NULL) PARTITION BY HASH (id)
      WITH (fragments = 6, replicas = 2, replication = 'all', on_replica_down = 'catch_up')";

/// The same tables on default groups, which store the commit decisions.
const SETUP_ON_GROUPS: &str = "
    ALTER CLUSTER SET default_replication = 'quorum';
    CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL);
    CREATE TABLE transfers (id bigint PRIMARY KEY);
    CREATE TABLE pairs (id int PRIMARY KEY, n bigint NOT NULL)";

/// The threshold is so low that tables spread during the faults.
const START_TOGETHER: &str = "
    ALTER CLUSTER SET default_layout = 'together';
    ALTER CLUSTER SET spread_threshold = '512B'";

/// The placement of the clients' tables.
#[derive(Clone, Copy, Default, Debug)]
pub enum Layout {
    /// Each fragment has two replicas, and no replica group.
    #[default]
    TwoReplicas,
    /// Default tables with fragments in all groups.
    Spread,
    /// Default tables that start in one group.
    Together,
}

impl Layout {
    /// Chooses a layout of default tables.
    pub fn on_groups(seed: u64) -> Layout {
        if seed.is_multiple_of(2) { Layout::Together } else { Layout::Spread }
    }

    fn setup(self) -> String {
        match self {
            Layout::TwoReplicas => SETUP.into(),
            Layout::Spread => format!("ALTER CLUSTER SET default_layout = 'spread'; {SETUP_ON_GROUPS}"),
            Layout::Together => format!("{START_TOGETHER}; {SETUP_ON_GROUPS}"),
        }
    }
}

/// The number of pairs of rows that are always incremented together.
const PAIRS: usize = 3;

/// The phase of the simulation.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Phase {
    /// Clients transfer money while faults are injected.
    #[default]
    Faults,
    /// Faults have ended, and the cluster must recover.
    Recovery,
}

/// The statistics of a run.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub struct Counts {
    pub transfers: usize,
    pub rejected: usize,
    pub unknown: usize,
    pub sums: usize,
    pub tables: usize,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.transfers += other.transfers;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.sums += other.sums;
        self.tables += other.tables;
    }
}

/// The outcomes recorded by all clients. They are kept outside the nodes, so they survive node crashes.
#[derive(Default)]
pub struct Ledger(Mutex<LedgerState>);

/// The outcomes of a series of numbered operations.
#[derive(Default)]
struct OutcomeLog {
    last_id: i64,
    acknowledged: BTreeSet<i64>,
    rejected: BTreeSet<i64>,
}

impl OutcomeLog {
    fn next_id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    fn record<T>(&mut self, id: i64, outcome: Result<T>) {
        match outcome {
            Ok(_) => drop(self.acknowledged.insert(id)),
            Err(error) if error.outcome() == Outcome::Determinate => drop(self.rejected.insert(id)),
            Err(_) => {}
        }
    }

    /// Compares the IDs that were read with the recorded outcomes, and describes any mismatch. `acknowledged` must have
    /// been captured before the read.
    fn compare(&self, kind: &str, acknowledged: &BTreeSet<i64>, present: &[Row]) -> Option<String> {
        let present: BTreeSet<i64> = present.iter().filter_map(number).collect();
        let lost: Vec<_> = acknowledged.difference(&present).collect();
        let unexpected: Vec<_> = self.rejected.intersection(&present).collect();
        let is_consistent = lost.is_empty() && unexpected.is_empty();
        (!is_consistent).then(|| {
            format!("{kind} {lost:?} were acknowledged but are missing; {unexpected:?} were rejected but are present")
        })
    }
}

#[derive(Default)]
struct LedgerState {
    phase: Phase,
    is_set_up: bool,
    layout: Layout,
    pause_factor: u64,
    /// The number of acknowledged increments of each pair.
    increments: [i64; PAIRS],
    transfers: OutcomeLog,
    tables: OutcomeLog,
    sums: usize,
    recovered_nodes: BTreeSet<u16>,
    /// The first invariant violation, if any.
    violation: Option<String>,
    /// The latest status or error of each node.
    node_status: [String; NODES as usize],
}

impl Ledger {
    pub fn new(layout: Layout, pause_factor: u64) -> Self {
        Ledger(Mutex::new(LedgerState { layout, pause_factor, ..LedgerState::default() }))
    }

    pub fn enter(&self, phase: Phase) {
        self.0.lock().phase = phase;
    }

    pub fn transfers(&self) -> usize {
        self.0.lock().transfers.acknowledged.len()
    }

    /// Returns the number of nodes that have completed the final check.
    pub fn recovered_count(&self) -> usize {
        self.0.lock().recovered_nodes.len()
    }

    pub fn status_report(&self) -> String {
        self.0
            .lock()
            .node_status
            .iter()
            .enumerate()
            .map(|(index, text)| format!("node {}: {text}\n", index + 1))
            .collect()
    }

    /// Returns an error if an invariant was violated.
    pub fn check(&self) -> std::result::Result<(), String> {
        self.0.lock().violation.clone().map_or(Ok(()), Err)
    }

    pub fn counts(&self) -> Counts {
        let state = self.0.lock();
        let transfers = state.transfers.acknowledged.len();
        let rejected = state.transfers.rejected.len();
        let unknown = state.transfers.last_id as usize - transfers - rejected;
        Counts { transfers, rejected, unknown, sums: state.sums, tables: state.tables.acknowledged.len() }
    }

    fn phase(&self) -> Phase {
        self.0.lock().phase
    }

    /// Pauses a client between two transactions.
    async fn pause(&self, millis: u64) {
        let factor = self.0.lock().pause_factor;
        tokio::time::sleep(Duration::from_millis(millis * factor)).await;
    }

    fn record_violation(&self, message: String) {
        self.0.lock().violation.get_or_insert(message);
    }

    fn set_node_status(&self, node: u16, status: impl Display) {
        self.0.lock().node_status[usize::from(node) - 1] = status.to_string();
    }
}

/// Runs a node's clients for the node's lifetime.
pub async fn run_clients(node: u16, seed: u64, availability: AvailabilityWatch, ledger: Arc<Ledger>) {
    if node == 1 && !ledger.0.lock().is_set_up {
        set_up(&availability, &ledger).await;
    }
    while !ledger.0.lock().is_set_up {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut clients = TaskSet::default();
    let mut seeds = Rng::new(seed);
    for _ in 0..TRANSFER_CLIENTS {
        clients.spawn(transfer_money(seeds.bits(), availability.clone(), ledger.clone()));
    }
    clients.spawn(create_tables(seeds.bits(), availability.clone(), ledger.clone()));
    clients.spawn(check_pairs(node, seeds.bits(), availability.clone(), ledger.clone()));
    clients.spawn(check_totals(node, availability, ledger));
    while clients.join_next().await.is_some() {}
    std::future::pending().await
}

async fn set_up(availability: &AvailabilityWatch, ledger: &Ledger) {
    let mut client = Client::new(availability.clone());
    client.wait_for_sites().await;
    let fill = format!("INSERT INTO accounts SELECT g, {INITIAL_BALANCE} FROM generate_series(0, {}) g", ACCOUNTS - 1);
    let fill_pairs = format!("INSERT INTO pairs SELECT g, 0 FROM generate_series(0, {}) g", 2 * PAIRS - 1);
    let setup = ledger.0.lock().layout.setup();
    for sql in setup.split(';').chain([fill.as_str(), fill_pairs.as_str()]) {
        while let Err(error) = client.query(sql).await {
            if error.outcome() != Outcome::Determinate {
                return ledger.record_violation(format!("{sql}: {error}"));
            }
            ledger.set_node_status(1, error);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    ledger.0.lock().is_set_up = true;
}

async fn transfer_money(seed: u64, availability: AvailabilityWatch, ledger: Arc<Ledger>) {
    let mut client = Client::new(availability);
    let mut rng = Rng::new(seed);
    while ledger.phase() == Phase::Faults {
        ledger.pause(rng.between(5, 100)).await;
        let id = ledger.0.lock().transfers.next_id();
        let from = rng.below(ACCOUNTS as usize);
        let to = rng.below(ACCOUNTS as usize);
        let amount = rng.between(1, 9);
        let sql = format!(
            "UPDATE accounts SET balance = balance - {amount} WHERE id = {from};
             UPDATE accounts SET balance = balance + {amount} WHERE id = {to};
             INSERT INTO transfers VALUES ({id})"
        );
        let outcome = client.query(&sql).await;
        ledger.0.lock().transfers.record(id, outcome);
    }
}

/// Increments and reads pairs of rows. Unlike a total, such a read does not involve every node.
async fn check_pairs(node: u16, seed: u64, availability: AvailabilityWatch, ledger: Arc<Ledger>) {
    let mut client = Client::new(availability);
    let mut rng = Rng::new(seed);
    while ledger.phase() == Phase::Faults {
        ledger.pause(rng.between(1, 80)).await;
        let pair = rng.below(PAIRS);
        let condition = format!("WHERE id IN ({}, {})", 2 * pair, 2 * pair + 1);
        let acknowledged = ledger.0.lock().increments[pair];
        if rng.chance(300) {
            let outcome = client.query(&format!("UPDATE pairs SET n = n + 1 {condition}")).await;
            ledger.0.lock().increments[pair] += i64::from(outcome.is_ok());
        } else if let Ok(rows) = client.query(&format!("SELECT n FROM pairs {condition}")).await {
            let values: Vec<i64> = rows.iter().filter_map(number).collect();
            if !matches!(values[..], [a, b] if a == b && a >= acknowledged) {
                ledger
                    .record_violation(format!("node {node} read {values:?} after {acknowledged} increments of a pair"));
            }
        }
    }
}

/// Creates tables at random intervals.
async fn create_tables(seed: u64, availability: AvailabilityWatch, ledger: Arc<Ledger>) {
    let mut client = Client::new(availability);
    let mut rng = Rng::new(seed);
    while ledger.phase() == Phase::Faults {
        tokio::time::sleep(Duration::from_millis(rng.between(200, 6000))).await;
        let id = ledger.0.lock().tables.next_id();
        let outcome = client.query(&format!("CREATE TABLE made{id} (id int PRIMARY KEY)")).await;
        ledger.0.lock().tables.record(id, outcome);
    }
}

/// Repeatedly reads the total of all accounts, and finally checks all data.
async fn check_totals(node: u16, availability: AvailabilityWatch, ledger: Arc<Ledger>) {
    let mut client = Client::new(availability);
    loop {
        ledger.pause(50).await;
        match client.number("SELECT sum(balance)::bigint FROM accounts").await {
            Ok(sum) if sum == (ACCOUNTS * INITIAL_BALANCE) as i64 => {
                ledger.0.lock().sums += 1;
                ledger.set_node_status(node, "waiting for the response to the query after the last sum");
            }
            Ok(sum) => {
                return ledger.record_violation(format!(
                    "node {node} read a sum of {sum}, expected {}",
                    ACCOUNTS * INITIAL_BALANCE
                ));
            }
            Err(error) => ledger.set_node_status(node, error),
        }
        if ledger.phase() == Phase::Recovery {
            match check_recovered(&mut client, &ledger).await {
                Ok(()) => {
                    ledger.0.lock().recovered_nodes.insert(node);
                    return ledger.set_node_status(node, "healthy");
                }
                Err(error) => ledger.set_node_status(node, error),
            }
        }
    }
}

/// Fails while the cluster is still recovering. Once it has recovered, compares the data with the outcomes that the
/// clients recorded.
async fn check_recovered(client: &mut Client, ledger: &Ledger) -> Result<()> {
    let pending_sql =
        "SELECT (SELECT count(*) FROM atoll.in_doubt) + (SELECT count(*) FROM atoll.replicas WHERE state <> 'serving')";
    let pending = client.number(pending_sql).await?;
    if pending > 0 {
        return Err(Error::internal(format!("{pending} in-doubt transactions and non-serving replicas remain")));
    }
    // Operations acknowledged during the read need not be in its result.
    let (transfers, tables) = {
        let state = ledger.0.lock();
        (state.transfers.acknowledged.clone(), state.tables.acknowledged.clone())
    };
    let transferred = client.query("SELECT id FROM transfers").await?;
    let created = "SELECT substr(relname, 5)::bigint FROM pg_class WHERE relkind = 'r' AND relname LIKE 'made%'";
    let created = client.query(created).await?;
    let state = ledger.0.lock();
    let violation = state.transfers.compare("transfers", &transfers, &transferred);
    let violation = violation.or_else(|| state.tables.compare("tables", &tables, &created));
    drop(state);
    if let Some(violation) = violation {
        ledger.record_violation(violation);
    }
    Ok(())
}

pub fn number(row: &Row) -> Option<i64> {
    match row.first() {
        Some(Value::Int8(n)) => Some(*n),
        _ => None,
    }
}

/// A client of a node, which reconnects when necessary.
pub struct Client {
    availability: AvailabilityWatch,
    session: Option<Box<dyn Session>>,
}

impl Client {
    pub fn new(availability: AvailabilityWatch) -> Self {
        Client { availability, session: None }
    }

    pub async fn number(&mut self, sql: &str) -> Result<i64> {
        let rows = self.query(sql).await?;
        rows.first().and_then(number).ok_or_else(|| Error::internal(format!("expected a number, got {rows:?}")))
    }

    /// Waits until every node has a site.
    pub async fn wait_for_sites(&mut self) {
        let sites = format!("SELECT 1 FROM atoll.sites HAVING count(DISTINCT node) = {NODES}");
        while self.query(&sites).await.map_or(0, |rows| rows.len()) == 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Gives the nodes the settings of a new cluster, and waits until each leads its default group.
    pub async fn set_up_default_groups(&mut self) -> Result<()> {
        self.wait_for_sites().await;
        self.query("ALTER CLUSTER RESET ALL").await?;
        for (sql, expected) in [
            ("SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 3 * NODES),
            ("SELECT count(DISTINCT leader) FROM atoll.groups WHERE seal_quorum = 2 AND problem IS NULL", NODES),
        ] {
            while self.number(sql).await.ok() != Some(i64::from(expected)) {
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        }
        Ok(())
    }

    /// Runs statements as one transaction.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.connect().await?,
        };
        let mut rows = vec![];
        let result = run(&mut *session, sql, &mut rows).await;
        let sync_result = session.sync(result.is_err()).await;
        let result = result.and(sync_result);
        tracing::trace!(sql, ?result, ?rows, "statement finished");
        result?;
        self.session = Some(session);
        Ok(rows)
    }

    async fn connect(&mut self) -> Result<Box<dyn Session>> {
        let availability = self.availability.wait_for(|availability| availability.is_ok()).await;
        let node_stopped = |_| Error::new(ErrorKind::AdminShutdown, "node has stopped");
        let database = availability.map_err(node_stopped)?.clone()?;
        database.connect(Startup { user: "atoll".into(), ..Startup::default() }).await
    }
}

async fn run(session: &mut dyn Session, sql: &str, rows: &mut Vec<Row>) -> Result<()> {
    let statements = session.parse(sql)?;
    let is_alone = statements.len() == 1;
    for statement in statements {
        let prepared = session.prepare(statement, &[]).await?;
        if is_alone {
            session.expect_sync();
        }
        match session.execute(&prepared, vec![]).await? {
            Execution::Rows { rows: more, .. } => rows.extend(more),
            Execution::Batches { columns, stream, .. } => {
                let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
                for batch in stream.try_collect::<Vec<_>>().await? {
                    for index in 0..batch.num_rows() {
                        let values = batch.columns().iter().zip(&types).map(|(column, ty)| value_at(column, index, ty));
                        rows.push(values.collect::<Result<Row>>()?);
                    }
                }
            }
            Execution::Done { .. } | Execution::CopyIn(_) | Execution::CopyOut { .. } | Execution::Empty => {}
        }
    }
    Ok(())
}
