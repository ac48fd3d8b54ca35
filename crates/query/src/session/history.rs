//! What this node has done in the last 24 hours, for plots without Prometheus: `atoll.history`.
//!
//! Invariant: its periods follow each other without a gap, and the last one is still running.

use super::tally::{Tally, Totals};
use crate::clock;
use crate::rows::number;
use atoll_model::{Row, Value};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Microseconds of a period, or a little more.
const PERIOD: i64 = 10_000_000;

/// Periods that are kept.
const PERIODS: usize = 24 * 360;

#[derive(Clone, Copy, Default)]
struct Period {
    began: i64,
    statements: Totals,
    /// The most seconds that an event has waited for a consumer.
    lag: Option<f64>,
}

/// The periods.
#[derive(Default)]
pub(crate) struct History {
    /// The statements of the last one.
    pub(super) running: Tally,
    periods: Mutex<VecDeque<Period>>,
}

impl History {
    /// Begins the next period, if it is time.
    pub(crate) fn tick(&self, now: i64) {
        let mut periods = self.periods.lock();
        match periods.back_mut() {
            Some(last) if (0..PERIOD).contains(&(now - last.began)) => return,
            Some(last) => last.statements = self.running.take(),
            None => {}
        }
        if periods.len() == PERIODS {
            periods.pop_front();
        }
        periods.push_back(Period { began: now, ..Period::default() });
    }

    /// An event has waited for so many seconds.
    pub(crate) fn lags(&self, seconds: f64) {
        if let Some(last) = self.periods.lock().back_mut() {
            last.lag = Some(seconds.max(last.lag.unwrap_or_default()));
        }
    }

    /// For each period: its beginning, seconds, statements, failures, rows, mean and 95th percentile in milliseconds, lag.
    pub(super) fn rows(&self) -> Vec<Row> {
        let mut periods = self.periods.lock().clone();
        if let Some(last) = periods.back_mut() {
            last.statements = self.running.totals();
        }
        let ends = periods.iter().skip(1).map(|next| next.began).chain([clock::now()]);
        let row = |(Period { began, statements: s, lag }, end): (&Period, i64)| {
            let (seconds, lag) = (Value::Float8((end - began) as f64 / 1e6), lag.map_or(Value::Null, Value::Float8));
            vec![
                Value::TimestampTz(*began),
                seconds,
                number(s.calls),
                number(s.failed),
                number(s.rows),
                s.mean_ms(),
                s.p95_ms(),
                lag,
            ]
        };
        periods.iter().zip(ends).map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tally::Call;
    use super::*;

    #[test]
    fn a_day_is_kept() {
        let history = History::default();
        for second in 0..25 * 3600 {
            history.tick(second * 1_000_000);
            history.running.add(Call::default(), 0);
        }
        let rows = history.rows();
        assert_eq!(rows[0][..2], [Value::TimestampTz(3_600_000_000), Value::Float8(10.0)]);
        assert!(rows.len() == PERIODS && rows.iter().all(|row| row[2] == Value::Int8(10)));
    }
}
