//! This node's activity over the last 24 hours, shown in `atoll.history` for charts that do not need Prometheus.
//!
//! Invariant: the periods are contiguous, and the last one is still open.

use super::calls::CallStats;
use atoll_model::{Row, Value};
use atoll_query::access::Totals;
use atoll_query::clock;
use atoll_query::rows::number;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Minimum length of a period in microseconds.
const PERIOD_MICROS: i64 = 10_000_000;

/// Number of periods that are retained.
const MAX_PERIODS: usize = 24 * 360;

#[derive(Clone, Copy, Default)]
struct Period {
    started_at: i64,
    statements: Totals,
    /// The longest time, in seconds, that an event waited for a consumer.
    lag: Option<f64>,
}

/// The statistics of recent periods.
#[derive(Default)]
pub(crate) struct History {
    /// The statement statistics of the current period.
    pub(super) current: CallStats,
    periods: Mutex<VecDeque<Period>>,
}

impl History {
    /// Starts the next period if the current one has elapsed.
    pub(crate) fn tick(&self, now: i64) {
        let mut periods = self.periods.lock();
        match periods.back_mut() {
            Some(last) if (0..PERIOD_MICROS).contains(&(now - last.started_at)) => return,
            Some(last) => last.statements = self.current.take(),
            None => {}
        }
        if periods.len() == MAX_PERIODS {
            periods.pop_front();
        }
        periods.push_back(Period { started_at: now, ..Period::default() });
    }

    /// Records that an event waited `seconds` for a consumer.
    pub(crate) fn record_lag(&self, seconds: f64) {
        if let Some(last) = self.periods.lock().back_mut() {
            last.lag = Some(seconds.max(last.lag.unwrap_or_default()));
        }
    }

    /// Returns one row per period: start, length in seconds, statements, failures, rows, mean and 95th percentile
    /// latency in milliseconds, and lag.
    pub(crate) fn rows(&self) -> Vec<Row> {
        let mut periods = self.periods.lock().clone();
        if let Some(last) = periods.back_mut() {
            last.statements = self.current.totals();
        }
        let ends = periods.iter().skip(1).map(|next| next.started_at).chain([clock::now()]);
        let row = |(Period { started_at, statements: s, lag }, end): (&Period, i64)| {
            let (seconds, lag) =
                (Value::Float8((end - started_at) as f64 / 1e6), lag.map_or(Value::Null, Value::Float8));
            vec![
                Value::TimestampTz(*started_at),
                seconds,
                number(s.calls),
                number(s.failed),
                number(s.rows),
                s.mean_ms().map_or(Value::Null, Value::Float8),
                s.p95_ms().map_or(Value::Null, Value::Float8),
                lag,
            ]
        };
        periods.iter().zip(ends).map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::calls::Call;
    use super::*;

    #[test]
    fn retains_one_day() {
        let history = History::default();
        for second in 0..25 * 3600 {
            history.tick(second * 1_000_000);
            history.current.add(Call::default(), 0);
        }
        let rows = history.rows();
        assert_eq!(rows[0][..2], [Value::TimestampTz(3_600_000_000), Value::Float8(10.0)]);
        assert!(rows.len() == MAX_PERIODS && rows.iter().all(|row| row[2] == Value::Int8(10)));
    }
}
