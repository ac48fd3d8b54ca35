//! Implements [`CommitControl`]: the end of a transaction.

use crate::transaction::outcomes::{self, OutcomeGuard};
use crate::transaction::pending_catalog::CatalogOverlay;
use crate::transaction::private::PrivateCommit;
use crate::transaction::{Txn, job_record, large_commit, prepared};
use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, Error, ErrorKind, Outcome, Result, Timestamp};
use atoll_ports::cluster::{CommitControl, DeferredConstraints as _, Publishing as _, TransactionIds as _};
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::site::{Isolation, ParticipantId};
use atoll_ports::task;
use std::pin::pin;

#[dyn_async]
impl CommitControl for Txn {
    fn end_if_read_only(&self) -> bool {
        // An external database may fail the commit of a reader.
        let is_embedded = |participant: ParticipantId| match self.node.role.term {
            Some(_) => self.node.sites.is_timestamped_group(participant),
            None => self.node.coordinator.is_home(participant),
        };
        // Deferred checks, triggers and outgoing events stem from writes, which lock their tables.
        let is_read_only = self.options.isolation != Isolation::Serializable
            && self.lock_set.table_locks.lock().is_empty()
            && !self.has_public_id()
            && self.catalog_state.lock().ddl.is_none()
            && !self.channel_commands.is_used_and(|commands| !commands.is_empty())
            && !self.leaderless_state.lock().has_used_replicas()
            && self.branch_set.has_only_read_at(is_embedded);
        if is_read_only {
            self.rollback();
        }
        is_read_only
    }

    async fn commit(&self) -> Result<Timestamp> {
        if self.has_deferred_triggers() {
            self.rollback();
            return Err(Error::internal("deferred triggers were not fired before commit"));
        }
        if self.take_broker_rows().is_some() {
            self.rollback();
            return Err(Error::internal("outgoing broker events were not sent before commit"));
        }
        if let Err(error) = self
            .node
            .deadlocks()
            .with_deadlock_detection(self.id, self.deferred().check_all_deferred())
            .await
            .and(self.leaderless().check_write_quorums())
        {
            self.rollback();
            return Err(error);
        }
        if self.branch_set.has_large_branch() {
            Box::pin(large_commit::build(self)).await.inspect_err(|_| self.rollback())?;
        }
        if self.lock_set.postponed.is_used_and(|tables| !tables.is_empty()) {
            Box::pin(async { self.schema().take_postponed_locks().await }).await.inspect_err(|_| self.rollback())?;
        }
        self.locker().lock_for_commit().await.inspect_err(|_| self.rollback())?;
        let needs_xid = self.capture_state.lock().needs_xid();
        if needs_xid {
            Box::pin(outcomes::ensure_id(self)).await.inspect_err(|_| self.rollback())?;
        }
        uninterruptible(pin!(self.commit_checked())).await.map_err(report_unknown_outcome)
    }

    async fn lock_record(&self, key: &str) -> Result<Option<Vec<u8>>> {
        job_record::lock(self, key).await
    }

    async fn commit_with_record(&self, key: &str, value: Vec<u8>) -> Result<Timestamp> {
        job_record::write(self, key, value).await.inspect_err(|_| self.rollback())?;
        self.commit().await
    }

    async fn prepare(&self, gid: &str, owner: &str, database: DatabaseId) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().check_all_deferred()).await?;
        prepared::prepare(self, gid, owner, database).await.map_err(report_unknown_outcome)
    }

    fn rollback(&self) {
        let Some((branches, ddl)) = self.finish() else { return };
        outcomes::record_rollback(self);
        for (_, branch) in branches {
            branch.rollback();
        }
        self.release(ddl);
    }
}

impl Txn {
    /// Commits a transaction that has passed its deferred checks.
    async fn commit_checked(&self) -> Result<Timestamp> {
        let (mut branches, ddl) = self.finish().ok_or_else(Error::transaction_ended)?;
        let private =
            PrivateCommit::split_off(&self.catalog_view(), self.options.isolation, &mut branches, ddl.as_ref());
        let has_ddl = ddl.as_ref().is_some_and(CatalogOverlay::has_changes);
        let has_writes = has_ddl || branches.iter().any(|(_, b)| b.has_writes());
        let mut outcome = OutcomeGuard::new(self);
        let pending = outcomes::begin_commit(self);
        if let Err(error) = outcome.before_commit(&branches).await {
            outcomes::record_rollback(self);
            branches.iter().for_each(|(_, branch)| branch.rollback());
            self.release(ddl);
            return outcome.check(Err(error));
        }
        let commands = self.channel_commands.if_used(|commands| commands.take()).unwrap_or_default();
        let result = if commands.is_empty() {
            self.committer().commit_branches(branches, ddl).await
        } else {
            // The task delivers the notifications even if the client stops waiting for the commit.
            let txn = self.this.upgrade().ok_or_else(Error::transaction_ended)?;
            let task = task::spawn_unboxed(async move {
                let cluster = txn.node.role.term.as_deref().map(|term| (term, txn.node.coordinator.me()));
                txn.node.notifications.commit(txn.committer().commit_branches(branches, ddl), commands, cluster).await
            });
            task.write_result().await
        };
        match pending {
            // In a cluster, the commit of the home site returns no timestamp of the service.
            Some(pending) if has_ddl && result.is_ok() && self.node.role.term.is_some() => {
                Box::pin(outcomes::end_by_now(&self.node, pending)).await
            }
            Some(pending) => pending.end(outcomes::ending_of(&self.node, &result, has_writes)),
            None => {}
        }
        let timestamp = outcome.check(result)?;
        if let Some(private) = private {
            Box::pin(private.complete()).await?;
        }
        self.leaderless().await_write_quorums(has_writes).await?;
        outcome.record_commit();
        Ok(timestamp)
    }
}

/// Gives SQLSTATE 40003 to every error after which the transaction may have committed. Clients retry after the others.
fn report_unknown_outcome(error: Error) -> Error {
    if error.outcome() == Outcome::Determinate || error.kind() == ErrorKind::StatementCompletionUnknown {
        return error;
    }
    atoll_protocol::commit::outcome_unknown().detail(error.message().to_owned())
}
