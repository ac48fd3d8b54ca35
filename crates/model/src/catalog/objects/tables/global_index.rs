//! Global indexes, which find the fragments of the rows that have a value.
//!
//! A global index supplements a B-tree or the primary key with an *entry table*: a system table that is sharded by the
//! *located* columns. These are all columns of a unique B-tree, and the first key of any other.

use crate::{IndexId, RelationId, RelationName, Revision};
use serde::{Deserialize, Serialize};

/// The storage parameter that makes an index global, or keeps it local. Its value is `true` or `false`.
pub const GLOBAL_PARAMETER: &str = "global";

/// The start of the system names of entry tables and their parts. The table's ID follows it.
pub(crate) const ENTRY_TABLE_PREFIX: &str = "entries_";

/// The link from an index to its entry table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobalIndex {
    /// The index, or `None` for the primary key.
    pub index: Option<IndexId>,
    /// The entry table.
    pub entries: RelationId,
}

/// The progress of a global index. It is not part of a table's definition, so it changes without table locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobalIndexState {
    /// The indexed table.
    pub table: RelationId,
    /// The number of times that the entries have been invalidated.
    pub generation: u32,
    /// True once the entries match the rows. Until then, writers maintain them, but nothing relies on them.
    pub is_complete: bool,
}

impl Revision for GlobalIndexState {}

impl RelationName {
    /// Returns true for the name of an entry table or of one of its parts.
    pub(crate) fn belongs_to_entry_table(&self) -> bool {
        self.system_name().is_some_and(|name| name.starts_with(ENTRY_TABLE_PREFIX))
    }
}

/// Returns the value of [`GLOBAL_PARAMETER`], if it is among the storage parameters.
pub(crate) fn global_parameter(parameters: &[(String, String)]) -> Option<bool> {
    parameters.iter().find(|(name, _)| name == GLOBAL_PARAMETER).map(|(_, value)| value == "true")
}
