//! End-to-end tests for blobs stored in files or in an object store.
//!
//! Downloads return exactly the uploaded bytes, and a crash never leaves a blob's row without its content.

use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::objects::Bucket;
use atoll_e2e::require;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// A blob size that exceeds one part of a multipart upload to an object store.
const LARGE_BLOB_BYTES: usize = 40 << 20;

fn random_bytes(seed: u64, bytes: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    std::iter::repeat_with(|| rng.bits()).flat_map(u64::to_le_bytes).take(bytes).collect()
}

fn upload(atoll: &Atoll, bytes: &[u8]) -> std::io::Result<HttpResponse> {
    request(atoll.http_address(), &["POST /blobs", "Content-Type: image/png"], bytes)
}

fn get(atoll: &Atoll, path: &str, headers: &[&str]) -> std::io::Result<HttpResponse> {
    let first = format!("GET {path}");
    let head: Vec<&str> = std::iter::once(first.as_str()).chain(headers.iter().copied()).collect();
    request(atoll.http_address(), &head, &[])
}

fn check_blob_lifecycle(atoll: &mut Atoll) -> TestResult {
    for bytes in [random_bytes(1, LARGE_BLOB_BYTES), random_bytes(2, 1000), vec![]] {
        let response = upload(atoll, &bytes)?;
        let id = response.field("id").ok_or_else(|| format!("{response:?}"))?;
        assert_eq!((response.status, response.header("location")), (201, Some(format!("/blobs/{id}").as_str())));
        assert_eq!(
            upload(atoll, &bytes)?.field("id").as_ref(),
            Some(&id),
            "identical content should have the same blob ID"
        );
        let path = format!("/blobs/{id}");
        let full_response = get(atoll, &path, &[])?;
        assert!(
            full_response.status == 200 && full_response.body == bytes,
            "{} bytes, status {}",
            full_response.body.len(),
            full_response.status
        );
        assert_eq!(full_response.header("content-type"), Some("image/png"));
        let tag = full_response.header("etag").ok_or("response has no ETag")?;
        assert_eq!(get(atoll, &path, &[&format!("If-None-Match: {tag}")])?.status, 304);
        if !bytes.is_empty() {
            let range_response = get(atoll, &path, &["Range: bytes=100-299"])?;
            assert_eq!((range_response.status, range_response.body.as_slice()), (206, &bytes[100..300]));
        }
        assert_eq!(get(atoll, &path, &[&format!("Range: bytes={LARGE_BLOB_BYTES}-")])?.status, 416);
        let head = request(atoll.http_address(), &[&format!("HEAD {path}")], &[])?;
        assert_eq!((head.status, head.body.len()), (200, 0));
        assert_eq!(head.header("content-length"), Some(bytes.len().to_string().as_str()));
    }
    assert_eq!(get(atoll, "/blobs/none", &[])?.status, 404);

    // A blob reference is a foreign key. An endpoint serves the blob to any user who may call the endpoint.
    let mut client = connect(atoll);
    run(&mut client, "CREATE TABLE articles (aid text PRIMARY KEY, picture text REFERENCES atoll.blobs)");
    run(
        &mut client,
        "CREATE ENDPOINT GET '/api/articles/{aid}/picture' RETURNS BLOB AS SELECT picture FROM articles WHERE aid = :aid",
    );
    let id = upload(atoll, b"a picture")?.field("id").ok_or("response has no blob ID")?;
    run(&mut client, &format!("INSERT INTO articles VALUES ('a1', '{id}'), ('a2', NULL)"));
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO articles VALUES ('a3', 'none')").0, "23503");
    let picture_response = get(atoll, "/api/articles/a1/picture", &["Range: bytes=2-"])?;
    assert_eq!((picture_response.status, picture_response.body.as_slice()), (206, b"picture".as_slice()));
    for article_id in ["a2", "a9"] {
        assert_eq!(get(atoll, &format!("/api/articles/{article_id}/picture"), &[])?.status, 404);
    }
    assert!(get(atoll, "/api/articles/a2/picture", &[])?.text().contains("blob does not exist"));
    assert_eq!(expect_sql_error(&mut client, &format!("DELETE FROM atoll.blobs WHERE id = '{id}'")).0, "23503");

    // Referenced blobs are retained. Blobs unreferenced for more than a day are deleted together with their content.
    run(&mut client, "UPDATE atoll.blobs SET unused_since = now() - interval '2 days'");
    atoll.terminate()?;
    atoll.restart()?;
    let mut client = connect(atoll);
    let started = Instant::now();
    while rows(&mut client, "SELECT id FROM atoll.blobs") != [id.clone()] {
        assert!(started.elapsed() < Duration::from_secs(30), "{:?}", rows(&mut client, "SELECT * FROM atoll.blobs"));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(get(atoll, &format!("/blobs/{id}"), &[])?.body, b"a picture");
    Ok(())
}

/// Uploads a blob, and runs `action` while the server waits for the body.
fn upload_during(address: std::net::SocketAddr, action: impl FnOnce()) -> std::io::Result<String> {
    const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
    let mut stream = std::net::TcpStream::connect(address)?;
    let headers = "Connection: close\r\nContent-Length: 4\r\nExpect: 100-continue";
    write!(stream, "POST /blobs HTTP/1.1\r\nHost: {address}\r\n{headers}\r\n\r\n")?;
    assert_eq!(std::io::read_to_string((&stream).take(CONTINUE.len() as u64))?, CONTINUE);
    action();
    stream.write_all(b"slow")?;
    std::io::read_to_string(stream)
}

fn blob_files(atoll: &Atoll) -> Vec<PathBuf> {
    fn collect_files(path: &Path, files: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            if entry.path().is_dir() { collect_files(&entry.path(), files) } else { files.push(entry.path()) }
        }
    }
    let mut files = vec![];
    collect_files(&atoll.data().join("blobs"), &mut files);
    files
}

