//! Pins the requests between nodes and the flushes that a transaction needs, in both layouts.
//!
//! The counters are read around single transactions. Background work can only add to them, so the lowest increase is
//! the transaction's own. Followers apply their logs without a flush, when a later append arrives.

use std::sync::Arc;
use std::time::Duration;

use atoll_sim::{Rng, Run, Trace};
use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::child;
use super::client::Client;
use super::fixture::{Cluster, fixed_latency};
use super::node::NODES;
use super::recorder::{CounterRecorder, FLUSHES, REQUESTS};
use super::world::World;

const POINT_READ: &str = "SELECT n FROM $t WHERE id = 1";
const INDEX_LOOKUP: &str = "SELECT n FROM $t WHERE k = 1";
const UPDATE: &str = "UPDATE $t SET n = n + 1 WHERE id = 1";
/// In the spread table, node 2 leads the first row and node 1 the second.
const TRANSFER: &str = "BEGIN; UPDATE $t SET n = n - 1 WHERE id = 1; UPDATE $t SET n = n + 1 WHERE id = 3; COMMIT";
const RANGE_SUM: &str = "SELECT sum(n) FROM $t WHERE id BETWEEN 1 AND 100";
const KEY_LIST: &str = "SELECT n FROM $t WHERE id IN (1, 2, 3, 4, 5, 6, 7, 8, 9, 10)";
const FIRST_ROWS: &str = "SELECT id FROM $t ORDER BY k LIMIT 3";
const KEY_JOIN: &str = "SELECT b.n FROM $t a JOIN $t b ON b.id = a.k WHERE a.id = 1";
/// A join in the row executor, as in routines and small changes.
const ROW_JOIN: &str =
    "BEGIN; SET LOCAL atoll.executor = 'rows'; SELECT b.n FROM $t a JOIN $t b ON b.id = a.k WHERE a.id <= 48; END";
const CORRELATED: &str = "SELECT (SELECT max(b.n) FROM $t b WHERE b.k = a.id) FROM $t a WHERE a.id <= 20";
const LATERAL: &str = "SELECT b.n FROM $t a, LATERAL (SELECT n FROM $t WHERE k = a.id LIMIT 1) b WHERE a.id <= 20";
const RECURSIVE: &str = "WITH RECURSIVE r AS (SELECT 80 i UNION SELECT k + 1 FROM r JOIN $t ON id = i) TABLE r";
const TEMPORARY_TABLE: &str = "BEGIN; CREATE TEMP TABLE $t (id serial PRIMARY KEY); COMMIT; \
                               BEGIN; INSERT INTO $t DEFAULT VALUES; COMMIT; BEGIN; DROP TABLE $t; COMMIT";

// These roll back, so that only their statements are counted.
const BUFFERED_WRITES: &str =
    "BEGIN; UPDATE $t SET n = n / 2 WHERE id = 1; DELETE FROM $t WHERE id = 2; INSERT INTO log VALUES (1); ROLLBACK";
const LOCK_AND_UPDATE: &str =
    "BEGIN; SELECT n FROM $t WHERE id = 1 FOR UPDATE; UPDATE $t SET n = n / 2 WHERE id = 1; ROLLBACK";
const TAKE_FIRST: &str =
    "BEGIN; SELECT id FROM $t ORDER BY id LIMIT 1 FOR UPDATE; DELETE FROM $t WHERE id = 1; ROLLBACK";
const LOCK_AND_COUNT: &str =
    "BEGIN; SELECT n FROM $t WHERE id = 1 FOR UPDATE; UPDATE $t SET n = n + 1 WHERE id = 1; ROLLBACK";
const UPDATE_AND_READ: &str = "BEGIN; UPDATE $t SET n = n / 2 WHERE id = 1; SELECT n FROM $t WHERE id = 1; ROLLBACK";
const COUNT_AND_READ: &str = "BEGIN; UPDATE $t SET n = n + 1 WHERE id = 1; SELECT n FROM $t WHERE id = 1; ROLLBACK";
const AFTER_SAVEPOINT: &str = "BEGIN; SAVEPOINT s; UPDATE $t SET n = n + 1 WHERE id = 1; ROLLBACK";
const UPDATE_BY_INDEX: &str = "BEGIN; UPDATE $t SET n = 1 WHERE k BETWEEN 1 AND 10; ROLLBACK";
const DELETE_BY_INDEX: &str = "BEGIN; DELETE FROM $t WHERE k IN (1, 2, 3); ROLLBACK";
const ROUTINE: &str = "BEGIN; SELECT bump(5); ROLLBACK";
const UNIQUE_INSERT: &str = "BEGIN; INSERT INTO $t VALUES (1, 1); ROLLBACK";
const UPSERT: &str = "BEGIN; INSERT INTO $t VALUES (1, 1) ON CONFLICT (name) DO NOTHING; ROLLBACK";
/// Without the relay, the search for a conflict and the write need a request each.
const RELAYED_UPSERT: &str = "BEGIN; INSERT INTO $t VALUES (1, 1) ON CONFLICT (parent) DO NOTHING; ROLLBACK";

