//! The task that backfills the replicas of one fragment and its co-located fragments on one site. It copies the rows of
//! all these replicas, verifies them, and then atomically promotes them to serving replicas.
//!
//! Invariant: transient errors and I/O errors are retried with backoff. Any other error stops the backfill and is
//! reported.

use super::checkpoint::{self, BackfillCheckpoint, Pass};
use super::chunk::{self, BackfillTarget, ChunkOutcome};
use super::{BackfillStatus, ReplicaKey, ReplicaManager, recreate};
use crate::background::chunking::{Backfill, BatchSizer, StepOutcome, checkpoint_branch, is_transient};
use crate::background::slices::SliceSizer;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, PendingReplica, Result, Table, Tag, clock, probes,
};
use atoll_ports::cluster::{CatalogAccess as _, MoveInfo, SchemaChanges as _};
use atoll_ports::site::BranchOptions;
use atoll_ports::task::{self, delay_point};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Delay before repeating a catch-up whose verification found a difference.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Poll interval for a leaderless replica, which copies its own data.
const LEADERLESS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the pending backfills. Co-located fragments are represented by the fragment of their root table.
pub(super) fn pending_backfills(definitions: &IndexedCatalog) -> Vec<(ReplicaKey, PendingReplica)> {
    let roots = definitions
        .tags()
        .tables(Tag::PendingReplica)
        .filter(|t| !matches!(t.fragmentation, Fragmentation::Derived { .. }));
    let backfills = roots.flat_map(|t| &t.fragments).flat_map(|f| f.joining.iter().map(|(s, b)| ((f.id, *s), *b)));
    backfills.collect()
}

/// One of the co-located replicas that are backfilled together.
struct BackfillMember {
    target: BackfillTarget,
    pending: PendingReplica,
    table: Arc<Table>,
    position: usize,
}

fn colocated_members(definitions: &IndexedCatalog, (fragment, site): ReplicaKey) -> Vec<BackfillMember> {
    let Some((root, position)) = definitions.placement().fragment_by_id(fragment) else { return vec![] };
    let member = |table: &Arc<Table>| {
        let fragment = table.fragments.get(position)?;
        let pending = *fragment.joining.get(&site)?;
        let target = BackfillTarget { table: table.id, fragment: fragment.id, site };
        Some(BackfillMember { target, pending, table: table.clone(), position })
    };
    let group = definitions.placement().co_located(root.id);
    group.iter().filter_map(|id| definitions.tables().get(id)).filter_map(member).collect()
}

/// Runs until its replicas serve or it is cancelled. After a permanent error, it only waits for cancellation.
pub(super) struct ReplicaTask(pub(super) ReplicaKey);

#[dyn_async]
impl Backfill<ReplicaManager> for ReplicaTask {
    async fn step(
        &mut self,
        manager: &ReplicaManager,
        sizer: BatchSizer,
        slices: &mut SliceSizer,
    ) -> Result<StepOutcome> {
        step(manager, self.0, sizer, slices).await
    }

    async fn handle_error(&mut self, manager: &ReplicaManager, error: Error) -> Duration {
        let replica = self.0;
        // A store rejects writes after an I/O error, but only until its node restarts. Nothing else would then resume
        // the backfill, and its table could not be altered while the replica is stale.
        if is_transient(&error) || error.kind() == ErrorKind::Io {
            record_error(manager, replica, error, false);
            return Duration::ZERO;
        }
        probes::rare("unexpected: backfill: stops after a permanent error");
        tracing::error!(fragment = %replica.0, site = %replica.1, %error, "could not backfill replica");
        record_error(manager, replica, error, true);
        // Notify the sessions that wait for the move. This task starts its own wait later, so it does not wake itself.
        manager.node.serving.step_finished.notify_waiters();
        RETRY_DELAY
    }
}

