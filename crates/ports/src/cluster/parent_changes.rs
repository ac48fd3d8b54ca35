//! The changes to referenced rows whose foreign key actions have yet to run.

use crate::spool::{self, Codec, Rows, Spool};
use atoll_model::{Error, Result, Row, Table};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A change to a row that other rows may reference. The rows have only their keys and their referenced values.
#[derive(Serialize, Deserialize)]
pub struct ParentChange {
    /// The row before the change.
    pub old: Row,
    /// The row after an update.
    pub new: Option<Row>,
    /// The position of the old row's fragment.
    pub from: usize,
    /// The position of the new row's fragment.
    pub to: Option<usize>,
}

/// The changes that one write has made to a referenced table.
pub type ParentChanges = (Arc<Table>, Vec<ParentChange>);

/// The changes of any number of writes, in their order.
pub type PostponedChanges = Spool<ParentChangesCodec>;

/// The definitions to which the items in a spill file refer by number.
#[derive(Clone, Default)]
pub struct TableNumbers(Vec<Arc<Table>>);

impl TableNumbers {
    /// Returns the number of a definition, which it keeps from now on.
    pub fn number_of(&mut self, table: &Arc<Table>) -> usize {
        if let Some(number) = self.0.iter().rposition(|known| Arc::ptr_eq(known, table)) {
            return number;
        }
        self.0.push(table.clone());
        self.0.len() - 1
    }

    /// Returns the definition with a number.
    ///
    /// # Errors
    /// `Internal` if there is none.
    pub fn table(&self, number: usize) -> Result<Arc<Table>> {
        self.0.get(number).cloned().ok_or_else(|| Error::internal("a spill file refers to an unknown table"))
    }
}

/// The codec of [`ParentChanges`].
#[derive(Clone, Default)]
pub struct ParentChangesCodec(TableNumbers);

impl Codec for ParentChangesCodec {
    type Item = ParentChanges;

    fn size((_, changes): &ParentChanges) -> usize {
        let size = |change: &ParentChange| {
            size_of::<ParentChange>() + Rows::size(&change.old) + change.new.as_ref().map_or(0, Rows::size)
        };
        size_of::<ParentChanges>() + changes.iter().map(size).sum::<usize>()
    }

    fn encode(&mut self, (table, changes): &ParentChanges, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(self.0.number_of(table), changes), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<ParentChanges> {
        let (number, changes) = spool::decode::<(usize, Vec<ParentChange>)>(&mut bytes)?;
        Ok((self.0.table(number)?, changes))
    }
}
