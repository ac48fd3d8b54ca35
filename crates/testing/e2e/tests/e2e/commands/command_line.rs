//! Tests for the command line and the HTTP API of the `atoll` binary.

use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command, free_port};
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

fn atoll() -> Command {
    atoll_command().expect("atoll binary should be built")
}

fn run(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"))
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn example_configuration_is_valid() {
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let example = run(atoll().args(["config", "--example"]));
    assert!(example.status.success(), "{}", text(&example));
    let file = directory.path().join("atoll.toml");
    std::fs::write(&file, &example.stdout).expect("should write the file");
    let output = run(atoll().args(["config", "--config"]).arg(&file));
    assert!(output.status.success(), "{}", text(&output));
    std::fs::write(&file, "no_such_setting = 1\n").expect("should write the file");
    let rejected = run(atoll().args(["config", "--config"]).arg(&file));
    assert!(!rejected.status.success() && text(&rejected).contains("no_such_setting"), "{}", text(&rejected));
}

/// The shell works with any PostgreSQL-compatible server, so PostgreSQL serves as the reference.
#[test]
fn shell_prints_results_in_requested_format() {
    let postgres = PostgreSql::start();
    let atoll_server = Atoll::start();
    for server in [&postgres as &dyn Server, &atoll_server] {
        let sql = |arguments: &[&str]| run(atoll().arg("sql").args(arguments).arg(server.url()));
        let output = sql(&[
            "-c",
            "CREATE TABLE t (id int PRIMARY KEY, v text)",
            "-c",
            "INSERT INTO t VALUES (1, 'a,b'), (2, NULL)",
        ]);
        assert!(output.status.success(), "{}", text(&output));
        let output = sql(&["--format", "csv", "-c", "SELECT id, v FROM t ORDER BY id"]);
        assert_eq!(String::from_utf8_lossy(&output.stdout), "id,v\n1,\"a,b\"\n2,\n", "{}", text(&output));
        let output = sql(&["-c", "SELECT id, v FROM t ORDER BY id"]);
        assert!(text(&output).contains("(2 rows)"), "{}", text(&output));
        let output = sql(&["-c", "\\d t"]);
        assert!(text(&output).contains("integer") && text(&output).contains("t_pkey"), "{}", text(&output));
        let output = sql(&["-c", "SELECT * FROM nosuch"]);
        assert!(!output.status.success() && text(&output).contains("nosuch"), "{}", text(&output));
    }
    let output = run(atoll().args(["sql", "-c", "SELECT 1", "postgres://atoll@127.0.0.1:1/atoll"]));
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
}

#[test]
fn load_imports_valid_rows_and_writes_reject_file() {
    let server = Atoll::start();
    let mut client = server.connect().expect("should connect");
    for n in 1..=2 {
        client.query(&format!("CREATE SITE s{n} ENGINE embedded")).expect("CREATE SITE should succeed");
    }
    let create = "CREATE TABLE people (id int PRIMARY KEY, name text NOT NULL, age int CHECK (age >= 0)) PARTITION BY HASH (id) WITH (fragments = 4, sites = 's1, s2')";
    client.query(create).expect("CREATE TABLE should succeed");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join("people.csv");
    let mut csv = "id,name,age\n".to_string();
    for id in 1..=5000 {
        csv += &match id {
            100 => "100,cid,not a number\n".to_string(),
            200 => "200,,20\n".to_string(),
            300 => "300,\"quoted, name\",-5\n".to_string(),
            400 => "1,twice,20\n".to_string(),
            _ => format!("{id},name {id},{}\n", id % 90),
        };
    }
    std::fs::write(&file, csv).expect("should write the file");
    let output = run(atoll().args(["load", "--url", &server.url(), "--max-errors", "10", "people"]).arg(&file));
    assert!(output.status.success(), "{}", text(&output));
    let mut query_scalar =
        |sql: &str| client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}")).scalar().map(str::to_string);
    assert_eq!(query_scalar("SELECT count(*) FROM people").as_deref(), Some("4996"));
    assert_eq!(query_scalar("SELECT name FROM people WHERE id = 1").as_deref(), Some("name 1"));
    let rejects = std::fs::read_to_string(directory.path().join("people.csv.rej")).expect("reject file should exist");
    let lines: Vec<&str> = rejects.lines().collect();
    assert_eq!(lines.len(), 5, "expected a header and four rows:\n{rejects}");
    for (line, sqlstate) in [("101", "22P02"), ("201", "23502"), ("301", "23514"), ("401", "23505")] {
        assert!(lines.iter().any(|l| l.starts_with(&format!("{line},{sqlstate},"))), "{line}, {sqlstate}:\n{rejects}");
    }
    // The load fails if there are too many invalid rows or the table does not exist.
    let output = run(atoll().args(["load", "--url", &server.url(), "--max-errors", "1", "people"]).arg(&file));
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    let output = run(atoll().args(["load", "--url", &server.url(), "nosuch"]).arg(&file));
    assert!(!output.status.success() && text(&output).contains("nosuch"), "{}", text(&output));
    // JSON lines.
    let file = directory.path().join("people.jsonl");
    std::fs::write(&file, "{\"id\": 6001, \"name\": \"json\", \"age\": null}\n{\"name\": \"lines\", \"id\": 6002}\n")
        .expect("should write the file");
    let output = run(atoll().args(["load", "--url", &server.url(), "people"]).arg(&file));
    assert!(output.status.success(), "{}", text(&output));
    assert_eq!(query_scalar("SELECT count(*) FROM people WHERE id > 6000").as_deref(), Some("2"));
}

