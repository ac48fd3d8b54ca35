//! Tests that `SERIALIZABLE` prevents write skew when the rows are stored on different nodes or replica groups.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use atoll_e2e::wire::{Client, Error};

/// Commits and returns true, or returns false after a serialization failure.
fn commit(client: &mut Client) -> Result<bool, Error> {
    match client.query("COMMIT") {
        Err(error) if error.sqlstate() == Some("40001") => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

/// Runs two transactions that each read one table and update the other, and returns how many of them committed.
fn run_write_skew(
    clients: &mut [Client; 2],
    tables: [&str; 2],
    filter: &str,
    is_concurrent: bool,
) -> Result<usize, Error> {
    for (client, table) in clients.iter_mut().zip(tables) {
        client.query("BEGIN ISOLATION LEVEL SERIALIZABLE")?;
        client.query(&format!("SELECT sum(n) FROM {table} {filter}"))?;
    }
    for (client, table) in clients.iter_mut().rev().zip(tables) {
        client.query(&format!("UPDATE {table} SET n = n + 1 WHERE id = 1"))?;
    }
    let [first, second] = clients;
    let outcomes = if is_concurrent {
        std::thread::scope(|scope| {
            let first = scope.spawn(|| commit(first));
            [commit(second), first.join().expect("client thread should not panic")]
        })
    } else {
        [commit(first), commit(second)]
    };
    outcomes.into_iter().map(|committed| committed.map(usize::from)).sum()
}

#[test]
fn prevents_write_skew_across_nodes_and_groups() -> TestResult {
    let cluster = Cluster::start(3);
    let mut admin = cluster.node(1).connect()?;
    let mut placements = vec![];
    for node in [2, 3] {
        let site = admin.query(&format!("SELECT name FROM atoll.sites WHERE node = {node}"))?;
        placements.push(format!("sites = '{}'", site.scalar().ok_or("node has no site")?));
    }
    placements.push("replication = 'quorum', replicas = 3, fragments = 1".to_owned());
    for (table, placement) in ["on_two", "on_three", "on_group"].iter().zip(placements) {
        admin.query(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) WITH ({placement})"))?;
        admin.query(&format!("INSERT INTO {table} VALUES (1, 0)"))?;
    }
    // Each pair names the nodes that the two clients connect to. The pairs differ in which branches are local to the
    // client's node.
    for [first, second] in [[1, 1], [2, 3], [3, 2]] {
        let mut clients = [cluster.node(first).connect()?, cluster.node(second).connect()?];
        for tables in [["on_two", "on_three"], ["on_two", "on_group"]] {
            for filter in ["", "WHERE id = 1"] {
                let case = format!("{tables:?} {filter} from nodes {first} and {second}");
                // When the two transactions commit simultaneously, both may fail.
                assert!(run_write_skew(&mut clients, tables, filter, true)? <= 1, "{case}");
                assert_eq!(run_write_skew(&mut clients, tables, filter, false)?, 1, "{case}");
            }
        }
    }
    Ok(())
}
