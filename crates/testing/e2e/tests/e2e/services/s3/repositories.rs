//! Tests of repositories in buckets.

use super::mock::MockS3;
use super::{CREDENTIALS, TestResult, round_trip};
use atoll_e2e::objects::Bucket;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::time::{Duration, Instant};

/// Takes backups with unusual spellings of prefixes, and finds each under the plain spelling too.
fn check_spellings(url: &str, credentials: &str) {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t AS SELECT 7 AS id");
    for (written, plain) in [("/a", "a"), ("b/", "b"), ("/c//d/", "c/d"), ("./e", "e"), ("", "/")] {
        let location = |prefix: &str| format!("'{url}' OPTIONS ({credentials}, prefix '{prefix}')");
        run(client, &format!("BACKUP TO {}", location(written)));
        for prefix in [written, plain] {
            assert_eq!(rows(client, &format!("SHOW BACKUPS IN {}", location(prefix))).len(), 1, "{prefix}");
            run(client, &format!("RESTORE TABLE t AS u FROM {}", location(prefix)));
            assert_eq!(rows(client, "TABLE u"), ["7"]);
            run(client, "DROP TABLE u");
        }
    }
    let create = |prefix: &str| {
        format!("CREATE REPOSITORY \"{prefix}\" OPTIONS (url '{url}', {credentials}, prefix '{prefix}')")
    };
    run(client, &create("a/"));
    run(client, "BACKUP TO \"a/\"");
    assert_eq!(expect_sql_error(client, &create("/a")).0, "42710");
}

#[test]
fn spellings_of_a_prefix_name_one_repository() -> TestResult {
    let mock = MockS3::start()?;
    check_spellings(&format!("http://{}/films", mock.address), CREDENTIALS);
    Ok(())
}

#[test]
#[ignore = "long tier: needs MinIO"]
fn minio_accepts_all_spellings_of_a_prefix() -> TestResult {
    let programs = atoll_e2e::require!(atoll_e2e::prerequisite::installed("ATOLL_TEST_MINIO"), "MinIO");
    let bucket = Bucket::start_minio(&programs)?;
    let url = bucket.url();
    let credentials = bucket.credentials();
    check_spellings(&url, &credentials);
    for prefix in ["media/", "/pictures", ""] {
        let atoll = Atoll::start();
        run(
            &mut connect(&atoll),
            &format!("CREATE SITE s ENGINE s3 OPTIONS (url '{url}', {credentials}, prefix '{prefix}')"),
        );
        round_trip(&atoll, 100)?;
        round_trip(&atoll, 200)?;
    }
    Ok(())
}

#[test]
fn repository_with_literal_keys_keeps_them() -> TestResult {
    let mock = MockS3::start()?;
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    let location = |prefix: &str| format!("'http://{}/films' OPTIONS ({CREDENTIALS}, prefix '{prefix}')", mock.address);
    run(client, &format!("BACKUP TO {}", location("a")));
    let objects = mock.state().objects.clone();
    for prefix in ["", "/a", "a/"] {
        mock.state().objects =
            objects.iter().map(|(key, bytes)| (key.replacen('a', prefix, 1), bytes.clone())).collect();
        run(client, &format!("BACKUP TO {}", location(prefix)));
        assert_eq!(rows(client, &format!("VERIFY BACKUP ALL IN {}", location(prefix))).len(), 2);
        assert!(mock.state().objects.keys().all(|key| key.starts_with(&format!("{prefix}/"))));
    }
    Ok(())
}

#[test]
fn encrypted_bucket_is_restored_unless_it_is_damaged() -> TestResult {
    let mock = MockS3::start()?;
    let mut atoll = Atoll::start();
    let keys = tempfile::NamedTempFile::new()?;
    std::fs::write(keys.path(), "5a".repeat(32))?;
    atoll.terminate()?;
    atoll.restart_with(vec![("ATOLL_BACKUP_KEY_FILE", keys.path().display().to_string())])?;
    let client = &mut connect(&atoll);
    let location = format!("'http://{}/films' OPTIONS ({CREDENTIALS}, encrypted 'on')", mock.address);
    run(client, "CREATE TABLE t AS SELECT md5(n::text) AS v FROM generate_series(1, 10000) n");
    run(client, &format!("BACKUP TO {location}"));
    run(client, &format!("RESTORE TABLE t AS u FROM {location}"));
    assert_eq!(rows(client, "SELECT count(*) FROM t NATURAL JOIN u"), ["10000"]);
    let intact = mock.state().objects.clone();
    for (key, bytes) in intact.iter().filter(|(_, bytes)| bytes.starts_with(b"ATOLLENC")) {
        mock.state().objects.insert(key.clone(), bytes[..bytes.len() - 1].to_vec());
        assert_eq!(expect_sql_error(client, &format!("VERIFY BACKUP IN {location}")).0, "XX001", "{key}");
        mock.state().objects.insert(key.clone(), bytes.clone());
    }
    Ok(())
}

#[test]
fn backup_that_is_not_listed_fails() -> TestResult {
    let mock = MockS3::start()?;
    let atoll = Atoll::start();
    mock.state().hides_objects = true;
    let backup = format!("BACKUP TO 'http://{}/films' OPTIONS ({CREDENTIALS})", mock.address);
    assert_eq!(expect_sql_error(&mut connect(&atoll), &backup).0, "58030");
    Ok(())
}

#[test]
fn restore_fetches_log_segments_concurrently() -> TestResult {
    let mock = MockS3::start()?;
    let mut original = Atoll::start();
    let target = Atoll::start();
    let client = &mut connect(&original);
    let url = format!("'http://{}/films'", mock.address);
    run(client, &format!("CREATE REPOSITORY r OPTIONS (url {url}, {CREDENTIALS}, log 'on')"));
    await_query_result(client, "SELECT last_backup_at IS NOT NULL FROM atoll.repositories", &["t"]);
    run(client, "CREATE TABLE t (n int)");
    for _ in 0..3 {
        // An idle server rarely archives a segment.
        let now = rows(client, "INSERT INTO t VALUES (1) RETURNING now()").concat();
        await_query_result(client, &format!("SELECT archived_until > '{now}' FROM atoll.change_log"), &["t"]);
    }
    original.kill();
    mock.state().stalled_segments = Some(0);
    let options = format!("OPTIONS ({CREDENTIALS}, timeout '600s')");
    run(&mut connect(&target), &format!("RESTORE FROM {url} {options} AS OF 'latest' WITH (wait = false)"));
    let started = Instant::now();
    while mock.state().stalled_segments < Some(2) {
        assert!(started.elapsed() < Duration::from_secs(30), "the restore waits for one segment at a time");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
