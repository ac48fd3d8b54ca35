//! Creates the data directories of database servers by copying a template, which is faster than initializing them.
//!
//! Invariant: a template is complete, and was made by the same program with the same arguments. The templates are in
//! `ATOLL_TEST_TEMPLATES`, which `scripts/test` creates for one run.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::Path;
use std::process::Command;

/// Creates the directory `data` as `command` would. `option` is the command's option that names the directory.
///
/// # Errors
/// If the command or a copy fails.
pub fn initialize(command: &mut Command, option: &str, data: &Path) -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    (command.get_program(), command.get_args().collect::<Vec<_>>()).hash(&mut hasher);
    command.arg(format!("{option}={}", data.display()));
    let Some(templates) = std::env::var_os("ATOLL_TEST_TEMPLATES") else { return run(command) };
    let template = Path::new(&templates).join(format!("{:x}", hasher.finish()));
    if template.exists() {
        return copy_directory(&template, data);
    }
    run(command)?;
    let incomplete = tempfile::tempdir_in(&templates)?;
    copy_directory(data, incomplete.path())?;
    match std::fs::rename(incomplete.path(), &template) {
        // Another test was first.
        Err(_) if template.exists() => Ok(()),
        result => result,
    }
}

/// Copies a directory with its owners and permissions.
pub(crate) fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    run(Command::new("cp").args(["-aT", "--sparse=always"]).args([from, to]))
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{command:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr))))
}
