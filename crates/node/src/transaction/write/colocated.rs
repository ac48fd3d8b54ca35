//! Finds the fragments of locked rows that are stored with their parent rows.
//!
//! In `READ COMMITTED`, a statement can lock a row that has followed its parent since the snapshot. The parent's
//! fragment in the snapshot is therefore only a guess, which the row's lock confirms.

use super::Writer;
use atoll_model::{ColumnMask, ErrorKind, Fragmentation, Result, Row, Table};
use atoll_ports::cluster::{FragmentKeys, WriteMode};
use atoll_ports::site::{Isolation, LockMode, LockWait, RowChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The weakest lock that the caller of a write holds on an old row.
const HELD: LockMode = LockMode::NoKeyExclusive;

impl Writer<'_> {
    /// Returns true if the snapshot may show a locked row of the table in another fragment.
    pub(super) fn may_have_followed_parent(&self, table: &Table) -> bool {
        matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. })
            && table.fragments.len() > 1
            && self.branches.options.isolation == Isolation::ReadCommitted
            // A standby has no other writer.
            && !matches!(self.mode, WriteMode::Replay(_))
    }

    /// Returns the fragment of each change's old row, if that is stored.
    pub(super) async fn locate_locked(&self, table: &Arc<Table>, changes: &[RowChange]) -> Result<Vec<Option<usize>>> {
        let mut guessed: BTreeMap<usize, Vec<(usize, &Row)>> = BTreeMap::new();
        for (number, change) in changes.iter().enumerate() {
            let (RowChange::Update { old, .. } | RowChange::Delete(old)) = change else { continue };
            let guess = match self.placement.place_in_snapshot(table, old).await {
                // The parent is newer than the snapshot.
                Err(error) if error.kind() == ErrorKind::ForeignKeyViolation => 0,
                placed => placed?,
            };
            guessed.entry(guess).or_default().push((number, old));
        }
        let mut sets: Vec<FragmentKeys> = vec![];
        let mut rows = vec![];
        for (guess, group) in guessed {
            sets.push((guess, group.iter().map(|(_, old)| table.key_of(old)).collect()));
            rows.extend(group.into_iter().map(|(number, old)| (number, old, guess)));
        }
        let locked = self.row_locks.lock_in_fragments(table, &sets, HELD, ColumnMask::NONE).await?;
        let mut positions = vec![None; changes.len()];
        for ((number, old, guess), locked) in rows.into_iter().zip(locked) {
            positions[number] = if locked.row.is_some() { Some(guess) } else { self.search(table, old, guess).await? };
        }
        Ok(positions)
    }

    async fn search(&self, table: &Arc<Table>, row: &Row, excluded: usize) -> Result<Option<usize>> {
        let keys = [table.key_of(row)];
        for position in (0..excluded).chain(excluded + 1..table.fragments.len()) {
            let locked =
                self.row_locks.lock_rows(table, position, &keys, HELD, LockWait::Wait, ColumnMask::NONE).await?;
            if locked.iter().any(|locked| locked.row.is_some()) {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }
}
