//! Tests of the change log's gaps, and of archiving while nodes fail and leave.

use super::rounds::retry;
use super::{Vault, await_archive, now};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::fs;
use std::process::Command;

fn restore(time: &str) -> String {
    format!("RESTORE TABLE t AS old FROM vault AS OF '{time}'")
}

fn restored_ids(client: &mut Client, time: &str) -> Vec<String> {
    await_archive(client);
    run(client, "DROP TABLE IF EXISTS old");
    run(client, &restore(time));
    rows(client, "SELECT id FROM old ORDER BY 1")
}

fn check_prepared_transactions(client: &mut Client, vault: &Vault) {
    run(client, "CREATE TABLE t (id int PRIMARY KEY, body text)");
    vault.start_log(client);
    run(client, "BEGIN; INSERT INTO t VALUES (1, repeat('x', 300000)), (2, ''), (3, ''); PREPARE TRANSACTION 'a'");
    run(client, "BEGIN; INSERT INTO t VALUES (4); PREPARE TRANSACTION 'b'");
    run(client, "INSERT INTO t VALUES (5)");
    run(client, "BACKUP TO vault");
    let before = now(client);
    await_archive(client);
    run(client, "COMMIT PREPARED 'a'");
    run(client, "ROLLBACK PREPARED 'b'");
    let after = now(client);
    assert_eq!(restored_ids(client, &after), ["1", "2", "3", "5"]);
    assert_eq!(restored_ids(client, &before), ["5"]);
}

#[test]
fn logs_a_prepared_transaction_at_its_commit() {
    let vault = Vault::new();
    let atoll = Atoll::start();
    check_prepared_transactions(&mut connect(&atoll), &vault);
}

#[test]
fn logs_a_prepared_transaction_of_several_groups_at_its_commit() {
    let vault = Vault::new();
    let cluster = Cluster::start_spread(3);
    check_prepared_transactions(&mut connect(&cluster), &vault);
}

#[test]
fn discards_changes_beyond_max_log_and_recovers_with_a_backup() {
    let atoll = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id serial PRIMARY KEY, body text)");
    vault.start_log(client);
    run(client, "ALTER REPOSITORY vault OPTIONS (ADD max_log '1MB')");
    run(client, "INSERT INTO t (body) VALUES ('a'), ('b')");
    let before = now(client);
    run(client, "SELECT setval('t_id_seq', 1)");
    await_archive(client);

    let [log, moved] = ["log", "moved"].map(|name| vault.directory.path().join(name));
    fs::rename(&log, &moved).and_then(|()| fs::write(&log, "not a directory")).expect("should block the log");
    await_query_result(client, "SELECT error IS NOT NULL, last_gap_at IS NULL FROM atoll.change_log", &["t,t"]);
    let within = now(client);
    run(client, "INSERT INTO t VALUES (3, repeat('x', 2000000))");
    await_query_result(client, "SELECT last_gap_at IS NULL FROM atoll.change_log", &["f"]);
    fs::remove_file(&log).and_then(|()| fs::rename(&moved, &log)).expect("should unblock the log");
    await_query_result(client, "SELECT bool_or(taken_at > last_gap_at) FROM atoll.backups, atoll.change_log", &["t"]);
    run(client, "DELETE FROM t WHERE id = 1");
    let after = now(client);
    await_archive(client);

    let (state, message) = expect_sql_error(client, &restore(&within));
    assert!(state == "55000" && message.contains("gap"), "{message}");
    assert_eq!(restored_ids(client, &after), ["2", "3"]);
    assert_eq!(restored_ids(client, &before), ["1", "2"]);
    assert_eq!(rows(client, "INSERT INTO old DEFAULT VALUES RETURNING id"), ["3"]);
}

#[test]
fn rejects_backups_of_a_directory_that_is_behind_its_log() {
    let mut atoll = Atoll::start();
    let vault = Vault::new();
    vault.start_log(&mut connect(&atoll));
    run(&mut connect(&atoll), "BACKUP TO vault");
    atoll.kill();
    let copy = atoll.data().with_extension("copy");
    assert!(Command::new("cp").arg("-R").arg(atoll.data()).arg(&copy).status().expect("cp should run").success());
    atoll.restart().expect("server should start");
    run(&mut connect(&atoll), "CREATE TABLE t (id int PRIMARY KEY)");
    await_archive(&mut connect(&atoll));
    atoll.kill();
    fs::remove_dir_all(atoll.data()).and_then(|()| fs::rename(&copy, atoll.data())).expect("should put the copy back");
    atoll.restart().expect("server should start");

    let client = &mut connect(&atoll);
    let (state, message) = expect_sql_error(client, "BACKUP TO vault");
    assert!(state == "55000" && message.contains("later change log"), "{message}");
    run(client, "ALTER REPOSITORY vault OPTIONS (SET log 'off')");
    run(client, "ALTER REPOSITORY vault OPTIONS (SET log 'on')");
    run(client, "BACKUP TO vault");
}

