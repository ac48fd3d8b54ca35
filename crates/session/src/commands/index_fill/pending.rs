//! Updates the rows of a table a chunk at a time, so that the ordinary write path adds them to an index.
//!
//! Invariant: no write makes a row pending, or changes the index's inputs in a row that stays pending. The index is
//! therefore complete once a snapshot has no pending row that belongs to it.

use super::target::Fill;
use crate::commands::computed::start_build;
use crate::commands::{index_progress, phase};
use crate::statement::StatementContext;
use atoll_model::{FragmentId, Result, probes};
use atoll_ports::scheduler;
use atoll_ports::site::LockWait;
use std::time::Duration;
use tokio::time::Instant;

/// The number of rows in the first chunk of a fragment, and in any. A larger one would commit as files of its own.
const FIRST_CHUNK_ROWS: usize = 1024;
const MAX_CHUNK_ROWS: usize = 8192;

/// The time for which the transaction of a chunk should hold its row locks.
const CHUNK_DURATION: Duration = Duration::from_millis(400);

impl Fill<'_> {
    pub(super) async fn clear_pending_rows(self) -> Result<()> {
        let mut is_validation = false;
        // A pass misses a row that moves to a key or a fragment that it has already read.
        while self.has_pending_rows(is_validation).await? {
            self.update_rows().await?;
            is_validation = true;
        }
        Ok(())
    }

    async fn has_pending_rows(self, is_validation: bool) -> Result<bool> {
        let search = |cx: StatementContext| async move {
            let (table, index) = self.resolve(&cx.catalog())?;
            if is_validation {
                index_progress::begin_validation(self.progress, index_progress::indexed_rows(&cx, &table, &index));
            }
            start_build(&cx, &table, &index)?.has_pending_rows(self.progress).await
        };
        phase::run(self.cx, search).await
    }

    /// Makes one pass over the rows. It takes the fragments by their IDs, so it also covers those that splits create.
    pub(super) async fn update_rows(self) -> Result<()> {
        let (table, index) = self.resolve_committed()?;
        index_progress::begin_pass(self.progress, self.cx, &table, &index);
        let mut last = None;
        loop {
            let (table, index) = self.resolve_committed()?;
            let fragments = &table.fragments[table.indexed_fragments(&index)];
            last = fragments.iter().map(|fragment| fragment.id).filter(|id| Some(*id) > last).min();
            let Some(fragment) = last else { return Ok(()) };
            self.update_fragment(fragment).await?;
        }
    }

    async fn update_fragment(self, fragment: FragmentId) -> Result<()> {
        let mut after = None;
        let mut max_rows = FIRST_CHUNK_ROWS;
        loop {
            let started_at = Instant::now();
            let start = &after;
            let update_chunk = |cx: StatementContext| async move {
                let (table, index) = self.resolve(&cx.catalog())?;
                let Some(position) = table.fragment_position(fragment) else { return Ok((None, 0, vec![])) };
                start_build(&cx, &table, &index)?.update_chunk(position, Option::clone(start), max_rows).await
            };
            let (last, count, skipped) = phase::run(self.cx, update_chunk).await?;
            max_rows = match started_at.elapsed() {
                elapsed if elapsed > CHUNK_DURATION => (max_rows / 2).max(FIRST_CHUNK_ROWS / 4),
                elapsed if elapsed < CHUNK_DURATION / 2 => MAX_CHUNK_ROWS.min(2 * max_rows),
                _ => max_rows,
            };
            // A transaction that waits for a row holds no other, so it causes no deadlock.
            for key in &skipped {
                probes::rare("index build: waits for a row that it has skipped");
                let update_row = |cx: StatementContext| async move {
                    let (table, index) = self.resolve(&cx.catalog())?;
                    let Some(position) = table.fragment_position(fragment) else { return Ok(vec![]) };
                    start_build(&cx, &table, &index)?.update_rows(position, vec![key.clone()], LockWait::Wait).await
                };
                phase::run(self.cx, update_row).await?;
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
