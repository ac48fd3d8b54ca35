//! Tests which segments survive restarts, crashes, older releases and damage.

use crate::{Fixture, TestResult, file_count, manual};
use atoll_model::{SqlType, Value};
use atoll_storage::Isolation;
use atoll_storage::rows::{encode_value, key_prefix};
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
async fn a_crash_loses_only_the_segments_that_were_written_since_they_were_saved() -> TestResult {
    let dir = tempfile::tempdir()?;
    let crashed = tempfile::tempdir()?;
    Fixture::built(dir.path(), manual()).await?.commit([1, 70], None).await?;
    let fixture = Fixture::open(dir.path(), manual())?;
    assert_eq!(fixture.check()?, 0, "an orderly stop keeps the segments and their logs");
    fixture.commit([2], Some(5)).await?;
    fixture.commit(256..300, Some(5)).await?;
    fixture.segments.analyze(fixture.replica()).await?;
    copy_directory(dir.path(), crashed.path())?;
    fs::write(crashed.path().join("segments/1.seg"), "an unfinished build")?;
    let recovered = Fixture::open(crashed.path(), manual())?;
    assert_eq!((recovered.check()?, file_count(crashed.path())?), (63, 4));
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
