//! Decides which changes the triggers of single partitions see.
//!
//! Invariant: as in PostgreSQL, a row that an update moves is deleted from one partition and inserted into the other.

use crate::interrupt::Interrupt;
use crate::partition_keys::PartitionKeys;
use atoll_model::{Error, ErrorKind, Fragment, Result, Table, Trigger};
use atoll_sql::algebra;
use atoll_sql::eval::RowEvent;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// Finds the partitions of a table's rows.
pub(crate) struct Router {
    table: Arc<Table>,
    keys: PartitionKeys,
}

impl Router {
    pub fn new(table: &Arc<Table>, bound: &algebra::Table) -> Router {
        Router { table: table.clone(), keys: PartitionKeys::new(table, bound) }
    }

    /// Returns the position of the fragment for the old row of a change, or else for the new one.
    pub fn position(&self, row: RowEvent<'_>, interrupt: &Interrupt) -> Result<Option<usize>> {
        row.old.or(row.new).map_or(Ok(None), |values| self.place(values, interrupt))
    }

    fn place(&self, row: &[Datum], interrupt: &Interrupt) -> Result<Option<usize>> {
        self.keys.partition(&self.table, self.keys.inputs().map(|index| &row[index]), interrupt)
    }

    /// Returns true for an update that moves its row to another partition.
    pub fn moves(&self, row: RowEvent<'_>, interrupt: &Interrupt) -> Result<bool> {
        let Some((old, new)) = row.old.zip(row.new) else { return Ok(false) };
        Ok(self.place(old, interrupt)? != self.place(new, interrupt)?)
    }

    /// Returns true if a row trigger applies to the rows of a fragment.
    pub fn covers(&self, trigger: &Trigger, position: Option<usize>) -> bool {
        trigger.fragment().is_none_or(|fragment| self.table.is_within(position, fragment))
    }

    /// Returns the partition for which a trigger fires, unless the trigger belongs to the table.
    pub fn relation(&self, trigger: &Trigger, row: RowEvent<'_>, interrupt: &Interrupt) -> Result<Option<&Fragment>> {
        let Some(own) = trigger.fragment() else { return Ok(None) };
        let position = self.position(row, interrupt)?.or_else(|| self.table.fragments.position_of(own));
        Ok(position.map(|position| &self.table.fragments[position]))
    }
}

/// Returns the error for a BEFORE INSERT trigger that has moved the row out of its partition.
pub(crate) fn left_partition(name: &str) -> Error {
    let message = format!("new row for relation \"{name}\" violates partition constraint");
    Error::new(ErrorKind::CheckViolation, message).table(name)
}
