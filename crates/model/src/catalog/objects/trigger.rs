//! Triggers on tables and views.
//!
//! Invariant: the triggers of a relation are sorted by their declared names, which is the order in which they fire.

use crate::{ColumnId, Deferral, PersistentMap, RelationId, Table};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A trigger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trigger {
    /// The trigger's ID.
    pub id: RelationId,
    /// The name, which is unique within the relation. It is generated for the trigger of a partition.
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
    /// Present if the trigger is stored with a table, but belongs to one of its declared fragments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<TriggerPartition>,
}

/// The partition to which a trigger belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TriggerPartition {
    /// The name of the fragment.
    pub fragment: String,
    /// The declared name of the trigger, which other partitions can use too.
    pub name: String,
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

impl TriggerFiring {
    /// Returns true if a trigger fires in a session that is, or is not, a replica.
    pub fn includes(self, is_replica: bool) -> bool {
        match self {
            TriggerFiring::Origin => !is_replica,
            TriggerFiring::Replica => is_replica,
            TriggerFiring::Always => true,
            TriggerFiring::Disabled => false,
        }
    }
}

impl Trigger {
    /// Returns the name that statements use.
    pub fn declared_name(&self) -> &String {
        self.partition.as_ref().map_or(&self.name, |own| &own.name)
    }

    /// Returns the name of the only partition to which the trigger belongs.
    pub fn fragment(&self) -> Option<&str> {
        self.partition.as_ref().map(|own| own.fragment.as_str())
    }

    /// Returns true for a row trigger of `table`, or of a partition above `fragment`.
    pub fn is_inherited_by(&self, table: &Table, fragment: &str) -> bool {
        let parent = || table.fragments.parent(table.fragments.position_of(fragment)?);
        self.for_each_row && self.fragment().is_none_or(|own| table.is_within(parent(), own))
    }

    /// Returns true if a statement of this kind can fire the trigger. An update can move rows between partitions.
    pub fn may_fire_for(&self, event: TriggerEvent) -> bool {
        self.events.contains(&event) || (event == TriggerEvent::Update && self.for_each_row && self.partition.is_some())
    }

    /// Returns true if the trigger fires in a session with the given replication role.
    pub fn is_enabled(&self, is_replica: bool) -> bool {
        self.firing.includes(is_replica)
    }
}

collection! {
    /// The triggers of each table and view.
    Triggers(PersistentMap<RelationId, Vec<Arc<Trigger>>>)
}

impl Triggers {
    /// Returns the triggers of a table or view.
    pub fn of(&self, relation: RelationId) -> &[Arc<Trigger>] {
        self.get(&relation).map_or(&[], Vec::as_slice)
    }
}
