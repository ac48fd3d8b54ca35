//! Decides what a standby applies next, and applies it.
//!
//! Invariant: a batch has whole transactions. One that changes the catalog is alone in its batch.

use super::backups::{self, Period};
use super::batch::{Batch, parents_first};
use super::context::{ReplayContext, commit_at};
use super::cursor::{Begin, Cursor, Next};
use super::removals::SchemaBatch;
use super::sequences::SequenceCopier;
use super::writer::RowWriter;
use super::{leaderless, reload};
use crate::BackupSummary;
use crate::log::{Fork, Forks, time_text};
use atoll_model::{Catalog, Error, ErrorKind, LogPosition, Result, Stamp, probes};
use atoll_ports::change_log::LoggedAction;
use atoll_ports::cluster::Transaction;
use atoll_ports::standby::ReplayPosition;
use atoll_ports::task::delay_point;
use std::time::Duration;
use tokio::time::Instant;

/// The size of the changes after which a batch takes no further transaction.
const BATCH_BYTES: usize = 4 << 20;

/// The least time, in microseconds, by which a delayed standby advances its position without a transaction.
const MIN_ADVANCE_MICROS: i64 = 1_000_000;

/// The interval between searches for a new backup.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The same while the standby waits at a gap.
const GAP_INTERVAL: Duration = Duration::from_millis(500);

/// The result of [`Follower::step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The standby has advanced, and may be able to continue at once.
    Advanced,
    /// It has all transactions of the archive.
    AtEnd,
    /// It has all transactions up to the limit.
    AtLimit,
    /// It has stopped before a gap, which this describes, and waits for a backup.
    AtGap(String),
}

/// Changes that the log does not have.
#[derive(Clone)]
struct Gap {
    /// The stamp from which a backup has them.
    until: Stamp,
    description: String,
}

/// Follows the log. It must be dropped after an error or a cancelled call.
pub struct Follower {
    applied: ReplayPosition,
    /// The log has no transaction between `applied` and the cursor, unless `table_gap` is set.
    cursor: Cursor,
    /// Set once the cursor has read a transaction that cannot be applied.
    table_gap: Option<Gap>,
    sequences: SequenceCopier,
    last_search: Option<Instant>,
}

impl Follower {
    /// Continues from the standby's stored position.
    pub fn new(cx: &ReplayContext, applied: ReplayPosition) -> Follower {
        let cursor = Cursor::new(&cx.store, applied.position);
        Follower { applied, cursor, table_gap: None, sequences: SequenceCopier::default(), last_search: None }
    }

    /// Applies the next batch, but no transaction after the time `limit`. With `is_final`, the result reflects all that
    /// the repository had before the call.
    ///
    /// # Errors
    /// `SerializationFailure` if the position has changed, and any error from the repository or the sites.
    pub async fn step(&mut self, cx: &ReplayContext, limit: Option<i64>, is_final: bool) -> Result<Step> {
        // The cursor reads ahead to the next transaction, however late that is.
        self.sequences.may_be_early = limit.is_some();
        if let Some(gap) = self.table_gap.clone() {
            return Box::pin(self.cross_gap(cx, gap, limit, is_final)).await;
        }
        let next = self.cursor.peek(is_final).await?;
        if is_final || self.is_search_due(BACKUP_INTERVAL) {
            let is_idle = matches!(next, Next::End);
            if Box::pin(self.use_new_backup(cx, limit, is_idle)).await? {
                return Ok(Step::Advanced);
            }
        }
        let is_late = |stamp: Stamp| limit.is_some_and(|limit| stamp.time > limit);
        if let Next::Transaction(begin) = next
            && !is_late(begin.stamp)
        {
            if Some(begin.catalog) == self.applied.catalog {
                Box::pin(self.apply_rows(cx, limit)).await?;
            } else {
                Box::pin(self.apply_definitions(cx, begin)).await?;
            }
            return Ok(Step::Advanced);
        }
        let is_before_fork = matches!(next, Next::Fork(_)) && !is_late(self.cursor.position());
        if !is_before_fork && self.pass_idle_time(cx, limit, is_final).await? {
            return Ok(Step::Advanced);
        }
        match next {
            Next::Transaction(_) => Ok(Step::AtLimit),
            _ if limit.is_some_and(|limit| self.cursor.position().time >= limit) => Ok(Step::AtLimit),
            Next::End => Ok(Step::AtEnd),
            Next::Fork(fork) => self.follow_fork(cx, fork).await,
            Next::Broken(until) => {
                let since = time_text(self.cursor.position());
                let description = format!("the change log has a gap from {since} to {}", time_text(until));
                Box::pin(self.cross_gap(cx, Gap { until, description }, limit, is_final)).await
            }
        }
    }

