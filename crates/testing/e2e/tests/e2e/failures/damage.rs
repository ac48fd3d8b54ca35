//! Tests for a data directory that is corrupted, full or in use by another process.
//!
//! The server must report an error. It must never panic or return wrong rows.

use atoll_e2e::prerequisite::MOUNTS;
use atoll_e2e::require;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server, atoll_command};
use atoll_e2e::wire::Client;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

#[test]
fn rejects_second_process_on_same_data_directory() {
    let atoll = Atoll::start();
    let output = serve(&atoll.data(), Duration::from_secs(60));
    let text = output.expect("second process should exit");
    assert!(!text.0 && text.1.contains("data"), "error should name the data directory: {}", text.1);
    let reply = atoll.connect().and_then(|mut c| c.query("SELECT 1")).expect("first server should keep running");
    assert_eq!(reply.scalar(), Some("1"));
}

/// Runs `atoll serve` on `data`. If it exits within `timeout`, returns whether it succeeded, and its output.
fn serve(data: &Path, timeout: Duration) -> Option<(bool, String)> {
    let log = tempfile::NamedTempFile::new().expect("should create the log file");
    let output = log.reopen().expect("should reopen the log file");
    let mut child = atoll_command()
        .expect("atoll binary should be built")
        .args(["serve", "--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--data"])
        .arg(data)
        .stdout(output.try_clone().expect("should clone the log file handle"))
        .stderr(output)
        .spawn()
        .expect("server should start");
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("should get the exit status") {
            break Some(status.success());
        }
        if started.elapsed() > timeout {
            break None;
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let _ = (child.kill(), child.wait());
    let text = std::fs::read_to_string(log.path()).expect("should read the log");
    status.map(|s| (s, text))
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() { paths.extend(list_files(&path)) } else { paths.push(path) }
    }
    paths.sort();
    paths
}

/// After bits are flipped in a data file, the server either reports an error or returns the original rows. It never
/// panics or returns wrong rows.
#[test]
fn detects_corrupted_data_directory() {
    const ROWS: i64 = 3000;
    let seed = Rng::fresh_seed();
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let mut failed = 0;
    let mut intact = 0;
    for round in 0..6 {
        let mut atoll = Atoll::start();
        let mut client = atoll.connect().expect("should connect");
        let run = |client: &mut Client, sql: &str| client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
        run(&mut client, "CREATE TABLE precious (id int PRIMARY KEY, t text)");
        run(&mut client, &format!("INSERT INTO precious SELECT g, 'row ' || g FROM generate_series(1, {ROWS}) g"));
        atoll.terminate().expect("server should stop on SIGTERM");
        let candidates: Vec<PathBuf> =
            list_files(&atoll.data()).into_iter().filter(|f| f.metadata().is_ok_and(|m| m.len() > 64)).collect();
        let file = rng.pick(&candidates).clone();
        let mut bytes = std::fs::read(&file).expect("should read the data file");
        let offset = rng.below(bytes.len());
        for byte in bytes.iter_mut().skip(offset).take(16) {
            *byte ^= 0xa5;
        }
        std::fs::write(&file, &bytes).expect("should write the corrupted file");
        let context = format!("round {round}, byte {offset} of {}", file.display());
        if let Err(e) = atoll.restart() {
            assert!(!e.to_string().contains("panicked"), "{context}: {e}");
            failed += 1;
            continue;
        }
        let result = atoll.connect().and_then(|mut c| c.query("SELECT id, t FROM precious ORDER BY id"));
        match result {
            Ok(reply) => {
                let is_correct = reply.rows.len() as i64 == ROWS
                    && (1..).zip(&reply.rows).all(|(id, row)| {
                        row[0].as_deref() == Some(&id.to_string()) && row[1].as_deref() == Some(&format!("row {id}"))
                    });
                assert!(
                    is_correct,
                    "{context}: query returned wrong data ({} rows) without an error",
                    reply.rows.len()
                );
                intact += 1;
            }
            Err(e) => {
                assert!(e.sqlstate().is_some(), "{context}: {e}");
                failed += 1;
            }
        }
        let log = std::fs::read_to_string(atoll.log()).expect("should read the log");
        assert!(!log.contains("panicked"), "{context}: the server panicked:\n{}", atoll.log_tail());
    }
    println!("{failed} reported an error, {intact} intact");
}

/// On a full disk, writes fail with a proper SQLSTATE, reads keep working, and no acknowledged row is lost.
#[test]
fn full_disk_returns_error() {
    let mut atoll = require!(Atoll::start_on_small_disk(192), MOUNTS);
    let mut client = atoll.connect().expect("should connect");
    client.query("CREATE TABLE growing (id int PRIMARY KEY, t text)").expect("CREATE TABLE should succeed");
    let mut rng = Rng::new(1);
    let mut acknowledged = 0;
    let error = loop {
        // Random digits keep compression from shrinking the rows to nothing.
        let row = |rng: &mut Rng| (0..64).map(|_| format!("{:016x}", rng.bits())).collect::<String>();
        let values: Vec<String> = (0..500).map(|n| format!("({}, '{}')", acknowledged + n, row(&mut rng))).collect();
        match client.query(&format!("INSERT INTO growing VALUES {}", values.join(", "))) {
            Ok(_) => acknowledged += 500,
            Err(error) => break error,
        }
        assert!(acknowledged < 1_000_000, "the disk did not fill up");
    };
    println!("after {acknowledged} rows: {error}");
    let sqlstate = error.sqlstate().unwrap_or_default();
    assert!(sqlstate == "53100" || sqlstate == "58030", "expected a disk-full or I/O error: {error}");
    assert!(atoll.is_running(), "the server exited: {}", atoll.log_tail());
    let count = |client: &mut Client| -> i64 {
        let reply = client.query("SELECT count(*) FROM growing").expect("reads should keep working");
        reply.scalar().and_then(|t| t.parse().ok()).expect("result should be a number")
    };
    // If the failed statement's commit outcome was unknown, its rows may be present after a restart, but either all or
    // none of them.
    let possible_counts = [acknowledged, acknowledged + 500];
    let mut other = atoll.connect().expect("server should accept new connections");
    assert!(possible_counts.contains(&count(&mut other)), "{} rows after {acknowledged}", count(&mut other));
    let reply = other.query("SELECT txid_status(txid_current()) IS NULL").expect("an ID should need no space");
    assert_eq!(reply.scalar(), Some("t"));
    atoll.kill();
    atoll.resize_disk(1024).expect("should enlarge the disk");
    atoll.restart().expect("server should restart");
    let mut client = atoll.connect().expect("should connect");
    assert!(possible_counts.contains(&count(&mut client)), "{} rows after {acknowledged}", count(&mut client));
    client.query("INSERT INTO growing VALUES (-1, 'room again')").expect("INSERT should succeed");
}
