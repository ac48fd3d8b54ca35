//! Tests that a repository has one writer, and is not mistaken for another directory at its path.

use super::{Vault, await_archive};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::os::unix::fs::symlink;
use std::{fs, io};

/// Returns the IDs in table `t` at the end of the log.
fn latest_ids(client: &mut Client, location: &str, options: &str) -> Vec<String> {
    run(client, "DROP TABLE IF EXISTS old");
    run(client, &format!("RESTORE TABLE t AS old FROM {location} AS OF 'latest' {options}"));
    rows(client, "TABLE old ORDER BY 1")
}

impl Vault {
    /// Returns a repository whose path is a link to the subdirectory `disk`.
    fn mounted() -> io::Result<Vault> {
        let mut vault = Vault::new();
        vault.url = format!("'{}/mount'", vault.directory.path().display());
        vault.mount("disk").map(|()| vault)
    }

    /// Atomically replaces the directory at the repository's path.
    fn mount(&self, name: &str) -> io::Result<()> {
        let path = self.directory.path();
        fs::create_dir_all(path.join(name))?;
        symlink(name, path.join("link"))?;
        fs::rename(path.join("link"), path.join("mount"))
    }
}

#[test]
fn restored_copy_writes_to_the_repository_only_after_a_takeover() {
    let servers = [(); 3].map(|()| Atoll::start());
    let vault = Vault::new();
    let [original, copy, reader] = &mut servers.each_ref().map(|server| connect(server));
    run(original, "CREATE TABLE t AS SELECT 1 AS id");
    vault.start_log(original);
    let url = &vault.url;
    let cluster = rows(original, "SELECT DISTINCT cluster FROM atoll.backups").concat();
    run(copy, &format!("RESTORE FROM {url}"));
    run(copy, "INSERT INTO t VALUES (99)");
    assert_eq!(expect_sql_error(copy, &format!("BACKUP TO {url}")).0, "55006");
    run(copy, &format!("CREATE REPOSITORY vault OPTIONS (url {url}, log 'on')"));
    assert!(copy.notices().iter().any(|notice| notice.contains("another cluster")), "{:?}", copy.notices());
    assert_eq!(expect_sql_error(copy, "BACKUP TO vault").0, "55006");
    let is_rejected = "SELECT error LIKE '%another cluster%' FROM atoll.change_log";
    await_query_result(copy, is_rejected, &["t"]);
    run(original, "INSERT INTO t VALUES (2)");
    await_archive(original);
    assert_eq!(latest_ids(reader, url, ""), ["1", "2"]);

    run(copy, "BACKUP TO vault WITH (take_over = true)");
    assert_eq!(expect_sql_error(original, "BACKUP TO vault").0, "55006");
    await_query_result(original, is_rejected, &["t"]);
    let (state, message) = expect_sql_error(reader, &format!("RESTORE FROM {url} AS OF 'latest'"));
    assert!(state == "55000" && message.contains("several clusters"), "{message}");
    assert_eq!(latest_ids(reader, url, &format!("WITH (cluster = '{cluster}')")), ["1", "2"]);
    await_archive(copy);
    assert_eq!(latest_ids(copy, "vault", ""), ["1", "99"]);
}

#[test]
fn location_without_claims_stays_writable_by_those_who_have_backups_there() -> io::Result<()> {
    let servers = [(); 3].map(|()| Atoll::start());
    let vault = Vault::new();
    let [first, second, third] = &mut servers.each_ref().map(|server| connect(server));
    let backup = format!("BACKUP TO {}", vault.url);
    run(first, &backup);
    assert_eq!(expect_sql_error(second, &backup).0, "55006");
    run(second, &format!("{backup} WITH (take_over = true)"));
    fs::remove_dir_all(vault.directory.path().join("claims"))?;
    for client in [&mut *first, second] {
        run(client, &format!("CREATE REPOSITORY vault OPTIONS (url {})", vault.url));
        run(client, "BACKUP TO vault");
    }
    run(first, "BACKUP TO vault");
    assert_eq!(expect_sql_error(third, &backup).0, "55006");
    Ok(())
}

#[test]
fn log_of_three_nodes_waits_for_an_unmounted_repository() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    let vault = Vault::mounted()?;
    let coordinator = cluster.coordinator()?;
    let survivor = coordinator % 3 + 1;
    let client = &mut connect(cluster.node(survivor));
    run(client, "CREATE TABLE t (id int PRIMARY KEY)");
    vault.start_log(client);
    await_query_result(client, "SELECT last_backup_at IS NOT NULL FROM atoll.repositories", &["t"]);
    vault.mount("empty")?;
    run(client, "INSERT INTO t VALUES (1)");
    for sql in ["BACKUP TO vault", &format!("BACKUP TO {}", vault.url), "SHOW BACKUPS IN vault"] {
        assert_eq!(expect_sql_error(client, sql).0, "55000", "{sql}");
    }
    await_query_result(client, "SELECT error LIKE '%missing from its location%' FROM atoll.change_log", &["t"]);
    cluster.stop(coordinator)?;
    super::rounds::retry(cluster.node(survivor), "INSERT INTO t VALUES (2) ON CONFLICT DO NOTHING");
    cluster.restart(coordinator)?;
    vault.mount("disk")?;
    let client = &mut connect(cluster.node(survivor));
    await_archive(client);
    assert_eq!(rows(client, "SELECT last_gap_at IS NULL FROM atoll.change_log"), ["t"]);
    assert_eq!(latest_ids(&mut connect(&Atoll::start()), &vault.url, ""), ["1", "2"]);
    Ok(())
}

#[test]
fn lost_log_is_a_gap_and_starts_a_backup() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let vault = Vault::mounted()?;
    let client = &mut connect(&atoll);
    vault.start_log(client);
    run(client, "CREATE TABLE t AS SELECT 1 AS id");
    await_archive(client);
    atoll.terminate()?;
    fs::remove_dir_all(vault.directory.path().join("disk/log"))?;
    atoll.restart()?;
    let client = &mut connect(&atoll);
    await_query_result(client, "SELECT bool_or(taken_at > last_gap_at) FROM atoll.backups, atoll.change_log", &["t"]);
    assert_eq!(atoll.metric("atoll_change_log_gaps_total"), 1.0);

    vault.mount("new_disk")?;
    assert_eq!(expect_sql_error(client, "BACKUP TO vault").0, "55000");
    run(client, "BACKUP TO vault WITH (take_over = true)");
    run(client, "INSERT INTO t VALUES (2)");
    await_archive(client);
    assert_eq!(latest_ids(client, "vault", ""), ["1", "2"]);
    Ok(())
}

#[test]
fn backup_to_a_path_warns_if_the_earlier_backups_are_missing() -> io::Result<()> {
    let atoll = Atoll::start();
    let vault = Vault::mounted()?;
    let client = &mut connect(&atoll);
    for (disk, warns) in [("disk", false), ("empty", true), ("disk", false)] {
        vault.mount(disk)?;
        run(client, &format!("BACKUP TO {}", vault.url));
        assert_eq!(client.notices().iter().any(|notice| notice.contains("are missing")), warns, "{disk}");
        run(client, &format!("VERIFY BACKUP IN {}", vault.url));
    }
    Ok(())
}