#[test]
fn shell_runs_the_backslash_commands_of_dumps() {
    let server = Atoll::start();
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join("dump.sql");
    let dump =
        "--\n\n\\restrict k\nCREATE DATABASE d;\n\\unrestrict k\n\\connect d\nSELECT 'in ' || current_database();\n";
    for (script, succeeds, expected) in [
        (dump, true, "in d"),
        ("\\restrict k\n\\timing\n", false, "backslash commands are restricted"),
        ("\\restrict k\n\\unrestrict other\n", false, "wrong key"),
    ] {
        std::fs::write(&file, script).expect("should write the file");
        let output = run(atoll().args(["sql", "-f"]).arg(&file).arg(server.url()));
        assert!(output.status.success() == succeeds && text(&output).contains(expected), "{}", text(&output));
    }
}

/// `--password-file` sets the initial password, which lets the server listen on non-loopback addresses. Later changes
/// to the file have no effect.
#[test]
fn password_file_sets_only_initial_password() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("password");
    let port = free_port()?;
    // A server restricted to loopback listens only on 127.0.0.1, so it would not be reachable at 127.0.0.2.
    let url = |password: &str| format!("postgres://atoll:{password}@127.0.0.2:{port}/atoll");
    let login = |password: &str| run(atoll().args(["sql", "-c", "SELECT current_user", &url(password)]));
    for file_content in ["s3cret\n", "another\n"] {
        std::fs::write(&file, file_content)?;
        let mut serve = atoll();
        serve.args(["serve", "--http-addr", "127.0.0.1:0", "--sql-addr", &format!("0.0.0.0:{port}"), "--data"]);
        let mut server = serve.arg(directory.path().join("data")).arg("--password-file").arg(&file).spawn()?;
        let started = Instant::now();
        let response = loop {
            let response = login("s3cret");
            if response.status.success() || started.elapsed() > Duration::from_secs(60) {
                break response;
            }
            std::thread::sleep(Duration::from_millis(100));
        };
        let rejected = login("another");
        server.kill()?;
        server.wait()?;
        assert!(response.status.success(), "{}", text(&response));
        assert!(text(&rejected).contains("password authentication failed"), "{}", text(&rejected));
    }
    Ok(())
}

/// Sends one HTTP request and returns the response's status and body.
fn http(server: &Atoll, method: &str, path: &str, body: &str) -> (u16, String) {
    let head = [&format!("{method} {path}"), "Content-Type: application/json"];
    let response = request(server.http_address(), &head, body.as_bytes()).expect("server should respond");
    (response.status, response.text())
}

