//! Checks that nothing that a serializable transaction read at a past time has changed since.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use atoll_model::{CommitTime, Result};
use fjall::Slice;
use parking_lot::RwLock;

use super::past::Past;
use super::{UndoLog, fragment_of, overlay};
use crate::kv::reads::{Range, ReadSet, serialization_failure};
use crate::kv::snapshots::Published;
use crate::kv::space::Space;

#[derive(Default)]
struct FragmentReads<'a> {
    keys: Vec<&'a Slice>,
    ranges: Vec<&'a Range>,
}

impl Past {
    /// Returns true if any of the keys or ranges has changed. A load counts as a change of every range.
    fn affects(self: &Arc<Self>, reads: &FragmentReads<'_>) -> Result<bool> {
        let has_loads = !self.changes.loads.is_empty();
        for key in reads.keys.iter().filter(|key| has_loads || !self.is_unlisted(key)) {
            if self.has_changed(key, self.snapshot.read(&self.space, key)?.as_deref())? {
                return Ok(true);
            }
        }
        for entry in reads.ranges.iter().flat_map(|range| overlay::records(self, range, false)) {
            if entry?.1.is_some() {
                return Ok(true);
            }
        }
        Ok(has_loads && !reads.ranges.is_empty())
    }
}

/// Checks that no published commit after `at` has changed what a transaction has read. Returns the stamp after which
/// the committer must continue the check.
///
/// # Errors
/// `SerializationFailure`, or as `PastView::open`.
pub(crate) fn validate_reads(
    undo: &UndoLog,
    snapshot: &Arc<Published>,
    spaces: &RwLock<Vec<Arc<Space>>>,
    reads: &ReadSet,
    at: CommitTime,
) -> Result<u64> {
    for (index, keys, ranges) in reads.sites() {
        if !undo.generations.read().may_have_changed(index, at) {
            continue;
        }
        let mut by_fragment = BTreeMap::<u32, FragmentReads<'_>>::new();
        for (fragment, key) in keys.filter_map(|key| Some((fragment_of(key)?, key))) {
            by_fragment.entry(fragment).or_default().keys.push(key);
        }
        for range in ranges {
            // Only a read set that has outgrown its memory has a range without a lower bound.
            let (Bound::Included(lower) | Bound::Excluded(lower)) = &range.0 else {
                return Err(serialization_failure());
            };
            if let Some(fragment) = fragment_of(lower) {
                by_fragment.entry(fragment).or_default().ranges.push(range);
            }
        }
        let space = spaces.read()[index as usize].clone();
        for (fragment, reads) in by_fragment {
            if let Some(past) = Past::find(undo, snapshot, &space, fragment, at)?
                && Arc::new(past).affects(&reads)?
            {
                return Err(serialization_failure());
            }
        }
    }
    Ok(snapshot.timestamp)
}
