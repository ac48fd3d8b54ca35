//! Ends the tests at a node's first internal error or panic. A background task could otherwise hide it by retrying.

use atoll_model::{is_expected_panic, observe_internal_errors};
use std::io::{self, Write as _};
use std::panic::{self, Location};
use std::process;
use std::sync::Once;

/// The exit code of a Rust test program after a failure.
const FAILURE: i32 = 101;

/// Call this before a node or a store is opened. The tests of other crates include this file too.
pub fn exit_on_defect() {
    static INSTALLATION: Once = Once::new();
    INSTALLATION.call_once(|| {
        observe_internal_errors(|error, place| {
            if !is_test_code(place) {
                exit(&format!("internal error at {place}: {error}"));
            }
        });
        let print_panic = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            print_panic(panic);
            if !is_expected_panic(panic) && !panic.location().is_some_and(is_test_code) {
                exit(&panic.to_string());
            }
        }));
    });
}

/// Tests report their own failures with errors and panics too, and must then stop their servers.
fn is_test_code(place: &Location<'_>) -> bool {
    place.file().starts_with("crates/testing/") || place.file().split('/').nth(2) == Some("tests")
}

fn exit(defect: &str) -> ! {
    // The test harness would discard the output of `eprintln!`.
    let _ = writeln!(io::stderr(), "Atoll had a defect: {defect}");
    process::exit(FAILURE)
}
