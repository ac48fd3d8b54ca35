//! The name of a prepared branch.
//!
//! Invariant: a name is validated when it is created or deserialized.

use std::fmt;

use atoll_model::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

/// The name that identifies a prepared branch at its participant until the branch is resolved.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PreparedName(String);

impl PreparedName {
    /// The prefix of every name, which distinguishes Atoll's prepared transactions from those of other applications.
    pub const PREFIX: &'static str = "atoll_";

    /// The maximum length of a name in bytes, which is PostgreSQL's limit.
    pub const MAX_LENGTH: usize = 199;

    /// Validates a name, which must start with the prefix and contain only letters, digits and `_.:-`. The restriction
    /// makes it safe to embed in SQL statements.
    ///
    /// # Errors
    /// `InvalidName` if the name is invalid.
    pub fn new(name: impl Into<String>) -> Result<Self> {
        let name = name.into();
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"_.:-".contains(&b);
        let is_valid = name.starts_with(Self::PREFIX) && name.len() <= Self::MAX_LENGTH && name.bytes().all(is_allowed);
        if is_valid {
            Ok(PreparedName(name))
        } else {
            Err(Error::new(ErrorKind::InvalidName, format!("invalid prepared transaction name: {name:?}")))
        }
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for PreparedName {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        Self::new(name)
    }
}

impl fmt::Display for PreparedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<PreparedName> for String {
    fn from(name: PreparedName) -> String {
        name.0
    }
}
