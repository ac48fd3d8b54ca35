//! This node's activity over the last 24 hours, for charts that do not need Prometheus.
//!
//! Invariant: the periods are contiguous, and the last one is still open. They are aligned to the clock, so that the
//! periods of different nodes can be added up.

use super::calls::CallStats;
use atoll_ports::monitor::{HistoryPeriod, Resources};
use atoll_query::access::Totals;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Length of a period in microseconds.
const PERIOD_MICROS: i64 = 10_000_000;

/// Number of periods that are retained.
const MAX_PERIODS: usize = 24 * 360;

/// A summary merges the periods beyond this age into longer ones.
const DETAILED_MICROS: i64 = 3_600_000_000;
const MERGED_PERIOD_MICROS: i64 = 300_000_000;

/// The statistics of recent periods.
#[derive(Default)]
pub(crate) struct History {
    /// The statement statistics of the current period.
    pub(super) current: CallStats,
    periods: Mutex<VecDeque<HistoryPeriod>>,
}

impl History {
    /// Starts the next period if the current one has elapsed, and records the peak resource usage.
    pub(crate) fn tick(&self, now: i64, resources: &Resources) {
        let cpu_percent = resources.cpu_percent;
        let memory_bytes = resources.memory_bytes;
        let sample = HistoryPeriod { started_at: now, cpu_percent, memory_bytes, ..HistoryPeriod::default() };
        let mut periods = self.periods.lock();
        match periods.back_mut() {
            Some(last) if now / PERIOD_MICROS == last.started_at / PERIOD_MICROS => return merge(last, &sample),
            Some(last) => close(last, now, self.current.take()),
            None => {}
        }
        if periods.len() == MAX_PERIODS {
            periods.pop_front();
        }
        periods.push_back(sample);
    }

    /// Records that an event waited `seconds` for a consumer.
    pub(crate) fn record_lag(&self, seconds: f64) {
        if let Some(last) = self.periods.lock().back_mut() {
            last.lag_seconds = peak(last.lag_seconds, Some(seconds.max(0.0)));
        }
    }

    /// Returns all periods, oldest first.
    pub(crate) fn periods(&self, now: i64) -> Vec<HistoryPeriod> {
        let mut periods = Vec::from(self.periods.lock().clone());
        if let Some(last) = periods.last_mut() {
            close(last, now, self.current.totals());
        }
        periods
    }

    /// Returns the same time span in a few hundred periods.
    pub(crate) fn summary(&self, now: i64) -> Vec<HistoryPeriod> {
        let mut periods = self.periods(now);
        periods.dedup_by(|next, merged| {
            let is_merged = next.started_at < now - DETAILED_MICROS
                && next.started_at / MERGED_PERIOD_MICROS == merged.started_at / MERGED_PERIOD_MICROS;
            if is_merged {
                merge(merged, next);
            }
            is_merged
        });
        periods
    }
}

fn close(period: &mut HistoryPeriod, now: i64, totals: Totals) {
    let Totals { calls: statements, failed, rows, total_ms, .. } = totals;
    let seconds = (now - period.started_at) as f64 / 1e6;
    *period = HistoryPeriod { seconds, statements, failed, rows, total_ms, p95_ms: totals.p95_ms(), ..*period };
}

/// Adds the counts of `other` to a period, and keeps the higher of each other value.
fn merge(period: &mut HistoryPeriod, other: &HistoryPeriod) {
    period.seconds += other.seconds;
    period.statements += other.statements;
    period.failed += other.failed;
    period.rows += other.rows;
    period.total_ms += other.total_ms;
    period.p95_ms = peak(period.p95_ms, other.p95_ms);
    period.lag_seconds = peak(period.lag_seconds, other.lag_seconds);
    period.cpu_percent = peak(period.cpu_percent, other.cpu_percent);
    period.memory_bytes = period.memory_bytes.max(other.memory_bytes);
}

fn peak(a: Option<f64>, b: Option<f64>) -> Option<f64> {
    a.into_iter().chain(b).reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::super::calls::Call;
    use super::*;

    #[test]
    fn retains_one_day_and_summarizes_it_without_loss() {
        let history = History::default();
        let end = 25 * 3600;
        for second in 0..end {
            let resources =
                Resources { memory_bytes: Some(if second == 3725 { 9 } else { 1 }), ..Resources::default() };
            history.tick(second * 1_000_000, &resources);
            history.current.add(Call::default(), 0);
        }
        let periods = history.periods(end * 1_000_000);
        assert_eq!((periods[0].started_at, periods[0].seconds), (3_600_000_000, 10.0));
        assert!(periods.len() == MAX_PERIODS && periods.iter().all(|period| period.statements == 10));

        let summary = history.summary(end * 1_000_000);
        assert_eq!(summary.len(), 23 * 12 + 360);
        assert_eq!(summary.iter().map(|period| period.statements).sum::<u64>(), 24 * 3600);
        assert_eq!((summary[0].seconds, summary[0].memory_bytes), (300.0, Some(9)));
    }
}
