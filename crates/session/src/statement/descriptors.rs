//! The large objects that a transaction has opened.
//!
//! Invariant: a descriptor ends with its transaction, or with a rollback to a savepoint that precedes it.

use atoll_model::{Error, ErrorKind, Result};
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
pub(crate) struct Descriptors(BTreeMap<i32, Descriptor>);

fn invalid_descriptor(number: i32) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("invalid large-object descriptor: {number}"))
}

impl Descriptors {
    /// Adds a descriptor under the lowest free number. The scripts of `pg_dump` rely on that number.
    pub(crate) fn open(&mut self, descriptor: Descriptor) -> Result<i32> {
        if self.0.len() >= MAX_DESCRIPTORS {
            let message = format!("cannot have more than {MAX_DESCRIPTORS} open large objects");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        let mut number = self.0.len() as i32;
        if self.0.range(number..).next().is_some() {
            number = (0..number).find(|lower| !self.0.contains_key(lower)).unwrap_or(number);
        }
        self.0.insert(number, descriptor);
        Ok(number)
    }

    pub(crate) fn get(&mut self, number: i32) -> Result<&mut Descriptor> {
        self.0.get_mut(&number).ok_or_else(|| invalid_descriptor(number))
    }

    pub(crate) fn close(&mut self, number: i32) -> Result<()> {
        self.0.remove(&number).map(drop).ok_or_else(|| invalid_descriptor(number))
    }

    pub(crate) fn close_if(&mut self, closes: impl Fn(&Descriptor) -> bool) {
        self.0.retain(|_, descriptor| !closes(descriptor));
    }

    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        self.0.values_mut().for_each(|own| own.savepoint_depth = own.savepoint_depth.min(remaining));
    }
}
