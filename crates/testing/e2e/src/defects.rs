//! Fails a test if an `atoll` process that it has started had an internal error or a panic.
//!
//! Each process appends its defects to the file of the test that has started it. A process can outlive any value that
//! the test holds, so the files are checked when the test program exits. nextest runs one test in each program.
//!
//! A test that provokes a defect on purpose must remove it with [`take`].

use nix::libc;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use tempfile::NamedTempFile;

/// The exit code of a Rust test program after a failure.
const FAILURE: i32 = 101;

/// The files by the names of their tests.
type Files = BTreeMap<String, NamedTempFile>;

/// Returns the variables that make a process run its costly checks, and report its defects to the current test.
/// [`atoll_command`](crate::server::atoll_command) sets them. Pass them to a script that starts the binary itself.
///
/// # Errors
/// If the file cannot be created.
pub fn environment() -> io::Result<[(&'static str, OsString); 2]> {
    static REGISTRATION: Once = Once::new();
    REGISTRATION.call_once(check_at_exit);
    let mut files = files();
    let file = match files.entry(current_test()) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => entry.insert(create_file()?),
    };
    Ok([("ATOLL_TEST_CHECKS", "1".into()), ("ATOLL_TEST_DEFECTS", file.path().into())])
}

/// Removes and returns the defects of the processes that this thread has started, so that they do not fail the test.
///
/// # Errors
/// If the file cannot be read.
pub fn take() -> io::Result<Vec<String>> {
    let files = files();
    let Some(file) = files.get(&current_test()) else { return Ok(vec![]) };
    let defects = read(file)?;
    // Truncating an empty file could only lose a line that is being written.
    if !defects.is_empty() {
        file.as_file().set_len(0)?;
    }
    Ok(defects)
}

fn files() -> MutexGuard<'static, Files> {
    static FILES: Mutex<Files> = Mutex::new(BTreeMap::new());
    FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn create_file() -> io::Result<NamedTempFile> {
    let file = NamedTempFile::with_prefix("atoll-defects-")?;
    // Some tests run the server as another user.
    file.as_file().set_permissions(Permissions::from_mode(0o622))?;
    Ok(file)
}

fn current_test() -> String {
    std::thread::current().name().unwrap_or("a thread of a test").to_owned()
}

fn read(file: &NamedTempFile) -> io::Result<Vec<String>> {
    let bytes = fs::read(file.path())?;
    Ok(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect())
}

/// Describes the defects of all tests, and removes their files.
fn collect() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (test, file) in std::mem::take(&mut *files()) {
        let defects = read(&file).unwrap_or_else(|error| vec![format!("could not read the defects: {error}")]);
        lines.extend(defects.iter().map(|defect| format!("Atoll had a defect in {test}: {defect}")));
    }
    lines
}

#[expect(unsafe_code, reason = "the test harness has no hook that runs after a test")]
fn check_at_exit() {
    extern "C" fn check() {
        let lines = collect();
        for line in &lines {
            // The exit code reports the failure even without its cause.
            let _ = writeln!(io::stderr(), "{line}");
        }
        if !lines.is_empty() {
            // SAFETY: unlike `exit`, `_exit` may be called from an exit handler. It takes no pointers.
            unsafe { libc::_exit(FAILURE) }
        }
    }

    // SAFETY: the handler is part of the program, so it is never unloaded. It cannot unwind, and does not call `exit`.
    let status = unsafe { libc::atexit(check) };
    assert_eq!(status, 0, "could not register the check for defects");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_defect_fails_the_test_unless_it_is_taken() -> io::Result<()> {
        const ROLE: &str = "DEFECT_IS";
        if let Ok(role) = std::env::var(ROLE) {
            let report = r#"echo "panicked at a.rs" >>"$ATOLL_TEST_DEFECTS""#;
            Command::new("sh").args(["-c", report]).envs(environment()?).status()?;
            if role == "taken" {
                assert_eq!(take()?, ["panicked at a.rs"]);
            }
            return Ok(());
        }
        for (role, code) in [("taken", 0), ("ignored", FAILURE)] {
            let output = Command::new(std::env::current_exe()?).arg("a_defect_fails").env(ROLE, role).output()?;
            assert_eq!(output.status.code(), Some(code), "{output:?}");
            assert_eq!(String::from_utf8_lossy(&output.stderr).contains("panicked at a.rs"), code != 0, "{output:?}");
        }
        Ok(())
    }
}
