//! Reads the part of the log that has a period of time, or a single transaction.

use super::{LogArchive, LogEnd, LogReader};
use atoll_model::Result;
use atoll_ports::change_log::{Span, Stamp};

impl LogArchive {
    /// Reads the retained segments that can have a commit between two times, but only after the stamp `start` and up to
    /// `end`. They can also have commits at other times.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn read_period(&self, since: i64, until: i64, start: Stamp, end: Stamp) -> Result<LogReader> {
        let segments = self.segments(None).await?;
        // The times of a span descend if the clock has gone back.
        let overlaps = |span: &Span| {
            span.after.time.max(span.through.time) >= since && span.after.time.min(span.through.time) <= until
        };
        let spans = segments.iter().map(|segment| segment.span).filter(overlaps);
        let after = spans.clone().map(|span| span.after).min().unwrap_or(self.log);
        let through = spans.map(|span| span.through).max().unwrap_or(self.log);
        Ok(self.read(after.max(start), LogEnd::Stamp(through.min(end))))
    }

    /// Reads only the transaction with a stamp. The reader returns nothing if no retained segment has one.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn read_transaction(&self, stamp: Stamp) -> Result<LogReader> {
        for period in [Some(stamp), None] {
            let segments = self.segments(period).await?;
            if segments.iter().any(|segment| segment.span.after < stamp && stamp <= segment.span.through) {
                return Ok(self.read(Stamp { time: stamp.time.saturating_sub(1), ..stamp }, LogEnd::Stamp(stamp)));
            }
        }
        Ok(self.read(self.log, LogEnd::Stamp(self.log)))
    }
}
