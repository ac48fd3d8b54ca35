//! Follows the README of `examples/failover`. The commands that the script prints are run verbatim, including the
//! `kill -9` of the primary.

use atoll_e2e::http::request;
use atoll_e2e::repository;
use atoll_e2e::server::{atoll_command, free_port};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The time limit for the script. After it, the script is terminated and stops its servers.
const TIMEOUT_SECONDS: &str = "180";

/// The running example script.
struct Example {
    script: Child,
    http: SocketAddr,
    /// The lines that the script has printed.
    lines: Vec<String>,
}

fn script(port: u16, directory: &Path) -> TestResult<Command> {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=30", TIMEOUT_SECONDS]).arg(repository().join("examples/failover/run"));
    command.envs(atoll_e2e::defects::environment()?);
    command.env("ATOLL", atoll_command()?.get_program()).env("HTTP_PORT", port.to_string());
    command.env("TMPDIR", directory).current_dir(directory).stdin(Stdio::null());
    Ok(command)
}

impl Example {
    fn start(directory: &Path) -> TestResult<Example> {
        // Let the user that runs the database servers traverse the directory.
        fs::set_permissions(directory, fs::Permissions::from_mode(0o711))?;
        let http = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?));
        let mut script = script(http.port(), directory)?.stdout(Stdio::piped()).spawn()?;
        let output = script.stdout.take().ok_or("stdout is not piped")?;
        let mut example = Example { script, http, lines: vec![] };
        for line in BufReader::new(output).lines() {
            example.lines.push(line?);
            if example.lines.last().is_some_and(|line| line.contains("Ctrl-C")) {
                return Ok(example);
            }
        }
        Err(format!("the script exited early:\n{}", example.lines.join("\n")).into())
    }

    /// Finds the command in the script's output that contains `words`, runs it, and returns its output as JSON.
    fn run_printed_command(&self, words: &str) -> TestResult<Value> {
        let line = self.lines.iter().find(|line| line.contains(words)).ok_or(format!("no line contains {words}"))?;
        let output = Command::new("bash").args(["-c", line]).env("no_proxy", "localhost").output()?;
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    fn post(&self, path: &str, body: &Value) -> TestResult<(u16, Value)> {
        let head = [&format!("POST {path}"), "Content-Type: application/json"];
        let response = request(self.http, &head, body.to_string().as_bytes())?;
        Ok((response.status, serde_json::from_slice(&response.body)?))
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        if let Ok(id) = self.script.id().try_into() {
            let _ = kill(Pid::from_raw(id), Signal::SIGTERM);
        }
        let _ = self.script.wait();
    }
}

#[test]
fn writes_continue_after_primary_is_killed() -> TestResult {
    let directory = tempfile::tempdir()?;
    let example = Example::start(directory.path())?;
    let status = example.run_printed_command("/status")?;
    let summary = json!([status["current_master"], status["master_is_original"], status["replicas"]]);
    assert_eq!(summary, json!(["m1", true, ["m2", "m3", "m4"]]), "{status}");
    let alice = example.run_printed_command("Alice")?;
    assert_eq!((&alice["rows_affected"], &alice["executed_on"]), (&json!(1), &json!(["m1"])), "{alice}");

    let quoted = r#"INSERT INTO users (name, email) VALUES ("Eve", "eve@example.com")"#;
    let (code, error) = example.post("/query", &json!({ "query": quoted }))?;
    assert_eq!((code, &error["sqlstate"]), (400, &json!("42703")), "{error}");
    assert_eq!(error["hint"], "Double quotes denote a column name. Use single quotes for a string literal: 'Eve'.");

    example.run_printed_command("kill -9")?;
    let bob = example.run_printed_command("Bob")?;
    let status = example.run_printed_command("/status")?;
    let leader = &status["current_master"];
    assert!(leader.is_string() && leader != "m1" && status["master_is_original"] == false, "{status}");
    assert_eq!(bob["executed_on"], json!([leader]), "{bob}");
    assert!(status["groups"][0]["leader_since"].is_string(), "{status}");
    let generated = example.run_printed_command("/timestamp")?;
    let timestamps = [&alice["timestamp"], &bob["timestamp"], &generated["timestamps"][0]].map(Value::as_u64);
    assert!(timestamps[0].is_some() && timestamps.is_sorted_by(|a, b| a < b), "{timestamps:?}");

    let users = example.run_printed_command("SELECT * FROM users")?;
    assert_eq!(json!([users["data"][0]["name"], users["data"][1]["name"]]), json!(["Alice", "Bob"]), "{users}");
    assert!(users["data"][1]["created_at"].is_string() && users["timestamp"].is_null(), "{users}");

    let quorum = example.run_printed_command("/select-quorum")?;
    let quorum_members = quorum["quorum"].as_array().ok_or(quorum.to_string())?;
    assert!(
        quorum["quorum_size"] == 2 && quorum_members.len() == 2 && !quorum_members.contains(&json!("m1")),
        "{quorum}"
    );
    assert_eq!(example.post("/select-quorum", &json!({ "operation": "read" }))?.1["quorum"], json!([leader]));
    let killed_member_metrics = example.run_printed_command("/metrics/m1")?;
    assert_eq!(killed_member_metrics["groups"][0]["role"], "down", "{killed_member_metrics}");
    let series = String::from_utf8(request(example.http, &["GET /metrics"], &[])?.body)?;
    assert!(series.contains("atoll_member_up{group=\"shop\",member=\"m1\"} 0\n"), "{series}");

    let elected = example.run_printed_command("/elect-leader")?;
    assert!(elected["policy"] == "seer" && elected["leader"] != "m1", "{elected}");
    let (code, elected) = example.post("/elect-leader", &json!({ "group": "shop", "policy": "bully" }))?;
    assert_eq!((code, &elected["leader"]), (200, &json!("m4")), "{elected}");
    assert_eq!(example.run_printed_command("Bob")?["executed_on"], json!(["m4"]));

    let http = example.http;
    drop(example);
    assert!(TcpStream::connect(http).is_err(), "Atoll should have exited");
    assert_eq!(fs::read_dir(directory.path())?.count(), 0, "all files should be removed");
    Ok(())
}

#[test]
fn fails_immediately_if_port_is_in_use() -> TestResult {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let directory = tempfile::tempdir()?;
    let output = script(listener.local_addr()?.port(), directory.path())?.output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && text.contains("set HTTP_PORT to another port"), "{text}");
    Ok(())
}
