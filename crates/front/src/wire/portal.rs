//! The prepared statements and the portals of a connection.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_model::{SqlType, Value};
use atoll_ports::session::{Prepared, TypeCodec};

use super::cursor::Cursor;
use super::frontend::Formats;

/// Statements or portals by name. Nearly every message refers to the unnamed one, so that needs no lookup.
pub(super) struct Named<T> {
    unnamed: Option<T>,
    others: HashMap<Box<str>, T>,
}

impl<T> Default for Named<T> {
    fn default() -> Self {
        Named { unnamed: None, others: HashMap::new() }
    }
}

impl<T> Named<T> {
    pub(super) fn len(&self) -> usize {
        usize::from(self.unnamed.is_some()) + self.others.len()
    }

    pub(super) fn get(&self, name: &str) -> Option<&T> {
        if name.is_empty() { self.unnamed.as_ref() } else { self.others.get(name) }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub(super) fn insert(&mut self, name: &str, value: T) {
        if name.is_empty() {
            self.unnamed = Some(value);
        } else {
            self.others.insert(name.into(), value);
        }
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<T> {
        if name.is_empty() { self.unnamed.take() } else { self.others.remove(name) }
    }

    pub(super) fn clear(&mut self) {
        self.unnamed = None;
        self.others.clear();
    }
}

/// A prepared statement.
#[derive(Clone)]
pub(super) enum Statement {
    /// An empty query string.
    Empty,
    /// A prepared statement, and the 0-based positions of the parameters whose declared types [need a
    /// codec](crate::params::needs_codec).
    Prepared(Arc<Prepared>, Arc<[usize]>),
}

impl Statement {
    pub(super) fn param_types(&self) -> &[SqlType] {
        match self {
            Statement::Empty => &[],
            Statement::Prepared(prepared, _) => &prepared.param_types,
        }
    }

    pub(super) fn codec(&self, index: usize) -> Option<&dyn TypeCodec> {
        let Statement::Prepared(prepared, _) = self else { return None };
        let position = prepared.param_codecs.binary_search_by_key(&index, |(own, _)| *own).ok()?;
        Some(&*prepared.param_codecs[position].1)
    }

    pub(super) fn param_oids(&self) -> Vec<u32> {
        let types = self.param_types().iter().enumerate();
        types.map(|(index, ty)| self.codec(index).map_or(ty.pg_oid(), TypeCodec::oid)).collect()
    }
}

/// A statement with bound parameters.
pub(super) struct Portal {
    pub(super) statement: Statement,
    pub(super) formats: Formats,
    pub(super) state: PortalState,
}

pub(super) enum PortalState {
    /// Not executed yet.
    Bound(Vec<Value>),
    /// Executed. Holds the remaining rows.
    Open(Cursor),
    /// Executed, with no result set.
    Done,
}
