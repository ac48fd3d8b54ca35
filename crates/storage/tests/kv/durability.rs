//! Tests for durability across restarts, crashes and file corruption, and for resource limits.

use super::{TestResult, full_scan_plan, open, options, read_number};
use atoll_model::ErrorKind;
use atoll_storage::{Store, StoreOptions, TxnOptions};
use std::io::{BufRead, BufReader};
use std::ops::Bound;
use std::process::{Command, Stdio};
use std::time::Duration;

#[tokio::test]
async fn exceeding_limits_returns_errors() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), options())?;
    let space = store.space("main")?;
    let txn = store.begin(TxnOptions::default());
    assert_eq!(txn.put(&space, &[0; 70_000], b"").map_err(|e| e.kind()), Err(ErrorKind::ProgramLimit));
    let txn = store.begin(TxnOptions { read_only: true, ..TxnOptions::default() });
    assert_eq!(txn.put(&space, b"k", b"").map_err(|e| e.kind()), Err(ErrorKind::ReadOnlyTransaction));
    Ok(())
}

#[tokio::test]
async fn disk_reserve_is_usable_only_on_request() -> TestResult {
    let dir = tempfile::tempdir()?;
    let disk = nix::sys::statvfs::statvfs(dir.path())?;
    let disk_reserve = u64::try_from(2 * u128::from(disk.blocks_available()) * u128::from(disk.fragment_size()))?;
    let store = Store::open(dir.path(), StoreOptions { disk_reserve, ..options() })?;
    let space = store.space("main")?;
    for (uses_reserve, expected) in [(false, Some(ErrorKind::DiskFull)), (true, None)] {
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, b"k", b"")?;
        if uses_reserve {
            txn.use_reserve();
        }
        assert_eq!(txn.commit().await.err().map(|error| error.kind()), expected);
    }
    Ok(())
}

#[tokio::test]
async fn reopening_keeps_data_clock_and_sizes() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut last = 0;
    for round in 0..4i64 {
        let (store, space) = open(dir.path())?;
        assert_eq!(read_number(&store.begin(TxnOptions::default()), &space, b"k")?, round);
        assert_eq!(store.fragment_size(&space, 5).rows, round as u64);
        let txn = store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        txn.put(&space, b"k", &(round + 1).to_le_bytes())?;
        txn.record_size_change(&space, 5, 1, 10);
        let timestamp = txn.commit().await?;
        assert!(timestamp > last);
        last = timestamp;
        store.close()?;
        let txn_after_close = store.begin(TxnOptions::default());
        txn_after_close.put(&space, b"k", b"")?;
        assert_eq!(txn_after_close.commit().await.map_err(|e| e.kind()), Err(ErrorKind::AdminShutdown));
    }
    Ok(())
}

#[tokio::test]
async fn rejects_locked_directory_and_unknown_format() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let error = Store::open(dir.path(), options()).err().expect("locked");
    assert_eq!(error.kind(), ErrorKind::CannotConnectNow);
    assert!(error.message().contains(&dir.path().display().to_string()));
    drop(store);
    Store::open(dir.path(), options())?;
    std::fs::write(dir.path().join("FORMAT"), "atoll-storage 99\n")?;
    assert_eq!(Store::open(dir.path(), options()).err().map(|e| e.kind()), Some(ErrorKind::NotSupported));
    // This is version 10 with a flipped bit.
    std::fs::write(dir.path().join("FORMAT"), "atoll-storage 11\n")?;
    assert_eq!(Store::open(dir.path(), options()).err().map(|e| e.kind()), Some(ErrorKind::DataCorrupted));
    Ok(())
}

#[tokio::test]
async fn purge_deletes_only_the_given_prefix() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let txn = store.begin(TxnOptions::default());
    for i in 0..25_000u32 {
        txn.put(&space, &[b"a".as_slice(), &i.to_be_bytes()].concat(), b"x")?;
    }
    txn.put(&space, b"b", b"x")?;
    txn.commit().await?;
    assert_eq!(store.purge(&space, b"a", 0).await?, 25_000);
    assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false), [(b"b".to_vec(), b"x".to_vec())]);
    assert_eq!(store.purge(&space, b"a", 0).await?, 0);
    Ok(())
}

