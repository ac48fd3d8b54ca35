//! Serializes conflicting commits on the leader of a replica group, even if their locks are lost.
//!
//! The leader can lose a transaction's connection, and with it the locks, at any time. Another transaction could then
//! read a row for which the first has logged a new image, and log an image that overwrites that change. To prevent
//! this, a commit first registers its *footprint*: the hashes of everything that it has locked. The footprint stays
//! registered until the transaction has committed on the leader or the leader is deposed. After registering, the
//! transaction writes its *commit marker*, a row that records the commit on the leader. That write fails if the
//! connection, and therefore the locks, were lost.
//!
//! A *resident* leader, which is in the driver's process, cannot lose locks, so its footprints list only
//! fragments. So does the footprint of a very large transaction. On any other leader, such a footprint conflicts with
//! every commit to those fragments, except for the commit record of a prepared transaction.
//!
//! Invariant: if the footprints of two commits conflict, the second writes its marker after the first has unregistered.
//! With intact locks, the only added wait is for a response that is already in transit. A hash collision causes a wait,
//! never a failure. Tests: `conflicting_commit_waits_for_earlier_one`,
//! `no_lost_update_when_connection_loses_its_locks`.

use atoll_model::{FragmentId, IndexId, Row, Table, Value, hash_values};
use atoll_ports::site::{LockMode, RowChange};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// The mode of a fragment whose locked rows are not listed.
const UNLISTED: LockMode = LockMode::NoKeyExclusive;

/// The hashes and modes of a transaction's locks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Footprint(Vec<(u64, LockMode)>);

impl Footprint {
    /// Adds a lock on a whole fragment: shared for row writes, exclusive for DDL.
    pub(crate) fn add_fragment(&mut self, fragment: FragmentId, mode: LockMode) {
        self.0.push((fragment_hash(fragment), mode));
    }

    /// Adds locks on unspecified rows of a fragment.
    pub(crate) fn add_unlisted(&mut self, fragment: FragmentId) {
        let lock = (fragment_hash(fragment), UNLISTED);
        if !self.0.iter().rev().take_while(|(_, mode)| *mode == UNLISTED).any(|other| *other == lock) {
            self.0.push(lock);
        }
    }

    /// Returns the footprint to register on a leader. Unlisted rows are a shared lock on a resident one.
    pub(crate) fn on_leader(&self, is_resident: bool) -> Footprint {
        let unlisted = if is_resident { LockMode::Shared } else { UNLISTED };
        Footprint(self.0.iter().map(|&(hash, mode)| (hash, if mode == UNLISTED { unlisted } else { mode })).collect())
    }

    /// Adds a lock on a value of the primary key or a unique index, independent of the fragment.
    pub(crate) fn add<'a>(
        &mut self,
        table: &Table,
        index: Option<IndexId>,
        values: impl IntoIterator<Item = &'a Value>,
        mode: LockMode,
    ) {
        let index_key = [table.id.0.into(), index.map_or(0, |index| index.0.into())].map(Value::Int8);
        let mut all: Vec<&Value> = index_key.iter().collect();
        values.into_iter().for_each(|value| all.push(value));
        self.0.push((hash_values(&all), mode));
    }

    /// Adds the keys that `changes` affects, and the unique values that it inserts or removes.
    pub(crate) fn add_changes(&mut self, table: &Table, changes: &[RowChange]) {
        let positions = |columns: &[_]| columns.iter().filter_map(|column| table.position(*column)).collect::<Vec<_>>();
        let unique = table.indexes.iter().filter(|index| index.unique).map(|index| (Some(index.id), &index.columns));
        for (index, columns) in [(None, &table.key)].into_iter().chain(unique) {
            let column_positions = positions(columns);
            for change in changes {
                let rows: &[&Row] = match change {
                    RowChange::Insert(row) | RowChange::Delete(row) => &[row],
                    RowChange::Update { old, new }
                        if column_positions.iter().any(|position| !old[*position].matches(&new[*position])) =>
                    {
                        &[old, new]
                    }
                    RowChange::Update { new, .. } if index.is_none() => &[new],
                    RowChange::Update { .. } => &[],
                };
                for row in rows.iter().filter(|row| column_positions.iter().all(|position| !row[*position].is_null())) {
                    self.add(
                        table,
                        index,
                        column_positions.iter().map(|position| &row[*position]),
                        LockMode::Exclusive,
                    );
                }
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }
}

fn fragment_hash(fragment: FragmentId) -> u64 {
    hash_values(&[&Value::Int8(fragment.0.into())])
}

/// The holders for which a commit waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rivals {
    All,
    /// For a branch that writes only a commit record. Apart from a seal, which lists it, nothing else has its key. The
    /// unlisted rows of the outbox may be those of the prepared transaction that the branch is to commit.
    Listed,
}

/// The number of holders of a hash. A commit may list a hash more than once.
#[derive(Default, PartialEq, Eq)]
struct Holders {
    shared: u32,
    exclusive: u32,
    unlisted: u32,
}

impl Holders {
    fn count(&mut self, mode: LockMode) -> &mut u32 {
        match mode {
            LockMode::Exclusive => &mut self.exclusive,
            UNLISTED => &mut self.unlisted,
            _ => &mut self.shared,
        }
    }

