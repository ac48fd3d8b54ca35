//! Regular expressions for the names in host rules, which are matched before a session exists.
//!
//! Invariant: a match ends after a bounded amount of work, because the name comes from an unauthenticated client.

use super::regex::{Flags, Regex};
use crate::functions::Environment;
use crate::functions::string::ctype::Locale;
use crate::types::{Settings, TimestampTz};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The checks for an interrupt after which a match is given up. One is made every few hundred microseconds.
const MAX_CHECKS: u32 = 32;

/// A regular expression with the options that PostgreSQL uses in `pg_hba.conf`.
#[derive(Clone, Debug)]
pub struct NamePattern(Arc<Regex>);

impl NamePattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// 2201B if the pattern is invalid or too complex.
    pub fn new(pattern: &str) -> Result<NamePattern> {
        Regex::cached(pattern, Flags { locale: Locale::Ascii, ..Flags::default() }).map(NamePattern)
    }

    /// Returns true if the pattern has a capturing group.
    pub fn has_group(&self) -> bool {
        self.0.group_count() > 0
    }

    /// Returns true if the pattern matches any part of `name`.
    ///
    /// # Errors
    /// 54000 if the match takes too long.
    pub fn is_match(&self, name: &str) -> Result<bool> {
        self.0.is_match(name, &Budget::default())
    }

    /// Returns the part of `name` that the first group matches, if the pattern and that group match.
    ///
    /// # Errors
    /// 54000 if the match takes too long.
    pub fn first_group<'a>(&self, name: &'a str) -> Result<Option<&'a str>> {
        let budget = Budget::default();
        let mut matcher = self.0.matcher(name, 0, &budget)?;
        if matcher.next_match()?.is_none() {
            return Ok(None);
        }
        let span = matcher.groups()?.get(1).cloned().flatten();
        Ok(span.map(|span| &name[span]))
    }
}

/// An environment that only limits the work of a match.
#[derive(Default)]
struct Budget {
    settings: Settings,
    checks: AtomicU32,
}

impl Environment for Budget {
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
        unreachable!("a match uses no random numbers")
    }

    fn set_seed(&self, _seed: u64) {
        unreachable!("a match uses no random numbers")
    }

    fn secure_random(&self, _bytes: &mut [u8]) {
        unreachable!("a match uses no random numbers")
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.checks.fetch_add(1, Ordering::Relaxed) < MAX_CHECKS {
            return Ok(());
        }
        Err(Error::new(ErrorKind::ProgramLimit, "matching a regular expression takes too long"))
    }
}
