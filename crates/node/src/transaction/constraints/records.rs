//! What a transaction records for its deferred checks, and the format of those records in spill files.

use super::exclusion::NewRow;
use crate::transaction::foreign_keys::{missing_key_error, still_referenced_error};
use atoll_model::{Error, ForeignKey, IndexId, RelationId, Result, Table, Value};
use atoll_ports::cluster::TableNumbers;
use atoll_ports::spool::{self, Codec, Rows};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A child table, one of its foreign keys, and the parent table.
pub(in crate::transaction) type KeyWithTables<'a> = (&'a Table, &'a ForeignKey, &'a Table);

/// Foreign key values that had no parent row.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::transaction) struct Violation {
    pub(super) child: RelationId,
    pub(super) key: String,
    /// The values that the key compares.
    pub(super) values: Vec<Value>,
    /// The visible values of the parent row, if a change of that row has caused the violation.
    removed: Option<Vec<Value>>,
}

impl Violation {
    pub(in crate::transaction) fn new(
        child: &Table,
        key: &ForeignKey,
        values: &[Value],
        removed: Option<Vec<Value>>,
    ) -> Violation {
        Violation { child: child.id, key: key.name.clone(), values: values.to_vec(), removed }
    }

    pub(in crate::transaction) fn error(&self, (child, key, parent): KeyWithTables<'_>) -> Error {
        match &self.removed {
            Some(removed) => still_referenced_error(child, key, removed, parent),
            None => missing_key_error(child, key, &self.values, parent),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct ViolationCodec;

impl Codec for ViolationCodec {
    type Item = Violation;

    fn size(Violation { key, values, removed, .. }: &Violation) -> usize {
        size_of::<Violation>() + key.len() + Rows::size(values) + removed.as_ref().map_or(0, Rows::size)
    }

    fn encode(&mut self, violation: &Violation, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(violation, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Violation> {
        spool::decode(&mut bytes)
    }
}

/// A row that waits for the check of an index's constraint.
#[derive(Clone)]
pub(super) struct UncheckedRow {
    /// The definition under which it was written.
    pub(super) table: Arc<Table>,
    pub(super) index: IndexId,
    pub(super) row: NewRow,
}

#[derive(Clone, Default)]
pub(super) struct UncheckedRowCodec(TableNumbers);

impl Codec for UncheckedRowCodec {
    type Item = UncheckedRow;

    fn size(unchecked: &UncheckedRow) -> usize {
        size_of::<UncheckedRow>() + unchecked.row.bytes()
    }

    fn encode(&mut self, UncheckedRow { table, index, row }: &UncheckedRow, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(self.0.number_of(table), index, row), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<UncheckedRow> {
        let (number, index, row) = spool::decode::<(usize, IndexId, NewRow)>(&mut bytes)?;
        Ok(UncheckedRow { table: self.0.table(number)?, index, row })
    }
}
