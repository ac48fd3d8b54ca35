//! The index that is being filled.

use crate::statement::StatementContext;
use atoll_model::{Catalog, Error, ErrorKind, Index, IndexId, RelationId, Result, Table};
use atoll_ports::progress::Progress;
use std::sync::Arc;

/// The work on one index. Each transaction looks up its current definition.
#[derive(Clone, Copy)]
pub(super) struct Fill<'a> {
    pub(super) cx: &'a StatementContext,
    pub(super) table: RelationId,
    pub(super) index: IndexId,
    pub(super) progress: &'a Progress,
}

impl Fill<'_> {
    pub(super) fn resolve(self, catalog: &Catalog) -> Result<(Arc<Table>, Index)> {
        let found =
            catalog.tables().get(&self.table).and_then(|own| Some((own.clone(), own.index(self.index)?.clone())));
        found.ok_or_else(|| {
            Error::new(ErrorKind::UndefinedObject, "the index was dropped or rebuilt by another statement")
                .hint("Check whether it exists.")
        })
    }

    pub(super) fn resolve_committed(self) -> Result<(Arc<Table>, Index)> {
        self.resolve(&self.cx.view.session.committed_catalog())
    }
}
