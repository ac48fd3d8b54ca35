//! The ranges of values that a node has taken from sequences whose `CACHE` is above 1. The node's sessions share them.
//!
//! Invariant: the coordinator has allocated every value in a range to this node alone. A call that begins after a range
//! was discarded gets no value that was requested before.

use atoll_model::{Catalog, ErrorKind, RelationId, Result, Sequence};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The unused values of each sequence. A range is locked while it is refilled.
#[derive(Default)]
pub(crate) struct SequenceRanges(Mutex<HashMap<RelationId, Arc<tokio::sync::Mutex<Range>>>>);

#[derive(Default)]
struct Range {
    next: i64,
    remaining: u32,
}

/// Returns the number of values that a node takes at once. A cycling sequence has no ranges, because the coordinator
/// would allocate an idle node's values again.
pub(crate) fn range_size(sequence: &Sequence) -> u32 {
    sequence.traits.cache.filter(|_| !sequence.cycle).map_or(1, |cache| u32::try_from(cache).unwrap_or(u32::MAX))
}

impl SequenceRanges {
    /// Returns the first of `count` consecutive values. `allocate` does the same at the coordinator.
    ///
    /// # Errors
    /// The errors of `allocate`.
    pub(crate) async fn next<F: Future<Output = Result<i64>>>(
        &self,
        sequence: &Sequence,
        count: u32,
        allocate: impl Fn(u32) -> F,
    ) -> Result<i64> {
        let range = self.0.lock().entry(sequence.id).or_default().clone();
        let mut range = range.lock().await;
        let count = count.max(1);
        if range.remaining < count {
            // A multiple of `count` wastes no values if statements insert equally many rows.
            let size = count.max(range_size(sequence) / count * count);
            *range = match allocate(size).await {
                Err(error) if error.kind() == ErrorKind::SequenceExhausted => {
                    Range { next: allocate(count).await?, remaining: count }
                }
                first => Range { next: first?, remaining: size },
            };
        }
        let first = range.next;
        // The result is exact unless it lies beyond the range.
        range.next = first.wrapping_add(sequence.increment.wrapping_mul(count.into()));
        range.remaining -= count;
        Ok(first)
    }

    /// Discards a sequence's range, including one that is being requested.
    pub(crate) fn discard(&self, sequence: RelationId) {
        self.0.lock().remove(&sequence);
    }

    /// Discards the ranges of the sequences that were altered or dropped.
    pub(crate) fn discard_altered(&self, before: &Catalog, after: &Catalog) {
        self.0
            .lock()
            .retain(|id, _| after.sequences().get(id).is_some_and(|new| before.sequences().get(id) == Some(new)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::SequenceTraits;

    #[tokio::test]
    async fn range_that_is_discarded_while_it_is_requested_is_not_kept() -> Result<()> {
        let id = RelationId(1);
        let traits = SequenceTraits { cache: Some(10), ..SequenceTraits::default() };
        let name = "s".into();
        let sequence =
            Sequence { id, name, start: 99, increment: -2, min: 0, max: 99, cycle: false, traits, owned_by: None };
        let ranges = SequenceRanges::default();
        let interrupted = |_| {
            ranges.discard(id);
            std::future::ready(Ok(99))
        };
        assert_eq!(ranges.next(&sequence, 1, interrupted).await?, 99);
        for (count, expected) in [(1, 50), (3, 48), (6, 42), (1, 50)] {
            assert_eq!(ranges.next(&sequence, count, |_| std::future::ready(Ok(50))).await?, expected);
        }
        Ok(())
    }
}