async fn step(
    manager: &ReplicaManager,
    replica: ReplicaKey,
    sizer: BatchSizer,
    slices: &mut SliceSizer,
) -> Result<StepOutcome> {
    let members = colocated_members(&manager.node.catalog.current.load(), replica);
    if members.is_empty() {
        finish_task(manager, replica);
        return Ok(StepOutcome::End);
    }
    if manager
        .backfill_status(replica)
        .is_some_and(|s| s.failed && members.iter().any(|m| m.pending.since == s.checkpoint.start_version))
    {
        return Ok(StepOutcome::RetryAfter(RETRY_DELAY));
    }
    for pass in [Pass::Copy, Pass::Verify] {
        for member in &members {
            let mut checkpoint = load_checkpoint(manager, member).await?;
            if checkpoint.pass != pass {
                continue;
            }
            let started_at = Instant::now();
            if let Some(replicator) = manager.node.replicator.as_ref().filter(|_| member.table.leaderless().is_some()) {
                // A leaderless replica copies its data from another replica, and catches up during promotion.
                if replicator.fetch_progress(replica).await.is_err() {
                    return Ok(StepOutcome::RetryAfter(LEADERLESS_POLL_INTERVAL));
                }
                let rows = manager.node.sites.get(replica.1)?.site.statistics(replica.0).rows;
                save_checkpoint(
                    manager,
                    member.target,
                    BackfillCheckpoint { pass: Pass::Done, rows, written: rows, ..checkpoint },
                )
                .await?;
                return Ok(StepOutcome::Continue);
            }
            let slice_limit = slices.next_limit(&manager.node, [member.target.site]).filter(|_| pass == Pass::Copy);
            let outcome = match slice_limit {
                Some(limit) => {
                    Box::pin(chunk::run_slice(&manager.node, member.target, &checkpoint, limit, slices)).await
                }
                None => chunk::run(&manager.node, member.target, &checkpoint, sizer).await,
            };
            let outcome = match outcome {
                Err(error) if recreate::suggests_outdated_table(&error) => {
                    return restart_with_new_table(manager, member, error).await;
                }
                outcome => outcome?,
            };
            return match outcome {
                ChunkOutcome::Done { progress, bytes } => {
                    let duration = started_at.elapsed();
                    let size = chunk::copy_size(&progress, bytes);
                    delay_point("backfill: between a chunk and its checkpoint").await;
                    checkpoint.advance(progress);
                    save_checkpoint(manager, member.target, checkpoint).await?;
                    Ok(match slice_limit {
                        Some(_) => StepOutcome::Slice { bytes },
                        None => StepOutcome::Chunk { duration, size },
                    })
                }
                ChunkOutcome::Locked => Ok(StepOutcome::Locked),
                ChunkOutcome::Cancelled | ChunkOutcome::RolledBack => Ok(StepOutcome::Continue),
                ChunkOutcome::Differs(error) if member.pending.stale => {
                    tracing::error!(%error, "replica still differs after catch-up; repeating the catch-up");
                    save_checkpoint(
                        manager,
                        member.target,
                        BackfillCheckpoint { started_at: checkpoint.started_at, ..initial_checkpoint(member) },
                    )
                    .await?;
                    record_error(manager, replica, error, false);
                    Ok(StepOutcome::RetryAfter(RETRY_DELAY))
                }
                ChunkOutcome::Differs(error) => Err(error),
            };
        }
    }
    delay_point("backfill: before the promotion").await;
    promote(&manager.node, &members).await?;
    Ok(StepOutcome::Continue)
}

/// Replaces a replica's missing or outdated table and restarts its catch-up. Returns `error` if the table is not the
/// cause.
async fn restart_with_new_table(
    manager: &ReplicaManager,
    member: &BackfillMember,
    error: Error,
) -> Result<StepOutcome> {
    let BackfillTarget { fragment, site, .. } = member.target;
    if !recreate::needs_new_table(&manager.node, member.target).await? {
        return Err(error);
    }
    // Durably delete the checkpoint first, because it must never cover rows that the table lacks.
    let branch = manager.node.home.branch().await?;
    persist::remove(&*branch, &persist::checkpoint_key(site, fragment))?;
    persist::require_durable(&*branch)?;
    branch.commit().await?;
    manager.backfill_status.lock().remove(&(fragment, site));
    recreate::replace_table(&manager.node, member.target).await?;
    Ok(StepOutcome::Continue)
}

