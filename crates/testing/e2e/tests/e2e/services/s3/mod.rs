//! Tests for blobs in a strict, fault-injecting S3 store. Every request goes to a store that the test starts on
//! loopback.

mod mock;
mod repositories;

use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use mock::{Checksums, Fault, MockS3};
use std::io;
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const CREDENTIALS: &str = "access_key 'key', secret_key 'secret'";

fn create_site(mock: &MockS3, path: &str, options: &str) -> String {
    format!("CREATE SITE media ENGINE s3 OPTIONS (url 'http://{}{path}', {options})", mock.address)
}

fn start(path: &str, options: &str) -> io::Result<(MockS3, Atoll)> {
    let mock = MockS3::start()?;
    let atoll = Atoll::start();
    run(&mut connect(&atoll), &create_site(&mock, path, options));
    Ok((mock, atoll))
}

/// Returns bytes in a repeating pattern whose period does not divide the part size.
fn content(length: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(length.div_ceil(251));
    bytes.truncate(length);
    bytes
}

/// Uploads a blob and returns its ID.
fn upload(atoll: &Atoll, bytes: &[u8]) -> io::Result<String> {
    let response = request(atoll.http_address(), &["POST /blobs", "Content-Type: image/png"], bytes)?;
    assert_eq!(response.status, 201, "{}", String::from_utf8_lossy(&response.body));
    response.field("id").ok_or_else(|| io::Error::other("the response has no id"))
}

fn download(atoll: &Atoll, id: &str) -> io::Result<HttpResponse> {
    request(atoll.http_address(), &[&format!("GET /blobs/{id}")], &[])
}

fn round_trip(atoll: &Atoll, length: usize) -> TestResult {
    let bytes = content(length);
    let response = download(atoll, &upload(atoll, &bytes)?)?;
    assert!(
        response.status == 200 && response.body == bytes,
        "status {}, {} bytes",
        response.status,
        response.body.len()
    );
    Ok(())
}

#[test]
fn uploads_have_equal_parts_and_a_content_length() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    for length in [0, 8 << 20, (24 << 20) + 1] {
        round_trip(&atoll, length)?;
    }
    assert_eq!(mock.state().objects.len(), 3);
    Ok(())
}

#[test]
fn bucket_with_object_lock_accepts_blobs_and_backups() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    mock.state().checksums = Checksums::Required;
    for length in [0, 1000, 9 << 20] {
        round_trip(&atoll, length)?;
    }
    let location = format!("'http://{}/films' OPTIONS ({CREDENTIALS})", mock.address);
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t AS SELECT 7 AS id");
    run(&mut client, &format!("BACKUP TO {location}"));
    run(&mut client, &format!("RESTORE TABLE t AS u FROM {location}"));
    assert_eq!(rows(&mut client, "TABLE u"), ["7"]);
    assert_eq!(mock.state().rejected_uploads, 0);
    Ok(())
}

#[test]
fn store_that_rejects_checksums_gets_no_more() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    mock.state().checksums = Checksums::Unsupported;
    round_trip(&atoll, 1000)?;
    let rejected = mock.state().rejected_uploads;
    assert!(rejected > 0);
    round_trip(&atoll, 9 << 20)?;
    assert_eq!(mock.state().rejected_uploads, rejected);
    Ok(())
}

