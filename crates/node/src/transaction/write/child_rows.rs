//! Locks the [children](super::children) that a search has found, and returns them in chunks of bounded size.
//!
//! Locking returns each row's current version, and fails with 40001 if the isolation level requires it. A row that is
//! gone, or that no longer references a parent of its set, is left out.

use super::children::{ChildKey, ChildKeyCodec, ChildKeys, ChildQuery, LostValues, ParentSet};
use crate::transaction::row_locks::RowLocker;
use atoll_model::{Result, Row, Value, probes};
use atoll_ports::cluster::FragmentKeys;
use atoll_ports::site::LockMode;
use atoll_ports::spool::{Allowance, Codec as _, IntoIter, Rows};
use std::iter::Peekable;
use std::ops::Range;

/// The number of rows in the first request, whose size is unknown. Later requests are sized by the rows so far.
const FIRST_LOCK_ROWS: usize = 1024;

/// A locked row, with the position of its parent.
pub(super) struct Child {
    pub(super) parent: usize,
    pub(super) fragment: usize,
    pub(super) row: Row,
}

/// The children that are still to be locked.
pub(super) struct ChildRows<'a> {
    row_locks: &'a RowLocker<'a>,
    query: ChildQuery<'a>,
    parents: &'a [LostValues],
    mode: LockMode,
    keys: Peekable<IntoIter<ChildKeyCodec>>,
    /// The number of rows in the next request.
    lock_rows: usize,
    /// True if all rows must form one chunk.
    is_indivisible: bool,
}

impl<'a> ChildRows<'a> {
    pub(super) fn new(
        row_locks: &'a RowLocker<'a>,
        query: ChildQuery<'a>,
        parents: &'a [LostValues],
        keys: ChildKeys,
        mode: LockMode,
    ) -> Self {
        let lock_rows = probes::threshold("foreign key: children in the first lock", 1, FIRST_LOCK_ROWS);
        ChildRows {
            row_locks,
            query,
            parents,
            mode,
            keys: keys.into_iter().peekable(),
            lock_rows,
            is_indivisible: false,
        }
    }

    /// Makes the next chunk the only one.
    pub(super) fn keep_together(&mut self) {
        self.is_indivisible = true;
    }

    pub(super) fn has_more(&mut self) -> bool {
        self.keys.peek().is_some()
    }

    /// Locks the next children, and returns them in the order of their parents.
    pub(super) async fn next_chunk(&mut self) -> Result<Vec<Child>> {
        let row_locks = self.row_locks;
        let max_bytes = Allowance::limit(&row_locks.node.spill);
        let mut chunk = vec![];
        let mut bytes: usize = 0;
        while (bytes < max_bytes || self.is_indivisible)
            && let Some((positions, keys)) = self.next_keys()?
        {
            let ChildQuery { child, needed, .. } = self.query;
            let mut locked = row_locks.lock_in_fragments(child, &keys, self.mode, needed).await?.into_iter();
            let set = ParentSet::new(self.query, &self.parents[positions.clone()]);
            for (fragment, keys) in &keys {
                for row in locked.by_ref().take(keys.len()).filter_map(|locked| locked.row) {
                    let values: Vec<&Value> = set.positions.iter().map(|position| &row[*position]).collect();
                    if let Some(parent) = set.parent_of(*fragment, &values) {
                        bytes += Rows::size(&row);
                        chunk.push(Child { parent: positions.start + parent, fragment: *fragment, row });
                    }
                }
            }
            if let Some(rows) = (max_bytes / 2 * chunk.len()).checked_div(bytes) {
                self.lock_rows = rows.max(1);
            }
        }
        chunk.sort_by_key(|child| child.parent);
        Ok(chunk)
    }

    /// Takes the keys for one request, which belong to one set of parents.
    fn next_keys(&mut self) -> Result<Option<(Range<usize>, Vec<FragmentKeys>)>> {
        let Some(ChildKey { parents, fragment, key }) = self.keys.next().transpose()? else { return Ok(None) };
        let mut by_fragment: Vec<FragmentKeys> = vec![(fragment, vec![key])];
        for _ in 1..self.lock_rows {
            let is_in_set = |next: &Result<ChildKey>| next.as_ref().is_ok_and(|next| next.parents == parents);
            let Some(Ok(ChildKey { fragment, key, .. })) = self.keys.next_if(is_in_set) else { break };
            match by_fragment.last_mut() {
                Some((last, keys)) if *last == fragment => keys.push(key),
                _ => by_fragment.push((fragment, vec![key])),
            }
        }
        Ok(Some((parents, by_fragment)))
    }
}
