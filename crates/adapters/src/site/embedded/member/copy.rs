//! Both ends of the copy that rebuilds a member: the reads of the donor, and the writes of the blank member.
//!
//! The donor keeps no state between two pieces. The blank member stages pieces in a transaction, which commits as a
//! bulk load.
//!
//! Invariant: the keys are committed together with the checkpoint that covers them. It is valid only while the member
//! has a position, which every release deletes before the first row.
//! Test: `interrupted_copy_keeps_only_what_its_checkpoint_covers`.

use super::{Member, blocking, mismatch_error};
use atoll_model::{Result, probes};
use atoll_ports::group::{Applied, Blob, CopiedPiece, CopyRange, Fence, FragmentOutline, PIECE_BYTES};
use atoll_storage::kv::Priority;
use atoll_storage::rows::key_prefix;
use atoll_storage::{Txn, TxnOptions};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a donor looks for a snapshot with exact sizes, and the interval between its attempts.
pub(super) const OUTLINE_TIMEOUT: Duration = Duration::from_secs(1);
const OUTLINE_INTERVAL: Duration = Duration::from_millis(10);

/// The state of a donor at the start of a copy.
struct Outline {
    applied: Applied,
    fragments: Vec<FragmentOutline>,
    /// False if the sizes include commits after `applied`.
    is_exact: bool,
}

impl Member {
    /// Returns the position and the fragments of a donor.
    ///
    /// The blank member adds the entries after the position to these sizes, so they must not include any of them. That
    /// may never be so on a busy leader. After `limit`, the few commits that it has not applied yet are counted twice.
    pub(super) async fn outline(
        self: &Arc<Self>,
        fence: Fence,
        limit: Duration,
    ) -> Result<(Applied, Vec<FragmentOutline>)> {
        let deadline = Instant::now() + limit;
        loop {
            let member = self.clone();
            let outline = blocking(move || member.read_outline(fence)).await?;
            if outline.is_exact || Instant::now() >= deadline {
                return Ok((outline.applied, outline.fragments));
            }
            sleep(OUTLINE_INTERVAL).await;
        }
    }

    /// Blocks the calling thread.
    fn read_outline(&self, fence: Fence) -> Result<Outline> {
        let (txn, applied) = self.donor_snapshot(fence)?;
        let view = txn.view(&self.keys.space);
        // A marker stands for a commit that is ahead of the position.
        let mut is_exact = self.keys.markers(&txn)?.is_empty();
        let mut fragments = vec![];
        for (id, definition) in self.keys.definitions(&txn)? {
            let size = self.store.fragment_size(&self.keys.space, id.0);
            is_exact &= size.last_commit <= view.complete_through();
            fragments.push(FragmentOutline { id, definition, rows: size.rows, bytes: size.bytes });
        }
        Ok(Outline { applied, fragments, is_exact })
    }

    /// Reads the first piece of a range. Blocks the calling thread.
    pub(super) fn copy(&self, fence: Fence, range: CopyRange) -> Result<CopiedPiece> {
        let (txn, applied) = self.donor_snapshot(fence)?;
        let CopyRange { mut fragments, next_key } = range;
        let bytes = probes::threshold("member: bytes of a piece", 1024, PIECE_BYTES);
        let ids = fragments.iter().map(|fragment| fragment.0);
        let (piece, next_key) = txn.copy_piece(&self.keys.space, ids, &next_key.0, bytes)?;
        let rest = next_key.map(|key| {
            let begun = fragments.partition_point(|fragment| key_prefix(fragment.0, 0) <= key);
            fragments.drain(..begun.saturating_sub(1));
            CopyRange { fragments, next_key: key.into() }
        });
        Ok(CopiedPiece { piece: piece.into(), applied: applied.index, rest })
    }

    /// Returns a new snapshot with its position.
    fn donor_snapshot(&self, fence: Fence) -> Result<(Txn, Applied)> {
        let txn = self.store.begin(TxnOptions::default());
        // In this order, the snapshot has no entry of a later driver.
        self.check_fence(fence)?;
        let applied = self.keys.complete_position(&txn)?.ok_or_else(|| mismatch_error("its rows are incomplete"))?;
        Ok((txn, applied))
    }

    /// Returns the checkpoint of an unfinished copy. Blocks the calling thread.
    pub(super) fn copy_checkpoint(&self) -> Result<Option<Blob>> {
        let txn = self.store.begin(TxnOptions::default());
        if self.keys.applied(&txn)?.is_none() {
            return Ok(None);
        }
        self.keys.copy_checkpoint(&txn)
    }

    /// Stores the definitions before any key, so that the keys of an abandoned copy can be found and purged.
    pub(super) async fn begin_copy(self: Arc<Self>, fragments: Vec<FragmentOutline>, checkpoint: Blob) -> Result<()> {
        let txn = self.begin();
        for FragmentOutline { id, definition, rows, bytes } in fragments {
            self.keys.set_definition(&txn, id, Some(definition.as_str()))?;
            txn.record_size_change(&self.keys.space, id.0, rows.cast_signed(), bytes.cast_signed());
        }
        self.keys.set_applied(&txn, Some(Applied::default()))?;
        self.keys.set_copy_checkpoint(&txn, Some(&checkpoint))?;
        txn.commit().await.map(drop)
    }

    pub(super) async fn stage(self: Arc<Self>, piece: Blob) -> Result<()> {
        let txn = self.take_staged();
        let space = self.keys.space.clone();
        let txn = blocking(move || txn.import(&space, &piece.0).map(|()| txn)).await?;
        *self.staged.lock() = Some(txn);
        Ok(())
    }

    pub(super) async fn save_copy(self: Arc<Self>, checkpoint: Blob) -> Result<()> {
        let txn = self.take_staged();
        txn.set_load_priority(Priority::low());
        self.keys.set_copy_checkpoint(&txn, Some(&checkpoint))?;
        txn.commit().await.map(drop)
    }

    pub(super) async fn end_copy(self: Arc<Self>) -> Result<()> {
        let txn = self.begin();
        txn.require_durable();
        txn.use_reserve();
        self.keys.set_copy_checkpoint(&txn, None)?;
        txn.commit().await.map(drop)
    }

    fn take_staged(&self) -> Txn {
        self.staged.lock().take().unwrap_or_else(|| self.begin())
    }
}