#[test]
fn http_api_serves_queries_and_status() {
    let server = Atoll::start();
    let query = |body: Value| {
        let (status, text) = http(&server, "POST", "/query", &body.to_string());
        let value: Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}"));
        (status, value)
    };
    for sql in [
        "CREATE TABLE h (id int PRIMARY KEY, t text, n numeric(6,2), at timestamptz)",
        "INSERT INTO h VALUES (1, 'ä', 1.50, '2024-01-01 00:00:00+00'), (2, NULL, NULL, NULL)",
    ] {
        let (status, response) = query(json!({ "query": sql }));
        assert_eq!((status, &response["success"]), (200, &json!(true)), "{sql}: {response}");
    }
    let (status, response) =
        query(json!({ "query": "SELECT id, t, n FROM h WHERE id >= $1 ORDER BY id", "params": [1] }));
    assert_eq!(status, 200, "{response}");
    assert_eq!(response["data"].as_array().map(Vec::len), Some(2), "{response}");
    assert_eq!((&response["data"][0]["id"], &response["data"][0]["t"]), (&json!(1), &json!("ä")), "{response}");
    assert_eq!(response["data"][1]["t"], Value::Null, "{response}");
    let columns: Vec<&str> =
        response["columns"].as_array().into_iter().flatten().filter_map(|c| c["name"].as_str()).collect();
    assert_eq!(columns, ["id", "t", "n"], "{response}");
    let (status, response) = query(json!({ "query": "SELECT * FROM nosuch" }));
    assert_eq!((status, &response["sqlstate"]), (400, &json!("42P01")), "{response}");
    let (status, response) = query(json!({ "query": "INSERT INTO h (id) VALUES (1)" }));
    assert_eq!((status, &response["sqlstate"]), (409, &json!("23505")), "{response}");
    assert_eq!(http(&server, "POST", "/query", "{not json").0, 400);
    assert_eq!(http(&server, "GET", "/nosuch", "").0, 404);
    assert_eq!(http(&server, "GET", "/health", "").0, 200);
    let (status, response) = http(&server, "GET", "/status", "");
    assert!(status == 200 && response.contains("main"), "{response}");
    let (status, response) = http(&server, "GET", "/metrics", "");
    assert!(status == 200 && response.contains("# TYPE"), "{response}");
    let (status, response) = http(&server, "GET", "/openapi.json", "");
    assert!(status == 200 && response.contains("\"/query\""), "{response}");
}

#[test]
fn demo_prints_results_and_exits() {
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let demo = || {
        let mut command = atoll();
        command.current_dir(directory.path()).args(["demo", "--scale", "0.001", "--exit", "--data", "news"]);
        command
    };
    let output = run(&mut demo());
    assert!(output.status.success(), "{}", text(&output));
    assert!(text(&output).contains("Beijing"), "{}", text(&output));
    // The default scale depends on the build profile, and an unoptimized build prints a notice. An explicit scale is
    // used as given.
    let help = text(&run(atoll().args(["demo", "--help"])));
    let is_optimized = !help.contains("[default: 0.05]");
    assert_eq!(text(&output).matches("not an optimized build").count(), usize::from(!is_optimized));
    if let Some(profile) = Path::new(atoll().get_program()).parent() {
        assert!(!profile.ends_with(if is_optimized { "debug" } else { "release" }), "{help}");
    }
    assert!(text(&output).contains(" 1,000 rows"), "{}", text(&output));
    // A second run reuses the existing data.
    let output = run(&mut demo());
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn sql_and_status_accept_url_as_option_or_argument() {
    let server = Atoll::start();
    let url = server.url();
    for command in [&["sql", "-c", "SELECT 1"][..], &["status"]] {
        for flag in [Some("--url"), None] {
            let output = run(atoll().env("ATOLL_URL", "not a URL").args(command).args(flag).arg(&url));
            assert!(output.status.success(), "{command:?} {flag:?}: {output:?}");
        }
    }
}
