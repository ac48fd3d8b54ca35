//! Tests for the files in `monitoring/` and the metrics that they use.
//!
//! Prometheus scrapes a server under load, and every dashboard and alert expression must return data.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SmallDisk;
use atoll_e2e::http::request;
use atoll_e2e::prerequisite::{MOUNTS, installed};
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, Server, atoll_command, free_port};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Prometheus(Child);

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the value from each line of `text` that starts with the key `name`.
fn expressions(text: &str, name: &str) -> Vec<String> {
    let matches = text.lines().filter_map(|line| line.trim().strip_prefix(name));
    matches.map(|rest| rest.trim().trim_end_matches(',').trim_matches('"').replace("\\\"", "\"")).collect()
}

/// Strips the comparison and label filters from an alert condition, so that it returns data on a healthy server.
fn strip_alert_threshold(condition: &str) -> String {
    let expression = condition.rsplit_once(['>', '=']).map_or(condition, |(expression, _)| expression);
    let mut out = String::new();
    let mut depth = 0;
    for c in expression.trim_end_matches(['=', ' ']).chars() {
        depth += usize::from(c == '{');
        if depth == 0 {
            out.push(c);
        }
        depth -= usize::from(c == '}');
    }
    out
}

/// Generates one of each kind of event that the metrics count.
fn generate_load(atoll: &dyn Server, http: SocketAddr, round: usize) -> TestResult {
    let mut client = connect(atoll);
    for _ in 0..3 {
        client.query("SELECT count(*) FROM posts")?;
    }
    assert!(client.query("SELECT nothing").is_err());
    let body = format!("{{\"id\": {round}}}");
    request(http, &["POST /posts", "Content-Type: application/json"], body.as_bytes())?;
    request(http, &["GET /posts/1"], &[])?;
    // The consumer fails on the second event.
    client.query(&format!("INSERT INTO events VALUES ({round}), (NULL)"))?;
    let invalid_login_url = format!("postgres://nobody:wrong@{}/atoll", atoll.address());
    assert!(!atoll_command()?.args(["sql", "-c", "SELECT 1", &invalid_login_url]).output()?.status.success());
    Ok(())
}

#[test]
fn every_panel_and_alert_returns_data() -> TestResult {
    let atoll = Atoll::start();
    check_panels_and_alerts(&atoll, &[atoll.http_address()])
}

#[test]
fn every_panel_and_alert_returns_data_in_cluster() -> TestResult {
    let cluster = Cluster::start(3);
    check_panels_and_alerts(cluster.node(1), &[1, 2, 3].map(|id| cluster.node(id).http_address()))
}

