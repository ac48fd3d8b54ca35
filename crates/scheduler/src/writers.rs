//! Tells the *heavy* writers of a resource from the *light* ones, so that a backlog slows only those who cause it.
//!
//! The measure is a sample of the last bytes that were written, the *window*. It needs no clock, and most writes only
//! add to a counter. The light writers are the smallest ones that together have at most an eighth of the window. A
//! fixed share for each would not do, because the writes of a table can be spread over any number of fragments.
//!
//! Invariant: the writers that count as light have made at most an eighth of a window.
//! Test: `many_equal_writers_are_heavy_beside_a_small_one`.

use std::collections::{BTreeMap, VecDeque};

const WINDOW_SAMPLES: usize = 2048;
const MAX_LIGHT_SAMPLES: usize = WINDOW_SAMPLES / 8;

/// Chooses the writes that [`RecentWriters`] records.
#[derive(Clone)]
pub struct WriteSampler {
    /// The bytes for which a sample stands.
    interval: u64,
    /// The bytes since the last sample.
    unsampled: u64,
}

impl WriteSampler {
    /// Creates a sampler that fills the window with about this many bytes.
    pub fn new(window_bytes: u64) -> WriteSampler {
        // A round number could keep meeting the same write of a repeated transaction.
        WriteSampler { interval: (window_bytes / WINDOW_SAMPLES as u64) | 1, unsampled: 0 }
    }

    /// Counts a write. Returns the number of samples that fall into it, unless there are none.
    #[inline]
    pub fn count(&mut self, bytes: u64) -> Option<u64> {
        self.unsampled += bytes;
        if self.unsampled < self.interval {
            return None;
        }
        let samples = self.unsampled / self.interval;
        self.unsampled %= self.interval;
        Some(samples)
    }
}

/// The writers in the window. The caller numbers them.
#[derive(Default)]
pub struct RecentWriters {
    /// The writer of each sample, oldest first.
    samples: VecDeque<u64>,
    counts: BTreeMap<u64, usize>,
    /// The most samples that a light writer has, if that is known for the current window.
    max_light_count: Option<usize>,
}

impl RecentWriters {
    /// Adds the result of [`WriteSampler::count`].
    pub fn record(&mut self, writer: u64, samples: u64) {
        self.max_light_count = None;
        for _ in 0..samples.min(WINDOW_SAMPLES as u64) {
            if self.samples.len() == WINDOW_SAMPLES {
                self.remove_oldest();
            }
            self.samples.push_back(writer);
            *self.counts.entry(writer).or_default() += 1;
        }
    }

    /// Returns true if a writer is among those that have written most of the window.
    pub fn is_heavy(&mut self, writer: u64) -> bool {
        let Some(count) = self.counts.get(&writer).copied() else { return false };
        let counts = &self.counts;
        count > *self.max_light_count.get_or_insert_with(|| find_max_light_count(counts))
    }

    fn remove_oldest(&mut self) {
        let Some(writer) = self.samples.pop_front() else { return };
        match self.counts.get_mut(&writer) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(&writer),
        }
    }
}

fn find_max_light_count(counts: &BTreeMap<u64, usize>) -> usize {
    let mut ascending: Vec<usize> = counts.values().copied().collect();
    ascending.sort_unstable();
    let mut total = 0;
    for count in ascending {
        total += count;
        if total > MAX_LIGHT_SAMPLES {
            return count - 1;
        }
    }
    MAX_LIGHT_SAMPLES
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_BYTES: u64 = 1 << 20;

    /// Records a transaction, which is a list of writers and sizes, many times.
    fn repeat(recent: &mut RecentWriters, times: usize, writes: &[(u64, u64)]) {
        let mut sampler = WriteSampler::new(WINDOW_BYTES);
        for (writer, bytes) in writes.iter().cycle().take(times * writes.len()) {
            if let Some(samples) = sampler.count(*bytes) {
                recent.record(*writer, samples);
            }
        }
    }

    #[test]
    fn writers_are_weighed_by_their_recent_bytes() {
        let mut recent = RecentWriters::default();
        repeat(&mut recent, 100, &[(1, 100)]);
        assert!(!recent.is_heavy(1), "the only writer has written little");
        repeat(&mut recent, 10_000, &[(1, 480), (2, 32)]);
        assert_eq!([1, 2, 3].map(|writer| recent.is_heavy(writer)), [true, false, false]);
        repeat(&mut recent, 1, &[(3, 100 * WINDOW_BYTES)]);
        assert_eq!([1, 2, 3].map(|writer| recent.is_heavy(writer)), [false, false, true]);
        assert_eq!((recent.samples.len(), recent.counts.len()), (WINDOW_SAMPLES, 1));
    }

    #[test]
    fn many_equal_writers_are_heavy_beside_a_small_one() {
        let mut recent = RecentWriters::default();
        (1..=200).for_each(|writer| recent.record(writer, 10));
        recent.record(0, 3);
        assert!(!recent.is_heavy(0));
        assert_eq!((1..=200).filter(|writer| recent.is_heavy(*writer)).count(), 200);
    }
}
