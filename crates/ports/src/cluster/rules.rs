//! The work on rows that a transaction leaves to the query layer, because it needs SQL expressions.
//!
//! Invariant: a transaction passes each changed row once, whatever the number of its replicas. It passes no row that
//! only moves to another fragment.

use super::parent_changes::ParentChanges;
use crate::site::RowChange;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, Deferral, RelationId, Result, Table, Value};
use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

/// The defaults, generated columns, constraints and triggers that apply to the referential actions of a write.
#[dyn_async]
pub trait RowRules: Send + Sync {
    /// Returns true if changes to a table neither check foreign keys nor run their actions. The keys of a co-located
    /// table are enforced regardless.
    fn skips_foreign_keys(&self, table: &Table) -> bool;

    /// Returns true if every foreign key acts as NO ACTION, because the caller changes the referencing rows itself.
    fn skips_actions(&self) -> bool;

    /// Returns true if the statement has further rows to write. The checks and actions of foreign keys then wait for
    /// [`RowWrites::complete_writes`](super::RowWrites::complete_writes).
    fn is_partial(&self) -> bool;

    /// Returns true if a partial write is followed only by writes to the same table, until its actions run. Otherwise
    /// those of a table with co-located rows cannot wait.
    fn is_chunk(&self) -> bool;

    /// Keeps the changes of a partial write whose foreign key actions have not run.
    ///
    /// # Errors
    /// Those of a spill file.
    fn postpone(&self, changes: ParentChanges) -> Result<()>;

    /// Evaluates the default of the column at `position`.
    ///
    /// # Errors
    /// Those of the default.
    async fn default_value(&self, table: &Arc<Table>, position: usize) -> Result<Value>;

    /// Completes some changes of a referential action, which assigns `columns` or, if there are none, deletes rows.
    /// Returns one entry for each change, which is `None` if a trigger skips the row.
    ///
    /// # Errors
    /// Those of the triggers, generated columns and constraints.
    async fn complete(
        &self,
        table: &Arc<Table>,
        columns: &[ColumnId],
        changes: Vec<RowChange>,
    ) -> Result<Vec<Option<RowChange>>>;
}

/// An event of a constraint trigger.
#[derive(Clone)]
pub struct DeferredTrigger {
    /// The trigger's table.
    pub table: RelationId,
    /// The trigger's name.
    pub name: String,
    /// The mode that applies without SET CONSTRAINTS.
    pub deferral: Deferral,
    /// The query layer's description of the event.
    pub event: Arc<dyn Any + Send + Sync>,
    /// The approximate size of the event in bytes.
    pub bytes: usize,
    /// Creates the codec for the events of a transaction, if they do not fit in memory.
    pub new_codec: fn() -> Arc<dyn TriggerEventCodec>,
}

impl DeferredTrigger {
    /// Returns true if both events belong to the same trigger, as far as SET CONSTRAINTS can tell.
    pub fn has_trigger_of(&self, other: &DeferredTrigger) -> bool {
        self.table == other.table && self.name == other.name && self.deferral == other.deferral
    }
}

/// Converts [`DeferredTrigger::event`] to bytes and back.
pub trait TriggerEventCodec: Send + Sync {
    /// Appends the bytes of an event.
    ///
    /// # Errors
    /// `Internal` for an event of another type.
    fn encode(&self, event: &(dyn Any + Send + Sync), out: &mut Vec<u8>) -> Result<()>;

    /// Decodes exactly the bytes of one event.
    ///
    /// # Errors
    /// `Io` if they are damaged.
    fn decode(&self, bytes: &[u8]) -> Result<Arc<dyn Any + Send + Sync>>;
}

/// The events that have been taken from a transaction. Only that transaction interprets the fields.
pub struct DueTriggers {
    /// The first taken event of each trigger, with its index among all events.
    pub first_events: Vec<(usize, DeferredTrigger)>,
    /// The indexes that have yet to be read.
    pub unread: Range<usize>,
}
