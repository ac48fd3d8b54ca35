//! Runs the scripts in `tests/exchange` on a cluster and on PostgreSQL, and compares the results.
//!
//! Only Atoll gets the text between `/*+` and `*/`. A statement that contains `SELECT` must run as a distributed query,
//! unless it has the comment `-- local`.

use crate::cluster::TestResult;
use atoll_e2e::diff::describe_difference;
use atoll_e2e::distributed::{DistributingCluster, MODES};
use atoll_e2e::server::{PostgreSql, Server as _};
use atoll_e2e::sql_helpers::{connect, rows};

fn run_script(name: &str, nodes: &DistributingCluster, postgres: &PostgreSql) -> TestResult {
    let text = std::fs::read_to_string(atoll_e2e::repository().join("tests/exchange").join(name))?;
    let mut atoll = nodes.connect()?;
    let mut reference = postgres.connect()?;
    let mut failures = 0;
    let mut tasks = nodes.started_tasks();
    let mut fallbacks = nodes.fallbacks();
    for sql in text.split(";\n").map(str::trim).filter(|sql| !sql.is_empty()) {
        let expected = reference.query(sql).map_err(|error| format!("{sql}: {error}"))?;
        let actual = atoll.query(&sql.replace("/*+", "").replace("*/", ""));
        let is_ordered = sql.rfind("ORDER BY") > sql.rfind(')');
        let mut problems = Vec::from_iter(describe_difference(&Ok(expected), &actual, is_ordered));
        let earlier_tasks = std::mem::replace(&mut tasks, nodes.started_tasks());
        let earlier_fallbacks = std::mem::replace(&mut fallbacks, nodes.fallbacks());
        problems.extend(fallbacks.iter().filter(|line| !earlier_fallbacks.contains(line)).cloned());
        if tasks == earlier_tasks && sql.contains("SELECT") && !sql.contains("-- local") {
            problems.push("the statement was not distributed".to_owned());
        }
        if !problems.is_empty() {
            println!("\n{name} [{}]\n{sql}\n{}", nodes.mode, problems.join("\n"));
            failures += 1;
        }
    }
    nodes.wait_until_idle(name);
    if failures == 0 { Ok(()) } else { Err(format!("{failures} statements of {name} failed").into()) }
}

#[test]
fn queries_and_own_writes_match_postgres() -> TestResult {
    let postgres = PostgreSql::start();
    let mut nodes = DistributingCluster::start_spread();
    run_script("tables.sql", &nodes, &postgres)?;
    let mut outcomes = vec![run_script("transactions.sql", &nodes, &postgres)];
    for mode in atoll_e2e::share(MODES, 0, 2) {
        nodes.mode = mode;
        outcomes.push(run_script("queries.sql", &nodes, &postgres));
    }
    outcomes.into_iter().collect()
}

#[test]
fn tasks_spill_on_every_node() -> TestResult {
    let postgres = PostgreSql::start();
    let nodes = DistributingCluster::start_unreplicated(vec![("ATOLL_LIMITS_MEMORY", "16 MiB".to_owned())]);
    run_script("spilling.sql", &nodes, &postgres)?;
    let spilled = nodes.metric("atoll_query_spilled_bytes_total");
    assert!(spilled.iter().all(|bytes| *bytes > 0.0), "spilled bytes: {spilled:?}");
    let counted = "SELECT sum(temp_files) >= 3, sum(temp_bytes) FROM pg_stat_database";
    assert_eq!(rows(&mut connect(&nodes), counted), [format!("t,{}", spilled.iter().sum::<f64>())]);
    Ok(())
}
