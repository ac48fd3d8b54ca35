//! The rows of a result that a client has yet to fetch.

use std::sync::Arc;
use std::vec;

use atoll_model::Value;
use atoll_ports::session::{BatchStream, Prepared, ResultColumn};

use super::workers::OffloadingSession;
use crate::cells::Column;

/// The rows of a result that remain to be sent.
pub(super) struct Cursor {
    pub(super) columns: Arc<[ResultColumn]>,
    pub(super) tag: &'static str,
    pub(super) source: Source,
}

impl Cursor {
    pub(super) fn rows(columns: Arc<[ResultColumn]>, rows: Vec<Vec<Value>>, tag: &'static str) -> Self {
        Cursor { columns, tag, source: Source::Rows(rows.into_iter()) }
    }

    pub(super) fn batches(columns: Arc<[ResultColumn]>, stream: BatchStream, tag: &'static str) -> Self {
        Cursor { columns, tag, source: Source::Batches { stream, current: Vec::new(), next: 0, len: 0 } }
    }

    /// Protects the remaining rows from the statements that the client runs before it fetches them.
    pub(super) fn suspend(mut self, session: &mut OffloadingSession, prepared: &Prepared) -> Self {
        if let Source::Batches { stream, current, next, len } = self.source {
            self.source = Source::Batches { stream: session.suspend_result(prepared, stream), current, next, len };
        }
        self
    }
}

pub(super) enum Source {
    Rows(vec::IntoIter<Vec<Value>>),
    Batches { stream: BatchStream, current: Vec<Column>, next: usize, len: usize },
}
