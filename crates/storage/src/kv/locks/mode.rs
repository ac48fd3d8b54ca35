//! Lock modes, which have the conflict table of PostgreSQL's row locks.
//!
//! Invariant: a mode conflicts with everything that a weaker mode conflicts with. An owner therefore holds only the
//! strongest mode that it has requested. Test: `conflict_table_holds_before_and_after_recovery`.

/// Strength of a lock, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockMode {
    /// Conflicts only with `Exclusive`.
    KeyShared,
    /// Conflicts with `NoKeyExclusive` and `Exclusive`.
    Shared,
    /// Conflicts with every mode except `KeyShared`.
    NoKeyExclusive,
    /// Conflicts with every mode.
    Exclusive,
}

impl LockMode {
    pub(super) const ALL: [LockMode; 4] =
        [LockMode::KeyShared, LockMode::Shared, LockMode::NoKeyExclusive, LockMode::Exclusive];

    pub(super) fn conflicts(self, other: LockMode) -> bool {
        match self {
            LockMode::KeyShared => other == LockMode::Exclusive,
            LockMode::Shared => other >= LockMode::NoKeyExclusive,
            LockMode::NoKeyExclusive => other >= LockMode::Shared,
            LockMode::Exclusive => true,
        }
    }
}