    fn is_search_due(&self, interval: Duration) -> bool {
        self.last_search.is_none_or(|last| last.elapsed() >= interval)
    }

    /// Applies transactions that leave the catalog unchanged.
    async fn apply_rows(&mut self, cx: &ReplayContext, limit: Option<i64>) -> Result<()> {
        let mut batch = Batch::new(cx).await?;
        let mut position = self.applied;
        while batch.bytes < probes::threshold("standby: bytes of a batch", 1, BATCH_BYTES)
            && let Some(begin) = self.cursor.peek_known().await?
            && Some(begin.catalog) == position.catalog
            && limit.is_none_or(|limit| begin.stamp.time <= limit)
        {
            while let Some(change) = self.cursor.next_change().await? {
                let LoggedAction::Rows(rows) = change.action else {
                    let message = "the change log has a command in a transaction that has not changed the catalog";
                    return Err(Error::new(ErrorKind::DataCorrupted, message));
                };
                batch.add_rows(change.table, rows).await?;
            }
            position.position.stamp = begin.stamp;
            position.last_commit = Some(begin.stamp.time);
            tokio::task::consume_budget().await;
        }
        // This saves the commit that would only pass the rest of the segment.
        if limit.is_none() {
            position.position.stamp = self.cursor.position();
        }
        let txn = cx.begin_at(&self.applied).await?;
        self.commit(cx, &*txn, batch, None, position).await
    }

    /// Applies one transaction that ends with another catalog.
    async fn apply_definitions(&mut self, cx: &ReplayContext, begin: Begin) -> Result<()> {
        let next = self.cursor.archive.catalog(begin.catalog).await?;
        let txn = cx.begin_at(&self.applied).await?;
        txn.lock_definitions(&[]).await?;
        let mut changes = SchemaBatch::new(Batch::new(cx).await?, &*txn, &next);
        while let Some(change) = self.cursor.next_change().await? {
            changes.add(change).await?;
        }
        let batch = changes.finish().await?;
        let lost = batch.lost.iter().find_map(|(id, reason)| Some((next.tables().get(id)?, reason)));
        if let Some((table, reason)) = lost {
            let name = next.display_name(&table.name);
            let time = time_text(begin.stamp);
            let description = format!("the change log has a gap for table \"{name}\" at {time}, because {reason}");
            self.table_gap = Some(Gap { until: begin.stamp, description });
            return Ok(());
        }
        let position = ReplayPosition {
            position: LogPosition { stamp: begin.stamp, ..self.applied.position },
            catalog: Some(begin.catalog),
            last_commit: Some(begin.stamp.time),
            ..self.applied
        };
        self.commit(cx, &*txn, batch, Some(&next), position).await
    }

    async fn commit(
        &mut self,
        cx: &ReplayContext,
        txn: &dyn Transaction,
        batch: Batch,
        next: Option<&Catalog>,
        mut position: ReplayPosition,
    ) -> Result<()> {
        assert!(position.position.stamp > self.applied.position.stamp, "a batch advances the position");
        txn.begin_statement().await?;
        let before = txn.catalog();
        let mut writer = RowWriter::new(cx, txn, position.cluster);
        let mut new_rows = batch.remove_old_rows(cx, &mut writer, next).await?;
        let after = txn.catalog();
        for id in parents_first(&after, new_rows.tables()) {
            new_rows.insert(&writer, id).await?;
        }
        if next.is_some() && leaderless::are_emptied(&before, &after) {
            position.leaderless_as_of = None;
            self.last_search = None;
        }
        self.sequences.copy(&*cx.cluster, &after, self.cursor.sequences()).await?;
        delay_point("standby: before a batch commits").await;
        commit_at(txn, &position).await?;
        self.applied = position;
        writer.remove_obsolete_blobs().await;
        Ok(())
    }

    /// Advances the position over the time without transactions. Returns false if that is not worth a commit.
    async fn pass_idle_time(&mut self, cx: &ReplayContext, limit: Option<i64>, is_final: bool) -> Result<bool> {
        let applied = self.applied.position.stamp;
        let read = self.cursor.position();
        let stamp = match limit {
            Some(limit) if read.time > limit && !is_final && limit - applied.time < MIN_ADVANCE_MICROS => applied,
            Some(limit) if read.time > limit => Stamp { time: limit, ..applied }.min(read),
            _ => read,
        };
        if stamp <= applied {
            return Ok(false);
        }
        self.move_to(cx, ReplayPosition { position: LogPosition { stamp, ..self.applied.position }, ..self.applied })
            .await
            .map(|()| true)
    }

