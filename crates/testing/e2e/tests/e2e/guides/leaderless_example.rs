//! Follows the README of `examples/leaderless`. The commands that the scripts print are run verbatim.

use atoll_e2e::repository;
use atoll_e2e::server::{atoll_command, free_port};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// A running script. Dropping it terminates the script, which stops its nodes.
struct RunningScript(Child);

impl Drop for RunningScript {
    fn drop(&mut self) {
        if let Ok(id) = self.0.id().try_into() {
            let _ = kill(Pid::from_raw(id), Signal::SIGTERM);
        }
        let _ = self.0.wait();
    }
}

/// Starts a script and reads its output until it is idle and waiting for Ctrl-C.
fn start(script: &str, directory: &Path) -> TestResult<(RunningScript, String)> {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=30", "180"]).arg(repository().join("examples/leaderless").join(script));
    command.envs(atoll_e2e::defects::environment()?);
    command.env("ATOLL", atoll_command()?.get_program()).env("HTTP_PORT", free_port()?.to_string());
    let mut running =
        RunningScript(command.env("TMPDIR", directory).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?);
    let mut script_output = String::new();
    for line in BufReader::new(running.0.stdout.take().ok_or("stdout is not piped")?).lines() {
        script_output += &(line? + "\n");
        if script_output.ends_with("until Ctrl-C.\n") {
            return Ok((running, script_output));
        }
    }
    Err(format!("{script} exited early:\n{script_output}").into())
}

#[test]
fn both_sides_of_partition_accept_writes() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (running, script_output) = start("run", directory.path())?;
    let without_spaces = script_output.replace(' ', "");
    let (during_partition, after_heal) =
        without_spaces.split_once("Thepartitionishealed").ok_or(script_output.clone())?;
    assert!(
        during_partition.contains("ann|tea|3")
            && during_partition.contains("ann|tea|5")
            && after_heal.contains("ann|tea|7"),
        "{script_output}"
    );
    assert!(after_heal.contains("1|buyblacktea|[{") && after_heal.contains("buygreentea"), "{script_output}");
    assert!(
        after_heal.contains("p1|a|fromnode3|red") && after_heal.contains(r#"{"value":"fromnode1"}"#),
        "{script_output}"
    );

    let mut responses = vec![];
    for line in script_output.lines().filter(|line| line.starts_with("  curl")) {
        let output = Command::new("bash").args(["-c", line]).env("no_proxy", "localhost").output()?;
        let response: Value = serde_json::from_slice(&output.stdout).map_err(|error| format!("{line}: {error}"))?;
        assert!(response["success"] != false, "{line}: {response}");
        responses.push(response);
    }
    let [post_response, list_response, _, range, _, index, _, _, salted, split, merged, _] = &responses[..] else {
        return Err(script_output.into());
    };
    assert!(post_response["achieved"]["natural"].as_u64() >= Some(1), "{post_response}");
    assert_eq!(
        json!([list_response["data"][0]["value"], range["data"][0]["value"], index["keys"]]),
        json!(["v1", "v2", ["p1"]])
    );
    assert_eq!(
        [salted, split, merged].map(|response| response["fragments"].as_array().map(Vec::len)),
        [6, 7, 6].map(Some)
    );

    drop(running);
    assert_eq!(fs::read_dir(directory.path())?.count(), 0, "all files should be removed");
    Ok(())
}

#[test]
fn each_example_script_prints_expected_output() -> TestResult {
    for (script, expected_output) in [
        ("hash", r#""value":"v7""#),
        ("range", r#""value":"rice"}],"next":null"#),
        ("index", r#""keys":["p1","p3"]"#),
        ("router", r#""value":"v1""#),
        ("registry", "modulus 4, remainder 2"),
        ("ring", "from node 1\n k2"),
        ("star", "from node 2\n k3"),
    ] {
        let directory = tempfile::tempdir()?;
        let (_running, script_output) = start(script, directory.path())?;
        assert!(script_output.contains(expected_output), "{script}:\n{script_output}");
    }
    Ok(())
}
