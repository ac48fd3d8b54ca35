//! The ranges of values that a node has taken from sequences whose `CACHE` is above 1, or that regional tables own. The
//! node's sessions share them.
//!
//! Invariant: the coordinator has allocated every value in a range to this node alone. A call that begins after a range
//! was discarded gets no value that was requested before.

use atoll_model::{Catalog, ErrorKind, RelationId, Result, Sequence};
use atoll_ports::task::{self, Task};
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The size of the first range of a regional table's sequence. It doubles whenever a refill comes too late.
const MIN_REGIONAL_SIZE: u32 = 64;
const MAX_REGIONAL_SIZE: u32 = 1 << 16;

/// A range that grows holds at most this fraction of all values, because a restart loses the rest of it.
const MIN_RANGES_IN_SEQUENCE: u64 = 1024;

/// The unused values of each sequence. A range is locked while it is refilled.
#[derive(Default)]
pub(crate) struct SequenceRanges(Mutex<HashMap<RelationId, Arc<tokio::sync::Mutex<Range>>>>);

#[derive(Default)]
struct Range {
    next: i64,
    remaining: u32,
    /// The size to which refills have grown.
    grown_size: u32,
    /// The request for the next range, and its size.
    refill: Option<(Task<Result<i64>>, u32)>,
}

/// How a node takes the values of a sequence.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RangePolicy {
    /// The number of values that it takes at once, at first.
    size: u32,
    /// True if it requests the next range in advance, because the coordinator may be far away.
    refills_ahead: bool,
}

impl RangePolicy {
    /// Returns `None` if each value comes from the coordinator. A cycling sequence has no ranges, because the
    /// coordinator would allocate an idle node's values again.
    pub(crate) fn of(catalog: &Catalog, sequence: &Sequence) -> Option<RangePolicy> {
        let refills_ahead = catalog.placement().is_regional_sequence(sequence);
        let size = match sequence.traits.cache.filter(|cache| *cache > 1) {
            Some(cache) => u32::try_from(cache).unwrap_or(u32::MAX),
            None if refills_ahead => MIN_REGIONAL_SIZE.min(max_grown_size(sequence)),
            None => 1,
        };
        (size > 1 && !sequence.cycle).then_some(RangePolicy { size, refills_ahead })
    }
}

fn max_grown_size(sequence: &Sequence) -> u32 {
    let values = sequence.max.abs_diff(sequence.min) / sequence.increment.unsigned_abs();
    u32::try_from(values / MIN_RANGES_IN_SEQUENCE).unwrap_or(u32::MAX).min(MAX_REGIONAL_SIZE)
}

impl Range {
    /// Replaces the range with the one that was requested in advance, if that has arrived or is on its way.
    async fn take_refill(&mut self, sequence: &Sequence) {
        let Some((mut request, size)) = self.refill.take() else { return };
        let outcome = match (&mut request).now_or_never() {
            Some(outcome) => outcome,
            None => {
                self.grown_size = size.saturating_mul(2).min(max_grown_size(sequence));
                request.await
            }
        };
        // After an error, the caller asks again and reports it.
        if let Ok(Ok(first)) = outcome {
            self.next = first;
            self.remaining = size;
        }
    }
}

impl SequenceRanges {
    /// Returns the first of `count` consecutive values. `allocate` does the same at the coordinator.
    ///
    /// # Errors
    /// The errors of `allocate`.
    pub(crate) async fn next<F: Future<Output = Result<i64>> + Send + 'static>(
        &self,
        (sequence, policy): (&Sequence, RangePolicy),
        count: u32,
        allocate: impl Fn(u32) -> F,
    ) -> Result<i64> {
        let range = self.0.lock().entry(sequence.id).or_default().clone();
        let mut range = range.lock().await;
        let count = count.max(1);
        if range.remaining < count {
            range.take_refill(sequence).await;
        }
        // A multiple of `count` wastes no values if statements insert equally many rows.
        let size = count.max(policy.size.max(range.grown_size) / count * count);
        if range.remaining < count {
            (range.next, range.remaining) = match allocate(size).await {
                Err(error) if error.kind() == ErrorKind::SequenceExhausted => (allocate(count).await?, count),
                first => (first?, size),
            };
        }
        let first = range.next;
        // The result is exact unless it lies beyond the range.
        range.next = first.wrapping_add(sequence.increment.wrapping_mul(count.into()));
        range.remaining -= count;
        if policy.refills_ahead && range.remaining <= size / 2 && range.refill.is_none() {
            range.refill = Some((task::spawn(allocate(size)), size));
        }
        Ok(first)
    }

    /// Discards a sequence's range, including one that is being requested.
    pub(crate) fn discard(&self, sequence: RelationId) {
        self.0.lock().remove(&sequence);
    }

    /// Discards the ranges of the sequences that were altered or dropped.
    pub(crate) fn discard_altered(&self, before: &Catalog, after: &Catalog) {
        self.0.lock().retain(|id, _| {
            after.sequences().get(id).is_some_and(|new| {
                before.sequences().get(id) == Some(new) && RangePolicy::of(before, new) == RangePolicy::of(after, new)
            })
        });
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
        let sequence = (&sequence, RangePolicy { size: 10, refills_ahead: false });
        let ranges = SequenceRanges::default();
        let interrupted = |_| {
            ranges.discard(id);
            std::future::ready(Ok(99))
        };
        assert_eq!(ranges.next(sequence, 1, interrupted).await?, 99);
        for (count, expected) in [(1, 50), (3, 48), (6, 42), (1, 50)] {
            assert_eq!(ranges.next(sequence, count, |_| std::future::ready(Ok(50))).await?, expected);
        }
        Ok(())
    }
}