#[test]
fn backup_to_bucket_needs_valid_credentials_and_never_shows_them() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    let mut client = connect(&atoll);
    let url = format!("'http://{}/films'", mock.address);
    let wrong = "access_key 'other', secret_key 'hunter2'";
    let right = "access_key 'key', secret_key 'hunter2'";
    for (sql, expected) in [
        (format!("CREATE REPOSITORY r OPTIONS (url {url}, {wrong})"), "28P01"),
        (format!("BACKUP TO {url} OPTIONS ({wrong})"), "28P01"),
        (format!("VERIFY BACKUP IN {url} OPTIONS ({wrong})"), "28P01"),
        (format!("RESTORE FROM {url} OPTIONS ({wrong})"), "28P01"),
        (format!("BACKUP TO {url} OPTIONS (access_key 'key' 'hunter2')"), "42601"),
    ] {
        let (sqlstate, message) = expect_sql_error(&mut client, &sql);
        assert!(sqlstate == expected && !message.contains("hunter2"), "{sql}: {sqlstate} {message}");
    }
    assert!(mock.state().objects.is_empty());

    let id = upload(&atoll, b"content")?;
    run(&mut client, &format!("CREATE REPOSITORY r OPTIONS (url {url}, {right})"));
    run(&mut client, "BACKUP TO r");
    run(&mut client, "VERIFY BACKUP IN r");
    for view in ["repositories", "backups", "backup_jobs", "statements"] {
        assert!(!rows(&mut client, &format!("TABLE atoll.{view}")).concat().contains("hunter2"), "{view}");
    }
    assert!(!std::fs::read_to_string(atoll.log())?.contains("hunter2"));
    let target = Atoll::start();
    run(&mut connect(&target), &format!("RESTORE FROM {url} OPTIONS ({right})"));
    assert_eq!(download(&target, &id)?.body, b"content");
    Ok(())
}

#[test]
fn transient_failures_are_retried() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    for (fault, length) in [
        (Fault::ErrorWithStatus200, 9 << 20),
        (Fault::Unavailable("PUT"), 1000),
        (Fault::Unavailable("GET"), 2000),
        (Fault::Disconnect, 3000),
        (Fault::DamagedUpload, 4000),
    ] {
        mock.state().fault = Some(fault);
        round_trip(&atoll, length)?;
        assert_eq!(mock.state().fault, None);
    }
    // The object uploaded for a duplicate blob is deleted.
    mock.state().fault = Some(Fault::Unavailable("DELETE"));
    let id = upload(&atoll, b"twice")?;
    assert_eq!(upload(&atoll, b"twice")?, id);
    assert_eq!(mock.state().fault, None);
    assert_eq!(mock.state().objects.len(), 6);
    Ok(())
}

#[test]
fn stalled_download_times_out_but_slow_one_succeeds() -> TestResult {
    let (mock, atoll) = start("/films", &format!("{CREDENTIALS}, timeout '2s'"))?;
    let bytes = content(12_000);
    let id = upload(&atoll, &bytes)?;
    mock.state().fault = Some(Fault::Trickle);
    assert_eq!(download(&atoll, &id)?.body, bytes);
    mock.state().fault = Some(Fault::Stall);
    assert!(download(&atoll, &id).is_err(), "the response should be cut off");
    assert_eq!(download(&atoll, &id)?.body, bytes);
    Ok(())
}

#[test]
fn read_returns_requested_bytes_or_error() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    let bytes = content(1000);
    let id = upload(&atoll, &bytes)?;
    mock.state().fault = Some(Fault::IgnoreRange);
    assert_eq!(download(&atoll, &id)?.body, bytes);
    mock.state().fault = Some(Fault::IgnoreRange);
    let part = request(atoll.http_address(), &[&format!("GET /blobs/{id}"), "Range: bytes=100-199"], &[])?;
    assert_eq!(part.status, 503);

    let is_reported = |kind: &str| rows(&mut connect(&atoll), "VERIFY").iter().any(|row| row.contains(kind));
    mock.state().objects.values_mut().for_each(|object| object.truncate(600));
    assert_eq!(download(&atoll, &id)?.status, 500);
    assert!(is_reported(",unreadable,"));
    mock.state().objects.clear();
    assert!(is_reported(",missing,"));
    Ok(())
}

#[test]
fn connections_are_reused() -> TestResult {
    let (mock, atoll) = start("/films", CREDENTIALS)?;
    (1..=10).try_for_each(|length| round_trip(&atoll, length))?;
    let connections = mock.state().connections;
    assert!(connections < 10, "{connections} connections for 20 requests");
    Ok(())
}

