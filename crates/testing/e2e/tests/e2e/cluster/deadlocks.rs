//! Tests for distributed deadlocks, which no single node can detect.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use std::time::Instant;

/// Runs a two-statement transaction on each of two nodes. Both first statements finish before either second statement
/// starts. Returns each transaction's SQLSTATE, or `None` if it committed.
fn run_interleaved(cluster: &Cluster, statements: [[&str; 2]; 2]) -> Vec<Option<String>> {
    let barrier = std::sync::Barrier::new(2);
    let started = Instant::now();
    let run = |node: usize, [first, second]: [&str; 2]| {
        let mut client = cluster.node(node).connect()?;
        client.query("BEGIN")?;
        let first_result = client.query(first);
        barrier.wait();
        first_result?;
        client.query(second)?;
        client.query("COMMIT")
    };
    let outcomes = std::thread::scope(|scope| {
        let pair = [(1, statements[0]), (2, statements[1])].map(|(node, pair)| scope.spawn(move || run(node, pair)));
        pair.map(|thread| thread.join().expect("client thread should not panic"))
    });
    let sqlstate = |error: atoll_e2e::wire::Error| error.sqlstate().unwrap_or("lost").to_owned();
    let outcomes = outcomes.into_iter().map(|outcomes| outcomes.err().map(sqlstate)).collect();
    println!("{statements:?}: {outcomes:?} after {:?}", started.elapsed());
    outcomes
}

/// Two transactions on different nodes wait for each other's row or table locks. Exactly one of them is aborted.
#[test]
fn resolves_deadlock_across_nodes() -> TestResult {
    let cluster = Cluster::start(3);
    let mut client = cluster.node(3).connect()?;
    for (table, node) in [("a", 1), ("b", 3)] {
        let site = client.query(&format!("SELECT name FROM atoll.sites WHERE node = {node}"))?;
        let site = site.scalar().ok_or("node has no site")?.to_owned();
        client.query(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) WITH (sites = '{site}')"))?;
        client.query(&format!("INSERT INTO {table} VALUES (1, 0)"))?;
    }
    let [a, b] = ["UPDATE a SET n = n + 1", "UPDATE b SET n = n + 1"];
    let [alter_a, alter_b] = ["ALTER TABLE a ADD COLUMN x int", "ALTER TABLE b ADD COLUMN x int"];
    let mut updates = 0;
    for statements in [[[a, b], [b, a]], [[a, alter_b], [b, alter_a]], [[a, "ALTER TABLE b ADD COLUMN y int"], [b, a]]]
    {
        let outcomes = run_interleaved(&cluster, statements);
        assert_eq!(outcomes.iter().flatten().collect::<Vec<_>>(), ["40P01"], "{statements:?}");
        let committed =
            statements.iter().zip(&outcomes).filter(|(_, outcomes)| outcomes.is_none()).flat_map(|(pair, _)| pair);
        updates += committed.filter(|sql| sql.starts_with("UPDATE")).count();
    }
    let sum = client.query("SELECT a.n + b.n FROM a, b")?;
    assert_eq!(sum.scalar(), Some(updates.to_string().as_str()));
    Ok(())
}
