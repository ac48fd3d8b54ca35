//! Tests that `txid_status` agrees with the stored rows, also after a crash.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use std::time::Duration;

/// Begins a transaction that inserts its ID, and returns the ID.
fn begin(client: &mut Client) -> String {
    run(client, "SET synchronous_commit = on");
    run(client, "BEGIN");
    rows(client, "INSERT INTO t VALUES (txid_current()) RETURNING id").remove(0)
}

fn status(client: &mut Client, id: &str) -> String {
    rows(client, &format!("SELECT txid_status({id})")).remove(0)
}

/// Ends transactions in every way, and returns their IDs. The last one stays prepared.
fn end_transactions(owner: &dyn Server, observer: &dyn Server) -> Vec<String> {
    let client = &mut connect(owner);
    let observer = &mut connect(observer);
    let mut ids = vec![];
    run(client, "CREATE TABLE t (id integer PRIMARY KEY)");
    // The node's first ID has to wait for a block. The default is still a constant, so the table is not rewritten.
    run(client, "CREATE TABLE altered AS SELECT 1 AS id");
    let storage = "SELECT relfilenode FROM pg_class WHERE relname = 'altered'";
    let before = rows(client, storage);
    run(client, "ALTER TABLE altered ADD COLUMN added_by bigint DEFAULT txid_current()");
    assert_eq!(rows(client, storage), before);
    assert_eq!(rows(client, "SELECT added_by >= 100000000 FROM altered"), ["t"]);
    assert_eq!(status(observer, &rows(client, "SELECT txid_current()")[0]), "committed");
    for (commands, expected) in [
        ("COMMIT", "committed"),
        ("ROLLBACK", "aborted"),
        ("PREPARE TRANSACTION 'p'; ROLLBACK PREPARED 'p'", "aborted"),
        ("PREPARE TRANSACTION 'p'", "in progress"),
    ] {
        let id = begin(client);
        assert_eq!(status(observer, &id), "in progress");
        let holders = format!("SELECT count(*) FROM pg_stat_activity WHERE backend_xid = {id}");
        assert_eq!(rows(observer, &holders), ["1"]);
        commands.split(';').for_each(|command| run(client, command));
        assert_eq!(status(observer, &id), expected, "{commands}");
        assert_eq!(rows(observer, &holders), ["0"]);
        ids.push(id);
    }
    run(client, "BEGIN; DELETE FROM altered");
    let own_locks = "SELECT pid = pg_backend_pid() FROM pg_locks WHERE transactionid = pg_current_xact_id()::xid";
    assert_eq!(rows(client, own_locks), ["t"]);
    run(client, "ROLLBACK");
    ids
}

/// Crashes a server whose clients are at different steps of their commits, and returns their IDs.
fn crash_during_commits(mut clients: Vec<Client>, crash: impl FnOnce()) -> Vec<String> {
    let ids = clients.iter_mut().map(begin).collect();
    std::thread::scope(|scope| {
        for client in &mut clients[1..] {
            scope.spawn(move || client.query("COMMIT").is_ok());
            std::thread::sleep(Duration::from_millis(2));
        }
        crash();
    });
    ids
}

/// Compares the statuses with the rows. Only the first `known` IDs must have a status.
fn check_outcomes(server: &dyn Server, ids: &[String], known: usize) {
    let client = &mut connect(server);
    run(client, "COMMIT PREPARED 'p'");
    for (position, id) in ids.iter().enumerate() {
        await_query_result(client, &format!("SELECT txid_status({id}) IS DISTINCT FROM 'in progress'"), &["t"]);
        if position >= known && rows(client, &format!("SELECT txid_status({id}) IS NULL")) == ["t"] {
            continue;
        }
        let has_row = !rows(client, &format!("SELECT id FROM t WHERE id = {id}")).is_empty();
        assert_eq!(status(client, id), if has_row { "committed" } else { "aborted" });
    }
}

#[test]
fn status_survives_crash_of_standalone_server() -> TestResult {
    let mut server = Atoll::start();
    let mut ids = end_transactions(&server, &server);
    let clients = (0..8).map(|_| connect(&server)).collect();
    ids.extend(crash_during_commits(clients, || server.kill()));
    server.restart()?;
    assert!(!ids.contains(&begin(&mut connect(&server))));
    check_outcomes(&server, &ids, ids.len());
    Ok(())
}

#[test]
fn status_survives_loss_of_its_node() -> TestResult {
    let mut cluster = Cluster::start_spread(3);
    let mut ids = end_transactions(cluster.node(2), cluster.node(3));
    let known = ids.len();
    // A node stores its outcomes before it reserves the next block of 4,000 IDs.
    let use_block = "DO $$ BEGIN FOR i IN 1..4000 LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END $$";
    ids.push(rows(&mut connect(cluster.node(3)), "INSERT INTO t VALUES (txid_current()) RETURNING id").remove(0));
    run(&mut connect(cluster.node(2)), use_block);
    let clients = (0..12).map(|_| connect(cluster.node(2))).collect();
    ids.extend(crash_during_commits(clients, || cluster.kill(2)));
    cluster.eventually("the groups have leaders", |client| client.query("UPDATE t SET id = id").map(|_| true))?;
    check_outcomes(cluster.node(3), &ids, known);
    Ok(())
}