    fn blocks(&self, mode: LockMode, rivals: Rivals) -> bool {
        matches!(mode, LockMode::Exclusive | UNLISTED)
            || self.exclusive > 0
            || (self.unlisted > 0 && rivals == Rivals::All)
    }
}

/// The footprints of the commits in flight on a leader.
#[derive(Default)]
pub(crate) struct InFlightCommits {
    holders: Mutex<HashMap<u64, Holders>>,
    released: Notify,
}

/// Keeps a commit's footprint registered until it is dropped.
pub(crate) struct InFlightGuard(Arc<InFlightCommits>, Footprint);

impl InFlightCommits {
    /// Waits until no conflicting commit is in flight, and registers `footprint`.
    pub(crate) async fn register(self: &Arc<Self>, footprint: Footprint, rivals: Rivals) -> InFlightGuard {
        loop {
            let released = self.released.notified();
            if self.try_register(&footprint, rivals) {
                return InFlightGuard(self.clone(), footprint);
            }
            released.await;
        }
    }

    /// Returns true if a commit in flight has changed a fragment as a whole.
    pub(crate) fn has_claim_on(&self, fragment: FragmentId) -> bool {
        let holders = self.holders.lock();
        !holders.is_empty() && holders.get(&fragment_hash(fragment)).is_some_and(|holders| holders.exclusive > 0)
    }

    /// Registers a transaction that an earlier leader prepared. Such transactions do not conflict with each other, even
    /// if their footprints do.
    pub(crate) fn register_inherited(self: &Arc<Self>, footprint: Footprint) -> InFlightGuard {
        add_holder(&mut self.holders.lock(), &footprint);
        InFlightGuard(self.clone(), footprint)
    }

    fn try_register(&self, footprint: &Footprint, rivals: Rivals) -> bool {
        let mut holders = self.holders.lock();
        let conflicts =
            |(hash, mode): &(u64, LockMode)| holders.get(hash).is_some_and(|holders| holders.blocks(*mode, rivals));
        if footprint.0.iter().any(conflicts) {
            return false;
        }
        add_holder(&mut holders, footprint);
        true
    }
}

fn add_holder(holders: &mut HashMap<u64, Holders>, footprint: &Footprint) {
    for (hash, mode) in &footprint.0 {
        *holders.entry(*hash).or_default().count(*mode) += 1;
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut holders = self.0.holders.lock();
        for (hash, mode) in &self.1.0 {
            let counts = holders.entry(*hash).or_default();
            *counts.count(*mode) -= 1;
            if *counts == Holders::default() {
                holders.remove(hash);
            }
        }
        drop(holders);
        self.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn unlisted_rows_conflict_only_where_locks_can_be_lost() {
        let mut unlisted = Footprint::default();
        let mut listed = Footprint::default();
        [1, 2, 1].into_iter().for_each(|fragment| unlisted.add_unlisted(FragmentId(fragment)));
        listed.add_fragment(FragmentId(2), LockMode::Shared);
        assert_eq!(unlisted.len(), 2);
        for is_resident in [false, true] {
            let in_flight = Arc::new(InFlightCommits::default());
            let _inherited = in_flight.register_inherited(unlisted.on_leader(is_resident));
            assert_eq!(in_flight.register(listed.clone(), Rivals::All).now_or_never().is_some(), is_resident);
        }
    }

    #[test]
    fn commit_record_waits_for_its_seal_but_not_for_unlisted_rows() {
        let outbox = FragmentId(1);
        let in_flight = Arc::new(InFlightCommits::default());
        let mut held = Footprint::default();
        held.add_unlisted(outbox);
        let _held = in_flight.register_inherited(held.on_leader(false));
        let mut record = Footprint(vec![(7, LockMode::Exclusive)]);
        record.add_fragment(outbox, LockMode::Shared);
        let is_admitted = || in_flight.register(record.clone(), Rivals::Listed).now_or_never().is_some();
        assert!(is_admitted());
        let _seal = in_flight.register_inherited(record.clone());
        assert!(!is_admitted());
    }

    #[test]
    fn conflicting_commit_waits_for_earlier_one() {
        let shared = LockMode::Shared;
        let exclusive = LockMode::Exclusive;
        let in_flight = Arc::new(InFlightCommits::default());
        let register = |hashes: &[(u64, LockMode)]| in_flight.register(Footprint(hashes.to_vec()), Rivals::All);
        let first = register(&[(1, shared), (2, shared), (2, exclusive)]).now_or_never();
        let compatible = register(&[(1, shared), (3, exclusive)]).now_or_never();
        assert!(first.is_some() && compatible.is_some());

        let mut reader = register(&[(2, shared)]).boxed();
        let mut writer = register(&[(1, exclusive)]).boxed();
        assert!((&mut reader).now_or_never().is_none() && (&mut writer).now_or_never().is_none());
        drop(first);
        assert!(reader.now_or_never().is_some() && (&mut writer).now_or_never().is_none());
        drop(compatible);
        assert!(writer.now_or_never().is_some());
        assert!(in_flight.holders.lock().is_empty());
    }
}
