//! Backups that read the replicas of other nodes.

use std::time::Duration;

use atoll_sim::{Run, Trace};

use super::child;
use super::fixture::{fixed_latency, run_on_first_node};
use super::world::World;

/// Returns the number of restored rows.
fn back_up_remote_leaderless_table(seed: u64) -> Result<i64, String> {
    let directory = std::path::absolute("repository").map_err(|error| error.to_string())?;
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    run_on_first_node(world, async move |handle| {
        let mut client = handle.client();
        client.set_up_default_groups().await?;
        let layout = "replication = 'leaderless', sites = 'node2, node3', replicas = 2, write_quorum = 2";
        client.query(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({layout})")).await?;
        client.query("INSERT INTO t VALUES (1), (2)").await?;
        client.query(&format!("BACKUP TO '{}'", directory.display())).await?;
        client.query(&format!("RESTORE TABLE t AS restored FROM '{}'", directory.display())).await?;
        client.number("SELECT count(*) FROM restored").await
    })
}

#[test]
fn backup_reads_a_leaderless_table_that_only_other_nodes_store() -> Result<(), String> {
    assert_eq!(child::run(Run { seed: 1, trace: Trace::Printed }, back_up_remote_leaderless_table)?, 2);
    Ok(())
}
