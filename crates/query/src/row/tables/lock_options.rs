//! Translates a locking clause to the options of a row lock.

use atoll_ports::site::{LockMode, LockWait};
use atoll_sql::algebra::{self, LockStrength};

/// Returns the lock that a site takes for a locking clause.
pub(crate) fn lock_options(strength: LockStrength, wait: algebra::LockWait) -> (LockMode, LockWait) {
    let mode = match strength {
        LockStrength::KeyShare => LockMode::KeyShared,
        LockStrength::Share => LockMode::Shared,
        LockStrength::NoKeyUpdate => LockMode::NoKeyExclusive,
        LockStrength::Update => LockMode::Exclusive,
    };
    let wait = match wait {
        algebra::LockWait::Block => LockWait::Wait,
        algebra::LockWait::SkipLocked => LockWait::SkipLocked,
        algebra::LockWait::NoWait => LockWait::NoWait,
    };
    (mode, wait)
}