/// Checks that every panel and alert expression returns data. `targets` are the HTTP addresses of all nodes. The first
/// belongs to `atoll`, which receives the load.
fn check_panels_and_alerts(atoll: &dyn Server, targets: &[SocketAddr]) -> TestResult {
    let program = require!(installed("ATOLL_TEST_PROMETHEUS"), "Prometheus");
    let mut client = connect(atoll);
    run(&mut client, "CREATE TABLE posts (id int PRIMARY KEY, n int DEFAULT 0) WITH (cache_ttl = '1 min')");
    for member in ["m1", "m2", "m3"] {
        run(&mut client, &format!("CREATE SITE {member} ENGINE embedded"));
    }
    run(&mut client, "CREATE TABLE seen (id int NOT NULL) WITH (sites = 'm1, m2, m3', replication = 'quorum')");
    run(&mut client, "CREATE ENDPOINT POST '/posts' AS INSERT INTO posts (id) VALUES (:id)");
    run(&mut client, "CREATE ENDPOINT GET '/posts/{id}' AS SELECT n FROM posts WHERE id = :id");
    run(&mut client, "CREATE TOPIC events (n int)");
    run(&mut client, "CREATE CONSUMER seen ON events AS INSERT INTO seen SELECT n FROM events");

    let monitoring = atoll_e2e::repository().join("monitoring");
    let directory = tempfile::Builder::new().prefix("atoll-prometheus-").tempdir()?;
    let temp_path = |name: &str| directory.path().join(name);
    let url = temp_path("repository");
    run(&mut client, &format!("CREATE REPOSITORY r OPTIONS (url '{}', every '1 day', log 'on')", url.display()));
    run(&mut client, "CREATE CHANGEFEED feed FOR posts INTO changes");
    let config = fs::read_to_string(monitoring.join("prometheus.yml"))?;
    let addresses: Vec<String> = targets.iter().map(|target| format!("'{target}'")).collect();
    let config = config.replace("'127.0.0.1:8080'", &addresses.join(", ")).replace("15s", "1s");
    fs::write(temp_path("prometheus.yml"), config)?;
    let alerts = fs::read_to_string(monitoring.join("alerts.yml"))?;
    fs::write(temp_path("alerts.yml"), &alerts)?;
    let address: SocketAddr = (Ipv4Addr::LOCALHOST, free_port()?).into();
    let mut command = Command::new(program);
    command.arg(format!("--config.file={}", temp_path("prometheus.yml").display()));
    command.arg(format!("--storage.tsdb.path={}", temp_path("data").display()));
    command.arg(format!("--web.listen-address={address}"));
    let log = File::create(temp_path("log"))?;
    let _prometheus = Prometheus(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);

    let dashboard = fs::read_to_string(monitoring.join("grafana.json"))?;
    let panels = expressions(&dashboard, "\"expr\":");
    let panels = panels.into_iter().map(|expression| expression.replace("$__rate_interval", "1m"));
    let conditions = expressions(&alerts, "expr:");
    let mut pending: Vec<String> =
        panels.chain(conditions.iter().map(|condition| strip_alert_threshold(condition))).collect();
    // A standalone server has no node metrics.
    pending.retain(|expression| targets.len() > 1 || !expression.contains("atoll_node_"));
    assert!(pending.len() > 20, "{pending:?}");
    let started = Instant::now();
    for round in 1.. {
        generate_load(atoll, targets[0], round)?;
        pending.retain(|expression| !returns_data(address, expression));
        if pending.is_empty() {
            break;
        }
        let log = || fs::read_to_string(temp_path("log")).unwrap_or_default();
        assert!(started.elapsed() < TIMEOUT, "expressions without data: {pending:#?}\n{}", log());
        std::thread::sleep(Duration::from_millis(500));
    }
    let rules = String::from_utf8(request(address, &["GET /api/v1/rules"], &[])?.body)?;
    assert_eq!(rules.matches("\"type\":\"alerting\"").count(), conditions.len(), "{rules}");
    assert!(!rules.contains("\"health\":\"err\""), "{rules}");
    Ok(())
}

fn returns_data(prometheus: SocketAddr, expression: &str) -> bool {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let Ok(response) = request(prometheus, &[&format!("GET /api/v1/query?query={encoded}")], &[]) else { return false };
    let text = String::from_utf8_lossy(&response.body);
    assert!(response.status == 200 || response.status == 503, "{expression}: {text}");
    response.status == 200 && !text.contains("\"result\":[]")
}

