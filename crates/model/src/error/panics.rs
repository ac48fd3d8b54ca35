//! Distinguishes the panics with which libraries answer damaged files from those that indicate a bug in Atoll.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::thread;

/// The start of the paths that the compiler records for Atoll's own source files.
const OWN_SOURCES: &str = "crates/";

thread_local! {
    static EXPECTS_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Calls a library that panics on some kinds of damaged input. After a panic, the caller must discard its state.
///
/// # Errors
/// The payload of the panic.
pub fn catch_library_panic<T>(work: impl FnOnce() -> T) -> thread::Result<T> {
    let was_expected = EXPECTS_PANIC.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    EXPECTS_PANIC.set(was_expected);
    result
}

/// Returns true if [`catch_library_panic`] will catch a panic, and Atoll's own code has not raised it.
pub fn is_expected_panic(panic: &PanicHookInfo<'_>) -> bool {
    EXPECTS_PANIC.get() && panic.location().is_some_and(|place| !place.file().starts_with(OWN_SOURCES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_sources_are_recognized() {
        assert!(file!().starts_with(OWN_SOURCES), "{}", file!());
    }

    #[test]
    fn panics_are_expected_until_the_outermost_call_ends() {
        let result = catch_library_panic(|| {
            assert!(catch_library_panic(|| assert!(!EXPECTS_PANIC.get())).is_err());
            EXPECTS_PANIC.get()
        });
        assert_eq!(result.ok(), Some(true));
        assert!(!EXPECTS_PANIC.get());
    }
}
