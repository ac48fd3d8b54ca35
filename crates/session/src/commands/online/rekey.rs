//! Copies the rows of a table to the targets of its [rekey](atoll_model::Rekey), and switches to them.
//!
//! Writers repeat their changes in the targets, so one pass suffices. The switch runs the statement's ordinary commands
//! on the emptied table, and then gives it the targets. The result is therefore the same as that of a blocking rewrite.
//!
//! Invariant: the targets are created only after the hidden indexes are complete.

use super::cleanup;
use super::column_fill::ColumnWork;
use crate::commands::{index_progress, locks, phase, read_progress, reindex, staging};
use crate::ddl::{self, DdlStep};
use crate::statement::StatementContext;
use atoll_model::{CatalogCommand, Error, ErrorKind, RekeyStep, RelationId, Result, Table, TableChange, probes};
use atoll_ports::cluster::CopiedRows;
use atoll_ports::progress::WorkKind;
use atoll_ports::scheduler;
use atoll_ports::site::{KeyRange, LockWait};
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// Maximum number of times that the copy begins. A change of the table's replicas abandons the targets.
const MAX_ATTEMPTS: usize = 4;

/// Returns the step that creates the targets, given the side transaction that will apply it. Returns `None` if the
/// statement can no longer use any.
pub(super) type FirstStep<'a> = dyn Fn(&StatementContext) -> Result<Option<RekeyStep>> + Sync + 'a;

/// Creates and fills the targets, in side transactions. `fill` has the statement's shadow columns. Returns true if
/// it has also [staged](staging) the rows for a changefeed.
pub(super) async fn copy(
    cx: &StatementContext,
    id: RelationId,
    first_step: &FirstStep<'_>,
    fill: Option<&ColumnWork>,
) -> Result<bool> {
    for _ in 0..MAX_ATTEMPTS {
        let side = |cx: StatementContext| async move { begin(&cx, id, first_step).await };
        let Some(table) = phase::run(cx, side).await? else { return Ok(false) };
        let Some(target) = table.rekey().map(|rekey| rekey.target.id) else { continue };
        delay_point("rekey: after the targets are created").await;
        let targets = Targets { table: id, target };
        if targets.fill(cx, &table).await.map_err(|error| describe_existing_rows(&table, error))? {
            delay_point("rekey: before the verification").await;
            verify(cx, &table).await?;
            let has_changefeed = cx.txn.latest_catalog().logging().has_changefeed(id);
            let is_staged =
                has_changefeed && Box::pin(staging::stage(cx, &table, (0..table.fragments.len()).collect())).await?;
            if let Some(fill) = fill {
                fill.catch_up(cx, id).await?;
            }
            if cx.view.session.committed_catalog().tables().get(&id).is_some_and(|own| targets.exist_in(own)) {
                return Ok(is_staged);
            }
        }
        probes::rare("rekey: another change has abandoned the targets");
    }
    Err(Error::new(ErrorKind::SerializationFailure, "could not copy the table due to concurrent changes of its layout")
        .hint("Retry the statement."))
}

/// Creates the targets, and returns the resulting table.
async fn begin(cx: &StatementContext, id: RelationId, first_step: &FirstStep<'_>) -> Result<Option<Arc<Table>>> {
    locks::lock_relations(cx, &[id]).await?;
    let table = reindex::current_table(&cx.catalog(), id)?;
    if !cleanup::is_own(cx, &table) {
        return Ok(None);
    }
    let Some(step) = first_step(cx)? else { return Ok(None) };
    reindex::alter(cx, id, TableChange::Rekey(step)).await?;
    reindex::current_table(&cx.catalog(), id).map(Some)
}

/// Compares the replicas of the targets with the table.
async fn verify(cx: &StatementContext, table: &Table) -> Result<()> {
    let id = table.id;
    let replicas = table.target_fragments().iter().map(|target| target.replicas.len()).max().unwrap_or(0);
    let passes = vec![table.name.clone(); 1 + replicas];
    let verifying = phase::run(cx, move |cx: StatementContext| async move { cx.txn.verify_targets(id).await });
    read_progress::scan(cx, "verifying rows", &passes, verifying).await
}

/// The targets of one attempt.
#[derive(Clone, Copy)]
struct Targets {
    table: RelationId,
    /// The ID of their definition.
    target: RelationId,
}

impl Targets {
    fn exist_in(self, table: &Table) -> bool {
        table.rekey().is_some_and(|rekey| rekey.target.id == self.target)
    }

    /// Copies all rows. Returns false if the targets have been abandoned.
    async fn fill(self, cx: &StatementContext, table: &Table) -> Result<bool> {
        let progress = cx.view.session.commands.start_work(WorkKind::SchemaChange, table.id.0);
        progress.begin_phase("copying rows", index_progress::estimated_rows(cx, table));
        for position in 0..table.fragments.len() {
            let mut remaining = Some(KeyRange::ALL);
            while let Some(range) = remaining {
                let Some(chunk) = self.copy_chunk(cx, position, &range, LockWait::SkipLocked).await? else {
                    return Ok(false);
                };
                progress.add_rows(chunk.count);
                // A transaction that waits for a row holds no other, and so causes no deadlock.
                for key in chunk.skipped {
                    probes::rare("rekey: the copy waits for a row that it has skipped");
                    self.copy_chunk(cx, position, &KeyRange::prefix(key), LockWait::Wait).await?;
                }
                remaining = chunk.rest;
                scheduler::yield_now().await;
            }
        }
        Ok(true)
    }

    async fn copy_chunk(
        self,
        cx: &StatementContext,
        position: usize,
        range: &KeyRange,
        wait: LockWait,
    ) -> Result<Option<CopiedRows>> {
        let side = |cx: StatementContext| async move {
            let table = reindex::current_table(&cx.catalog(), self.table)?;
            if !self.exist_in(&table) {
                return Ok(None);
            }
            cx.txn.copy_to_targets(&table, position, KeyRange::clone(range), wait).await.map(Some)
        };
        phase::run(cx, side).await
    }
}

/// Restates an error about a copied row as one about the rows that the table already has.
fn describe_existing_rows(table: &Table, error: Error) -> Error {
    match (error.kind(), error.column_name()) {
        (ErrorKind::NotNullViolation, Some(column)) => ddl::contains_nulls(table.name.as_str(), column),
        _ => error,
    }
}

/// Turns the steps that remain of a statement into its switch. A validation that was not prepared needs the rows, and
/// therefore comes last.
pub(super) fn switch(table: &Table, steps: Vec<DdlStep>) -> Vec<DdlStep> {
    let rekey = |step| {
        DdlStep::Replace(CatalogCommand::AlterTable { table: table.name.clone(), change: TableChange::Rekey(step) })
    };
    let (checks, others): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| matches!(step, DdlStep::Check { .. }));
    let mut switch = vec![rekey(RekeyStep::Seal)];
    switch.extend(others);
    switch.push(rekey(RekeyStep::Finish));
    switch.extend(checks);
    switch
}