#[test]
fn skips_a_dead_node_only_if_other_replicas_have_its_changes() {
    let mut cluster = Cluster::start_unreplicated(3);
    let vault = Vault::new();
    let victim = cluster.coordinator().expect("coordinator");
    let survivor = victim % 3 + 1;
    let client = &mut connect(cluster.node(survivor));
    run(client, "CREATE TABLE t (id int PRIMARY KEY) WITH (replicas = 2, on_replica_down = 'catch_up')");
    vault.start_log(client);
    run(client, "INSERT INTO t SELECT generate_series(1, 6)");
    cluster.kill(victim);
    retry(cluster.node(survivor), "UPDATE t SET id = id + 10 WHERE id < 10");
    await_archive(client);
    cluster.restart(victim).expect("node should restart");
    await_query_result(client, "SELECT DISTINCT state FROM atoll.replicas", &["serving"]);

    run(client, "CREATE TABLE unreplicated (id int PRIMARY KEY)");
    cluster.kill(victim);
    await_query_result(client, "SELECT error LIKE 'cannot read the changes at site%' FROM atoll.change_log", &["t"]);
    cluster.restart(victim).expect("node should restart");
    retry(cluster.node(survivor), "DELETE FROM t WHERE id > 12");
    let time = now(client);
    await_archive(client);
    assert_eq!(rows(client, "SELECT last_gap_at IS NULL FROM atoll.change_log"), ["t"]);
    assert_eq!(restored_ids(client, &time), ["11", "12"]);
}

#[test]
fn restored_sequences_are_not_behind_their_rows_after_setval_and_crashes() {
    let mut atoll = Atoll::start();
    let target = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&atoll);
    let tables = ["reset", "restarted", "crashed", "first_lease"];
    vault.start_log(client);
    run(client, "CREATE TABLE reset (id serial PRIMARY KEY, n int); SELECT setval('reset_id_seq', 1000)");
    await_archive(client);
    atoll.kill();
    let [log, moved] = ["log", "moved"].map(|name| vault.directory.path().join(name));
    fs::rename(&log, &moved).and_then(|()| fs::write(&log, "not a directory")).expect("should block the log");
    atoll.restart().expect("server should start");
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE first_lease (id serial PRIMARY KEY, n int); INSERT INTO first_lease DEFAULT VALUES");
    for table in tables {
        run(client, &format!("CREATE TABLE IF NOT EXISTS {table} (id serial PRIMARY KEY, n int)"));
        run(client, &format!("INSERT INTO {table} (n) SELECT generate_series(1, 5)"));
    }
    let before = now(client);
    run(client, "SELECT setval('reset_id_seq', 1), setval('restarted_id_seq', 1), nextval('reset_id_seq')");
    run(client, "ALTER SEQUENCE restarted_id_seq RESTART");
    atoll.kill();
    atoll.restart().expect("server should start");
    run(&mut connect(&atoll), "SELECT setval('crashed_id_seq', 1)");
    atoll.terminate().expect("server should stop");
    fs::remove_file(&log).and_then(|()| fs::rename(&moved, &log)).expect("should unblock the log");
    atoll.restart().expect("server should start");
    await_archive(&mut connect(&atoll));

    let client = &mut connect(&target);
    run(client, &format!("RESTORE FROM {} AS OF '{before}'", vault.url));
    let is_ahead = |table| rows(client, &format!("SELECT nextval('{table}_id_seq') > max(id) FROM {table}")).concat();
    assert_eq!(tables.map(is_ahead), ["t"; 4]);
}

#[test]
fn restores_a_database_that_was_copied_after_the_backup() {
    let atoll = Atoll::start();
    let target = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id serial PRIMARY KEY, parent int, relation regclass DEFAULT 't')");
    run(client, "INSERT INTO t (parent) VALUES (404), (1); SELECT lo_from_bytea(7, 'abc')");
    run(client, "ALTER TABLE t ADD FOREIGN KEY (parent) REFERENCES t NOT VALID");
    vault.start_log(client);
    run(client, "CREATE DATABASE copied TEMPLATE atoll");
    let after = now(client);
    await_archive(client);

    run(&mut connect(&target), &format!("RESTORE FROM {} AS OF '{after}'", vault.url));
    let copied = &mut Client::connect(target.address(), "atoll", "copied").expect("the copy should be restored");
    assert_eq!(rows(copied, "TABLE t ORDER BY id"), ["1,404,t", "2,1,t"]);
    assert_eq!(rows(copied, "SELECT nextval('t_id_seq') > 2, encode(lo_get(7), 'escape')"), ["t,abc"]);
}
