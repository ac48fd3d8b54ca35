//! Adds the existing rows to an invalid index that writers already maintain, while they continue.
//!
//! Invariant: no write makes a row pending. The index is therefore complete once a snapshot has no pending row.

use super::computed::start_build;
use super::{index_progress, phase};
use crate::statement::StatementContext;
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, Index, IndexId, RelationId, Result, Table, probes};
use atoll_ports::progress::{IndexPhase, Progress};
use atoll_ports::scheduler;
use atoll_ports::site::LockWait;
use std::sync::Arc;

/// Completes an index that [is ready](Index::is_ready), and checks its constraint. It then stays complete. Runs
/// transactions of its own, and can be repeated after an error.
pub(super) async fn fill(cx: &StatementContext, table: RelationId, index: IndexId, progress: &Progress) -> Result<()> {
    Fill { cx, table, index, progress }.clear_pending_rows().await
}

/// Computes the hidden columns of an index again, in one pass over the rows.
pub(super) async fn update_rows(
    cx: &StatementContext,
    table: RelationId,
    index: IndexId,
    progress: &Progress,
) -> Result<()> {
    Fill { cx, table, index, progress }.update_rows().await
}

/// The work on one index. Each transaction looks up its current definition.
#[derive(Clone, Copy)]
struct Fill<'a> {
    cx: &'a StatementContext,
    table: RelationId,
    index: IndexId,
    progress: &'a Progress,
}

impl Fill<'_> {
    fn resolve(self, catalog: &Catalog) -> Result<(Arc<Table>, Index)> {
        let found =
            catalog.tables().get(&self.table).and_then(|own| Some((own.clone(), own.index(self.index)?.clone())));
        found.ok_or_else(|| {
            Error::new(ErrorKind::UndefinedObject, "the index was dropped or rebuilt by another statement")
                .hint("Check whether it exists.")
        })
    }

    fn committed_table(self) -> Result<Arc<Table>> {
        Ok(self.resolve(&self.cx.view.session.committed_catalog())?.0)
    }

    async fn clear_pending_rows(self) -> Result<()> {
        let has_pending_rows = |cx: StatementContext| async move {
            let (table, index) = self.resolve(&cx.catalog())?;
            start_build(&cx, &table, &index)?.has_pending_rows().await
        };
        // A pass misses a row that moves to a key or a fragment that it has already read.
        while phase::shared(self.cx, has_pending_rows).await? {
            self.update_rows().await?;
            self.progress.update(|state| state.phase = IndexPhase::Validating);
            self.progress.set_phase("validating index");
        }
        Ok(())
    }

    /// Makes one pass over the rows. It takes the fragments by their IDs, so it also covers those that splits create.
    async fn update_rows(self) -> Result<()> {
        index_progress::begin_pass(self.progress, self.cx, &*self.committed_table()?);
        let mut last = None;
        loop {
            let table = self.committed_table()?;
            last = table.fragments.iter().map(|fragment| fragment.id).filter(|id| Some(*id) > last).min();
            let Some(fragment) = last else { return Ok(()) };
            self.update_fragment(fragment).await?;
        }
    }

    async fn update_fragment(self, fragment: FragmentId) -> Result<()> {
        let mut after = None;
        loop {
            let start = &after;
            let update_chunk = |cx: StatementContext| async move {
                let (table, index) = self.resolve(&cx.catalog())?;
                let Some(position) = table.fragment_position(fragment) else { return Ok((None, 0, vec![])) };
                start_build(&cx, &table, &index)?.update_chunk(position, Option::clone(start)).await
            };
            let (last, count, skipped) = phase::shared(self.cx, update_chunk).await?;
            // A transaction that waits for a row holds no other, so it causes no deadlock.
            for key in &skipped {
                probes::rare("index build: waits for a row that it has skipped");
                let update_row = |cx: StatementContext| async move {
                    let (table, index) = self.resolve(&cx.catalog())?;
                    let Some(position) = table.fragment_position(fragment) else { return Ok(vec![]) };
                    start_build(&cx, &table, &index)?.update_rows(position, vec![key.clone()], LockWait::Wait).await
                };
                phase::shared(self.cx, update_row).await?;
            }
            self.progress.add_rows(count);
            if last.is_none() {
                return Ok(());
            }
            after = last;
            scheduler::yield_now().await;
        }
    }
}
