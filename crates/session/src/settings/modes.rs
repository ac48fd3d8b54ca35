//! The settings that show the modes of the current transaction.

use super::Settings;
use super::units::switch;
use atoll_ports::site::{BranchOptions, Isolation};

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
            READ_ONLY => switch(options.read_only),
            DEFERRABLE => switch(self.nominal_modes().is_deferrable),
            _ => return None,
        })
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
