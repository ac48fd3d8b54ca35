//! The prepared statements and the portals of a connection.

use std::sync::Arc;

use atoll_model::{SqlType, Value};
use atoll_ports::session::{Prepared, TypeCodec};

use super::cursor::Cursor;
use super::frontend::Formats;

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