#[test]
fn create_site_checks_credentials_and_bucket() -> TestResult {
    let mock = MockS3::start()?;
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let keys_and_metadata_options = format!("{CREDENTIALS}, metadata_endpoint 'http://{}'", mock.address);
    for (path, options, sqlstate) in [
        ("/films", "access_key 'wrong', secret_key 'secret'", "28P01"),
        ("/films", "access_key '', secret_key ''", "28P01"),
        ("/films", "access_key 'temporary', secret_key 'secret'", "28P01"),
        ("/missing", CREDENTIALS, "08006"),
        ("", CREDENTIALS, "22023"),
        ("/films", "region 'us-east-1'", "22023"),
        ("/films", keys_and_metadata_options.as_str(), "22023"),
    ] {
        assert_eq!(expect_sql_error(&mut client, &create_site(&mock, path, options)).0, sqlstate, "{path}: {options}");
    }
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.sites WHERE name = 'media'"), ["0"]);
    assert_eq!(mock.state().metadata_requests, 0);

    // The permission to list the bucket is not required.
    run(&mut client, &create_site(&mock, "/films", "access_key 'writer', secret_key 'secret'"));
    assert!(mock.state().objects.is_empty());
    round_trip(&atoll, 100)
}

#[test]
fn session_token_and_virtual_host_url_work() -> TestResult {
    let options = "url_style 'virtual_host', access_key 'temporary', secret_key 'secret', session_token 'token'";
    let (mock, atoll) = start("", &format!("{options}, prefix 'p'"))?;
    round_trip(&atoll, 100)?;
    let keys: Vec<String> = mock.state().objects.keys().cloned().collect();
    assert!(!keys.is_empty() && keys.iter().all(|key| key.starts_with("p/")), "{keys:?}");
    Ok(())
}

#[test]
fn instance_credentials_come_from_the_configured_endpoint() -> TestResult {
    let metadata = MockS3::start()?;
    let (store, atoll) = start("/films", &format!("metadata_endpoint 'http://{}'", metadata.address))?;
    assert!(metadata.state().metadata_requests > 0);
    round_trip(&atoll, 100)?;
    assert_eq!(store.state().objects.len(), 1);
    assert_eq!(store.state().metadata_requests, 0);
    Ok(())
}

/// For any prefix, the object key is the prefix, a slash and the name. This keeps existing objects readable.
#[test]
fn keys_preserve_unusual_prefixes() -> TestResult {
    for prefix in ["", "/media/", "ä b+%2F~*"] {
        let (mock, mut atoll) = start("/films", &format!("{CREDENTIALS}, prefix '{prefix}'"))?;
        round_trip(&atoll, 100)?;
        let name = rows(&mut connect(&atoll), "SELECT object FROM atoll.blobs").remove(0);
        let referenced_key = format!("{prefix}/{name}");
        let unrelated_key = format!("{prefix}/!other//program");
        assert!(mock.state().objects.contains_key(&referenced_key), "{referenced_key}");

        // The sweeper, a cleanup job that runs at startup, lists the prefix and deletes only the orphan, which is an
        // object that no blob refers to.
        let orphan = format!("{prefix}/{}", "f".repeat(32));
        atoll.terminate()?;
        mock.state().objects.extend([(orphan.clone(), vec![]), (unrelated_key.clone(), vec![])]);
        mock.state().old_keys = vec![referenced_key.clone(), orphan.clone(), unrelated_key.clone()];
        atoll.restart()?;
        let started = Instant::now();
        while mock.state().objects.contains_key(&orphan) {
            assert!(started.elapsed() < Duration::from_secs(30), "{orphan} was not deleted");
            std::thread::sleep(Duration::from_millis(20));
        }
        let is_server_marker = |key: &String| key.starts_with(&format!("{prefix}/server-"));
        let keys: Vec<String> = mock.state().objects.keys().filter(|key| !is_server_marker(key)).cloned().collect();
        assert_eq!(keys, [unrelated_key, referenced_key]);
    }
    Ok(())
}