fn files_in(dir: &std::path::Path) -> std::io::Result<Vec<std::path::PathBuf>> {
    let mut files = Vec::new();
    let mut pending_dirs = vec![dir.to_path_buf()];
    while let Some(next) = pending_dirs.pop() {
        for entry in std::fs::read_dir(next)? {
            let path = entry?.path();
            if path.is_dir() {
                pending_dirs.push(path);
            } else {
                files.extend(path.strip_prefix(dir).map(std::path::Path::to_path_buf));
            }
        }
    }
    Ok(files)
}

/// After an orderly stop, no part of a journal can be torn.
#[tokio::test]
async fn corrupt_journal_is_an_error() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    for n in 0..50u64 {
        let txn = store.begin(TxnOptions::default());
        for part in 0..20u8 {
            txn.put(&space, &[&n.to_be_bytes()[..], &[part]].concat(), &[part; 700])?;
        }
        txn.commit().await?;
    }
    drop((store, space));
    // Reopening truncates the preallocated space.
    drop(open(dir.path())?);
    let name = files_in(dir.path())?
        .into_iter()
        .find(|f| f.extension().is_some_and(|e| e == "jnl"))
        .ok_or("no journal file found")?;
    let journal = dir.path().join(name);
    let original = std::fs::read(&journal)?;
    for offset in (0..original.len() * 9 / 10).step_by(original.len() / 40 + 1) {
        // Corrupt enough bytes to cover a whole batch header, including its lengths and tags.
        let mut corrupted = original.clone();
        corrupted[offset..offset + 24].iter_mut().for_each(|byte| *byte ^= 0x5a);
        std::fs::write(&journal, &corrupted)?;
        let error = open(dir.path()).err().ok_or(format!("corruption at offset {offset} was not detected"))?;
        assert_eq!(error.kind(), ErrorKind::DataCorrupted);
        assert!(error.message().contains(&dir.path().display().to_string()), "{error}");
    }
    for truncated_len in [original.len() - 3, original.len() - 5_000] {
        std::fs::write(&journal, &original[..truncated_len])?;
        assert_eq!(open(dir.path()).err().map(|error| error.kind()), Some(ErrorKind::DataCorrupted));
    }
    Ok(())
}

/// A child process that writes to a store until it is killed, and prints each acknowledged commit to standard output.
pub(super) struct Child {
    process: std::process::Child,
    acknowledged: std::thread::JoinHandle<Option<i64>>,
}

impl Child {
    pub(super) fn start(test_name: &str, dir: &std::path::Path) -> std::io::Result<Child> {
        let mut process = Command::new(std::env::current_exe()?)
            .args(["--exact", test_name, "--ignored", "--nocapture"])
            .env("ATOLL_CRASH_DIR", dir)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let output = process.stdout.take().expect("piped");
        let acknowledged = std::thread::spawn(move || {
            BufReader::new(output)
                .lines()
                .map_while(Result::ok)
                .filter_map(|line| line.strip_prefix("acknowledged ")?.parse::<i64>().ok())
                .last()
        });
        Ok(Child { process, acknowledged })
    }

    /// Kills the process and returns the last acknowledged commit.
    pub(super) fn kill(mut self) -> std::io::Result<Option<i64>> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(self.acknowledged.join().expect("reader"))
    }
}

/// Commits to two sites until the process is killed.
#[tokio::test]
#[ignore = "started by killed_processes_lose_no_acknowledged_commit"]
async fn crash_child() -> TestResult {
    let Some(dir) = std::env::var_os("ATOLL_CRASH_DIR") else { return Ok(()) };
    let store = Store::open(dir, options())?;
    let sites = [store.space("north")?, store.space("south")?];
    let mut n = read_number(&store.begin(TxnOptions::default()), &sites[0], b"n")?;
    loop {
        n += 1;
        let txn = store.begin(TxnOptions::default());
        for site in &sites {
            txn.put(site, b"n", &n.to_le_bytes())?;
            txn.put(site, &n.to_be_bytes(), &[7; 200])?;
        }
        txn.commit().await?;
        println!("\nacknowledged {n}");
    }
}

