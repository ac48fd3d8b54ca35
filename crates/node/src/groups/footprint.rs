//! Keeps commits apart whose locks would have kept them apart.
//!
//! The leader may lose a transaction's connection, and with it its locks, at any moment. Another transaction could then read the row that the first one has
//! logged a new image of, and log an image of its own that knows nothing of that. So a commit first *enters* with the hashes of all that it has locked, and
//! stays until its effect is in, or the leader is deposed; and it then writes its mark, which fails unless it still has its locks.
//!
//! Invariant: of two commits whose footprints conflict, the second writes its mark after the first has left. With locks that are intact that costs no wait
//! but for an answer that is on its way; and equal hashes of different values make one wait, never fail.

use atoll_model::{FragmentId, IndexId, Row, Table, Value, hash_values};
use atoll_ports::site::{LockMode, RowChange};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// What a transaction has locked.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Footprint(Vec<(u64, LockMode)>);

impl Footprint {
    /// A fragment as a whole: shared by those who write rows, exclusive for a change of its definition.
    pub(super) fn add_fragment(&mut self, fragment: FragmentId, mode: LockMode) {
        self.0.push((hash_values(&[&Value::Int8(fragment.0.into())]), mode));
    }

    /// Values of the key or of a unique index, in whichever fragment.
    pub(super) fn add<'a>(
        &mut self,
        table: &Table,
        index: Option<IndexId>,
        values: impl IntoIterator<Item = &'a Value>,
        mode: LockMode,
    ) {
        let order = [table.id.0.into(), index.map_or(0, |index| index.0.into())].map(Value::Int8);
        let mut all: Vec<&Value> = order.iter().collect();
        values.into_iter().for_each(|value| all.push(value));
        self.0.push((hash_values(&all), mode));
    }

    /// The keys that changes touch, and the unique values that they bring or take away.
    pub(super) fn add_changes(&mut self, table: &Table, changes: &[RowChange]) {
        let positions = |columns: &[_]| columns.iter().filter_map(|column| table.position(*column)).collect::<Vec<_>>();
        let unique = table.indexes.iter().filter(|index| index.unique).map(|index| (Some(index.id), &index.columns));
        for (index, columns) in [(None, &table.key)].into_iter().chain(unique) {
            let order = positions(columns);
            for change in changes {
                let rows: &[&Row] = match change {
                    RowChange::Insert(row) | RowChange::Delete(row) => &[row],
                    RowChange::Update { old, new } if order.iter().any(|at| !old[*at].matches(&new[*at])) => {
                        &[old, new]
                    }
                    RowChange::Update { new, .. } if index.is_none() => &[new],
                    RowChange::Update { .. } => &[],
                };
                for row in rows.iter().filter(|row| order.iter().all(|at| !row[*at].is_null())) {
                    self.add(table, index, order.iter().map(|at| &row[*at]), LockMode::Exclusive);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }
}

/// The footprints of commits that are under way at a leader.
#[derive(Default)]
pub(super) struct InFlight {
    /// How many share each hash, and how many have it for themselves: a commit may name one more than once.
    holders: Mutex<HashMap<u64, [u32; 2]>>,
    left: Notify,
}

/// A commit that has entered, until this is dropped.
pub(super) struct Flight(Arc<InFlight>, Footprint);

impl InFlight {
    /// Waits until no commit with a conflicting footprint is under way.
    pub(super) async fn enter(self: &Arc<Self>, footprint: Footprint) -> Flight {
        loop {
            let left = self.left.notified();
            if self.try_enter(&footprint) {
                return Flight(self.clone(), footprint);
            }
            left.await;
        }
    }

    fn try_enter(&self, footprint: &Footprint) -> bool {
        let mut holders = self.holders.lock();
        let conflicts = |(hash, mode): &(u64, LockMode)| {
            holders.get(hash).is_some_and(|[_, exclusive]| *exclusive > 0 || *mode == LockMode::Exclusive)
        };
        if footprint.0.iter().any(conflicts) {
            return false;
        }
        for (hash, mode) in &footprint.0 {
            holders.entry(*hash).or_default()[usize::from(*mode == LockMode::Exclusive)] += 1;
        }
        true
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        let mut holders = self.0.holders.lock();
        for (hash, mode) in &self.1.0 {
            let counts = holders.entry(*hash).or_default();
            counts[usize::from(*mode == LockMode::Exclusive)] -= 1;
            if *counts == [0, 0] {
                holders.remove(hash);
            }
        }
        drop(holders);
        self.0.left.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn who_conflicts_waits_until_the_other_has_left() {
        let (shared, exclusive) = (LockMode::Shared, LockMode::Exclusive);
        let all = Arc::new(InFlight::default());
        let enter = |hashes: &[(u64, LockMode)]| all.enter(Footprint(hashes.to_vec()));
        let first = enter(&[(1, shared), (2, shared), (2, exclusive)]).now_or_never();
        let beside = enter(&[(1, shared), (3, exclusive)]).now_or_never();
        assert!(first.is_some() && beside.is_some());

        let (mut reader, mut writer) = (enter(&[(2, shared)]).boxed(), enter(&[(1, exclusive)]).boxed());
        assert!((&mut reader).now_or_never().is_none() && (&mut writer).now_or_never().is_none());
        drop(first);
        assert!(reader.now_or_never().is_some() && (&mut writer).now_or_never().is_none());
        drop(beside);
        assert!(writer.now_or_never().is_some());
        assert!(all.holders.lock().is_empty());
    }
}
