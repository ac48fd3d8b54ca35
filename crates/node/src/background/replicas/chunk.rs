//! One chunk of a backfill: a transaction that synchronizes or verifies a key range between two replicas. The
//! chunks of a [slice](crate::background::slices) share their transaction.
//!
//! Lock order: the table lock in write mode, then rows on the first serving replica, then rows on the target replica.
//! Writers use the same order. Before reading the target replica, this transaction and writers alike wait for commits
//! that have been applied on only one of the two replicas. While this transaction holds row locks, it never waits for a
//! locked row on the serving replica. The chunk ends before that row instead.

use super::checkpoint::{BackfillCheckpoint, ChunkProgress, Pass};
use super::compare::{ChunkDiff, changes_only_zero_signs, compare};
use crate::background::chunking::BatchSizer;
use crate::background::slices::{self, CopySize, Slice, SliceSize, SliceSizer};
use crate::rows::{Describe, Key, compare_keys, read_run, row_change};
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::sites::route;
use crate::transaction::Txn;
use atoll_model::{
    Error, ErrorKind, FragmentId, RelationId, Result, Row, Table, Value, costly_invariant, invariant, probes,
};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, TableLock, TableLocks as _};
use atoll_ports::site::{Branch, LockMode, LockWait, Replica, RowChange};
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// The number of attempts in succession after which a slice ends at a locked row. Most locks are gone by the second.
const MAX_LOCKED_ATTEMPTS: usize = 3;

/// The replica being backfilled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BackfillTarget {
    pub(super) table: RelationId,
    pub(super) fragment: FragmentId,
    pub(super) site: atoll_model::SiteId,
}

/// The result of processing a chunk.
pub(super) enum ChunkOutcome {
    /// The chunk was committed. It has read `bytes` from the serving replica.
    Done { progress: ChunkProgress, bytes: usize },
    /// Another transaction holds a lock on the next row.
    Locked,
    /// Verification found a difference between the replicas.
    Differs(Error),
    /// The backfill is no longer in the catalog.
    Cancelled,
    /// The slice was rolled back, and single chunks follow.
    RolledBack,
}

/// Returns the size of a chunk or a slice that has read `bytes`.
pub(super) fn copy_size(progress: &ChunkProgress, bytes: usize) -> CopySize {
    CopySize { read: SliceSize { rows: progress.rows as usize, bytes }, written_rows: progress.written as usize }
}

/// Processes the next chunk.
pub(super) async fn run(
    node: &Arc<NodeContext>,
    target: BackfillTarget,
    checkpoint: &BackfillCheckpoint,
    sizer: BatchSizer,
) -> Result<ChunkOutcome> {
    let txn = Txn::begin(node, maintenance_options());
    let wait = if sizer.may_wait_for_lock() { LockWait::Wait } else { LockWait::SkipLocked };
    let outcome = process_chunk(node, &txn, target, checkpoint, sizer.rows(), wait).await;
    match outcome {
        Ok(done @ ChunkOutcome::Done { .. }) => {
            txn.commit().await?;
            Ok(done)
        }
        other => {
            txn.rollback();
            other
        }
    }
}

/// Copies the next chunks as one slice.
pub(super) async fn run_slice(
    node: &Arc<NodeContext>,
    target: BackfillTarget,
    checkpoint: &BackfillCheckpoint,
    limit: SliceSize,
    sizer: &mut SliceSizer,
) -> Result<ChunkOutcome> {
    invariant!(checkpoint.pass == Pass::Copy, "a slice does not verify");
    let slice = Slice::begin(node);
    let fill = Box::pin(fill_slice(node, &slice, target, checkpoint.clone(), limit));
    let Some((progress, size)) = sizer.commit(&slice, fill).await? else { return Ok(ChunkOutcome::RolledBack) };
    Ok(ChunkOutcome::Done { progress, bytes: size.read.bytes })
}