#[tokio::test]
async fn killed_processes_lose_no_acknowledged_commit() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut acknowledged = 0;
    for round in 0..8u64 {
        let child = Child::start("durability::crash_child", dir.path())?;
        tokio::time::sleep(Duration::from_millis(300 + 37 * round)).await;
        acknowledged = child.kill()?.unwrap_or(acknowledged);
        let store = Store::open(dir.path(), options())?;
        let sites = [store.space("north")?, store.space("south")?];
        let txn = store.begin(TxnOptions::default());
        let recovered = read_number(&txn, &sites[0], b"n")?;
        assert!(
            recovered >= acknowledged,
            "last acknowledged commit is {acknowledged}, but last recovered commit is {recovered}"
        );
        for site in &sites {
            assert_eq!(read_number(&txn, site, b"n")?, recovered, "the commit should be atomic across both sites");
            assert_eq!(full_scan_plan(&txn, site, false).len() as i64, recovered + i64::from(recovered > 0));
        }
    }
    assert!(acknowledged > 10, "{acknowledged}");
    Ok(())
}

const KEYS_PER_LOAD: i64 = 2_000;

/// Loads two sites until the process is killed. Each transaction is large enough to be ingested as separate LSM tables,
/// and includes a small write to a third site.
#[tokio::test]
#[ignore = "started by killed_loads_are_atomic"]
async fn load_child() -> TestResult {
    let Some(dir) = std::env::var_os("ATOLL_CRASH_DIR") else { return Ok(()) };
    let store = Store::open(dir, options())?;
    let sites = [store.space("north")?, store.space("south")?];
    let count = store.space("count")?;
    store.allow_ingested_changes();
    let mut n = read_number(&store.begin(TxnOptions::default()), &count, b"n")?;
    loop {
        n += 1;
        let txn = store.begin(TxnOptions::default());
        for site in &sites {
            for i in 0..KEYS_PER_LOAD {
                // Interleave the keys with existing ones, so that undoing a load has to distinguish them.
                txn.put_new(site, &[i.to_be_bytes(), n.to_be_bytes()].concat(), &[7; 40])?;
            }
        }
        (0..KEYS_PER_LOAD).try_for_each(|i| txn.put(&count, &i.to_be_bytes(), &n.to_le_bytes()))?;
        txn.put(&count, b"n", &n.to_le_bytes())?;
        txn.commit().await?;
        println!("\nacknowledged {n}");
    }
}

#[tokio::test]
async fn killed_loads_are_atomic() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut acknowledged = 0;
    for round in 0..10u64 {
        let child = Child::start("durability::load_child", dir.path())?;
        tokio::time::sleep(Duration::from_millis(200 + 61 * round)).await;
        acknowledged = child.kill()?.unwrap_or(acknowledged);
        let store = Store::open(dir.path(), options())?;
        let sites = [store.space("north")?, store.space("south")?];
        let count = store.space("count")?;
        let txn = store.begin(TxnOptions::default());
        let recovered = read_number(&txn, &count, b"n")?;
        assert!(
            recovered >= acknowledged,
            "last acknowledged commit is {acknowledged}, but last recovered commit is {recovered}"
        );
        for site in &sites {
            let rows = txn.scan(site, Bound::Unbounded, Bound::Unbounded, false).count() as i64;
            assert_eq!(rows, recovered * KEYS_PER_LOAD, "round {round}");
        }
        for i in [0, KEYS_PER_LOAD - 1] {
            assert_eq!(read_number(&txn, &count, &i.to_be_bytes())?, recovered, "round {round}");
        }
    }
    assert!(acknowledged > 3, "{acknowledged}");
    Ok(())
}

#[tokio::test]
async fn trimming_memory_preserves_snapshots_and_files() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let mut readers = Vec::new();
    for round in 0..60_i64 {
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, b"round", &round.to_le_bytes())?;
        txn.put(&space, b"padding", &vec![0; 100_000])?;
        txn.commit().await?;
        if round % 10 < 2 {
            readers.push((store.begin(TxnOptions::default()), round));
        }
        std::thread::scope(|scope| scope.spawn(|| store.trim_memory(0)).join()).expect("trimming should not panic")?;
        for (reader, round) in &readers {
            assert_eq!(read_number(reader, &space, b"round")?, *round);
        }
    }
    drop((readers, space, store));
    let (store, space) = open(dir.path())?;
    assert_eq!(read_number(&store.begin(TxnOptions::default()), &space, b"round")?, 59);
    Ok(())
}
