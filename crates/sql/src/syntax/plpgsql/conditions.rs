//! The names of error conditions, such as `unique_violation`.
//!
//! Invariant: an SQLSTATE consists of five digits or upper-case letters.

use crate::syntax::tree::Name;
use atoll_model::{Error, ErrorKind, Result};

/// The errors that an exception handler catches.
#[derive(Debug)]
pub enum Condition {
    /// All errors, except cancellations and failed assertions.
    Others,
    /// One SQLSTATE, or its whole class if it ends in `000`.
    Sqlstate(Name),
}

impl Condition {
    /// Returns true if the condition covers an error.
    pub fn matches(&self, sqlstate: &str) -> bool {
        match self {
            Condition::Others => !matches!(sqlstate, "57014" | "P0004"),
            Condition::Sqlstate(own) => sqlstate.starts_with(own.strip_suffix("000").unwrap_or(own)),
        }
    }
}

pub(super) fn is_sqlstate(text: &str) -> bool {
    text.len() == 5 && text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Returns the SQLSTATEs that have a name. There is at least one.
pub(super) fn named(name: &str) -> Result<Vec<&'static str>> {
    let entries = include_str!("conditions.tsv").lines().filter_map(|line| line.split_once('\t'));
    let sqlstates: Vec<_> = entries.filter(|(_, own)| *own == name).map(|(sqlstate, _)| sqlstate).collect();
    if sqlstates.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("unrecognized exception condition \"{name}\"")));
    }
    Ok(sqlstates)
}

/// Returns the SQLSTATE for a text that is an SQLSTATE or the name of a condition.
///
/// # Errors
/// 42704 for any other text.
pub fn sqlstate_of(text: &str) -> Result<&str> {
    if is_sqlstate(text) { Ok(text) } else { Ok(named(text)?[0]) }
}
