//! Tests that a standby has a prefix of its primary's commits, whenever it is read and whenever it crashes.

use super::{catch_up, directory, start_log, start_standby, state, verify};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::objects::Bucket;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, format_row, run};
use atoll_e2e::wire::Client;
use atoll_e2e::{pause_polling, require};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the number of commits, and whether all tables have exactly those.
const PREFIX: &str = "SELECT n, n = (SELECT count(*) FROM history) AND n = (SELECT coalesce(max(step), 0) FROM history)
    AND n = (SELECT sum(balance) FROM accounts) FROM steps";

fn create_tables(writer: &mut Client) {
    run(writer, "CREATE TABLE steps (id int PRIMARY KEY, n int); INSERT INTO steps VALUES (1, 0)");
    run(writer, "CREATE TABLE history (step int)");
    run(writer, "CREATE TABLE accounts (id int PRIMARY KEY, balance int, code int UNIQUE) WITH (fragments = 4)");
    run(writer, "INSERT INTO accounts SELECT g, 0, g FROM generate_series(0, 999) g");
}

/// Commits the steps after `done`, and returns the last.
fn write_steps(writer: &mut Client, done: u32) -> u32 {
    let last = done + 10;
    for step in done + 1..=last {
        let sql = format!(
            "UPDATE steps SET n = n + 1; INSERT INTO history VALUES ({step});
             UPDATE accounts SET balance = balance + 1, code = -{step} WHERE id = {step} * 7 % 50"
        );
        // The primary may be building a global index.
        while let Err(error) = writer.query(&sql) {
            assert_eq!(error.sqlstate(), Some("40001"), "{error}");
        }
    }
    last
}

/// Reads the standby until it has a step. Each state that it shows must be one of the primary's.
fn await_step(standby: &dyn Server, step: u32) {
    let started = Instant::now();
    loop {
        let reply = standby.connect().and_then(|mut client| client.query(PREFIX));
        let state = reply.map(|reply| reply.rows.iter().map(|row| format_row(row)).collect::<String>());
        if let Ok(state) = &state {
            let seen = state.strip_suffix(",t").unwrap_or_else(|| panic!("the standby has a partial commit: {state}"));
            if seen.parse::<u32>().expect("the step is a number") >= step {
                return;
            }
        }
        assert!(started.elapsed() < TIMEOUT, "the standby has not reached step {step}: {state:?}");
        pause_polling(started);
    }
}

#[test]
fn standalone_server_follows_a_cluster_through_a_bucket_and_crashes() -> std::io::Result<()> {
    let bucket = require!(Bucket::start()?, "SeaweedFS");
    let location = format!("url '{}', {}", bucket.url(), bucket.credentials());
    let primary = Cluster::start_spread(3);
    let mut standby = Atoll::start();
    let writer = &mut connect(primary.node(1));
    create_tables(writer);
    start_log(writer, &location);
    start_standby(&mut connect(&standby), &location);
    // The first crash usually interrupts the copy.
    await_query_result(
        &mut connect(&standby),
        "SELECT count(*) > 0 FROM pg_class WHERE relname ~ '^(restore_|steps$)'",
        &["t"],
    );
    let mut done = 0;
    for _ in 0..2 {
        standby.kill();
        let written = write_steps(writer, done);
        standby.restart()?;
        done = write_steps(writer, written);
        await_step(&standby, written - 9);
    }
    let reader = &mut connect(&standby);
    catch_up(writer, reader);
    assert_eq!(state(reader), state(writer));
    verify(reader);
    Ok(())
}

#[test]
fn cluster_follows_a_standalone_server_across_changes_of_its_coordinator() -> std::io::Result<()> {
    let (_directory, location) = directory();
    let primary = Atoll::start();
    let mut standby = Cluster::start_spread(3);
    let writer = &mut connect(&primary);
    create_tables(writer);
    start_log(writer, &location);
    start_standby(&mut connect(standby.node(1)), &location);
    let mut done = 0;
    for _ in 0..2 {
        let written = write_steps(writer, done);
        await_step(standby.node(1), written - 9);
        let coordinator = standby.coordinator()?;
        done = write_steps(writer, written);
        standby.kill(coordinator);
        done = write_steps(writer, done);
        await_step(standby.node(coordinator % 3 + 1), done);
        standby.restart(coordinator)?;
    }
    (1..=3).for_each(|node| await_step(standby.node(node), done));
    Ok(())
}
