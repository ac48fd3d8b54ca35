//! Runs external programs without blocking, and reads their output. Dropping a future kills its program.

use std::process::{Command, Output};
use std::str::FromStr;

use crate::error::{BenchError, unexpected};

/// Runs a program, and returns its output whether or not it succeeds.
pub async fn output(command: Command) -> Result<Output, BenchError> {
    let mut command = tokio::process::Command::from(command);
    Ok(command.kill_on_drop(true).output().await?)
}

/// Runs a program that must succeed, and returns its standard output.
pub async fn run(command: Command) -> Result<String, BenchError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let ended = output(command).await?;
    if !ended.status.success() {
        return Err(failure(program, &ended));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// Returns the error for a program that has failed.
pub fn failure(program: String, ended: &Output) -> BenchError {
    BenchError::Program { program, output: String::from_utf8_lossy(&ended.stderr).into_owned() }
}

/// Returns the number that follows a label at the start of a line.
pub fn number_after<T: FromStr>(text: &str, label: &str) -> Result<T, BenchError> {
    let rest = text.lines().find_map(|line| line.trim_start().strip_prefix(label)).unwrap_or_default();
    let number = rest.trim_start().split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
    number.parse().map_err(|_| unexpected(format!("could not find \"{label}\" in this output: {text}")))
}
