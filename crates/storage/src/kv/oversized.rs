//! Spaces out the commits that exceed the size of a round, and are not [ingested](super::ingestion).
//!
//! Such a commit enters a memtable as a whole, however large that gets. The next one therefore waits until this
//! memtable is flushed. Other commits overtake it meanwhile, so they wait for at most one oversized commit.
//!
//! Invariant: no commit waits for longer than [`MAX_FLUSH_WAIT`] after the last oversized one. Test:
//! `oversized_commit_waits_for_the_flush_of_the_last_one`.

use super::shared::Shared;
use super::space::Space;
use super::writes::WriteSet;
use fjall::{AbstractTree as _, Keyspace};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest wait for a flush. Other commits may keep the tree flushing, or the flush may have failed.
const MAX_FLUSH_WAIT: Duration = Duration::from_secs(60);

/// Decides which commits wait for a flush.
#[derive(Default)]
pub(super) struct OversizedCommits {
    /// The time of the last oversized commit, and the trees that it has written.
    last: Option<(Instant, Vec<Arc<Space>>)>,
}

impl OversizedCommits {
    /// Records a commit that has been written.
    pub(super) fn record(&mut self, shared: &Shared, writes: &WriteSet) {
        if is_oversized(shared, writes) {
            self.last = Some((Instant::now(), writes.parts().iter().map(|part| part.space.clone()).collect()));
        }
    }

    /// Returns the space for whose flush a commit must wait, if there is one.
    pub(super) fn awaited_space(&self, shared: &Shared, writes: &WriteSet) -> Option<Arc<Space>> {
        let (written_at, spaces) = self.last.as_ref()?;
        if !is_oversized(shared, writes) || written_at.elapsed() >= MAX_FLUSH_WAIT {
            return None;
        }
        spaces.iter().find(|space| awaits_flush(shared, &space.keyspace)).cloned()
    }
}

fn is_oversized(shared: &Shared, writes: &WriteSet) -> bool {
    writes.parts().iter().map(|part| part.journaled().bytes()).sum::<usize>() > shared.options.group_bytes
}

/// Returns true if a tree has a full memtable, and makes sure that it is flushed.
fn awaits_flush(shared: &Shared, keyspace: &Keyspace) -> bool {
    let is_full = keyspace.tree.active_memtable().size() > shared.options.memtable_bytes;
    // After an error, the commit goes ahead and fails.
    keyspace.sealed_memtable_count() > 0 || (is_full && keyspace.rotate_memtable().is_ok())
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use fjall::AbstractTree as _;
    use std::pin::pin;
    use std::task::{Context, Waker};

    #[test]
    fn oversized_commit_waits_for_the_flush_of_the_last_one() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options =
            StoreOptions { group_bytes: 1 << 20, memtable_bytes: 1 << 20, disk_reserve: 0, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        let space = store.space("main")?;
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let write = |key: &[u8], bytes: usize| {
            let txn = store.begin(TxnOptions::default());
            txn.put(&space, key, &vec![7; bytes]).map(|()| txn)
        };
        let flush_lock = space.keyspace.tree.get_flush_lock();
        runtime.block_on(write(b"first", 2 << 20)?.commit())?;

        let second = write(b"second", 2 << 20)?;
        let mut commit = pin!(second.commit());
        assert!(commit.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let small_stamp = runtime.block_on(write(b"small", 10)?.commit())?;
        drop(flush_lock);
        assert!(runtime.block_on(commit)? > small_stamp);
        Ok(())
    }
}