/// The table, the client's node, the transaction and its highest cost. Node 1 leads the table `together`.
const BUDGETS: [(&str, u16, &str, Cost); 37] = [
    ("together", 1, POINT_READ, Cost { requests: 0, flushes: 0 }),
    ("together", 1, INDEX_LOOKUP, Cost { requests: 0, flushes: 0 }),
    ("together", 2, POINT_READ, Cost { requests: 1, flushes: 0 }),
    ("together", 2, INDEX_LOOKUP, Cost { requests: 1, flushes: 0 }),
    ("spread", 1, POINT_READ, Cost { requests: 1, flushes: 0 }),
    ("spread", 1, INDEX_LOOKUP, Cost { requests: 3, flushes: 0 }),
    ("together", 2, RANGE_SUM, Cost { requests: 1, flushes: 0 }),
    ("together", 2, KEY_LIST, Cost { requests: 1, flushes: 0 }),
    ("together", 2, FIRST_ROWS, Cost { requests: 1, flushes: 0 }),
    ("together", 2, KEY_JOIN, Cost { requests: 1, flushes: 0 }),
    ("together", 2, BUFFERED_WRITES, Cost { requests: 2, flushes: 0 }),
    ("together", 2, CORRELATED, Cost { requests: 1, flushes: 0 }),
    ("together", 2, LATERAL, Cost { requests: 1, flushes: 0 }),
    ("together", 2, RECURSIVE, Cost { requests: 1, flushes: 0 }),
    ("together", 2, LOCK_AND_UPDATE, Cost { requests: 1, flushes: 0 }),
    ("together", 2, LOCK_AND_COUNT, Cost { requests: 1, flushes: 0 }),
    ("together", 2, TAKE_FIRST, Cost { requests: 2, flushes: 0 }),
    ("together", 2, UPDATE_AND_READ, Cost { requests: 1, flushes: 0 }),
    ("together", 2, COUNT_AND_READ, Cost { requests: 1, flushes: 0 }),
    ("together", 2, AFTER_SAVEPOINT, Cost { requests: 1, flushes: 0 }),
    ("together", 2, UPDATE_BY_INDEX, Cost { requests: 1, flushes: 0 }),
    ("together", 2, DELETE_BY_INDEX, Cost { requests: 1, flushes: 0 }),
    ("together", 2, ROUTINE, Cost { requests: 1, flushes: 0 }),
    ("audited", 2, UNIQUE_INSERT, Cost { requests: 1, flushes: 0 }),
    ("children", 2, UNIQUE_INSERT, Cost { requests: 1, flushes: 0 }),
    ("children", 2, RELAYED_UPSERT, Cost { requests: 1, flushes: 0 }),
    ("spread", 1, RANGE_SUM, Cost { requests: 3, flushes: 0 }),
    ("spread", 1, KEY_LIST, Cost { requests: 3, flushes: 0 }),
    ("spread", 1, FIRST_ROWS, Cost { requests: 3, flushes: 0 }),
    ("spread", 1, ROW_JOIN, Cost { requests: 7, flushes: 0 }),
    ("scratch", 3, TEMPORARY_TABLE, Cost { requests: 0, flushes: 0 }),
    ("names", 1, UNIQUE_INSERT, Cost { requests: 3, flushes: 0 }),
    ("names", 1, UPSERT, Cost { requests: 5, flushes: 0 }),
    ("together", 1, TRANSFER, Cost { requests: 3, flushes: 3 }),
    ("together", 2, TRANSFER, Cost { requests: 6, flushes: 3 }),
    ("spread", 1, UPDATE, Cost { requests: 5, flushes: 3 }),
    // Without a following transaction, the outcomes need their own batches: four requests and up to six flushes.
    ("spread", 1, TRANSFER, Cost { requests: 12, flushes: 12 }),
];

const TPCB_CLIENTS: u64 = 8;
const TPCB_ROUNDS: u64 = 20;
/// The highest average cost of ten TPC-B transactions on spread tables, including background work.
const TPCB_BUDGET: Cost = Cost { requests: 110, flushes: 45 };