/// Promotes the backfilled replicas, so that they serve.
async fn promote(node: &Arc<NodeContext>, members: &[BackfillMember]) -> Result<()> {
    let Some(BackfillMember { table, position, target, .. }) = members.first() else { return Ok(()) };
    let is_move = members.iter().any(|m| m.pending.replaces.is_some());
    let options = BranchOptions { lock_timeout: Duration::from_secs(5), ..maintenance_options() };
    // A move can wait for a gap between long writers. A replica that adds redundancy must not.
    let txn = if is_move { Txn::begin(node, options) } else { Txn::begin_queueing(node, options) };
    let catalog = txn.catalog();
    let site = catalog.sites().get(&target.site).map_or_else(String::new, |s| s.name.clone());
    let fragment = table.fragments[*position].name.clone();
    if !is_same_attempt(&catalog, members) {
        return Ok(());
    }
    let command =
        CatalogCommand::PromoteReplica { table: table.name.clone(), fragment: fragment.clone(), site: site.clone() };
    let applied = txn.apply(command).await;
    // While the command waited for its locks, the backfill may have been restarted, cancelled, or completed by the
    // previous coordinator. An error then says nothing about this backfill.
    if !is_same_attempt(&node.catalog.current.load(), members) {
        probes::rare("backfill: its attempt has ended during the promotion");
        return Ok(());
    }
    applied?;
    delay_point("backfill: before the commit of the promotion").await;
    super::commit_replica_change(node, txn).await?;
    tracing::info!(fragment, site, moved = is_move, "new replica is now serving");
    Ok(())
}

/// Returns true if the catalog still lists the same backfill attempt for every member.
fn is_same_attempt(catalog: &Catalog, members: &[BackfillMember]) -> bool {
    members.iter().all(|m| {
        let table = catalog.tables().get(&m.target.table);
        let fragment = table.and_then(|t| t.fragments.get(t.fragment_position(m.target.fragment)?));
        fragment.and_then(|f| f.joining.get(&m.target.site)).is_some_and(|b| b.since == m.pending.since)
    })
}

/// Unregisters a backfill task and records its outcome.
fn finish_task(manager: &ReplicaManager, replica: ReplicaKey) {
    let definitions = manager.node.catalog.current.load_full();
    let fragment = definitions.placement().fragment_by_id(replica.0);
    let mut finished = vec![replica];
    if let Some((table, position)) = fragment {
        let group = definitions.placement().co_located(table.id);
        finished.extend(
            group.iter().filter_map(|id| Some((definitions.tables().get(id)?.fragments.get(position)?.id, replica.1))),
        );
    }
    let is_stale = fragment.is_some_and(|(t, position)| t.fragments[position].stale_replicas.contains_key(&replica.1));
    let is_serving = fragment.is_some_and(|(t, position)| t.fragments[position].replicas.contains(&replica.1));
    let status = manager.backfill_status(replica);
    if let (Some((table, position)), Some(status), false) = (fragment, status, is_stale) {
        let mut finished_moves = manager.finished_moves.lock();
        finished_moves.push_back(MoveInfo {
            table: definitions.display_name(&table.name),
            fragment: table.fragments[position].name.clone(),
            source: None,
            target: definitions.sites().name_of(replica.1),
            state: if is_serving { "done" } else { "cancelled" }.into(),
            rows: status.checkpoint.rows,
            rows_estimated: status.checkpoint.rows,
            rows_written: status.checkpoint.written,
            started_at: Some(status.checkpoint.started_at),
            last_error: status.error.map(|e| e.message().to_owned()),
        });
        while finished_moves.len() > super::MAX_FINISHED_MOVES {
            finished_moves.pop_front();
        }
    }
    manager.backfill_status.lock().retain(|key, _| !finished.contains(key));
    manager.tasks.lock().remove(&replica);
    manager.node.serving.step_finished.notify_waiters();
    let node = manager.node.clone();
    // Delete the checkpoints. A later attempt would ignore them, so this is only cleanup.
    task::spawn(async move {
        let cleanup = async {
            let branch = node.home.branch().await?;
            for (fragment, site) in finished {
                persist::remove(&*branch, &persist::checkpoint_key(site, fragment))?;
            }
            branch.commit().await
        };
        if let Err(error) = cleanup.await {
            tracing::debug!(%error, "could not delete backfill checkpoint");
        }
    });
}