/// Adds the chunks after `position` to a slice. Returns their total, or `None` if there is none.
async fn fill_slice(
    node: &Arc<NodeContext>,
    slice: &Slice,
    target: BackfillTarget,
    mut position: BackfillCheckpoint,
    limit: SliceSize,
) -> Result<Option<(ChunkProgress, CopySize)>> {
    let mut size = SliceSize::default();
    let mut written = 0;
    let mut has_chunk = false;
    let mut locked_attempts = 0;
    loop {
        match process_chunk(node, &slice.txn, target, &position, slices::chunk_rows(), LockWait::SkipLocked).await? {
            ChunkOutcome::Done { progress, bytes } => {
                has_chunk = true;
                locked_attempts = 0;
                size.rows += progress.rows as usize;
                size.bytes += bytes;
                written += progress.written;
                position.last_key = progress.end;
                // A replica that catches up has most rows already. The few others are probably those that writers need.
                let is_sparse = 2 * written < size.rows as u64;
                if position.last_key.is_none() || size.reaches(limit) || is_sparse {
                    break;
                }
            }
            ChunkOutcome::Locked => locked_attempts += 1,
            // The single chunk that follows has the same outcome.
            ChunkOutcome::Differs(_) | ChunkOutcome::Cancelled | ChunkOutcome::RolledBack => return Ok(None),
        }
        if locked_attempts == MAX_LOCKED_ATTEMPTS {
            break;
        }
        slice.pause().await;
    }
    let progress = ChunkProgress { end: position.last_key, rows: size.rows as u64, written };
    let total = copy_size(&progress, size.bytes);
    Ok(has_chunk.then_some((progress, total)))
}

async fn process_chunk(
    node: &Arc<NodeContext>,
    txn: &Arc<Txn>,
    target: BackfillTarget,
    checkpoint: &BackfillCheckpoint,
    max_rows: usize,
    wait: LockWait,
) -> Result<ChunkOutcome> {
    let Some(table) = txn.catalog().tables().get(&target.table).cloned() else { return Ok(ChunkOutcome::Cancelled) };
    txn.lock_table(&table, TableLock::Write).await?;
    let Some(fragment_index) = table.fragment_position(target.fragment) else { return Ok(ChunkOutcome::Cancelled) };
    let Some(pending) = table.fragments[fragment_index].joining.get(&target.site).copied() else {
        return Ok(ChunkOutcome::Cancelled);
    };
    if pending.since != checkpoint.start_version {
        probes::rare("backfill: the attempt has been restarted");
        return Ok(ChunkOutcome::Cancelled);
    }
    let (source, source_branch) = txn.branches().open_backfill_source(&table, fragment_index).await?;
    let target_replica = route::replica(&table, fragment_index, target.site)?;
    invariant!(source.site != target.site, "a joining replica does not serve");
    let target_branch = txn.branches().branch_at(target.site).await?;
    let from = checkpoint.last_key.clone();
    let avoid_damage = |error: Error| txn.branches().avoid_damage(source.site, error);
    let source_run = read_run(&*source_branch, &source, from.clone(), max_rows).await.map_err(avoid_damage)?;
    delay_point("backfill: between the reads of the two replicas").await;
    let target_run = read_run(&*target_branch, &target_replica, from, max_rows).await?;
    let bytes = source_run.bytes();
    let mut chunk = compare(&table, &source_run, &target_run)?;
    costly_invariant!(
        chunk.end.iter().zip(&checkpoint.last_key).all(|(end, start)| compare_keys(end, start).is_gt()),
        "a chunk ends after the previous one"
    );
    if chunk.differing.is_empty() {
        let progress = ChunkProgress { end: chunk.end, rows: chunk.rows, written: 0 };
        return Ok(ChunkOutcome::Done { progress, bytes });
    }
    delay_point("backfill: between the comparison and the row locks").await;
    // The two reads may differ only because a commit is partially applied.
    txn.backfill().wait_for_partial_commits(&target_replica).await?;
    let source_rows = lock_source_rows(&*source_branch, &source, &mut chunk, wait).await.map_err(avoid_damage)?;
    if source_rows.is_empty() {
        probes::rare("backfill: the first row of a chunk is locked");
        return Ok(ChunkOutcome::Locked);
    }
    let target_rows = txn.backfill().lock_backfill_rows(&target_replica, &*target_branch, &chunk.differing).await?;
    invariant!(source_rows.len() == chunk.differing.len(), "each differing key is locked on the serving replica");
    let keyed = chunk.differing.iter().zip(target_rows.into_iter().zip(source_rows));
    let changes: Vec<(&Key, RowChange)> =
        keyed.filter_map(|(key, (current, desired))| Some((key, row_change(current, desired)?))).collect();
    check_still_absent(txn, &*source_branch, (&source, &target_replica), &changes).await?;
    if checkpoint.pass != Pass::Copy
        && let Some((key, change)) = changes.iter().find(|(_, change)| !changes_only_zero_signs(change))
    {
        probes::rare("unexpected: backfill: the replicas differ after the copy");
        return Ok(ChunkOutcome::Differs(mismatch_error(&table, fragment_index, key, change)));
    }
    // Check that the source site was not restored from a backup since it was last checked, because rows from a backup
    // must not overwrite newer ones.
    node.sites.ownership.verify(source.site).await?;
    let written = changes.len() as u64;
    let changes = changes.into_iter().map(|(_, change)| change).collect();
    txn.backfill().apply_image(&target_replica, &*target_branch, pending.stale, changes).await?;
    let progress = ChunkProgress { end: chunk.end, rows: chunk.rows, written };
    Ok(ChunkOutcome::Done { progress, bytes })
}

