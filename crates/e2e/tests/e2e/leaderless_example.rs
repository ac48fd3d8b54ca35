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
    command.env("ATOLL", atoll_command()?.get_program()).env("HTTP_PORT", free_port()?.to_string());
    let mut running =
        RunningScript(command.env("TMPDIR", directory).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?);
    let mut printed = String::new();
    for line in BufReader::new(running.0.stdout.take().ok_or("stdout is not piped")?).lines() {
        printed += &(line? + "\n");
        if printed.ends_with("until Ctrl-C.\n") {
            return Ok((running, printed));
        }
    }
    Err(format!("{script} exited early:\n{printed}").into())
}

#[test]
fn both_sides_of_partition_accept_writes() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (running, printed) = start("run", directory.path())?;
    let bare = printed.replace(' ', "");
    let (cut, healed) = bare.split_once("Thepartitionishealed").ok_or(printed.clone())?;
    assert!(cut.contains("ann|tea|3") && cut.contains("ann|tea|5") && healed.contains("ann|tea|7"), "{printed}");
    assert!(healed.contains("1|buyblacktea|[{") && healed.contains("buygreentea"), "{printed}");
    assert!(healed.contains("p1|a|fromnode3|red") && healed.contains(r#"{"value":"fromnode1"}"#), "{printed}");

    let mut responses = vec![];
    for line in printed.lines().filter(|line| line.starts_with("  curl")) {
        let output = Command::new("bash").args(["-c", line]).env("no_proxy", "localhost").output()?;
        let response: Value = serde_json::from_slice(&output.stdout).map_err(|error| format!("{line}: {error}"))?;
        assert!(response["success"] != false, "{line}: {response}");
        responses.push(response);
    }
    let [posted, listed, _, range, _, index, _, _, salted, split, merged, _] = &responses[..] else {
        return Err(printed.into());
    };
    assert!(posted["achieved"]["natural"].as_u64() >= Some(1), "{posted}");
    assert_eq!(
        json!([listed["data"][0]["value"], range["data"][0]["value"], index["keys"]]),
        json!(["v1", "v2", ["p1"]])
    );
    assert_eq!([salted, split, merged].map(|done| done["fragments"].as_array().map(Vec::len)), [6, 7, 6].map(Some));

    drop(running);
    assert_eq!(fs::read_dir(directory.path())?.count(), 0, "all files should be removed");
    Ok(())
}

#[test]
fn each_example_script_prints_expected_output() -> TestResult {
    for (script, shown) in [
        ("hash", r#""value":"v7""#),
        ("range", r#""value":"rice"}],"next":null"#),
        ("index", r#""keys":["p1","p3"]"#),
        ("router", r#""value":"v1""#),
        ("registry", "modulus 4, remainder 2"),
        ("ring", "from node 1\n k2"),
        ("star", "from node 2\n k3"),
    ] {
        let directory = tempfile::tempdir()?;
        let (_running, printed) = start(script, directory.path())?;
        assert!(printed.contains(shown), "{script}:\n{printed}");
    }
    Ok(())
}
