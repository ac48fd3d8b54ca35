//! Triggers on tables and views.
//!
//! Invariant: the triggers of a relation are sorted by name, which is the order in which they fire.

use super::{Catalog, Deferral};
use crate::{ColumnId, RelationId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A trigger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trigger {
    /// The trigger's ID.
    pub id: RelationId,
    /// The name, which is unique within the relation.
    pub name: String,
    /// The time at which the trigger fires.
    pub timing: TriggerTiming,
    /// The operations that fire the trigger, in ascending order.
    pub events: Vec<TriggerEvent>,
    /// The columns after UPDATE OF. The columns of a view are numbered from 1.
    pub columns: Vec<ColumnId>,
    /// False if the trigger fires once for each statement.
    pub for_each_row: bool,
    /// The WHEN condition, as SQL.
    pub condition: Option<String>,
    /// The function.
    pub function: TriggerFunction,
    /// The elements of `TG_ARGV`.
    pub arguments: Vec<String>,
    /// The name of the transition table with the old rows.
    pub old_table: Option<String>,
    /// The name of the transition table with the new rows.
    pub new_table: Option<String>,
    /// Present for a constraint trigger.
    pub constraint: Option<Deferral>,
    /// The FROM clause of a constraint trigger.
    pub referenced_table: Option<RelationId>,
    /// The sessions in which the trigger fires.
    pub firing: TriggerFiring,
}

/// The time at which a trigger fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TriggerTiming {
    /// Before the change.
    Before,
    /// After all changes of the statement.
    After,
    /// In place of the change to a view.
    InsteadOf,
}

impl TriggerTiming {
    /// Returns the timing's keywords.
    pub fn name(self) -> &'static str {
        match self {
            TriggerTiming::Before => "BEFORE",
            TriggerTiming::After => "AFTER",
            TriggerTiming::InsteadOf => "INSTEAD OF",
        }
    }
}

/// An operation that fires triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TriggerEvent {
    /// INSERT or COPY FROM.
    Insert,
    /// DELETE
    Delete,
    /// UPDATE
    Update,
    /// TRUNCATE
    Truncate,
}

impl TriggerEvent {
    /// Returns the event's keyword.
    pub fn name(self) -> &'static str {
        match self {
            TriggerEvent::Insert => "INSERT",
            TriggerEvent::Delete => "DELETE",
            TriggerEvent::Update => "UPDATE",
            TriggerEvent::Truncate => "TRUNCATE",
        }
    }
}

/// The function that a trigger calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TriggerFunction {
    /// A user-defined function.
    Routine(RelationId),
    /// A function in `pg_catalog`, by name.
    BuiltIn(String),
}

/// The values of `session_replication_role` for which a trigger fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TriggerFiring {
    /// `origin` and `local`.
    Origin,
    /// `replica`.
    Replica,
    /// All values.
    Always,
    /// No value.
    Disabled,
}

impl Trigger {
    /// Returns true if the trigger fires in a session with the given replication role.
    pub fn is_enabled(&self, is_replica: bool) -> bool {
        match self.firing {
            TriggerFiring::Origin => !is_replica,
            TriggerFiring::Replica => is_replica,
            TriggerFiring::Always => true,
            TriggerFiring::Disabled => false,
        }
    }
}

impl Catalog {
    /// Returns the triggers of a table or view.
    pub fn triggers_of(&self, relation: RelationId) -> &[Arc<Trigger>] {
        self.triggers.get(&relation).map_or(&[], Vec::as_slice)
    }
}
