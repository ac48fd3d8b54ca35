//! Runs the commands of `docs/start/tutorial.md` unchanged, in one shell.
//!
//! A `text` block is part of the output of the `sh` block before it. Every command must succeed, unless the prose
//! before its block says "fails with" and an SQLSTATE. The shell has its own namespaces, so that the tutorial's ports
//! are free and its servers end with it.

use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::server::atoll_command;
use atoll_e2e::{repository, require};
use std::fs;
use std::process::Command;

const UNSHARE_OPTIONS: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

const PRELUDE: &str = r#"ip link set lo up
PATH=$PWD:$PATH
psql() { command psql -v VERBOSITY=verbose "$@"; }
trap 'echo "COMMAND FAILED: $BASH_COMMAND"' ERR
"#;

struct Step<'a> {
    commands: &'a str,
    output: &'a str,
    sqlstate: Option<&'a str>,
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut parts = page.split("```");
    let mut steps = Vec::<Step>::new();
    while let (Some(prose), Some(block)) = (parts.next(), parts.next()) {
        if let Some(commands) = block.strip_prefix("sh\n") {
            let sqlstate = prose.split_once("fails with ").and_then(|(_, rest)| rest.get(..5));
            steps.push(Step { commands, output: "", sqlstate });
        } else {
            let output = block.strip_prefix("text\n").expect("block should be sh or text");
            steps.last_mut().expect("output should follow commands").output = output;
        }
    }
    steps
}

fn trim_lines(text: &str) -> String {
    text.trim_end().lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

#[test]
fn server_grows_into_a_cluster_as_documented() -> std::io::Result<()> {
    let probe = Command::new("unshare").args(UNSHARE_OPTIONS).arg("true").output()?;
    require!(probe.status.success().then_some(()), NAMESPACES);
    let page = fs::read_to_string(repository().join("docs/start/tutorial.md"))?;
    let steps = parse_steps(&page);
    assert!(steps.len() > 8, "the page's commands were not found");

    let directory = tempfile::tempdir()?;
    std::os::unix::fs::symlink(fs::canonicalize(atoll_command()?.get_program())?, directory.path().join("atoll"))?;
    let blocks: Vec<_> =
        steps.iter().enumerate().map(|(n, step)| format!("{{\n{}}} >{n}.out 2>&1\n", step.commands)).collect();
    let status = Command::new("timeout")
        .args(["--signal=KILL", "180", "unshare"])
        .args(UNSHARE_OPTIONS)
        .args(["bash", "-c", &format!("{PRELUDE}{}", blocks.concat())])
        .env_clear()
        .envs(atoll_e2e::defects::environment()?)
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .current_dir(directory.path())
        .status()?;

    let read = |name: String| fs::read_to_string(directory.path().join(name)).unwrap_or_default();
    (1..=3).for_each(|id| println!("--- node {id}\n{}", read(format!("n{id}.log"))));
    for (n, step) in steps.iter().enumerate() {
        let output = read(format!("{n}.out"));
        let is_expected = match step.sqlstate {
            Some(sqlstate) => output.contains(&format!("ERROR:  {sqlstate}")),
            None => !output.contains("COMMAND FAILED") && trim_lines(&output).contains(&trim_lines(step.output)),
        };
        assert!(is_expected, "{}\nprinted\n{output}\nThe shell ended with {status}.", step.commands);
    }
    assert!(status.success(), "{status}");
    Ok(())
}
