//! Ends a test program at its first *defect*: an internal error or a panic in the product's code. A retry or a
//! background task could otherwise hide it.
//!
//! A program needs only `use atoll_defects as _;`. The observers are installed before `main`, so no test can miss them.

use atoll_model::{is_expected_panic, observe_internal_errors};
use std::io::{self, Write as _};
use std::panic::{self, Location};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, process};

/// Set this variable for a child process that installs its own observers.
pub const OWN_OBSERVERS: &str = "ATOLL_TEST_OWN_OBSERVERS";

/// The exit code of a Rust test program after a failure.
const FAILURE: i32 = 101;

/// The number of live [`Tolerance`] values.
static TOLERANCES: AtomicUsize = AtomicUsize::new(0);

/// Lets the process have defects until this is dropped.
#[must_use]
pub struct Tolerance(());

/// Call this in a test that provokes a defect on purpose.
pub fn tolerate() -> Tolerance {
    TOLERANCES.fetch_add(1, Ordering::SeqCst);
    Tolerance(())
}

impl Drop for Tolerance {
    fn drop(&mut self) {
        TOLERANCES.fetch_sub(1, Ordering::SeqCst);
    }
}

ctor::declarative::ctor! {
    // SAFETY: the body only reads the environment, allocates, and sets two statics with constant initializers. None of
    // that depends on the setup that Rust does before `main`.
    #[ctor(unsafe)]
    fn install_observers() {
        if env::var_os(OWN_OBSERVERS).is_some() {
            return;
        }
        observe_internal_errors(|error, place| report(Some(place), &format!("internal error at {place}: {error}")));
        let print_panic = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            print_panic(panic);
            if !is_expected_panic(panic) {
                report(panic.location(), &panic.to_string());
            }
        }));
    }
}

fn report(place: Option<&Location<'_>>, defect: &str) {
    if TOLERANCES.load(Ordering::SeqCst) > 0 || place.is_some_and(is_test_code) {
        return;
    }
    // The test harness would discard the output of `eprintln!`.
    let _ = writeln!(io::stderr(), "Atoll had a defect: {defect}");
    process::exit(FAILURE)
}

/// Tests report their own failures with errors and panics too, and must then stop their servers.
fn is_test_code(place: &Location<'_>) -> bool {
    let file = Path::new(place.file());
    file.starts_with("crates/testing")
        || (file.starts_with("crates") && file.iter().any(|part| part == "tests" || part == "tests.rs"))
        || is_in_test_module(place)
}

/// Returns true for a place in the module `tests` at the end of a file.
fn is_in_test_module(place: &Location<'_>) -> bool {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let Ok(source) = fs::read_to_string(repository.join(place.file())) else { return false };
    source.lines().take(place.line() as usize).any(|line| line == "mod tests {")
}
