//! Runs the examples that use external databases through their own scripts: `examples/news` on PostgreSQL and
//! `examples/middleware` on MariaDB.
//!
//! The scripts check their own results. These tests only check that they finish and print the expected steps.

use atoll_e2e::repository;
use atoll_e2e::server::atoll_command;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// The time limit for a script. After it, the script is terminated and stops its servers.
const TIMEOUT_SECONDS: &str = "180";

/// Runs a command and returns its exit code and combined output.
fn output(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.code(), text)
}

/// Runs an example's script from an unrelated working directory.
fn run(example: &str, arguments: &[&str]) -> String {
    let atoll = atoll_command().expect("atoll binary should be built");
    let working_directory = tempfile::tempdir().expect("should create a temporary directory");
    let mut command = Command::new("timeout");
    command.args(["--kill-after=30", TIMEOUT_SECONDS]).arg(repository().join("examples").join(example).join("run"));
    command.envs(atoll_e2e::defects::environment().expect("should create a temporary file"));
    command.args(arguments).env("ATOLL", atoll.get_program()).current_dir(working_directory.path());
    let (status, text) = output(&mut command);
    assert_eq!(status, Some(0), "{text}");
    text
}

/// Asserts that `text` contains `lines` in the given order.
fn assert_lines(text: &str, lines: &[&str]) {
    let mut rest = text;
    for line in lines {
        let Some(offset) = rest.find(line) else { panic!("{line:?} is missing or out of order:\n{text}") };
        rest = &rest[offset + line.len()..];
    }
}

#[test]
fn news_on_two_postgresql_servers() {
    let text = run("news", &["--scale", "0.002"]);
    for expected in
        ["beijing        external database, engine postgres", "hongkong       external database, engine postgres"]
    {
        assert!(text.contains(expected), "{expected:?} is missing:\n{text}");
    }
    // Check the query sent to a server and the fragments on each server. The table `reads` is co-located with `users`,
    // and `be_read` is stored on both servers.
    assert_lines(
        &text,
        &[
            "Site: beijing\n",
            "Remote SQL: SELECT",
            "What the servers hold",
            "beijing\n",
            "fragment users_bj of table users",
            "fragment be_read of table be_read",
            "hongkong\n",
            "fragment users_hk of table users",
            "fragment be_read of table be_read",
        ],
    );
}

#[test]
fn stopped_script_leaves_no_process() -> std::io::Result<()> {
    // In place of the demo, a stand-in prints the status files of the script's children and waits.
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("atoll");
    fs::write(&program, "#!/bin/sh\necho children $(grep -lsx PPid:.$PPID /proc/[0-9]*/status)\nexec sleep 60\n")?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let mut command = Command::new(repository().join("examples/news/run"));
    let mut script = command.arg("--stay").env("ATOLL", &program).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(script.stdout.take().expect("stdout is piped")).lines().map_while(Result::ok);
    let line = lines.find(|line| line.starts_with("children ")).unwrap_or_default();
    Command::new("kill").arg(script.id().to_string()).status()?;
    assert_eq!(script.wait()?.code(), Some(143));
    let running: Vec<bool> = line.split(' ').skip(1).map(|file| Path::new(file).exists()).collect();
    assert_eq!(running, [false; 3], "{line}");
    Ok(())
}

#[test]
fn three_nodes_elect_by_bully_and_keep_three_mariadb_servers_in_sync() {
    let text = run("middleware", &[]);
    let in_sync_line = "db1, db2 and db3 have the same rows";
    assert_lines(
        &text,
        &[
            "Node 3 is the coordinator.",
            "Every write goes to all three",
            in_sync_line,
            "Each read uses one server",
            "SQLSTATE:  23514",
            in_sync_line,
            "Node 3 is killed",
            "Node 2 is the coordinator.",
            "INSERT 0 1",
            in_sync_line,
            "Node 3 is back",
            "Node 3 is the coordinator.",
            "| book ",
            "db2 is killed",
            "site \"db2\" is unavailable",
            "SQLSTATE:  08006",
            "db2 is back",
            "INSERT 0 1",
            in_sync_line,
            "preparing",
            "XA RECOVER",
            "lost connection to site \"db3\" before the commit decision; transaction rolled back",
            "(0 rows)",
            in_sync_line,
            "atoll.transactions_log",
            "rolled back",
        ],
    );
}

#[test]
fn scripts_prefer_env_variable_then_newest_build_then_path() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let root = directory.path().canonicalize()?;
    let install = |folder: &str, modified: u64| -> std::io::Result<String> {
        fs::create_dir_all(root.join(folder))?;
        let program = root.join(folder).join("atoll");
        let file = fs::File::create(&program)?;
        file.set_permissions(fs::Permissions::from_mode(0o755))?;
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(modified))?;
        Ok(program.display().to_string())
    };
    let path = format!("{}:{}", root.join("bin").display(), std::env::var("PATH").unwrap_or_default());
    let find = |variable: &str| {
        let mut command = Command::new("bash");
        command.args(["-euc", ". examples/servers.sh; find_atoll"]).current_dir(repository());
        command.env("ATOLL", variable).env("CARGO_TARGET_DIR", &root).env("PATH", &path);
        let (status, text) = output(&mut command);
        assert_eq!(status, Some(0), "{text}");
        text.trim().to_owned()
    };

    let in_path = install("bin", 9000)?;
    assert_eq!(find(""), in_path);
    for (profile, modified) in [("debug", 1000), ("release", 2000), ("debug", 3000)] {
        let newest = install(profile, modified)?;
        assert_eq!(find(""), newest);
    }
    assert_eq!(find(&in_path), in_path);
    Ok(())
}

#[test]
fn demo_never_prints_site_password() {
    const PASSWORD: &str = "s3cret-of-the-site";
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    // The cases are an unknown site, an unknown engine and an unreachable server.
    for (site, scheme, status, expected_text) in [
        ("macau", "postgres", 2, "the available sites are beijing, hongkong"),
        ("beijing", "oracle", 2, "postgres://, postgresql://, mysql://, mariadb://"),
        ("beijing", "postgres", 1, "site \"beijing\""),
        ("beijing", "mysql", 1, "site \"beijing\""),
    ] {
        let mut atoll = atoll_command().expect("atoll binary should be built");
        atoll.current_dir(directory.path()).args(["demo", "--scale", "0.001", "--exit", "--site"]);
        let (actual_status, text) = output(atoll.arg(format!("{site}={scheme}://app:{PASSWORD}@127.0.0.1:1/news")));
        assert_eq!(actual_status, Some(status), "{text}");
        assert!(text.contains(expected_text) && !text.contains(PASSWORD), "{text}");
    }
}
