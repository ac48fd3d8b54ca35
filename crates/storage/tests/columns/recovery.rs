//! Tests which segments survive restarts, crashes, older releases and damage.

use crate::{Fixture, TestResult, file_count, manual, wait_until};
use atoll_model::{SqlType, Value};
use atoll_storage::rows::{encode_value, key_prefix};
use atoll_storage::{Isolation, SegmentOptions, StoreOptions};
use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use std::fs;
use std::path::{Path, PathBuf};

fn copy_directory(from: &Path, to: &Path) -> TestResult {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

fn files(fixture: &Fixture, dir: &Path) -> Vec<PathBuf> {
    fixture.segments.list().iter().map(|segment| dir.join(format!("segments/{}.seg", segment.id))).collect()
}

#[tokio::test]
async fn a_crash_keeps_the_segments_and_their_logs() -> TestResult {
    let dir = tempfile::tempdir()?;
    let crashed = tempfile::tempdir()?;
    Fixture::built(dir.path(), manual()).await?.commit([1, 70], None).await?;
    let fixture = Fixture::open(dir.path(), manual())?;
    assert_eq!(fixture.check()?, 0, "an orderly stop keeps the segments and their logs");
    fixture.commit([2], Some(5)).await?;
    fixture.commit([130], None).await?;
    fixture.commit(256..300, Some(5)).await?;
    fixture.segments.analyze(fixture.replica()).await?;
    copy_directory(dir.path(), crashed.path())?;
    fs::write(crashed.path().join("segments/1.seg"), "an unfinished build")?;
    let recovered = Fixture::open(crashed.path(), manual())?;
    assert_eq!(recovered.segments.list(), fixture.segments.list());
    assert!(recovered.check()? <= 1, "at most the updated row is read from the store");
    assert_eq!(file_count(crashed.path())?, 5);
    Ok(())
}

#[tokio::test]
async fn a_crash_keeps_the_keys_of_a_built_commit_in_the_logs() -> TestResult {
    let dir = tempfile::tempdir()?;
    let crashed = tempfile::tempdir()?;
    drop(Fixture::built(dir.path(), manual()).await?);
    let fixture = Fixture::open(dir.path(), StoreOptions { bulk_keys: 10, ..manual() })?;
    fixture.store.allow_ingested_changes();
    let txn = fixture.begin(Isolation::ReadCommitted);
    fixture.write(&txn, (0..256).step_by(32), Some(5)).await?;
    fixture.write(&txn, (1..256).step_by(64), None).await?;
    assert!(txn.needs_build());
    txn.commit().await?;
    copy_directory(dir.path(), crashed.path())?;
    let recovered = Fixture::open(crashed.path(), manual())?;
    recovered.check()?;
    let changed: Vec<u64> = recovered.segments.list().iter().map(|segment| segment.changed_rows).collect();
    assert_eq!(changed, [3; 4]);
    Ok(())
}

#[tokio::test]
async fn crashes_keep_segments_while_their_records_are_saved_again() -> TestResult {
    // A checkpoint starts after about six commits.
    let options = || StoreOptions { segments: SegmentOptions { log_bytes: 4096, ..manual().segments }, ..manual() };
    let mut dir = tempfile::tempdir()?;
    let mut fixture = Fixture::built(dir.path(), options()).await?;
    for round in 0..40_i64 {
        fixture.commit([round * 67 % 256], (round % 3 > 0).then_some(round)).await?;
        if round % 5 == 4 {
            let crashed = tempfile::tempdir()?;
            copy_directory(dir.path(), crashed.path())?;
            fixture = Fixture::open(crashed.path(), options())?;
            dir = crashed;
            fixture.check()?;
            let changed: Vec<u64> = fixture.segments.list().iter().map(|segment| segment.changed_rows).collect();
            assert_eq!((changed.len(), changed.iter().sum::<u64>()), (4, round.cast_unsigned() + 1));
        }
    }
    drop(fixture);
    let db = Database::builder(dir.path().join("lsm")).open()?;
    let metadata = db.keyspace("atoll", KeyspaceCreateOptions::default)?;
    assert!(metadata.prefix("logged:").count() < 10);
    assert!(!metadata.contains_key("clock-tracked")?, "release 0.5.0 would trust the records without their additions");
    Ok(())
}

#[tokio::test]
async fn a_table_that_is_newer_than_the_journal_discards_the_segments() -> TestResult {
    let dir = tempfile::tempdir()?;
    drop(Fixture::built(dir.path(), manual()).await?);
    {
        let db = Database::builder(dir.path().join("lsm")).open()?;
        let tree = db.keyspace("site:main", KeyspaceCreateOptions::default)?;
        let mut ingestion = tree.start_ingestion()?;
        ingestion.write(key_prefix(2, 0), [0_u8; 8])?;
        ingestion.finish()?;
    }
    assert_eq!(Fixture::open(dir.path(), manual())?.check()?, 256);
    Ok(())
}

#[tokio::test]
async fn segments_that_are_opened_in_the_background_miss_no_write() -> TestResult {
    let dir = tempfile::tempdir()?;
    let paths = files(&Fixture::built(dir.path(), manual()).await?, dir.path());
    fs::write(&paths[3], "damaged")?;
    let segments = SegmentOptions { opened_at_start: 0, ..manual().segments };
    let fixture = Fixture::open(dir.path(), StoreOptions { segments, ..manual() })?;
    fixture.commit([1, 70], None).await?;
    fixture.check()?;
    wait_until(|| Ok(!paths[3].exists()))?;
    assert_eq!(files(&fixture, dir.path()), paths[..3]);
    assert_eq!(fixture.check()?, 64);
    Ok(())
}

#[tokio::test]
async fn a_write_by_an_older_release_discards_all_segments() -> TestResult {
    let dir = tempfile::tempdir()?;
    let lease = Fixture::built(dir.path(), manual()).await?.store.timestamp() + 1_000_000;
    {
        let db = Database::builder(dir.path().join("lsm")).open()?;
        let mut key = key_prefix(1, 0);
        encode_value(&SqlType::Int8, &Value::Int8(7), false, &mut key)?;
        db.keyspace("site:main", KeyspaceCreateOptions::default)?.remove(key)?;
        db.keyspace("atoll", KeyspaceCreateOptions::default)?.insert("clock", lease.to_le_bytes())?;
        db.persist(PersistMode::SyncAll)?;
    }
    for _ in 0..2 {
        let fixture = Fixture::open(dir.path(), manual())?;
        assert_eq!((fixture.check()?, fixture.segments.counters().damaged, file_count(dir.path())?), (255, 0, 0));
    }
    Ok(())
}

#[tokio::test]
async fn verification_of_files_finds_damaged_segments() -> TestResult {
    let dir = tempfile::tempdir()?;
    let paths = files(&Fixture::built(dir.path(), manual()).await?, dir.path());
    let verify_stopped = || atoll_storage::StoppedStore::verify(dir.path()).map(|store| store.verify_segments());
    assert!(verify_stopped()?.is_empty());
    let mut bytes = fs::read(&paths[1])?;
    bytes[10] ^= 1;
    fs::write(&paths[1], bytes)?;
    let found_stopped = verify_stopped()?;
    let fixture = Fixture::open(dir.path(), manual())?;
    for errors in [found_stopped, fixture.segments.verify_files(&mut |_| true)] {
        assert!(matches!(&errors[..], [error] if error.message().contains(&*paths[1].to_string_lossy())), "{errors:?}");
    }
    assert_eq!(fixture.segments.list().len(), 3);
    Ok(())
}

#[tokio::test]
async fn damaged_and_missing_files_are_replaced() -> TestResult {
    let dir = tempfile::tempdir()?;
    let paths = files(&Fixture::built(dir.path(), manual()).await?, dir.path());
    fs::copy(&paths[1], &paths[0])?;
    let fixture = Fixture::open(dir.path(), manual())?;
    fs::remove_file(&paths[1])?;
    let mut bytes = fs::read(&paths[2])?;
    bytes[100..].iter_mut().for_each(|byte| *byte ^= 1);
    fs::write(&paths[2], bytes)?;
    fixture.check()?;
    assert_eq!(fixture.segments.counters().damaged, 3);
    // The blocks of this file are cached, so only verification notices.
    fs::write(&paths[3], "")?;
    assert_eq!(fixture.segments.verify(fixture.replica(), &fixture.begin(Isolation::ReadCommitted))?, 1);
    fixture.segments.analyze(fixture.replica()).await?;
    assert_eq!(fixture.check()?, 0);
    Ok(())
}
