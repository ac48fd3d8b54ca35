//! Lock-free counters for calls and their durations.
//!
//! Invariant: a reported percentile is never below the true value, and at most 25% above it.

use atoll_model::clock;
use atoll_ports::monitor::CallTotals;
use atoll_query::access::Totals;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

/// Number of histogram buckets: four for each power of two of microseconds, up to 17 minutes.
const BUCKET_COUNT: usize = 4 * 29;

/// The measurements of one call.
#[derive(Clone, Copy, Default)]
pub(super) struct Call {
    pub(super) duration: Duration,
    pub(super) failed: bool,
    pub(super) rows: u64,
    pub(super) fragments: u64,
    pub(super) sites: u64,
    pub(super) hash_switches: u64,
    pub(super) crosses_regions: bool,
    /// The part of `duration` in which the call waited for locks.
    pub(super) lock_wait: Duration,
}

impl Call {
    /// Returns the totals of only this call, which ended at `now`.
    pub(super) fn totals(self, now: i64) -> CallTotals {
        let micros = self.duration.as_micros() as u64;
        CallTotals {
            calls: 1,
            failed: self.failed.into(),
            rows: self.rows,
            fragments: self.fragments,
            total_micros: micros,
            lock_waits: (!self.lock_wait.is_zero()).into(),
            lock_wait_micros: self.lock_wait.as_micros() as u64,
            max_micros: micros,
            slowest_at: now,
            plan: None,
        }
    }
}

/// Accumulated statistics of calls.
pub(crate) struct CallStats {
    failed: AtomicU64,
    rows: AtomicU64,
    fragments: AtomicU64,
    sites: AtomicU64,
    hash_switches: AtomicU64,
    cross_region_calls: AtomicU64,
    /// The total duration of all calls in microseconds.
    total_micros: AtomicU64,
    max_micros: AtomicU64,
    histogram: [AtomicU64; BUCKET_COUNT],
    /// The end time of the last call, or the creation time, in microseconds since the Unix epoch.
    last: AtomicI64,
}

fn bucket_of(micros: u64) -> usize {
    let shift = (micros | 4).ilog2() - 2;
    (4 * shift as usize + (micros >> shift) as usize).min(BUCKET_COUNT - 1)
}

/// Returns the largest duration in a bucket.
fn bucket_upper_bound(bucket: usize) -> u64 {
    let shift = (bucket / 4).saturating_sub(1);
    if bucket == BUCKET_COUNT - 1 { u64::MAX } else { (((bucket - 4 * shift + 1) as u64) << shift) - 1 }
}

impl Default for CallStats {
    fn default() -> Self {
        let zero = AtomicU64::default;
        CallStats {
            failed: zero(),
            rows: zero(),
            fragments: zero(),
            sites: zero(),
            hash_switches: zero(),
            cross_region_calls: zero(),
            total_micros: zero(),
            max_micros: zero(),
            histogram: std::array::from_fn(|_| zero()),
            last: clock::now().into(),
        }
    }
}

impl CallStats {
    /// Records a call that ended at `now`.
    pub(super) fn add(&self, call: Call, now: i64) {
        let micros = u64::try_from(call.duration.as_micros()).unwrap_or(u64::MAX);
        self.histogram[bucket_of(micros)].fetch_add(1, Relaxed);
        let add = |counter: &AtomicU64, count: u64| {
            if count > 0 {
                counter.fetch_add(count, Relaxed);
            }
        };
        add(&self.failed, call.failed.into());
        add(&self.rows, call.rows);
        add(&self.fragments, call.fragments);
        add(&self.sites, call.sites);
        add(&self.hash_switches, call.hash_switches);
        add(&self.cross_region_calls, call.crosses_regions.into());
        add(&self.total_micros, micros);
        if micros > self.max_micros.load(Relaxed) {
            self.max_micros.fetch_max(micros, Relaxed);
        }
        self.last.store(now, Relaxed);
    }

    pub(super) fn last(&self) -> i64 {
        self.last.load(Relaxed)
    }

    pub(super) fn totals(&self) -> Totals {
        self.read(|counter| counter.load(Relaxed))
    }

    /// Returns the totals and resets the counters.
    pub(super) fn take(&self) -> Totals {
        self.read(|counter| counter.swap(0, Relaxed))
    }

    fn read(&self, get: impl Fn(&AtomicU64) -> u64) -> Totals {
        let histogram = self.histogram.each_ref().map(&get);
        let calls = histogram.iter().sum::<u64>();
        let longest = get(&self.max_micros);
        let mut cumulative = 0;
        let p95 = histogram.iter().position(|count| {
            cumulative += count;
            cumulative >= calls - calls / 20
        });
        Totals {
            calls,
            failed: get(&self.failed),
            rows: get(&self.rows),
            fragments: get(&self.fragments),
            sites: get(&self.sites),
            hash_switches: get(&self.hash_switches),
            cross_region_calls: get(&self.cross_region_calls),
            total_ms: get(&self.total_micros) as f64 / 1e3,
            max_ms: longest as f64 / 1e3,
            p95_ms: p95.map_or(0, bucket_upper_bound).min(longest) as f64 / 1e3,
            last: self.last(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_at_most_a_quarter_too_high() {
        for micros in (0..5000).chain((13..29).map(|power| 1 << power)) {
            let stats = CallStats::default();
            for took in [vec![0; 94], vec![micros], vec![1 << 40; 5]].concat() {
                stats.add(Call { duration: Duration::from_micros(took), ..Call::default() }, 0);
            }
            let p95 = (stats.take().p95_ms * 1e3).round() as u64;
            assert!((micros..=micros + micros / 4).contains(&p95), "{micros}: {p95}");
            assert_eq!(stats.totals().p95_ms(), None);
        }
    }
}
