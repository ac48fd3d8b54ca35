//! Tests that the tasks of a distributed query read their transaction's snapshot, and that their reads are validated.
//!
//! `ATOLL_EXCHANGE_SECONDS` prolongs the test with the bank workload.

use crate::cluster::TestResult;
use atoll_e2e::bank::{self, ACCOUNTS, OPENING_BALANCE, TOTAL_BALANCE, Teller};
use atoll_e2e::cluster::CLUSTER_TIMEOUT;
use atoll_e2e::distributed::{DistributingCluster, MODES};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const TELLERS: i64 = 2;

/// The number of different states of the bank that are audited.
const AUDITED_STATES: usize = 12;

/// Compares the balances with the journal in one statement, from all nodes and in all modes.
fn audit_repeatedly(nodes: &DistributingCluster) -> TestResult {
    let audit = format!(
        "SELECT count(*), sum(balance), sum(transfers) FROM accounts
         LEFT JOIN (SELECT target, sum(amount) AS credit, count(*) AS transfers FROM journal GROUP BY 1) c ON target = id
         LEFT JOIN (SELECT source, sum(amount) AS debit FROM journal GROUP BY 1) d ON source = id
         WHERE balance = {OPENING_BALANCE} + coalesce(credit, 0) - coalesce(debit, 0)"
    );
    let expected = [Some(ACCOUNTS.to_string()), Some(TOTAL_BALANCE.to_string())];
    let started = Instant::now();
    let duration = atoll_e2e::budget("ATOLL_EXCHANGE_SECONDS", 0);
    let mut states = BTreeSet::new();
    let mut round = 0;
    let mut last_change = started;
    while states.len() < AUDITED_STATES || started.elapsed() < duration {
        round += 1;
        let node = round % nodes.cluster.size() + 1;
        let mode = MODES[round % MODES.len()];
        let mut client = nodes.connect_to(node)?;
        client.query(&format!("SET atoll.distribute = '{mode}'"))?;
        let row = client.query(&audit)?.rows.concat();
        if !row.starts_with(&expected) {
            return Err(format!("node {node} read {row:?} in mode {mode}").into());
        }
        if states.insert(row) {
            last_change = Instant::now();
        } else if last_change.elapsed() > CLUSTER_TIMEOUT {
            return Err(format!("the tellers made no progress: {states:?}").into());
        }
    }
    Ok(())
}

#[test]
fn query_sees_all_of_a_transfer_or_none() -> TestResult {
    let nodes = DistributingCluster::start_spread();
    let client = &mut connect(&nodes.cluster);
    for sql in bank::setup(false, TELLERS) {
        // The accounts are in replica groups, and the journal is on the nodes' own sites.
        let options = if sql.starts_with("CREATE TABLE journal") { "WITH (replicas = 1)" } else { "" };
        run(client, &format!("{sql} {options}"));
    }
    let cluster = &nodes.cluster;
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| -> TestResult {
        let tellers: Vec<_> =
            (0..TELLERS).map(|n| scope.spawn(move || Teller::new(n, 1).run_transfers(cluster, stop))).collect();
        let outcome = audit_repeatedly(&nodes);
        stop.store(true, Ordering::Relaxed);
        for teller in tellers {
            teller.join().expect("teller should not panic")?;
        }
        outcome
    })?;
    assert!(nodes.started_tasks() >= 3 * AUDITED_STATES as u64);
    assert_eq!(nodes.fallbacks(), [""; 0]);
    nodes.wait_until_idle("the audits");
    Ok(())
}

#[test]
fn reads_are_repeatable_and_prevent_write_skew() -> TestResult {
    let nodes = DistributingCluster::start_spread();
    let reader = &mut nodes.connect_to(1)?;
    let writer = &mut connect(nodes.cluster.node(2));
    run(writer, "CREATE TABLE totals (n int) WITH (sites = 'main', fragments = 1)");
    for (table, sites) in [("grouped", ["default_1", "default_2"]), ("single", ["main", "node3"])] {
        run(writer, &format!("CREATE TABLE {table} (part int, k int) PARTITION BY LIST (part)"));
        for (part, site) in sites.iter().enumerate() {
            let bounds = format!("FOR VALUES IN ({part}) TABLESPACE {site}");
            run(writer, &format!("CREATE TABLE {table}_p{part} PARTITION OF {table} {bounds}"));
        }
        run(writer, &format!("INSERT INTO {table} SELECT g % 2, g % 3 FROM generate_series(1, 12) g"));
        let query = format!("SELECT count(*) FROM {table} a JOIN {table} b USING (k)");
        // The first part is on the reader's node, and the second is not.
        for part in 0..sites.len() {
            let tasks = nodes.started_tasks();
            run(reader, "BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO totals VALUES (1)");
            let before = rows(reader, &query);
            run(writer, "BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE totals");
            run(writer, &format!("INSERT INTO {table} VALUES ({part}, 1); COMMIT"));
            assert_eq!(rows(reader, &query), before, "part {part} of {table}");
            assert!(nodes.started_tasks() > tasks, "{query} was not distributed");
            assert_eq!(expect_sql_error(reader, "COMMIT").0, "40001", "part {part} of {table}");
        }
        run(reader, "BEGIN ISOLATION LEVEL SERIALIZABLE");
        assert_eq!(rows(reader, &query), ["68"]);
        run(reader, "INSERT INTO totals VALUES (1); COMMIT");
    }
    assert_eq!(nodes.fallbacks(), [""; 0]);
    Ok(())
}