/// The services with constant heartbeats. A transaction that wrote through Raft would show in the flushes.
const HEARTBEAT_SERVICES: [&str; 3] = ["consensus", "membership", "marks"];

const MIN_SAMPLES: usize = 4;
const MAX_SAMPLES: usize = 40;
/// Time for the messages that follow the client's response, such as the append to the slower follower.
const TAIL: Duration = Duration::from_millis(15);
/// Time after which followers have applied the last write. It is prime, so that samples drift against periodic work.
const APPLY_DELAY: Duration = Duration::from_millis(157);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Cost {
    requests: u64,
    flushes: u64,
}

impl Cost {
    /// Returns the cost since the previous call.
    fn take(recorder: &CounterRecorder) -> Cost {
        Cost {
            requests: recorder.take(REQUESTS, |service| !HEARTBEAT_SERVICES.contains(&service)),
            flushes: recorder.take(FLUSHES, |file| file == "journal" || file == "log"),
        }
    }

    fn is_within(self, limit: Cost) -> bool {
        self.requests <= limit.requests && self.flushes <= limit.flushes
    }
}

pub(super) async fn set_up(client: &mut Client) -> atoll_model::Result<()> {
    client.wait_for_sites().await;
    client.query("ALTER CLUSTER RESET ALL").await?;
    client.query("ALTER CLUSTER SET leaders_follow_clients = off").await?;
    for (sql, expected) in [
        ("SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 3 * NODES),
        ("SELECT count(DISTINCT leader) FROM atoll.groups WHERE seal_quorum = 2 AND problem IS NULL", NODES),
    ] {
        while client.number(sql).await.ok() != Some(i64::from(expected)) {
            sleep(Duration::from_millis(250)).await;
        }
    }
    for layout in ["spread", "together"] {
        client.query(&format!("ALTER CLUSTER SET default_layout = '{layout}'")).await?;
        client.query(&format!("CREATE TABLE {layout} (id int PRIMARY KEY, k int, n int)")).await?;
        client.query(&format!("CREATE INDEX ON {layout} (k)")).await?;
        client.query(&format!("INSERT INTO {layout} SELECT g, g, 0 FROM generate_series(1, 100) g")).await?;
    }
    client.query("CREATE TABLE parents (id int PRIMARY KEY); INSERT INTO parents VALUES (1)").await?;
    client.query("CREATE TABLE children (id int PRIMARY KEY, parent int UNIQUE REFERENCES parents)").await?;
    client.query("CREATE TABLE log (n int)").await?;
    for sql in [
        "CREATE FUNCTION bump(m int) RETURNS void LANGUAGE plpgsql
         AS 'BEGIN FOR i IN 1..m LOOP UPDATE together SET n = n / 2 WHERE k = i; END LOOP; END'",
        "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM bump(3); RETURN new; END'",
        "CREATE TABLE audited (id int PRIMARY KEY, n int)",
        "CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit()",
    ] {
        client.query(sql).await?;
    }
    client.query("CREATE TABLE names (id int PRIMARY KEY, name int UNIQUE) WITH (fragments = 12)").await?;
    // Let the followers apply the setup.
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// Repeats a transaction until it has met its budget, and returns its lowest cost.
async fn measure(
    client: &mut Client,
    recorder: &CounterRecorder,
    sql: &str,
    budget: Cost,
) -> atoll_model::Result<Cost> {
    let mut lowest = Cost { requests: u64::MAX, flushes: u64::MAX };
    for sample in 1..=MAX_SAMPLES {
        if budget.flushes > 0 {
            sleep(APPLY_DELAY).await;
        }
        Cost::take(recorder);
        client.query(sql).await?;
        sleep(TAIL).await;
        let cost = Cost::take(recorder);
        tracing::info!(sql, ?cost, "sampled a transaction");
        lowest = Cost { requests: lowest.requests.min(cost.requests), flushes: lowest.flushes.min(cost.flushes) };
        if sample >= MIN_SAMPLES && lowest.is_within(budget) {
            break;
        }
    }
    Ok(lowest)
}

/// Measures the transactions of one node. The nodes take turns, in the order of `BUDGETS`.
async fn run_client(
    node: u16,
    mut client: Client,
    recorder: &CounterRecorder,
    costs: &Mutex<Vec<Cost>>,
) -> atoll_model::Result<()> {
    for (turn, (table, client_node, sql, budget)) in BUDGETS.into_iter().enumerate() {
        if client_node != node {
            continue;
        }
        if turn == 0 {
            set_up(&mut client).await?;
        }
        while costs.lock().len() < turn {
            sleep(TAIL).await;
        }
        let take_small_queries = || recorder.take("atoll_small_plans_total", |outcome| outcome == "answered");
        take_small_queries();
        let cost = measure(&mut client, recorder, &sql.replace("$t", table), budget).await?;
        // Planning for the batch executor would cost more than the requests.
        if [INDEX_LOOKUP, RANGE_SUM, KEY_LIST, FIRST_ROWS, KEY_JOIN].contains(&sql) {
            assert!(take_small_queries() >= MIN_SAMPLES as u64, "{table} at node {node}: {sql} is not a small query");
        }
        costs.lock().push(cost);
    }
    Ok(())
}

async fn run_tpcb(client: &mut Client, seed: u64, rounds: u64) -> atoll_model::Result<()> {
    let mut rng = Rng::new(seed);
    for _ in 0..rounds {
        let account = rng.between(1, 100);
        let teller = rng.between(1, 100);
        let branch = rng.between(1, 10);
        let sql = format!(
            "BEGIN; UPDATE accounts SET n = n + 1 WHERE id = {account}; SELECT n FROM accounts WHERE id = {account}; \
             UPDATE tellers SET n = n + 1 WHERE id = {teller}; UPDATE branches SET n = n + 1 WHERE id = {branch}; \
             INSERT INTO history VALUES ({account}); COMMIT"
        );
        client.query(&sql).await?;
    }
    Ok(())
}

/// Returns the total cost of the clients' concurrent TPC-B transactions.
async fn measure_tpcb(mut clients: Vec<Client>, recorder: &CounterRecorder) -> atoll_model::Result<Cost> {
    let first = &mut clients[0];
    first.query("ALTER CLUSTER SET default_layout = 'spread'").await?;
    first.query("CREATE TABLE history (account int)").await?;
    for table in ["accounts", "tellers", "branches"] {
        first.query(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n int)")).await?;
        first.query(&format!("INSERT INTO {table} SELECT g, 0 FROM generate_series(1, 100) g")).await?;
    }
    // The first pass opens the sessions.
    for rounds in [1, TPCB_ROUNDS] {
        Cost::take(recorder);
        try_join_all(clients.iter_mut().zip(1..).map(|(client, seed)| run_tpcb(client, seed, rounds))).await?;
    }
    Ok(Cost::take(recorder))
}

fn simulate(seed: u64) -> Result<Vec<Cost>, String> {
    let recorder = CounterRecorder::install()?;
    let costs = Arc::new(Mutex::new(Vec::<Cost>::new()));
    let shared = costs.clone();
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    let mut cluster = Cluster::start(world, NODES, async move |handle| {
        let result = run_client(handle.node, handle.client(), &recorder, &shared).await;
        result.expect("statements should succeed without faults");
        // This node has the last turn.
        if handle.node == 1 {
            let clients = (0..TPCB_CLIENTS).map(|_| handle.client()).collect();
            let cost = measure_tpcb(clients, &recorder).await.expect("TPC-B should succeed without faults");
            shared.lock().push(cost);
        }
    });
    cluster.run_until("the clients have finished", Duration::from_secs(120), || costs.lock().len() > BUDGETS.len())?;
    Ok(costs.lock().clone())
}

#[test]
fn transactions_stay_within_their_requests_and_flushes() -> Result<(), String> {
    let costs = child::run(Run { seed: 1, trace: Trace::Printed }, simulate)?;
    for ((table, node, sql, _), cost) in BUDGETS.into_iter().zip(&costs) {
        println!("{cost:?}: {table} at node {node}: {sql}");
    }
    let tpcb = costs[BUDGETS.len()];
    let count = TPCB_CLIENTS * TPCB_ROUNDS;
    let average = Cost { requests: tpcb.requests.div_ceil(count / 10), flushes: tpcb.flushes.div_ceil(count / 10) };
    println!("{tpcb:?}: {count} TPC-B transactions");
    for ((table, node, sql, budget), cost) in BUDGETS.into_iter().zip(costs) {
        assert!(cost.is_within(budget), "{table} at node {node}: {sql}: {cost:?} exceeds {budget:?}");
        // A write must reach a majority. This also shows that the counters work.
        assert!(budget.flushes == 0 || (cost.requests >= 1 && cost.flushes >= 2), "{table}: {sql}: {cost:?}");
    }
    assert!(average.is_within(TPCB_BUDGET), "ten TPC-B transactions: {average:?} exceeds {TPCB_BUDGET:?}");
    Ok(())
}
