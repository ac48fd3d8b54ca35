//! Tests for the binary's version output, shell completions and man pages.

use atoll_e2e::server::atoll_command;
use std::fs;
use std::process::Command;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

fn stdout(command: &mut Command) -> TestResult<String> {
    let output = command.output()?;
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the subcommands that `--help` lists.
fn subcommands() -> TestResult<Vec<String>> {
    let help = stdout(atoll_command()?.arg("--help"))?;
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help");
    let names: Vec<String> = names.map(str::to_owned).collect();
    assert!(names.len() > 10, "{help}");
    Ok(names)
}

#[test]
fn version_includes_commit_if_known() -> TestResult {
    let line = stdout(atoll_command()?.arg("--version"))?;
    let rest = line.trim_end().strip_prefix(concat!("atoll ", env!("CARGO_PKG_VERSION"))).ok_or(line.as_str())?;
    let commit = rest.strip_prefix(" (").and_then(|rest| rest.strip_suffix(')'));
    assert!(rest.is_empty() || commit.is_some_and(|commit| !commit.is_empty()), "{line}");
    Ok(())
}

#[test]
fn completions_cover_every_subcommand() -> TestResult {
    let names = subcommands()?;
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = stdout(atoll_command()?.args(["completions", shell]))?;
        assert!(names.iter().all(|name| script.contains(name.as_str())) && script.contains("sql-addr"), "{shell}");
    }
    let script = tempfile::NamedTempFile::new()?;
    fs::write(script.path(), stdout(atoll_command()?.args(["completions", "bash"]))?)?;
    let complete = r#"source "$0"; COMP_WORDS=(atoll serve --sql-a); COMP_CWORD=2
        _atoll atoll --sql-a serve; echo "${COMPREPLY[@]}""#;
    assert_eq!(stdout(Command::new("bash").args(["-c", complete]).arg(script.path()))?, "--sql-addr\n");
    assert_eq!(atoll_command()?.args(["completions", "cmd"]).output()?.status.code(), Some(2));
    Ok(())
}

#[test]
fn man_pages_name_variables_but_not_their_values() -> TestResult {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path().join("man/man1");
    let variables = ["ATOLL_URL", "ATOLL_DATA", "ATOLL_LOG_SEND"].map(|name| (name, "currentvalue"));
    stdout(atoll_command()?.envs(variables).args(["man", "--dir"]).arg(&dir))?;
    let pages = subcommands()?.into_iter().map(|name| format!("atoll-{name}.1"));
    for page in pages.chain(["atoll.1", "atoll-txn-list.1"].map(str::to_owned)) {
        let text = fs::read_to_string(dir.join(&page)).map_err(|error| format!("{page}: {error}"))?;
        assert!(text.contains(".SH SYNOPSIS") && !text.contains("currentvalue"), "{page}:\n{text}");
    }
    assert!(fs::read_to_string(dir.join("atoll-serve.1"))?.contains("ATOLL_DATA"));

    let failure = atoll_command()?.args(["man", "--dir"]).arg(dir.join("atoll.1")).output()?;
    assert_eq!(failure.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&failure.stderr).contains("atoll.1"));
    Ok(())
}
