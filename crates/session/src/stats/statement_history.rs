//! The statements that ran on this node in the last day, by interval.
//!
//! Intervals are aligned to the clock, so that those of different nodes can be added up. One ends with the first call
//! or report after its time, so no timer is needed.
//!
//! Invariant: each call is counted once, either for its statement or in the rest of its interval.

use atoll_model::clock;
use atoll_ports::monitor::{CallTotals, StatementHistory, StatementInterval, StatementKey};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::mem::take;
use std::sync::Arc;

const INTERVAL_MICROS: i64 = 300_000_000;
const HOUR_MICROS: i64 = 3_600_000_000;

/// The age at which the intervals of an hour are merged.
const DETAILED_MICROS: i64 = 3 * HOUR_MICROS;

/// Maximum number of statements in the current interval, and in a finished one.
const MAX_CURRENT_STATEMENTS: usize = 500;
const MAX_FINISHED_STATEMENTS: usize = 50;

/// The length at which a statement's text or plan is cut.
pub(super) const MAX_STORED_BYTES: usize = 2 << 10;

/// Collects a [`StatementHistory`].
pub(crate) struct StatementRecorder {
    started_at: i64,
    intervals: Mutex<Intervals>,
}

#[derive(Default)]
struct Intervals {
    /// Oldest first, without the empty ones.
    finished: Vec<StatementInterval>,
    current: StatementInterval,
}

impl Default for StatementRecorder {
    fn default() -> Self {
        StatementRecorder { started_at: clock::now(), intervals: Mutex::default() }
    }
}

impl StatementRecorder {
    /// Counts one call. `outline` runs only if the call is the statement's slowest in the interval so far.
    pub(super) fn record(&self, statement: &Arc<StatementKey>, call: CallTotals, outline: impl FnOnce() -> String) {
        let now = call.slowest_at;
        {
            let mut intervals = self.intervals.lock();
            if let Some(totals) = intervals.advance(now).statements.get_mut(statement)
                && totals.max_micros >= call.max_micros
            {
                return add(totals, call);
            }
        }
        let call = CallTotals { plan: Some(shorten(&outline()).into()), ..call };
        let mut intervals = self.intervals.lock();
        let current = intervals.advance(now);
        add(current.statements.entry(statement.clone()).or_default(), call);
        if current.statements.len() > MAX_CURRENT_STATEMENTS {
            trim(current, MAX_CURRENT_STATEMENTS / 2);
        }
    }

    /// Returns the intervals up to `now`.
    pub(crate) fn report(&self, now: i64) -> StatementHistory {
        let mut intervals = self.intervals.lock();
        let current = intervals.advance(now).clone();
        StatementHistory {
            since: self.started_at,
            intervals: intervals.finished.iter().cloned().chain([current]).collect(),
        }
    }
}

impl Intervals {
    /// Returns the interval that contains `now`, or the latest one if the clock has been set back.
    fn advance(&mut self, now: i64) -> &mut StatementInterval {
        if now >= self.current.ended {
            self.finished.push(take(&mut self.current));
            self.compact(now);
            self.current.began = now - now % INTERVAL_MICROS;
            self.current.ended = self.current.began + INTERVAL_MICROS;
        }
        &mut self.current
    }

    fn compact(&mut self, now: i64) {
        for interval in &mut self.finished {
            let hour = interval.began - interval.began % HOUR_MICROS;
            if hour + HOUR_MICROS <= now - DETAILED_MICROS {
                (interval.began, interval.ended) = (hour, hour + HOUR_MICROS);
            }
        }
        let oldest = now - StatementHistory::RETENTION_MICROS;
        self.finished.retain(|interval| interval.ended > oldest && !interval.statements.is_empty());
        self.finished.dedup_by(|next, merged| {
            let is_merged = next.began == merged.began;
            if is_merged {
                add(&mut merged.rest, take(&mut next.rest));
                for (statement, totals) in take(&mut next.statements) {
                    add(merged.statements.entry(statement).or_default(), totals);
                }
            }
            is_merged
        });
        self.finished.iter_mut().for_each(|interval| trim(interval, MAX_FINISHED_STATEMENTS));
    }
}

/// Keeps `limit` statements and adds the others to the rest. A fifth are chosen by their slowest call, so that a rare
/// slow statement survives among frequent ones.
fn trim(interval: &mut StatementInterval, limit: usize) {
    if interval.statements.len() <= limit {
        return;
    }
    let mut statements = Vec::from_iter(take(&mut interval.statements));
    statements.sort_by_key(|(_, totals)| Reverse(totals.total_micros));
    statements[limit - limit / 5..].sort_by_key(|(_, totals)| Reverse(totals.max_micros));
    for (_, totals) in statements.drain(limit..) {
        // Every role can see the rest.
        add(&mut interval.rest, CallTotals { plan: None, ..totals });
    }
    interval.statements.extend(statements);
}

