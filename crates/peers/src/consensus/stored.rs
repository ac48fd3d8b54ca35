//! The consensus state in a node's store, read or erased before Raft runs.
//!
//! Invariant: no [`Consensus`](super::Consensus) is open on the store during these calls.

use super::disk::Disk;
use super::entry::Batch;
use super::log::{self, Log};
use super::members::{Member, roles};
use super::replica::{self, Replica};
use super::upgrade::UpgradeStage;
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use atoll_storage::{Store, TxnOptions};
use openraft::{EntryPayload, StorageHelper, StoredMembership};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The cluster state in a node's store, which may be out of date.
pub struct StoredState {
    replica: Replica,
    members: Vec<Member>,
    has_lost_end: bool,
}

/// The replicated values after all entries in a node's log. A follower may be the only survivor of the majority that
/// committed its last entries, without knowing that they are committed.
pub struct NewestValues {
    /// The Raft term and index of the last entry.
    pub position: (u64, u64),
    /// The values by key.
    pub values: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl NewestValues {
    /// Reads the values without starting Raft. Returns `None` if the store belongs to no cluster.
    ///
    /// # Errors
    /// As [`StoredState::read`].
    pub fn read(store: &Arc<Store>) -> Result<Option<NewestValues>> {
        let disk = Disk::new(store.clone());
        let log = Log::open(disk.clone())?;
        let replica = Replica::open(disk, log.arrivals.clone(), log.stored.clone())?;
        let mut state = replica.read(Clone::clone);
        let applied = *replica.index().borrow();
        for entry in log.entries(applied + 1.., usize::MAX)? {
            if let EntryPayload::Normal(Batch(commands)) = &entry.payload {
                commands.iter().for_each(|command| state.apply(command, |_| ()));
            }
        }
        let position = log.last().map_or((0, applied), |last| (last.leader_id.term, last.index.max(applied)));
        let values = state.values.iter().map(|(key, value)| (key.clone(), value.to_vec())).collect();
        Ok(state.head.cluster.map(|_| NewestValues { position, values }))
    }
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
        Ok(StoredState { replica, members: roles(&membership, None), has_lost_end: log.has_lost_end()? })
    }

    /// Returns true if the store has lost a vote or entries that this node acknowledged.
    pub fn has_lost_end(&self) -> bool {
        // An erased state is behind the record of its predecessor.
        self.has_lost_end && self.cluster().is_some()
    }

    /// Returns the cluster ID, if the node has joined a cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.replica.read(|state| state.head.cluster)
    }

    /// See [`Consensus::upgrade_stage`](super::Consensus::upgrade_stage).
    pub fn upgrade_stage(&self) -> UpgradeStage {
        UpgradeStage::of(&self.replica)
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
