//! The arguments with which a session calls a trigger function.
//!
//! Invariant: a row has one value for each field of [`TriggerCall::row_type`].

use crate::row_spool::RowSpool;
use atoll_model::{Fragment, RelationId, Trigger, TriggerEvent};
use atoll_sql::algebra::Table;
use atoll_sql::types::{Datum, Type};
use std::sync::Arc;

/// One call of a trigger function.
pub struct TriggerCall<'a> {
    /// The function.
    pub function: RelationId,
    /// The trigger.
    pub trigger: &'a Trigger,
    /// The operation that fires the trigger.
    pub event: TriggerEvent,
    /// The trigger's table or view.
    pub table: &'a Arc<Table>,
    /// The type of its rows, or of those of a partition with its own order of columns.
    pub row_type: &'a Type,
    /// The partition for which the trigger fires, unless the trigger belongs to the whole table.
    pub partition: Option<&'a Fragment>,
    /// The row before an update or delete.
    pub old: Option<&'a [Datum]>,
    /// The row after an insert or update.
    pub new: Option<&'a [Datum]>,
    /// The `xmin` of `old`, if that is present and the statement knows it.
    pub old_version: Option<u32>,
    /// The `xmin` of `new`, if that is present and the table stores one.
    pub new_version: Option<u32>,
    /// The tables of the trigger's REFERENCING clause.
    pub transition_tables: Vec<TransitionTable>,
}

/// Rows that a statement can read like a table, without any privilege.
#[derive(Clone)]
pub struct TransitionTable {
    /// The name and the columns. The name of the schema is empty.
    pub table: Arc<Table>,
    /// The rows.
    pub rows: Arc<RowSpool>,
}
