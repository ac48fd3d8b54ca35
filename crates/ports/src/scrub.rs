//! The scrub, which finds damage before a statement does, and what it reports.

use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use serde::{Deserialize, Serialize};

/// The files of a node's embedded store.
#[dyn_async]
pub trait StoreFiles: Send + Sync {
    /// Reads all files, and starts the repair of those that are damaged. Returns the damage that no reset of the node
    /// will report.
    ///
    /// # Errors
    /// `Io` if a file cannot be read for another reason than damage.
    async fn scrub(&self) -> Result<Vec<Damage>>;
}

/// Damage to a node's files, or a replica that differs from the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// When it was found, in microseconds since the Unix epoch.
    pub found_at: i64,
    /// The node that stores the data. `None` on a standalone server, or if the faulty replica is unknown.
    pub node: Option<NodeId>,
    /// The faulty replica's site, if known.
    pub site: Option<String>,
    /// The fragment, unless the damage is that of a file.
    pub fragment: Option<String>,
    /// The progress of the repair.
    pub state: DamageState,
    /// What is wrong, and the next step if an operator must take it.
    pub detail: String,
}

impl Damage {
    /// Describes damage to a node's files that has just been found.
    pub fn of_files(node: Option<NodeId>, state: DamageState, detail: String) -> Damage {
        Damage { found_at: atoll_model::clock::now(), node, site: None, fragment: None, state, detail }
    }
}

/// The progress of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageState {
    /// No repair has started.
    Damaged,
    /// The data is being copied from other replicas.
    Repairing,
    /// The data is intact again.
    Repaired,
}

impl DamageState {
    /// All states.
    pub const ALL: [DamageState; 3] = [DamageState::Damaged, DamageState::Repairing, DamageState::Repaired];

    /// Returns the name shown in views and metrics.
    pub fn name(self) -> &'static str {
        match self {
            DamageState::Damaged => "damaged",
            DamageState::Repairing => "repairing",
            DamageState::Repaired => "repaired",
        }
    }
}

/// The last complete scrub of a node's files or of a set of replicas.
#[derive(Clone, Debug)]
pub struct ScrubInfo {
    /// `files`, `group` or `tables`.
    pub kind: &'static str,
    /// The node whose files were read.
    pub node: Option<NodeId>,
    /// The replica group whose members were compared.
    pub group: Option<String>,
    /// When it ended, in microseconds since the Unix epoch. `None` before the first scrub.
    pub finished_at: Option<i64>,
}
