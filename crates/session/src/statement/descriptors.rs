//! The large objects that a transaction has opened.
//!
//! Invariant: a descriptor ends with its transaction, or with a rollback to a savepoint that precedes it.

use super::undo_log::UndoLog;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::access::CursorMark;
use std::collections::BTreeMap;

const MAX_DESCRIPTORS: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(crate) struct Descriptor {
    pub(crate) object: u32,
    pub(crate) position: i64,
    /// The version that a read-only descriptor reads. A writable one has none, and reads the latest.
    pub(crate) version: Option<i64>,
    /// The number of savepoints that existed when the object was opened.
    pub(crate) savepoint_depth: usize,
}

#[derive(Default)]
pub(crate) struct Descriptors {
    open: BTreeMap<i32, Descriptor>,
    pub(super) undo: UndoLog<i32, Descriptor>,
}

fn invalid_descriptor(number: i32) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("invalid large-object descriptor: {number}"))
}

impl Descriptors {
    /// Adds a descriptor under the lowest free number. The scripts of `pg_dump` rely on that number.
    pub(crate) fn open(&mut self, descriptor: Descriptor) -> Result<i32> {
        if self.open.len() >= MAX_DESCRIPTORS {
            let message = format!("cannot have more than {MAX_DESCRIPTORS} open large objects");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        let mut number = self.open.len() as i32;
        if self.open.range(number..).next().is_some() {
            number = (0..number).find(|lower| !self.open.contains_key(lower)).unwrap_or(number);
        }
        self.undo.record(&number, || None);
        self.open.insert(number, descriptor);
        Ok(number)
    }

    pub(crate) fn get(&mut self, number: i32) -> Result<&mut Descriptor> {
        let descriptor = self.open.get_mut(&number).ok_or_else(|| invalid_descriptor(number))?;
        self.undo.record(&number, || Some(*descriptor));
        Ok(descriptor)
    }

    pub(crate) fn close(&mut self, number: i32) -> Result<()> {
        self.get(number)?;
        self.open.remove(&number);
        Ok(())
    }

    pub(crate) fn close_if(&mut self, closes: impl Fn(&Descriptor) -> bool) {
        for (number, descriptor) in self.open.iter().filter(|(_, descriptor)| closes(descriptor)) {
            self.undo.record(number, || Some(*descriptor));
        }
        self.open.retain(|_, descriptor| !closes(descriptor));
    }

    pub(super) fn rewind(&mut self, mark: &CursorMark) {
        for (number, state) in self.undo.take(mark) {
            self.open.remove(&number);
            self.open.extend(state.map(|descriptor| (number, descriptor)));
        }
    }

    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        self.open.values_mut().for_each(|own| own.savepoint_depth = own.savepoint_depth.min(remaining));
    }
}
