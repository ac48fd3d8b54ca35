//! Tests of the changes that a standby can only take from backups.

use super::{await_archive, catch_up, directory, now, start_log, start_standby, state};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use std::fs;
use std::path::PathBuf;

#[test]
fn reloads_only_the_table_that_has_a_gap() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
    start_log(writer, &location);
    start_standby(reader, &location);
    catch_up(writer, reader);
    for sql in ["RESTORE TABLE t AS u FROM vault", "DELETE FROM t WHERE id = 1", "INSERT INTO u VALUES (3)"] {
        run(writer, sql);
    }
    await_query_result(writer, "SELECT bool_or(taken_at > last_gap_at) FROM atoll.backups, atoll.change_log", &["t"]);
    run(writer, "DELETE FROM u WHERE id = 2");
    catch_up(writer, reader);
    assert_eq!(state(reader), state(writer));
    let log = fs::read_to_string(standby.log()).expect("should read the log");
    let reloads: Vec<&str> = log.lines().filter(|line| line.contains("reloading tables")).collect();
    assert!(!reloads.is_empty() && reloads.iter().all(|line| line.contains("tables=1")), "{log}");
}

#[test]
fn stops_at_missing_segments_until_a_backup_follows() {
    let primary = Atoll::start();
    let mut standby = Atoll::start();
    let (directory, location) = directory();
    let writer = &mut connect(&primary);
    run(writer, "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES; CREATE TABLE dropped ()");
    start_log(writer, &location);
    start_standby(&mut connect(&standby), &location);
    catch_up(writer, &mut connect(&standby));
    standby.kill();

    run(writer, "INSERT INTO t DEFAULT VALUES; DROP TABLE dropped; ALTER TABLE t ADD n int DEFAULT 5");
    await_archive(writer);
    let children = |path: PathBuf| fs::read_dir(path).expect("should list").map(|entry| entry.expect("entry").path());
    let periods = children(directory.path().join("log")).flat_map(|log| children(log.join("segments")));
    let segments: Vec<_> =
        periods.flat_map(children).filter(|path| path.extension().is_some_and(|own| own == "log")).collect();
    // The archiver keeps a later segment, so it notices no loss and takes no backup.
    run(writer, "INSERT INTO t DEFAULT VALUES");
    await_archive(writer);
    segments.iter().for_each(|path| fs::remove_file(path).expect("should remove a segment"));

    standby.restart().expect("server should start");
    let reader = &mut connect(&standby);
    await_query_result(reader, "SELECT problem LIKE '%has a gap%' FROM atoll.standby", &["t"]);
    assert_eq!(rows(reader, "TABLE t"), ["1"]);
    run(writer, "BACKUP TO vault");
    run(writer, "INSERT INTO t DEFAULT VALUES");
    catch_up(writer, reader);
    assert_eq!(state(reader), state(writer));

    run(writer, "ALTER REPOSITORY vault OPTIONS (SET log 'off')");
    run(writer, "DELETE FROM t WHERE id = 1");
    run(writer, "ALTER REPOSITORY vault OPTIONS (SET log 'on')");
    catch_up(writer, reader);
    assert_eq!(state(reader), state(writer));
}

#[test]
fn leaderless_tables_are_those_of_the_last_backup() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, "CREATE SITE a ENGINE embedded");
    run(writer, "CREATE SITE b ENGINE embedded");
    run(
        writer,
        "CREATE TABLE likes (id int PRIMARY KEY, n counter)
         WITH (replication = 'leaderless', conflict = 'crdt', write_quorum = 2, read_quorum = 2, sites = 'a, b')",
    );
    run(writer, "INSERT INTO likes VALUES (1, 1), (2, 2), (3, 3)");
    start_log(writer, &location);
    start_standby(reader, &location);
    let is_current = format!("SELECT leaderless_as_of > '{}' FROM atoll.standby", now(writer));
    for sql in
        ["UPDATE likes SET n = n + 5 WHERE id = 1", "DELETE FROM likes WHERE id = 2", "INSERT INTO likes VALUES (4, 4)"]
    {
        run(writer, sql);
    }
    catch_up(writer, reader);
    assert_eq!(rows(reader, &is_current), ["f"]);
    assert_eq!(rows(reader, "SELECT * FROM likes ORDER BY 1"), ["1,1", "2,2", "3,3"]);

    run(writer, "BACKUP TO vault");
    catch_up(writer, reader);
    await_query_result(reader, &is_current, &["t"]);
    assert_eq!(rows(reader, "SELECT * FROM likes ORDER BY 1"), ["1,6", "3,3", "4,4"]);
}
