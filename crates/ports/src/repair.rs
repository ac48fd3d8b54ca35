//! What an operator can ask for when replicas are damaged or lost. Objects are named as in the statement.
//!
//! Invariant: these types travel between nodes, so variants are only added at the end.

use serde::{Deserialize, Serialize};

/// A repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    /// Overwrites one replica of a fragment with the rows of the others.
    Rebuild {
        /// The table, if the fragment's name is ambiguous.
        table: Option<String>,
        /// The fragment.
        fragment: String,
        /// The site of the replica.
        site: String,
        /// Returns only when the replica serves again.
        wait: bool,
    },
    /// Puts fragments without a good replica back into service, with the rows that are left.
    AcceptLoss(LossScope),
}

/// The fragments whose loss is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossScope {
    /// One fragment.
    Fragment {
        /// The table, if the fragment's name is ambiguous.
        table: Option<String>,
        /// The fragment.
        fragment: String,
        /// The site of the replica to keep. The default is the one with the most rows.
        keep: Option<String>,
    },
    /// All lost fragments of a table.
    Table(String),
    /// All lost fragments with a replica on a site.
    Site(String),
}
