//! Checks of the invariants on which replicated and stored data depend.
//!
//! A failed check ends the process. It must therefore hold for stale, duplicated and reordered messages, and for
//! anything that another server has stored. Whatever those can cause is an error instead.

use std::fmt;
use std::sync::LazyLock;

/// The exit code after a failed check: `EX_SOFTWARE` of `sysexits.h`.
const EXIT_CODE: i32 = 70;

/// Like `assert!`, but ends the process, whereas a panic ends only one task. The message states what must hold.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            $crate::broken_invariant(format_args!($($message)+));
        }
    }};
}

/// Like [`invariant!`](crate::invariant!), for a condition that costs too much to evaluate outside tests.
#[macro_export]
macro_rules! costly_invariant {
    ($condition:expr, $($message:tt)+) => {{
        if $crate::runs_costly_checks() {
            $crate::invariant!($condition, $($message)+);
        }
    }};
}

/// Returns true if the variable `ATOLL_TEST_CHECKS` is set, as it is by `scripts/test` and by the simulator.
#[inline]
pub fn runs_costly_checks() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os("ATOLL_TEST_CHECKS").is_some());
    *IS_SET
}

/// Reports a failed [`invariant!`](crate::invariant!) through the panic hook, and exits. No caller is unwound, so no
/// destructor, supervisor or retry acts on the broken state.
#[cold]
#[track_caller]
pub fn broken_invariant(message: fmt::Arguments<'_>) -> ! {
    struct ExitOnUnwind;

    impl Drop for ExitOnUnwind {
        fn drop(&mut self) {
            std::process::exit(EXIT_CODE);
        }
    }

    let _exit = ExitOnUnwind;
    panic!("stopping because an invariant is broken: {message}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{env, io, panic, process};

    #[test]
    fn broken_invariant_cannot_be_caught() -> io::Result<()> {
        const CHILD: &str = "BREAK_INVARIANT";
        let is_parent = env::var_os(CHILD).is_none();
        if panic::catch_unwind(|| invariant!(is_parent, "this is the parent")).is_err() || !is_parent {
            return Ok(());
        }
        let mut child = process::Command::new(env::current_exe()?);
        let output = child.args(["broken_invariant_cannot_be_caught", "--nocapture"]).env(CHILD, "1").output()?;
        assert_eq!(output.status.code(), Some(EXIT_CODE), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("is broken: this is the parent"), "{output:?}");
        Ok(())
    }
}