/// Removes checkpoints of finished backfills and repartitions that a crash left behind.
pub(super) async fn remove_obsolete_checkpoints(node: &Arc<NodeContext>) -> Result<()> {
    let definitions = node.catalog.current.load_full();
    let fragments = definitions.tags().tables(Tag::PendingReplica).flat_map(|t| &t.fragments);
    let mut active_keys: BTreeSet<Vec<u8>> =
        fragments.flat_map(|f| f.joining.keys().map(|site| persist::checkpoint_key(*site, f.id))).collect();
    let changes = definitions.tags().tables(Tag::Changing).filter_map(|table| table.change_id());
    active_keys.extend(changes.map(persist::repartition_checkpoint_key));
    let branch = node.home.branch().await?;
    let obsolete_keys: Vec<Vec<u8>> =
        persist::keys(&*branch, persist::CHECKPOINTS)?.into_iter().filter(|key| !active_keys.contains(key)).collect();
    if obsolete_keys.is_empty() {
        branch.rollback();
        return Ok(());
    }
    for key in obsolete_keys {
        persist::remove(&*branch, &key)?;
    }
    branch.commit().await.map(|_| ())
}

fn initial_checkpoint(member: &BackfillMember) -> BackfillCheckpoint {
    BackfillCheckpoint::new(member.pending.since, clock::now())
}

/// Returns a replica's checkpoint from memory or from the store, or a new one.
async fn load_checkpoint(manager: &ReplicaManager, member: &BackfillMember) -> Result<BackfillCheckpoint> {
    let replica = (member.target.fragment, member.target.site);
    let is_current = |checkpoint: &BackfillCheckpoint| checkpoint.start_version == member.pending.since;
    if let Some(status) = manager.backfill_status(replica).filter(|s| is_current(&s.checkpoint)) {
        return Ok(status.checkpoint);
    }
    let branch = manager.node.home.branch().await?;
    let key = persist::checkpoint_key(replica.1, replica.0);
    let stored = persist::read::<BackfillCheckpoint>(&*branch, "backfill checkpoint", &key, checkpoint::FORMAT)?
        .filter(is_current);
    branch.rollback();
    if stored.is_some() {
        probes::rare("backfill: resumes from a stored checkpoint");
    }
    let checkpoint = stored.unwrap_or_else(|| initial_checkpoint(member));
    let status = BackfillStatus { checkpoint: checkpoint.clone(), error: None, failed: false };
    manager.backfill_status.lock().insert(replica, status);
    Ok(checkpoint)
}

/// Stores a replica's checkpoint.
async fn save_checkpoint(
    manager: &ReplicaManager,
    target: BackfillTarget,
    checkpoint: BackfillCheckpoint,
) -> Result<()> {
    let replica = (target.fragment, target.site);
    let branch = checkpoint_branch(&manager.node).await?;
    persist::write(&*branch, &persist::checkpoint_key(replica.1, replica.0), checkpoint::FORMAT, &checkpoint)?;
    branch.commit().await?;
    if let Some(status) = manager.backfill_status.lock().get_mut(&replica) {
        status.checkpoint = checkpoint;
        status.failed = false;
    }
    Ok(())
}

fn record_error(manager: &ReplicaManager, replica: ReplicaKey, error: Error, failed: bool) {
    if let Some(status) = manager.backfill_status.lock().get_mut(&replica) {
        status.error = Some(error);
        status.failed = failed;
    }
}