    /// Stores a position at which the primary had the same rows.
    async fn move_to(&mut self, cx: &ReplayContext, position: ReplayPosition) -> Result<()> {
        let txn = cx.begin_at(&self.applied).await?;
        self.sequences.copy(&*cx.cluster, &cx.cluster.catalog(), self.cursor.sequences()).await?;
        commit_at(&*txn, &position).await?;
        self.applied = position;
        Ok(())
    }

    async fn follow_fork(&mut self, cx: &ReplayContext, fork: Fork) -> Result<Step> {
        let end = fork.parent.stamp;
        let applied = self.applied.position.stamp;
        // Time that has passed without a commit does no harm.
        let is_past =
            applied > end && self.applied.last_commit.is_none_or(|time| time > end.time || applied.run != end.run);
        if is_past {
            let message = format!("another standby was promoted at {}, which this one has passed", time_text(end));
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("Start a new standby on an empty cluster, or run PROMOTE WITH (detach)."));
        }
        let position = LogPosition { log: fork.log, stamp: fork.log };
        self.move_to(cx, ReplayPosition { cluster: fork.cluster, position, catalog: None, ..self.applied }).await?;
        *self = Follower::new(cx, self.applied);
        Ok(Step::Advanced)
    }

    /// Reloads from a backup after a gap, if there is one.
    async fn cross_gap(&mut self, cx: &ReplayContext, gap: Gap, limit: Option<i64>, is_final: bool) -> Result<Step> {
        while is_final || self.is_search_due(GAP_INTERVAL) {
            self.last_search = Some(Instant::now());
            let forks = Forks::read(cx.store.objects()).await?;
            let own = self.applied;
            let accepts = |backup: &BackupSummary, at: LogPosition| {
                if at.log == own.position.log {
                    at.stamp >= gap.until
                } else {
                    descends_from(&forks, at.log, own.position.log) || has_restarted_log(&own, backup, at)
                }
            };
            let period = Period { from: Some(own.position.stamp.time), to: limit };
            let Some((backup, end)) = backups::newest(&cx.store, &forks, period, accepts).await? else { break };
            if self.reload(cx, &backup, end).await? {
                return Ok(Step::Advanced);
            }
            tokio::time::sleep(GAP_INTERVAL / 2).await;
        }
        Ok(Step::AtGap(gap.description))
    }

    async fn reload(&mut self, cx: &ReplayContext, backup: &BackupSummary, end: LogPosition) -> Result<bool> {
        let Some(position) = Box::pin(reload::run(cx, &self.applied, backup, end)).await? else { return Ok(false) };
        *self = Follower::new(cx, position);
        Ok(true)
    }

    /// Refreshes the leaderless tables from a new backup, or continues in the log that has replaced an idle one.
    /// Returns true if it has done either.
    async fn use_new_backup(&mut self, cx: &ReplayContext, limit: Option<i64>, is_idle: bool) -> Result<bool> {
        self.last_search = Some(Instant::now());
        let has_leaderless = !leaderless::tables(&cx.cluster.catalog()).is_empty();
        if !has_leaderless && !is_idle {
            return Ok(false);
        }
        let own = self.applied;
        let forks = Forks::read(cx.store.objects()).await?;
        if is_idle && forks.successor(own.position.log).is_none() {
            let period = Period { from: Some(own.position.stamp.time), to: limit };
            let accepts = |backup: &BackupSummary, at: LogPosition| has_restarted_log(&own, backup, at);
            if let Some((backup, end)) = backups::newest(&cx.store, &forks, period, accepts).await? {
                return self.reload(cx, &backup, end).await;
            }
        }
        if !has_leaderless {
            return Ok(false);
        }
        let accepts = |_: &BackupSummary, at: LogPosition| {
            let is_passed = if at.log == own.position.log {
                at.stamp <= own.position.stamp
            } else {
                descends_from(&forks, own.position.log, at.log)
            };
            is_passed && Some(at.stamp.time) > own.leaderless_as_of
        };
        let period = Period { from: own.leaderless_as_of, to: None };
        let Some((backup, at)) = backups::newest(&cx.store, &forks, period, accepts).await? else { return Ok(false) };
        self.applied = Box::pin(leaderless::refresh(cx, &own, &backup, at.stamp.time)).await?;
        Ok(true)
    }
}

/// Returns true if promotions lead from the log `ancestor` to `log`.
fn descends_from(forks: &Forks, log: Stamp, ancestor: Stamp) -> bool {
    forks.ancestry(log).iter().any(|fork| fork.parent.log == ancestor)
}

/// Returns true if a backup shows that the primary has turned its log off and on again.
fn has_restarted_log(applied: &ReplayPosition, backup: &BackupSummary, at: LogPosition) -> bool {
    // The stamps of one cluster ascend.
    backup.cluster == applied.cluster && at.log > applied.position.log
}
