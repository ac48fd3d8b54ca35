//! Row-level security.
//!
//! Invariant: the policies of a table are sorted by name, and name only existing roles.

use crate::{PersistentMap, RelationId, Revision};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The row-level security of a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RowSecurity {
    /// True if the policies apply.
    pub enabled: bool,
    /// True if they also apply to the table's owner.
    pub forced: bool,
    /// The policies.
    pub policies: Vec<Arc<Policy>>,
}

/// A row-level security policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's ID.
    pub id: RelationId,
    /// The name, which is unique within the table.
    pub name: String,
    /// A row must satisfy one permissive policy, and all restrictive ones.
    pub permissive: bool,
    /// The statements to which the policy applies.
    pub command: PolicyCommand,
    /// The roles to which the policy applies. Empty for PUBLIC.
    pub roles: Vec<String>,
    /// The condition on existing rows, as SQL.
    pub using: Option<String>,
    /// The condition on new rows, as SQL. It defaults to `using`.
    pub check: Option<String>,
}

/// The statements to which a policy applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyCommand {
    /// All statements.
    All,
    /// Statements that read the table.
    Select,
    /// INSERT
    Insert,
    /// UPDATE, and queries that lock rows.
    Update,
    /// DELETE
    Delete,
}

impl PolicyCommand {
    /// Returns the command's keyword.
    pub fn name(self) -> &'static str {
        match self {
            PolicyCommand::All => "ALL",
            PolicyCommand::Select => "SELECT",
            PolicyCommand::Insert => "INSERT",
            PolicyCommand::Update => "UPDATE",
            PolicyCommand::Delete => "DELETE",
        }
    }
}

impl Revision for RowSecurity {}

collection! {
    /// The row-level security of each table.
    Policies(PersistentMap<RelationId, RowSecurity>)
}

impl Policies {
    /// Returns the policies of a table.
    pub fn policies_of(&self, table: RelationId) -> &[Arc<Policy>] {
        self.get(&table).map_or(&[], |security| security.policies.as_slice())
    }
}