fn add(sum: &mut CallTotals, other: CallTotals) {
    if sum.calls == 0 || other.max_micros > sum.max_micros {
        sum.max_micros = other.max_micros;
        sum.slowest_at = other.slowest_at;
        sum.plan = other.plan;
    }
    sum.calls += other.calls;
    sum.failed += other.failed;
    sum.rows += other.rows;
    sum.fragments += other.fragments;
    sum.total_micros += other.total_micros;
    sum.lock_waits += other.lock_waits;
    sum.lock_wait_micros += other.lock_wait_micros;
}

/// Cuts a text at [`MAX_STORED_BYTES`], and marks the cut.
pub(super) fn shorten(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_STORED_BYTES);
    if end == text.len() { text.to_owned() } else { format!("{}…", &text[..end]) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::DatabaseId;

    /// Records a call whose plan is its duration.
    fn record(recorder: &StatementRecorder, id: i64, micros: u64, now: i64) {
        let statement = StatementKey { id, database: DatabaseId::DEFAULT, user: "ann".into(), text: String::new() };
        let call =
            CallTotals { calls: 1, total_micros: micros, max_micros: micros, slowest_at: now, ..CallTotals::default() };
        recorder.record(&Arc::new(statement), call, || micros.to_string());
    }

    fn find(interval: &StatementInterval, id: i64) -> Option<(u64, u64, &str)> {
        let (_, totals) = interval.statements.iter().find(|(statement, _)| statement.id == id)?;
        Some((totals.calls, totals.total_micros, totals.plan.as_deref()?))
    }

    fn calls(interval: &StatementInterval) -> u64 {
        interval.rest.calls + interval.statements.values().map(|totals| totals.calls).sum::<u64>()
    }

    #[test]
    fn each_interval_has_its_own_calls_and_the_plan_of_the_slowest() {
        let recorder = StatementRecorder::default();
        for (micros, now) in [(5, 1), (9, 2), (7, INTERVAL_MICROS - 1), (3, 4 * INTERVAL_MICROS), (1, 0)] {
            record(&recorder, 1, micros, now);
        }
        let intervals = recorder.report(5 * INTERVAL_MICROS).intervals;
        let found: Vec<_> = intervals.iter().map(|own| (own.began / INTERVAL_MICROS, find(own, 1))).collect();
        assert_eq!(found, [(0, Some((3, 21, "9"))), (4, Some((2, 4, "3"))), (5, None)]);
        assert_eq!(intervals[0].statements.values().map(|totals| totals.slowest_at).max(), Some(2));
    }

    #[test]
    fn frequent_and_slow_statements_survive_many_others() {
        let recorder = StatementRecorder::default();
        record(&recorder, -1, 500, 0);
        for id in 0..2000 {
            record(&recorder, id % 60, 100, 0);
            record(&recorder, 100 + id, 1, 0);
        }
        assert!(recorder.report(0).intervals[0].statements.len() <= MAX_CURRENT_STATEMENTS);
        let intervals = recorder.report(INTERVAL_MICROS).intervals;
        let interval = &intervals[0];
        assert_eq!((interval.statements.len(), calls(interval)), (MAX_FINISHED_STATEMENTS, 4001));
        assert_eq!([find(interval, -1), find(interval, 0)], [Some((1, 500, "500")), Some((34, 3400, "100"))]);
        assert!(interval.rest.plan.is_none());
    }

    #[test]
    fn old_intervals_are_merged_without_loss_and_expire() {
        let recorder = StatementRecorder::default();
        let end = 30 * HOUR_MICROS;
        for number in 0..end / INTERVAL_MICROS {
            (0..60).for_each(|id| record(&recorder, 60 * number + id, 1, number * INTERVAL_MICROS));
        }
        let intervals = recorder.report(end).intervals;
        assert_eq!((intervals[0].began, intervals[0].ended), (6 * HOUR_MICROS, 7 * HOUR_MICROS));
        assert_eq!(intervals.len(), 21 + 3 * 12 + 1);
        assert_eq!(intervals.iter().map(calls).sum::<u64>(), 24 * 12 * 60);
        assert!(intervals.iter().all(|interval| interval.statements.len() <= MAX_FINISHED_STATEMENTS));
        assert_eq!(recorder.report(2 * end).intervals.len(), 1);
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        assert_eq!(shorten("é"), "é");
        assert_eq!(shorten(&"€".repeat(MAX_STORED_BYTES)), format!("{}…", "€".repeat(MAX_STORED_BYTES / 3)));
    }
}
