//! The stored texts of the host rules and the user name maps.
//!
//! Invariant: the rules can contain a password, so neither a backup nor `Debug` output has them.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The texts that decide who may log in, as a superuser has written them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRuleTexts {
    /// The rules in the format of `pg_hba.conf`. Without them, each role logs in with its password, or from a loopback
    /// address if it has none.
    pub rules: Option<String>,
    /// The user name maps in the format of `pg_ident.conf`.
    pub maps: Option<String>,
}

impl fmt::Debug for HostRuleTexts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostRuleTexts").finish_non_exhaustive()
    }
}
