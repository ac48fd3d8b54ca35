//! Operator commands for repairing damaged or lost replicas. Objects are identified by the names given in the
//! statement.
//!
//! Invariant: these types are sent between nodes, so new variants must be added at the end.

use atoll_model::RelationName;
use serde::{Deserialize, Serialize};

/// A repair command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    /// Overwrites one replica of a fragment with the rows of the others.
    Rebuild {
        /// The table, if the fragment's name is ambiguous.
        table: Option<RelationName>,
        /// The fragment.
        fragment: String,
        /// The site of the replica.
        site: String,
        /// True if the call waits until the replica is serving again.
        wait: bool,
    },
    /// Returns lost fragments to service with their remaining rows.
    AcceptLoss(LossScope),
    /// Continues a replica group that has lost its quorum from one member.
    Reopen {
        /// The group.
        group: String,
        /// The member whose rows are kept.
        member: String,
        /// False if the call only reports what may be lost, as an error.
        accepts_loss: bool,
    },
}

/// The fragments whose loss is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossScope {
    /// One fragment.
    Fragment {
        /// The table, if the fragment's name is ambiguous.
        table: Option<RelationName>,
        /// The fragment.
        fragment: String,
        /// The site of the replica to keep. The default is the one with the most rows.
        keep: Option<String>,
    },
    /// All lost fragments of a table.
    Table(RelationName),
    /// All lost fragments with a replica on a site.
    Site(String),
    /// All fragments that are stored only in a region whose nodes are gone.
    Region(String),
}
