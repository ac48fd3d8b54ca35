//! Pattern matching: LIKE, SIMILAR TO and POSIX regular expressions.
//!
//! Invariant: matching checks for interrupts, because its time grows with the product of the lengths of the string and
//! the pattern.

pub(super) mod interrupt;
mod like;
mod name_pattern;
pub(crate) mod regex;
mod regexp;
mod similar;

pub(super) use like::prepare as prepare_like;
pub use name_pattern::NamePattern;

use super::registry::Registry;

pub(super) fn register(registry: &mut Registry) {
    like::register(registry);
    regexp::register(registry);
    similar::register(registry);
}

#[cfg(test)]
pub(crate) mod testing {
    use crate::functions::Environment;
    use crate::types::{Settings, TimestampTz};
    use atoll_model::{Error, ErrorKind, Result};

    /// A session whose statement may have been cancelled.
    #[derive(Default)]
    pub(crate) struct Session {
        pub(super) settings: Settings,
        pub(super) cancelled: bool,
    }

    impl Environment for Session {
        fn settings(&self) -> &Settings {
            &self.settings
        }
        fn statement_time(&self) -> TimestampTz {
            self.settings.now
        }
        fn clock_time(&self) -> TimestampTz {
            self.settings.now
        }
        fn random(&self) -> u64 {
            0
        }
        fn set_seed(&self, _seed: u64) {}
        fn secure_random(&self, _bytes: &mut [u8]) {}
        fn check_interrupt(&self) -> Result<()> {
            if self.cancelled { Err(Error::new(ErrorKind::QueryCanceled, "canceling statement")) } else { Ok(()) }
        }
    }
}
