//! Finds a time in a log whose clock may have jumped. No I/O.
//!
//! Stamps ascend, but their times go back with the clock. The log can therefore pass a time more than once: in a jump
//! ahead, and again after the correction. A running archiver writes short segments, so the shortest such step is the
//! one in which the clock really showed that time.
//!
//! Invariant: a time that the log has passed only in a jump that was later undone is rejected.

use super::Segment;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, text};
use atoll_ports::change_log::{Span, Stamp};

/// A step of up to this length, in microseconds, is not taken for a jump.
pub(crate) const MAX_STEP_MICROS: i64 = 60_000_000;

/// Returns the stamp after which the first transaction later than `time` ends a restore. `segments` are in order.
pub(super) fn find(segments: &[Segment], start: Stamp, time: i64) -> Result<Stamp> {
    let spans: Vec<Span> = segments.iter().map(|segment| segment.span).filter(|span| span.through > start).collect();
    let passing = spans.iter().filter(|span| (span.after.time..span.through.time).contains(&time));
    let steps = passing.map(|span| (span.after, span.through.time));
    // The archive may not have reached the time yet.
    let last_step = spans.last().map(|span| (span.through, time)).filter(|(end, _)| end.time <= time);
    let length = |(after, until): &(Stamp, i64)| (until - after.time).max(MAX_STEP_MICROS);
    let Some((after, until)) = steps.chain(last_step).min_by_key(length) else { return Ok(start) };
    let is_correction = |span: &&Span| span.after > after && span.through.time < until - MAX_STEP_MICROS;
    match spans.iter().find(is_correction) {
        Some(correction) if after.time < time && time < correction.through.time => {
            Err(jump_error(after, correction.through))
        }
        _ => Ok(after),
    }
}

/// Returns the error for a time between two stamps, between which the clock was wrong.
pub(super) fn jump_error(before: Stamp, after: Stamp) -> Error {
    let message = format!("the clock has jumped between {} and {}", time_text(before), time_text(after));
    Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail("The real times of the commits in this period are unknown.")
        .hint("Restore to an earlier or a later time.")
}

pub(crate) fn time_text(stamp: Stamp) -> String {
    text::to_text(&SqlType::TimestampTz(None), &Value::TimestampTz(stamp.time))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::change_log::SpanKind;

    const SECOND: i64 = 1_000_000;

    /// Finds a time in a log whose segments end at the given seconds. Returns the position of the stamp in `ends`.
    fn position(ends: &[i64], seconds: i64) -> Option<u32> {
        let stamps: Vec<Stamp> = (0..).zip(ends).map(|(run, end)| Stamp { run, time: end * SECOND }).collect();
        let span = |pair: &[Stamp]| Span { after: pair[0], through: pair[1], kind: SpanKind::Complete };
        let segments: Vec<Segment> = stamps.windows(2).map(|pair| Segment { span: span(pair), bytes: 0 }).collect();
        find(&segments, stamps[0], seconds * SECOND).ok().map(|stamp| stamp.run)
    }

    #[test]
    fn time_is_found_where_the_clock_has_shown_it() {
        let ahead = [100, 110, 90_000, 90_003, 115, 125, 7000];
        assert_eq!([105, 110, 120, 500].map(|time| position(&ahead, time)), [0, 1, 4, 5].map(Some));
        assert_eq!(position(&ahead, 112), None);
        assert_eq!(position(&ahead, 7005), Some(6), "the archive ends too early, which the reader reports");

        let behind = [90_000, 90_010, 5, 8, 90_015, 90_025];
        assert_eq!([90_005, 90_012, 90_020].map(|time| position(&behind, time)), [0, 3, 4].map(Some));
    }

    #[test]
    fn first_of_two_ordinary_steps_is_chosen() {
        assert_eq!(position(&[100, 110, 103, 105, 115], 104), Some(0));
    }
}
