//! Tests that slots and restores get the commits that take effect long after their server was killed.

use super::rounds::retry;
use super::{Vault, await_archive};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SlowDisks;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use std::io;
use std::thread::{self, sleep};
use std::time::Duration;

/// How long the commit stays pending after the kill. The readers of the outboxes run many rounds in this time.
const PENDING: Duration = Duration::from_secs(6);
const HUNG: Duration = Duration::from_secs(600);

fn start_readers(client: &mut Client, vault: &Vault) {
    vault.start_log(client);
    run(client, "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
}

/// Checks that the row 1 is stored, delivered and restored.
fn check_readers(server: &dyn Server) {
    retry(server, "INSERT INTO t VALUES (2) ON CONFLICT DO NOTHING");
    let client = &mut connect(server);
    await_query_result(client, "SELECT id FROM t ORDER BY 1", &["1", "2"]);
    let changes = "SELECT right(data, 1) FROM pg_logical_slot_peek_changes('s', NULL, NULL) WHERE data LIKE '%.t: %'";
    assert_eq!(rows(client, changes), ["1", "2"]);
    await_archive(client);
    run(client, "RESTORE TABLE t AS restored FROM vault AS OF 'latest'");
    assert_eq!(rows(client, "SELECT id FROM restored ORDER BY 1"), ["1", "2"]);
}

/// Sends COMMIT, and calls `kill` while that waits.
fn kill_during_commit(mut writer: Client, kill: impl FnOnce()) {
    let commit = thread::spawn(move || writer.query("COMMIT").is_ok());
    kill();
    assert!(!commit.join().expect("the client should not panic"), "the commit should have been pending");
}

#[test]
fn commit_of_a_killed_node_that_waits_for_a_quorum_is_not_skipped() -> io::Result<()> {
    let disks = SlowDisks::new()?;
    let mut cluster = Cluster::start_with(5, &|node| disks.settings(node.id));
    let vault = Vault::new();
    let coordinator = cluster.coordinator()?;
    let [leader, client_node, follower] = [1, 2, 3].map(|distance| 1 + (coordinator - 1 + distance) % 5);
    let admin = &mut connect(cluster.node(coordinator));
    for node in [leader, client_node, follower] {
        run(admin, &format!("CREATE SITE m{node} ENGINE embedded OPTIONS (node '{node}')"));
    }
    run(admin, &format!("CREATE SITE g ENGINE quorum OPTIONS (members 'm{leader}, m{client_node}, m{follower}')"));
    run(admin, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'g')");
    await_query_result(admin, "SELECT leader FROM atoll.groups WHERE name = 'g'", &[&format!("m{leader}")]);
    start_readers(admin, &vault);
    cluster.kill(follower);
    retry(cluster.node(coordinator), "COMMENT ON TABLE t IS 'the other nodes have noticed'");
    await_archive(admin);

    let mut writer = connect(cluster.node(client_node));
    // A node's first commit for a slot reserves transaction IDs, which needs its disk.
    run(&mut writer, "SELECT pg_current_xact_id()");
    run(&mut writer, "BEGIN; INSERT INTO t VALUES (1)");
    disks.set_delay(client_node, HUNG)?;
    kill_during_commit(writer, || {
        sleep(Duration::from_millis(500));
        cluster.kill(client_node);
    });
    disks.set_delay(client_node, Duration::ZERO)?;
    sleep(PENDING);
    cluster.launch(follower)?;
    cluster.restart(client_node)?;
    check_readers(cluster.node(coordinator));
    Ok(())
}

#[test]
fn commit_of_a_killed_server_at_postgresql_is_not_skipped() -> io::Result<()> {
    let postgres = PostgreSql::start();
    let mut atoll = Atoll::start();
    let vault = Vault::new();
    let mut writer = connect(&atoll);
    run(&mut writer, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut writer, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'pg')");
    start_readers(&mut writer, &vault);
    run(&mut writer, "BEGIN; INSERT INTO t VALUES (1)");

    // A commit that waits for a standby is durable, but not yet visible.
    let site = &mut connect(&postgres);
    let require_standby = |site: &mut Client, name: &str| {
        run(site, &format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'"));
        run(site, "SELECT pg_reload_conf()");
        sleep(Duration::from_millis(500));
    };
    require_standby(site, "absent");
    kill_during_commit(writer, || {
        await_query_result(site, "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'", &["t"]);
        atoll.kill();
    });
    atoll.restart()?;
    sleep(PENDING);
    require_standby(site, "");
    check_readers(&atoll);
    Ok(())
}