#[test]
fn stores_blobs_in_files() -> TestResult {
    let mut atoll = Atoll::start();
    check_blob_lifecycle(&mut atoll)?;
    let started = Instant::now();
    while blob_files(&atoll).len() > 1 {
        assert!(started.elapsed() < Duration::from_secs(30), "{:?}", blob_files(&atoll));
        std::thread::sleep(Duration::from_millis(50));
    }
    let mut client = connect(&atoll);
    let count_sql = "SELECT count(*) FROM atoll.blobs";
    assert_eq!(rows(&mut client, count_sql), ["1"]);
    assert_eq!(verify_findings(&atoll), Vec::<String>::new());
    let file = blob_files(&atoll).remove(0);
    fs::write(&file, "cut")?;
    assert_eq!(verify_findings(&atoll), ["unreadable"]);
    fs::remove_file(&file)?;
    assert_eq!(verify_findings(&atoll), ["missing"], "VERIFY should report the deleted file");
    assert_eq!(upload(&atoll, b"a picture")?.status, 201, "uploading again should restore the content");
    assert_eq!(verify_findings(&atoll), Vec::<String>::new());
    Ok(())
}

/// The sweeper, the background job that deletes unused blobs, never deletes a blob that is referenced, even by an
/// uncommitted transaction. It therefore never triggers a cascading delete.
#[test]
fn sweeper_retains_referenced_blobs() -> TestResult {
    let mut atoll = Atoll::start();
    let ids: Vec<String> = (0..3).filter_map(|n| upload(&atoll, &[n]).ok()?.field("id")).collect();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE pictures (id int PRIMARY KEY, b text REFERENCES atoll.blobs ON DELETE CASCADE)");
    run(&mut client, &format!("INSERT INTO pictures VALUES (0, '{}')", ids[0]));
    run(&mut client, "UPDATE atoll.blobs SET unused_since = now() - interval '2 days'");
    atoll.terminate()?;
    atoll.restart()?;
    // Add a reference while the sweeper may be running.
    let mut client = connect(&atoll);
    run(&mut client, "BEGIN");
    let inserted = client.query(&format!("INSERT INTO pictures VALUES (1, '{}')", ids[1])).is_ok();
    std::thread::sleep(Duration::from_millis(1500));
    run(&mut client, if inserted { "COMMIT" } else { "ROLLBACK" });
    let started = Instant::now();
    let expected_count = if inserted { "2" } else { "1" };
    while rows(&mut client, "SELECT count(*) FROM atoll.blobs") != [expected_count] {
        assert!(started.elapsed() < Duration::from_secs(30), "{:?}", rows(&mut client, "SELECT * FROM atoll.blobs"));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(rows(&mut client, "SELECT count(*) FROM pictures"), [expected_count]);
    Ok(())
}

/// Runs VERIFY and returns the kind of each problem that it reports.
fn verify_findings(atoll: &Atoll) -> Vec<String> {
    let reply = connect(atoll).query("VERIFY").unwrap_or_else(|e| panic!("VERIFY: {e}"));
    let kinds = reply.rows.into_iter().filter_map(|row| row.into_iter().nth(3)?);
    kinds.filter(|kind| kind != "summary").collect()
}

#[test]
fn stores_blobs_in_object_store() -> TestResult {
    let bucket = require!(Bucket::start()?, "SeaweedFS");
    let mut atoll = Atoll::start();
    let mut client = connect(&atoll);
    assert_eq!(
        expect_sql_error(&mut client, "CREATE SITE media ENGINE s3 OPTIONS (url 'http://127.0.0.1:1')").0,
        "22023"
    );
    run(&mut client, &format!("CREATE SITE media {}", bucket.definition()));
    assert_eq!(expect_sql_error(&mut client, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE media").0, "42809");
    assert_eq!(rows(&mut client, "SELECT engine FROM atoll.sites WHERE name = 'media'"), ["s3"]);
    check_blob_lifecycle(&mut atoll)?;
    assert_eq!(blob_files(&atoll), Vec::<PathBuf>::new());
    let mut client = connect(&atoll);
    assert_eq!(expect_sql_error(&mut client, "DROP SITE media").0, "2BP01");
    assert_eq!(verify_findings(&atoll), Vec::<String>::new());
    // An upload that overlaps a change to the site must fail instead of being acknowledged.
    let alter_site = || run(&mut client, "ALTER SITE media OPTIONS (ADD region 'eu-central-1')");
    let response = upload_during(atoll.http_address(), alter_site)?;
    assert!(response.contains("409") || response.contains("400"), "{response}");
    run(&mut client, "ALTER SITE media OPTIONS (SET secret_key 'wrong')");
    let response = upload(&atoll, b"something")?;
    assert_eq!(response.status, 503, "{}", String::from_utf8_lossy(&response.body));
    Ok(())
}

#[test]
fn crash_never_leaves_blob_row_without_content() -> TestResult {
    let mut atoll = Atoll::start();
    upload(&atoll, b"the first")?;
    let acknowledged = Mutex::new(vec![]);
    for round in 0..6_u64 {
        let count = || acknowledged.lock().expect("mutex should not be poisoned").len();
        let stop = AtomicBool::new(false);
        let target = count() + 20;
        let started = Instant::now();
        std::thread::scope(|scope| {
            for thread in 0..4_u64 {
                let atoll = &atoll;
                let acknowledged = &acknowledged;
                let stop = &stop;
                scope.spawn(move || {
                    let mut rng = Rng::new(round * 10 + thread);
                    while !stop.load(Ordering::Relaxed) {
                        let bytes = random_bytes(rng.bits(), 1 + rng.below(300_000));
                        let Ok(response) = upload(atoll, &bytes) else { return };
                        if response.status == 201 {
                            acknowledged.lock().expect("mutex should not be poisoned").extend(response.field("id"));
                        }
                    }
                });
            }
            while count() < target && started.elapsed() < Duration::from_secs(30) {
                std::thread::sleep(Duration::from_millis(20));
            }
            let process = atoll_e2e::server::Server::process_id(&atoll).expect("server should be running");
            Command::new("kill").args(["-KILL", &process.to_string()]).status().expect("kill");
            stop.store(true, Ordering::Relaxed);
        });
        atoll.kill();
        atoll.restart()?;
        let ids = rows(&mut connect(&atoll), "SELECT id FROM atoll.blobs");
        for id in acknowledged.lock().expect("mutex should not be poisoned").iter() {
            assert!(ids.contains(id), "an acknowledged blob is missing");
        }
        assert_eq!(verify_findings(&atoll), Vec::<String>::new());
    }
    let acknowledged = acknowledged.into_inner().expect("mutex should not be poisoned");
    println!("{} blobs over 6 crashes, {} files", acknowledged.len(), blob_files(&atoll).len());
    assert!(acknowledged.len() > 20, "too few blobs were uploaded");
    for id in acknowledged.iter().step_by(7) {
        let response = get(&atoll, &format!("/blobs/{id}"), &[])?;
        let second_upload = upload(&atoll, &response.body)?;
        assert_eq!(
            (response.status, second_upload.field("id").as_ref()),
            (200, Some(id)),
            "downloaded content should match the blob ID"
        );
    }
    // Files left by incomplete uploads are deleted after a week.
    for file in blob_files(&atoll) {
        Command::new("touch").args(["-d", "8 days ago"]).arg(&file).status()?;
    }
    atoll.terminate()?;
    atoll.restart()?;
    let rows = rows(&mut connect(&atoll), "SELECT object FROM atoll.blobs").len();
    let started = Instant::now();
    while blob_files(&atoll).len() != rows {
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "found {} files for {rows} blobs",
            blob_files(&atoll).len()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(verify_findings(&atoll), Vec::<String>::new());
    Ok(())
}
