//! Writes a replica's data to the node's store.
//!
//! Raft stops permanently when a write fails. A temporarily full disk should not stop it, because nothing is written in
//! that case, so the write is retried until there is space. In the meantime this node rejects all Raft requests. The
//! other nodes continue without it, and no backlog builds up here.

use atoll_model::{ErrorKind, Result};
use atoll_storage::{Store, Txn, TxnOptions};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::RwLock;

use super::retry::RetryLogger;

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) store: Arc<Store>,
    /// The number of writes that are waiting for disk space.
    blocked_writes: Arc<AtomicUsize>,
    /// Each write in progress holds a shared lock.
    writes: Arc<RwLock<()>>,
}

impl Disk {
    pub(super) fn new(store: Arc<Store>) -> Disk {
        Disk { store, blocked_writes: Arc::default(), writes: Arc::default() }
    }

    /// Returns true if a write is waiting for disk space.
    pub(super) fn is_full(&self) -> bool {
        self.blocked_writes.load(Ordering::Relaxed) > 0
    }

    /// Returns true if a write is waiting for the store, which may be busy with a large commit.
    pub(super) fn is_busy(&self) -> bool {
        self.writes.try_write().is_err() && !self.is_full()
    }

    /// Commits the writes that `put` makes, calling it again for each attempt.
    ///
    /// # Errors
    /// Returns the store's errors, except for a full disk, which is retried.
    pub(super) async fn commit(&self, durable: bool, put: impl Fn(&Txn) -> Result<()>) -> Result<()> {
        let mut retry = RetryLogger::new("a write of the cluster's replicated state to disk");
        let mut is_blocked = false;
        let _writing = self.writes.read().await;
        let result = loop {
            let txn = self.store.begin(TxnOptions { synchronous_commit: durable, ..TxnOptions::default() });
            txn.use_reserve();
            // A write that need not be durable is repeated from the log after a crash.
            txn.defer_sync();
            put(&txn)?;
            match txn.commit().await {
                Err(error) if error.kind() == ErrorKind::DiskFull && self.store.write_error().is_none() => {
                    if !std::mem::replace(&mut is_blocked, true) {
                        self.blocked_writes.fetch_add(1, Ordering::Relaxed);
                    }
                    retry.wait(&error).await;
                }
                result => break result.map(drop),
            }
        };
        if is_blocked {
            self.blocked_writes.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }
}
