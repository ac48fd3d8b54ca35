//! Tests that a client can resume from the positions that Atoll announces, and loses no transaction.

use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error, ReplicationStream, StreamMessage};

/// More than the bytes of one of these transactions in the stream.
const ROUNDS: usize = 200;

const END: &str = "SELECT pg_current_wal_lsn() - '0/0'";
const CONFIRMED: &str = "SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots";
const INSERTED: &str = "table public.t: INSERT: id[integer]:1";
const PENDING: &str = "SELECT data FROM pg_logical_slot_peek_changes('s', NULL, NULL) WHERE data LIKE 'table%'";

/// Creates a table and the slot `s`. Returns a replication connection, which also runs SQL.
fn prepare(atoll: &Atoll) -> Result<Client, Error> {
    let mut client = Client::connect_for_replication(atoll.address(), atoll.user(), atoll.database())?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut client, "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
    Ok(client)
}

fn position(client: &mut Client, query: &str) -> u64 {
    rows(client, query).concat().parse().expect("a position should be a number")
}

fn start(client: &mut Client, lsn: u64) -> Result<ReplicationStream<'_>, Error> {
    client.start_replication(&format!("START_REPLICATION SLOT s LOGICAL {:X}/{:X}", lsn >> 32, lsn as u32))
}

/// Starts one byte after a position and confirms that, without reading a change. Returns the announced position.
fn reconnect_after(client: &mut Client, lsn: u64) -> Result<u64, Error> {
    let mut stream = start(client, lsn + 1)?;
    let StreamMessage::Keepalive(announced) = stream.receive()? else { panic!("a keepalive should come first") };
    stream.confirm(lsn + 1)?;
    stream.finish()?;
    Ok(announced)
}

fn first_change(stream: &mut ReplicationStream<'_>) -> Result<String, Error> {
    loop {
        match stream.receive()? {
            StreamMessage::Data { text, .. } if text.starts_with("table") => return Ok(text),
            _ => {}
        }
    }
}

#[test]
fn resuming_after_each_keepalive_skips_nothing() -> Result<(), Error> {
    let atoll = Atoll::start();
    let client = &mut prepare(&atoll)?;
    let end = position(client, END);
    assert_eq!(reconnect_after(client, end)?, end, "the stream is idle");
    run(client, "INSERT INTO t VALUES (1)");
    assert!(position(client, END) < end + ROUNDS as u64);
    let mut lsn = end;
    for _ in 0..ROUNDS {
        lsn = reconnect_after(client, lsn)?;
    }
    assert_eq!(position(client, CONFIRMED), end);
    assert_eq!(first_change(&mut start(client, lsn + 1)?)?, INSERTED);
    Ok(())
}

#[test]
fn start_beyond_the_end_skips_no_later_transaction() -> Result<(), Error> {
    let atoll = Atoll::start();
    let client = &mut prepare(&atoll)?;
    let end = position(client, END);
    let mut stream = start(client, end + 100_000)?;
    assert_eq!(stream.receive()?, StreamMessage::Keepalive(end));
    run(&mut connect(&atoll), "INSERT INTO t VALUES (1)");
    assert_eq!(first_change(&mut stream)?, INSERTED);
    Ok(())
}

#[test]
fn advancing_by_single_bytes_skips_nothing() -> Result<(), Error> {
    let atoll = Atoll::start();
    let client = &mut prepare(&atoll)?;
    run(client, "INSERT INTO t VALUES (1)");
    let next = "(SELECT confirmed_flush_lsn + 1 FROM pg_replication_slots)";
    for call in
        [format!("pg_replication_slot_advance('s', {next})"), format!("pg_logical_slot_get_changes('s', {next}, NULL)")]
    {
        for _ in 0..ROUNDS {
            run(client, &format!("SELECT * FROM {call}"));
        }
        assert_eq!(rows(client, PENDING), [INSERTED], "{call}");
    }
    run(client, "SELECT pg_replication_slot_advance('s', pg_current_wal_lsn() + 1)");
    assert_eq!(position(client, CONFIRMED), position(client, END));
    assert_eq!(rows(client, PENDING), [""; 0]);
    Ok(())
}

/// Debezium stores the position of the last commit message and confirms it. At a restart, it compares `restart_lsn`.
#[test]
fn restart_position_is_below_the_last_confirmed_commit() -> Result<(), Error> {
    const RESTART: &str = "SELECT restart_lsn - '0/0' FROM pg_replication_slots";
    let atoll = Atoll::start();
    let client = &mut prepare(&atoll)?;
    assert!(position(client, RESTART) < position(client, CONFIRMED));
    run(client, "INSERT INTO t VALUES (1)");
    let mut stream = start(client, 0)?;
    let stored = loop {
        match stream.receive()? {
            StreamMessage::Data { lsn, text } if text.starts_with("COMMIT") => break lsn,
            _ => {}
        }
    };
    stream.confirm(stored)?;
    stream.finish()?;
    assert_eq!(position(client, CONFIRMED), stored);
    assert!(position(client, RESTART) < stored);
    Ok(())
}
