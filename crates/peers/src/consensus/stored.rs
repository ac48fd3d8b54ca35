//! The consensus state in a node's store, read or erased before Raft runs.
//!
//! Invariant: no [`Consensus`](super::Consensus) is open on the store during these calls.

use super::disk::Disk;
use super::log::{self, Log};
use super::members::{Member, roles};
use super::replica::{self, Replica};
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use atoll_storage::{Store, TxnOptions};
use openraft::{StorageHelper, StoredMembership};
use std::ops::Bound;
use std::sync::Arc;

/// The cluster state in a node's store, which may be out of date.
pub struct StoredState {
    replica: Replica,
    members: Vec<Member>,
}

impl StoredState {
    /// Reads the state without starting Raft.
    ///
    /// # Errors
    /// Returns `DataCorrupted`, `NotSupported` or `Io` if the store cannot be read.
    pub async fn read(store: &Arc<Store>) -> Result<StoredState> {
        let disk = Disk::new(store.clone());
        let mut log = Log::open(disk.clone())?;
        let mut replica = Replica::open(disk, log.arrivals.clone(), log.stored.clone())?;
        let state = StorageHelper::new(&mut log, &mut replica).get_membership().await.map_err(|error| {
            Error::new(ErrorKind::DataCorrupted, format!("could not read the members of the cluster: {error}"))
        })?;
        let membership = StoredMembership::new(None, state.effective().membership().clone());
        Ok(StoredState { replica, members: roles(&membership, None) })
    }

    /// Returns the cluster ID, if the node has joined a cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.replica.read(|state| state.head.cluster)
    }

    /// Returns the members of the cluster.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns a replicated value.
    pub fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.replica.read(|state| state.values.get(key).map(|value| value.to_vec()))
    }

    /// Atomically erases the vote, the log and the state. A stale store has lost votes and entries that it
    /// acknowledged, so its node must rejoin as a new node.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn erase(store: &Arc<Store>) -> Result<()> {
        let txn = store.begin(TxnOptions::default());
        for name in [log::SPACE, replica::SPACE] {
            let space = store.space(name)?;
            let keys = txn.scan(&space, Bound::Unbounded, Bound::Unbounded, false).map(|entry| Ok(entry?.0));
            keys.collect::<Result<Vec<_>>>()?.iter().try_for_each(|key| txn.delete(&space, key))?;
        }
        txn.use_reserve();
        txn.commit().await.map(drop)
    }
}