/// Scrapes a server until its metrics satisfy `condition`.
fn await_metrics(http: SocketAddr, condition: impl Fn(&str) -> bool) -> TestResult {
    let started = Instant::now();
    loop {
        let text = String::from_utf8(request(http, &["GET /metrics"], &[])?.body)?;
        if condition(&text) {
            return Ok(());
        }
        assert!(started.elapsed() < TIMEOUT, "{text}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn has_line(text: &str, expected: &str) -> bool {
    text.lines().any(|line| line == expected)
}

#[test]
fn every_node_exports_storage_table_and_transaction_gauges() -> TestResult {
    let cluster = Cluster::start(3);
    let mut client = connect(cluster.node(2));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 6)");
    run(&mut client, "INSERT INTO t SELECT n FROM generate_series(1, 60) AS g(n)");
    run(&mut client, "BEGIN");
    run(&mut client, "INSERT INTO t VALUES (0)");
    for id in 1..=3 {
        await_metrics(cluster.node(id).http_address(), |text| {
            has_line(text, "atoll_table_rows{table=\"t\"} 60")
                && has_line(text, "atoll_table_fragments{table=\"t\"} 6")
                && has_line(text, "atoll_storage_refuses_writes 0")
                && text.contains("\natoll_storage_disk_bytes ")
                && text.contains("\natoll_transactions_open ")
        })?;
    }
    await_metrics(cluster.node(2).http_address(), |text| !has_line(text, "atoll_transactions_open 0"))
}

#[test]
fn dropping_or_renaming_table_removes_its_gauges() -> TestResult {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let http = atoll.http_address();
    run(&mut client, "CREATE TABLE old_name (id int PRIMARY KEY)");
    await_metrics(http, |text| text.contains("table=\"old_name\""))?;
    run(&mut client, "ALTER TABLE old_name RENAME TO new_name");
    await_metrics(http, |text| text.contains("table=\"new_name\"") && !text.contains("table=\"old_name\""))?;
    run(&mut client, "DROP TABLE new_name");
    await_metrics(http, |text| !text.contains("table=\"new_name\""))
}

#[test]
fn disk_full_gauge_follows_free_space() -> TestResult {
    let disk = require!(SmallDisk::mount(512), MOUNTS);
    let cluster = Cluster::start_with(1, &|_| vec![("ATOLL_DATA", disk.path().display().to_string())]);
    let http = cluster.node(1).http_address();
    disk.fill(64)?;
    await_metrics(http, |text| has_line(text, "atoll_storage_refuses_writes 1"))?;
    disk.remove_filler()?;
    await_metrics(http, |text| has_line(text, "atoll_storage_refuses_writes 0"))
}

#[test]
fn blocked_session_shows_in_the_gauge_of_its_node_and_in_status() -> TestResult {
    let longest_wait = |text: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix("atoll_longest_lock_wait_seconds ")?.parse().ok())
    };
    let cluster = Cluster::start(3);
    let status = |format: &str| -> std::io::Result<String> {
        let output = atoll_command()?.args(["status", "--format", format, &cluster.node(3).url()]).output()?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let mut holder = connect(cluster.node(1));
    let mut waiter = connect(cluster.node(2));
    let mut sleeper = connect(cluster.node(3));
    let holder_id = rows(&mut holder, "SELECT pg_backend_pid()").remove(0);
    run(&mut holder, "CREATE TABLE contended (id int PRIMARY KEY, n int); INSERT INTO contended VALUES (1, 0)");
    run(&mut holder, "BEGIN; UPDATE contended SET n = 1");
    run(&mut waiter, "SET lock_timeout = 0");
    assert!(!status("aligned")?.contains("blocked_pid"));

    // A long statement that is not blocked does not count, and neither does the wait of another node's session.
    let sleeping = std::thread::spawn(move || run(&mut sleeper, "SELECT pg_sleep(12)"));
    let waiting = std::thread::spawn(move || run(&mut waiter, "UPDATE contended SET n = 2"));
    await_metrics(cluster.node(2).http_address(), |text| longest_wait(text).is_some_and(|seconds| seconds > 5.0))?;
    let shown = status("aligned")?;
    let blocker = format!("{{{holder_id}}}");
    assert!(shown.lines().any(|line| line.contains("contended") && line.contains(&blocker)), "{shown}");
    assert!(!status("csv")?.contains("blocked_pid"));
    sleeping.join().map_err(|_| "the session panicked")?;
    assert_eq!(longest_wait(&cluster.node(3).get("/metrics")?.1), Some(0.0));

    run(&mut holder, "COMMIT");
    waiting.join().map_err(|_| "the session panicked")?;
    await_metrics(cluster.node(2).http_address(), |text| longest_wait(text) == Some(0.0))
}