/// Locks the differing rows on the serving replica and returns their current values.
///
/// Truncates the chunk before the first row that another transaction has locked. The result is empty if that is the
/// first row.
async fn lock_source_rows(
    branch: &dyn Branch,
    source: &Replica,
    chunk: &mut ChunkDiff,
    wait: LockWait,
) -> Result<Vec<Option<Row>>> {
    let locked = branch.lock(source, &chunk.differing, LockMode::Exclusive, wait).await?;
    if let Some(first_locked) = locked.iter().position(|row| !row.locked) {
        costly_invariant!(wait == LockWait::SkipLocked, "a lock request that waits skips no row");
        chunk.differing.truncate(first_locked);
        chunk.end = chunk.differing.last().cloned();
        // Later rows are counted with their own chunk.
        chunk.rows = chunk.rows.min(first_locked as u64);
    }
    let mut rows = Vec::with_capacity(chunk.differing.len());
    for (locked, key) in locked.into_iter().zip(&chunk.differing) {
        rows.push(match locked.row {
            // Lock the missing key, so that it cannot be inserted.
            None => branch.find_unique(source, None, key, LockMode::Exclusive).await?,
            row => row,
        });
    }
    Ok(rows)
}

/// Checks that the rows to be deleted are still absent from the serving replica.
///
/// A bulk load does not lock the keys that it inserts. Once this transaction has locked the row on the target replica,
/// no other transaction can insert that key.
async fn check_still_absent(
    txn: &Txn,
    branch: &dyn Branch,
    (source, target_replica): (&Replica, &Replica),
    changes: &[(&Key, RowChange)],
) -> Result<()> {
    let deleted = changes.iter().filter(|(_, change)| matches!(change, RowChange::Delete(_)));
    let keys: Vec<Key> = deleted.map(|(key, _)| (*key).clone()).collect();
    if keys.is_empty() {
        return Ok(());
    }
    probes::rare("backfill: deletes rows that the replica has kept while it was stale");
    txn.backfill().wait_for_partial_commits(target_replica).await?;
    let locked_rows = branch.lock(source, &keys, LockMode::Exclusive, LockWait::Wait).await?;
    if locked_rows.iter().all(|locked| locked.row.is_none()) {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::SerializationFailure,
        format!("rows were inserted into table \"{}\" concurrently", source.table.name),
    ))
}

fn mismatch_error(table: &Table, fragment_index: usize, key: &[Value], change: &RowChange) -> Error {
    let difference = match change {
        RowChange::Insert(_) => "is missing from the new replica",
        RowChange::Delete(_) => "exists only in the new replica",
        RowChange::Update { .. } => "is different in the new replica",
    };
    Error::new(
        ErrorKind::DataCorrupted,
        format!("the replicas of fragment \"{}\" differ", table.fragments[fragment_index].name),
    )
    .detail(format!("The row with key {} {difference}.", table.describe(&table.key, key)))
    .hint("The new replica was modified outside Atoll. Use CANCEL MOVE to drop it.")
    .table(&table.name)
}
