//! Handles tests whose prerequisite is missing, such as a program or a permission.
//!
//! Invariant: such a test never passes silently. It fails if `ATOLL_TEST_STRICT` is set, as it is in CI. Otherwise it
//! is recorded in the file `ATOLL_TEST_SKIP_LOG`, which `scripts/test` prints at the end.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

/// The prerequisite of [`Network`](crate::network::Network).
pub const NAMESPACES: &str = "permission to create namespaces";

/// The prerequisite of [`SmallDisk`](crate::disk::SmallDisk).
pub const MOUNTS: &str = "permission to mount a file system";

/// Unwraps an `Option`, or [reports](report_missing) the named prerequisite as missing and returns from the test.
#[macro_export]
macro_rules! require {
    ($option:expr, $prerequisite:expr $(,)?) => {
        match $option {
            Some(value) => value,
            None => {
                $crate::prerequisite::report_missing($prerequisite);
                return $crate::prerequisite::TestOutcome::skipped();
            }
        }
    };
}

/// The return type of a test.
pub trait TestOutcome {
    /// Returns the result of a skipped test.
    fn skipped() -> Self;
}

impl TestOutcome for () {
    fn skipped() {}
}

impl<E> TestOutcome for Result<(), E> {
    fn skipped() -> Self {
        Ok(())
    }
}

/// Returns the path in an environment variable, if that path exists.
pub fn installed(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.exists())
}

/// Records that the current test, or a part of it, is skipped.
///
/// # Panics
/// If `ATOLL_TEST_STRICT` is set and not empty, or the skip cannot be recorded.
#[track_caller]
pub fn report_missing(prerequisite: &str) {
    let is_strict = std::env::var_os("ATOLL_TEST_STRICT").is_some_and(|value| !value.is_empty());
    assert!(!is_strict, "this test needs {prerequisite}, and ATOLL_TEST_STRICT forbids skipping it");
    let line = format!("SKIPPED {}: needs {prerequisite}\n", std::thread::current().name().unwrap_or("a test"));
    let written = match std::env::var_os("ATOLL_TEST_SKIP_LOG") {
        Some(path) => {
            File::options().create(true).append(true).open(path).and_then(|mut log| log.write_all(line.as_bytes()))
        }
        // `cargo test` would hide the output of `eprintln!`.
        None => io::stderr().write_all(line.as_bytes()),
    };
    written.unwrap_or_else(|error| panic!("could not record the skipped test: {error}"));
}
