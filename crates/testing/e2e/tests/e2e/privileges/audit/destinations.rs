//! Where records go, and what happens if they cannot be written.

use super::{Audited, wait_for};
use atoll_e2e::http;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::{fs, thread};

const FAILING: &str = "atoll_audit_failing{destination=\"file\"}";

/// Puts a directory in the place of the audit file, which can then not be created again.
fn block(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    fs::create_dir(path)
}

#[test]
fn lost_records_are_counted() -> io::Result<()> {
    let (audited, records) = Audited::start("ddl", "");
    block(&records.path)?;
    run(&mut connect(&audited.server), "CREATE TABLE a (); CREATE TABLE b ()");
    let lost = || audited.server.metric("atoll_audit_records_total{destination=\"file\",outcome=\"lost\"}");
    wait_for(|| (lost() == 2.0).then_some(()));
    assert_eq!(audited.server.metric(FAILING), 1.0);
    Ok(())
}

#[test]
fn work_that_cannot_be_recorded_is_refused_until_the_log_recovers() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("audit.log");
    let mut server = Atoll::start();
    server.restart_with(vec![
        ("ATOLL_AUDIT_FILE", path.display().to_string()),
        ("ATOLL_AUDIT_LOG", "ddl, write".to_owned()),
        ("ATOLL_AUDIT_ON_FAILURE", "refuse".to_owned()),
    ])?;
    let client = &mut connect(&server);
    block(&path)?;
    run(client, "CREATE TABLE t (id int)");
    wait_for(|| (server.metric(FAILING) == 1.0).then_some(()));
    for sql in
        ["DROP TABLE t", "INSERT INTO t VALUES (1)", "DO 'BEGIN INSERT INTO t VALUES (1); END'", "RESET pgaudit.log"]
    {
        assert_eq!(expect_sql_error(client, sql).0, "58030", "{sql}");
    }
    assert_eq!(rows(client, "SELECT count(*) FROM t"), ["0"]);
    let election = http::request(server.http_address(), &["POST /elect-leader"], b"")?;
    assert!(election.text().contains("58030"), "{}", election.text());
    assert_eq!(http::request(server.http_address(), &["GET /ready"], b"")?.status, 200, "logins need no record");
    fs::remove_dir(&path)?;
    wait_for(|| client.query("INSERT INTO t VALUES (2)").ok());
    server.terminate()?;
    let text = fs::read_to_string(&path)?;
    assert!(["CREATE TABLE t", "VALUES (2)", "\"STOP\""].iter().all(|part| text.contains(part)), "{text}");
    Ok(())
}

#[test]
fn a_node_that_refuses_logins_can_be_monitored_and_is_not_ready() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("audit.log");
    let mut server = Atoll::start();
    server.restart_with(vec![
        ("ATOLL_AUDIT_FILE", path.display().to_string()),
        ("ATOLL_AUDIT_ON_FAILURE", "refuse".to_owned()),
    ])?;
    run(&mut connect(&server), "ALTER CLUSTER SET host_rules = 'host all all all trust'");
    // No write may create the file again while it is being replaced.
    wait_for(|| fs::read_to_string(&path).ok().filter(|text| text.contains("LOGOUT") && text.contains("host_rules")));
    wait_for(|| block(&path).ok());
    wait_for(|| (server.metric(FAILING) == 1.0).then_some(()));
    let status = |request: &str| http::request(server.http_address(), &[request], b"").map(|response| response.status);
    let lost = || server.metric("atoll_audit_records_total{destination=\"file\",outcome=\"lost\"}");
    let lost_before = lost();
    assert_eq!(status("GET /status")?, 200);
    assert_eq!(lost(), lost_before + 2.0);
    assert_eq!(status("GET /timestamp")?, 500);
    assert_eq!(status("GET /ready")?, 503);
    assert_eq!(status("GET /health")?, 200);
    fs::remove_dir(&path)?;
    wait_for(|| status("GET /ready").ok().filter(|status| *status == 200));
    Ok(())
}

#[test]
fn records_go_to_the_log_of_a_server_without_a_destination() {
    let server = Atoll::start();
    run(&mut connect(&server), "SET log_statement = 'all'; SELECT 12345");
    wait_for(|| fs::read_to_string(server.log()).ok().filter(|log| log.contains(r#""statement":"SELECT 12345""#)));
}

/// Answers the requests of a server until one has `text`. The first such request is rejected as a transient failure.
fn collect_twice(listener: &TcpListener, text: &str) -> io::Result<()> {
    let mut deliveries = 0;
    while deliveries < 2 {
        let mut stream = BufReader::new(listener.accept()?.0);
        let mut length = 0;
        for line in stream.by_ref().lines() {
            let line = line?.to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            length = line.strip_prefix("content-length: ").and_then(|value| value.parse().ok()).unwrap_or(length);
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body)?;
        let has_text = String::from_utf8_lossy(&body).contains(text);
        deliveries += usize::from(has_text);
        let status = if has_text && deliveries == 1 { "503 Service Unavailable" } else { "200 OK" };
        write!(stream.get_mut(), "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")?;
    }
    Ok(())
}

#[test]
fn a_collector_gets_a_record_again_after_a_failure() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("otlp+http://{}", listener.local_addr()?);
    let collector = thread::spawn(move || collect_twice(&listener, "CREATE TABLE collected"));
    let mut server = Atoll::start();
    server.restart_with(vec![("ATOLL_AUDIT_SEND", url)])?;
    run(&mut connect(&server), "CREATE TABLE collected ()");
    wait_for(|| collector.is_finished().then_some(()));
    collector.join().expect("the collector should not panic")
}
