//! The commands that replace or remove a member's contents.
//!
//! Invariant: the store is synced before the log is replaced or removed, so a crash never leaves a new log with old
//! rows. Test: `rebuilt_member_skips_the_entries_in_its_copy`.

use super::progress::Progress;
use super::promise::Promise;
use super::{ANY_EPOCH, Applier, Member, blocking, task_error};
use atoll_model::{FragmentId, Result};
use atoll_ports::group::{Applied, Blob, Fence};
use atoll_ports::task::delay_point;
use atoll_storage::kv::Priority;
use atoll_storage::log::{LogChange, StoredLog};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::MutexGuard;

impl Member {
    /// Runs `work` if the fence is current. It delays seals, and completes even if the caller is cancelled.
    pub(super) async fn exclusively<F>(self: &Arc<Self>, fence: Fence, work: F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let member = self.clone();
        let task = self.workers.spawn(async move {
            let _guard = member.seal_lock.lock().await;
            // This waits for a cancelled seal that is still in the log's queue.
            member.write_log(fence, |_, _| Ok(LogChange::Append(vec![]))).await?;
            work.await
        });
        task.await.map_err(task_error)?
    }

    pub(super) async fn invalidate(self: Arc<Self>) -> Result<()> {
        let _applier = self.stop_applier().await;
        self.store_position(None, &[]).await
    }

    pub(super) async fn load(self: Arc<Self>, piece: Blob) -> Result<()> {
        let txn = self.begin();
        let space = self.keys.space.clone();
        let txn = blocking(move || txn.import(&space, &piece.0).map(|()| txn)).await?;
        txn.commit().await.map(drop)
    }

    pub(super) async fn restart(
        self: Arc<Self>,
        fence: Fence,
        applied: Applied,
        definitions: Vec<(FragmentId, String)>,
        metadata: Blob,
    ) -> Result<()> {
        let _applier = self.stop_applier().await;
        self.store_position(Some(applied), &definitions).await?;
        delay_point("member: between the new position and the new log").await;
        let metadata = Promise { epoch: fence.epoch, metadata: &metadata.0 }.encode();
        let empty = StoredLog { trimmed: applied.checkpoint, last: applied.checkpoint, metadata };
        self.write_log(fence, move |_, _| Ok(LogChange::Set(empty))).await?;
        self.progress.send_modify(|progress| progress.is_stopped = false);
        Ok(())
    }

    /// Deletes the log table of an earlier release.
    pub(super) async fn drop_table(self: Arc<Self>) -> Result<()> {
        self.purge_rows(self.id.group, Priority::default()).await?;
        self.store.sync().await
    }

    /// Removes the log and the member's own keys on behalf of the coordinator of `epoch`.
    pub(super) async fn remove(self: Arc<Self>, epoch: u64) -> Result<()> {
        let workers = self.workers.clone();
        let task = workers.spawn(async move {
            let _guard = self.seal_lock.lock().await;
            self.store.check_epoch(epoch)?;
            self.remove_contents(epoch).await
        });
        task.await.map_err(task_error)?
    }

    /// Removes the log and the member's own keys. The caller must hold `seal_lock`.
    pub(super) async fn remove_contents(&self, epoch: u64) -> Result<()> {
        let _applier = self.stop_applier().await;
        self.store_position(None, &[]).await?;
        self.keys.purge(&self.store, epoch).await?;
        self.store.sync().await?;
        let removed = self.store.log().write(self.id, |_| Ok(LogChange::Remove)).await;
        self.progress.send_replace(Progress::default());
        removed.map(drop)
    }

    /// Deletes the keys of a fragment, without syncing the store.
    pub(super) async fn purge_rows(&self, fragment: u32, priority: Priority) -> Result<()> {
        self.store.purge_fragment_with(&self.keys.space, fragment, ANY_EPOCH, priority).await?;
        self.store.reset_size(&self.keys.space, fragment);
        Ok(())
    }

    async fn stop_applier(&self) -> MutexGuard<'_, Applier> {
        self.progress.send_modify(Progress::stop);
        self.revision.fetch_add(1, Ordering::SeqCst);
        self.discard_builds(..).await;
        let mut applier = self.applier.lock().await;
        *applier = Applier::default();
        applier
    }

    /// Durably replaces the position and adds definitions. This also syncs all earlier commits.
    async fn store_position(&self, applied: Option<Applied>, definitions: &[(FragmentId, String)]) -> Result<()> {
        let txn = self.begin();
        txn.require_durable();
        txn.use_reserve();
        for (fragment, definition) in definitions {
            self.keys.set_definition(&txn, *fragment, Some(definition.as_str()))?;
        }
        self.keys.set_applied(&txn, applied)?;
        txn.commit().await?;
        self.progress.send_modify(|progress| progress.applied = applied);
        Ok(())
    }
}
