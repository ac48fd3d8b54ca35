//! Tests of the change log and the scheduled backups while a wall clock is far ahead for some seconds.

use super::{Vault, await_archive, now};
use atoll_e2e::cluster::{Cluster, clock_offset_in};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io, thread};

fn new_clock(directory: &Path, name: usize) -> io::Result<PathBuf> {
    let clock = directory.join(name.to_string());
    fs::write(&clock, "+0").map(|()| clock)
}

fn jump(client: &mut Client, clock: &Path, days: u32) -> io::Result<()> {
    let next = clock.with_extension("next");
    fs::write(&next, format!("+{days}d"))?;
    fs::rename(&next, clock)?;
    let real = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let offset = format!("SELECT round((extract(epoch FROM clock_timestamp()) - {real}) / 86400)");
    await_query_result(client, &offset, &[&days.to_string()]);
    Ok(())
}

fn check_jump(client: &mut Client, clock: &Path) -> io::Result<()> {
    let vault = Vault::new();
    run(client, "CREATE TABLE t (id int PRIMARY KEY)");
    vault.start_log(client);
    run(client, "ALTER REPOSITORY vault OPTIONS (ADD every '1 day', ADD keep '7 days')");
    run(client, "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
    run(client, "INSERT INTO t VALUES (1)");
    let before = now(client);
    await_archive(client);

    jump(client, clock, 400)?;
    run(client, "INSERT INTO t VALUES (2)");
    // The jobs run several rounds in this time.
    thread::sleep(Duration::from_secs(3));
    jump(client, clock, 0)?;
    run(client, "INSERT INTO t VALUES (3)");
    let is_current = "SELECT archived_until BETWEEN now() - interval '1 hour' AND now() FROM atoll.change_log";
    await_query_result(client, is_current, &["t"]);
    let after = now(client);
    run(client, "INSERT INTO t VALUES (4)");

    let last_commit = "SELECT substring(data FROM 'at (.*)\\)')::timestamptz < now() + interval '1 minute' \
        FROM pg_logical_slot_peek_changes('s', NULL, NULL, 'include-timestamp', 'on') \
        WHERE data LIKE 'COMMIT%' ORDER BY lsn DESC LIMIT 2";
    assert_eq!(rows(client, last_commit), ["t", "t"]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.backups"), ["1"]);
    await_archive(client);
    for (time, expected) in [(before, &["1"][..]), (after, &["1", "2", "3"])] {
        run(client, &format!("RESTORE TABLE t AS old FROM vault AS OF '{time}'"));
        assert_eq!(rows(client, "SELECT id FROM old ORDER BY 1"), expected);
        run(client, "DROP TABLE old");
    }
    Ok(())
}

#[test]
fn times_of_commits_return_with_the_clock_of_a_standalone_server() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let clock = new_clock(directory.path(), 1)?;
    let mut atoll = Atoll::start();
    atoll.kill();
    atoll.restart_with(clock_offset_in(&clock)?)?;
    check_jump(&mut connect(&atoll), &clock)
}

#[test]
fn times_of_commits_ignore_the_clock_of_the_coordinator() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let clocks = (1..=3).map(|id| new_clock(directory.path(), id)).collect::<io::Result<Vec<_>>>()?;
    let settings = clocks.iter().map(|clock| clock_offset_in(clock)).collect::<io::Result<Vec<_>>>()?;
    let cluster = Cluster::start_with(3, &|node| settings[node.id - 1].clone());
    let coordinator = cluster.coordinator()?;
    check_jump(&mut connect(cluster.node(coordinator)), &clocks[coordinator - 1])
}
