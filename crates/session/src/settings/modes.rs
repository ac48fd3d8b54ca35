//! The settings that show the modes of the current transaction.
//!
//! A running statement can make its transaction read-only. That is a local change of `transaction_read_only` until the
//! statement ends, so it has the scope of any other such change, and does not affect the statement's own writes.

use super::Settings;
use super::units::switch;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_sql::syntax::tree::{Phrase, TransactionMode};

pub(crate) use super::builtin::{DEFERRABLE, ISOLATION, READ_ONLY};

const READ_COMMITTED: &str = "read committed";
const READ_UNCOMMITTED: &str = "read uncommitted";

/// The modes that change no behavior, and that a transaction's options therefore lack. Drivers read them back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct NominalModes {
    pub(crate) is_read_uncommitted: bool,
    pub(crate) is_deferrable: bool,
}

impl Settings {
    /// Returns the value of a setting that reflects a transaction's mode, or `None` for any other setting.
    pub(crate) fn mode(&self, options: &BranchOptions, name: &str) -> Option<&'static str> {
        Some(match name.to_ascii_lowercase().as_str() {
            ISOLATION => match options.isolation {
                Isolation::ReadCommitted if self.nominal_modes().is_read_uncommitted => READ_UNCOMMITTED,
                Isolation::ReadCommitted => READ_COMMITTED,
                Isolation::RepeatableRead => "repeatable read",
                Isolation::Serializable => "serializable",
            },
            READ_ONLY => switch(options.read_only || self.has_become_read_only()),
            DEFERRABLE => switch(self.nominal_modes().is_deferrable),
            _ => return None,
        })
    }

    /// Checks that a running statement may set the mode `name`. Returns true if that makes the transaction read-only,
    /// and false if it changes nothing.
    pub(crate) fn check_mode_change(&self, options: &BranchOptions, name: &str, value: Option<&str>) -> Result<bool> {
        let mut changed = self.clone();
        changed.set(name, value)?;
        let value = changed.get(name)?;
        if self.mode(options, name) == Some(value) {
            return Ok(false);
        }
        let message = match name.to_ascii_lowercase().as_str() {
            READ_ONLY if value == "on" => return Ok(true),
            READ_ONLY => "transaction read-write mode must be set before any query",
            ISOLATION => "SET TRANSACTION ISOLATION LEVEL must be called before any query",
            _ => "SET TRANSACTION [NOT] DEFERRABLE must be called before any query",
        };
        Err(Error::new(ErrorKind::ActiveTransaction, message))
    }

    /// Returns true if the running statement has made the transaction read-only.
    pub(crate) fn has_become_read_only(&self) -> bool {
        self.saved_by_local.contains_key(READ_ONLY) && self.values[READ_ONLY] == "on"
    }

    /// Like [`Settings::has_become_read_only`], but leaves it to the caller to remember that.
    pub(crate) fn take_read_only(&mut self) -> bool {
        let has_become_read_only = self.has_become_read_only();
        if has_become_read_only {
            self.put_scoped(READ_ONLY, "off", true);
        }
        has_become_read_only
    }

    /// Returns the modes that the transaction has set, or else the session's defaults.
    pub(crate) fn nominal_modes(&self) -> NominalModes {
        let value = |name: &str, default_name: &str| {
            let is_set = self.saved_by_local.contains_key(name);
            self.values[if is_set { name } else { default_name }].as_str()
        };
        NominalModes {
            is_read_uncommitted: value(ISOLATION, "default_transaction_isolation") == READ_UNCOMMITTED,
            is_deferrable: value(DEFERRABLE, "default_transaction_deferrable") == "on",
        }
    }

    /// Sets the modes until the transaction ends.
    pub(crate) fn set_nominal_modes(&mut self, modes: NominalModes) {
        self.put_scoped(ISOLATION, if modes.is_read_uncommitted { READ_UNCOMMITTED } else { READ_COMMITTED }, true);
        self.put_scoped(DEFERRABLE, switch(modes.is_deferrable), true);
    }
}

/// Returns the setting and the value that stand for a mode of SET TRANSACTION. AS OF SYSTEM TIME has none.
pub(crate) fn setting_of(mode: &TransactionMode) -> Option<(&'static str, &'static str)> {
    match *mode {
        TransactionMode::Isolation(level) => Some((ISOLATION, level.keywords())),
        TransactionMode::ReadOnly(is_on) => Some((READ_ONLY, switch(is_on))),
        TransactionMode::Deferrable(is_on) => Some((DEFERRABLE, switch(is_on))),
        TransactionMode::SystemTime(_) => None,
    }
}
