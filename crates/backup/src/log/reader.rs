//! Reads a range of the log, segment by segment.
//!
//! Invariant: the reader returns every transaction from its start to its end, or an error.

use super::segment::SegmentReader;
use super::times::{self, MAX_STEP_MICROS, time_text};
use super::{LogArchive, Segment};
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::change_log::{Author, LogEvent, LoggedAction, LoggedChange, SequencePositions, SpanKind, Stamp};
use atoll_ports::join::join_all;
use std::collections::VecDeque;

/// The limits on the segments that are fetched concurrently. A busy log has one for each second.
const MAX_PREFETCHED_SEGMENTS: usize = 32;
const MAX_PREFETCHED_BYTES: u64 = 16 << 20;

/// The point at which a reader stops.
#[derive(Clone, Copy, Debug)]
pub enum LogEnd {
    /// After the transactions up to this stamp.
    Stamp(Stamp),
    /// Before the first transaction that committed after this time, in microseconds since the Unix epoch. The
    /// transactions of a period in which the clock was ahead do not count.
    Time(i64),
    /// At the end of the archive.
    Latest,
}

/// Reads transactions in the order of their stamps. It cannot continue after an error or a cancelled call.
pub struct LogReader {
    archive: LogArchive,
    end: LogEnd,
    /// The stamp after which [`LogEnd::Time`] applies, once it has been found.
    timed_after: Option<Stamp>,
    position: Stamp,
    /// The stamp of the transaction that is being read.
    current: Stamp,
    author: Option<Author>,
    returns_staged_rows: bool,
    sequences: SequencePositions,
    segment: Option<SegmentReader>,
    prefetched: VecDeque<SegmentReader>,
    /// The last listing, or `None` before the first.
    listed: Option<VecDeque<Segment>>,
}

impl LogReader {
    pub(super) fn new(archive: LogArchive, after: Stamp, end: LogEnd) -> Self {
        let (sequences, segment, prefetched, listed) = Default::default();
        LogReader {
            archive,
            end,
            timed_after: None,
            position: after,
            current: after,
            author: None,
            returns_staged_rows: false,
            sequences,
            segment,
            prefetched,
            listed,
        }
    }

    /// Also returns [staged rows](LoggedAction::StagedRows). They are otherwise skipped, because they change nothing.
    pub(crate) fn with_staged_rows(self) -> Self {
        LogReader { returns_staged_rows: true, ..self }
    }

    /// Returns a stamp up to which all transactions have been returned, and after which none has been completed.
    pub fn position(&self) -> Stamp {
        self.position
    }

    /// Returns the author of the transaction whose [`LogEvent::Commit`] has just been returned, if it was logged.
    pub fn author(&self) -> Option<&Author> {
        self.author.as_ref()
    }

    /// Returns positions of sequences that are not behind any row that has been read.
    pub fn sequences(&self) -> &SequencePositions {
        &self.sequences
    }

    fn excludes(&self, stamp: Stamp) -> bool {
        match self.end {
            LogEnd::Stamp(end) => stamp > end,
            LogEnd::Time(end) => stamp.time > end && Some(stamp) > self.timed_after,
            LogEnd::Latest => false,
        }
    }

    /// Returns the next event, or `None` at the end.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the archive has a gap or ends too early, or if the clock was wrong at the end's time.
    /// `DataCorrupted` if a segment is missing or damaged.
    pub async fn next(&mut self) -> Result<Option<LogEvent>> {
        if let (LogEnd::Time(time), None) = (self.end, self.timed_after) {
            let segments = Box::pin(self.archive.segments(None)).await?;
            self.timed_after = Some(times::find(&segments, self.position, time)?);
            self.listed = Some(segments.into());
        }
        while !self.excludes(Stamp { time: self.position.time.saturating_add(1), ..self.position }) {
            let Some(reader) = &mut self.segment else {
                let Some(segment) = Box::pin(self.find_segment()).await? else { break };
                self.segment = Some(Box::pin(self.open(segment)).await);
                continue;
            };
            let span = reader.segment.span;
            let event = reader.next(&mut self.sequences).await?;
            match &event {
                Some(LogEvent::Begin { stamp, .. }) => {
                    self.current = *stamp;
                    self.author = None;
                }
                Some(LogEvent::Change(change)) if let Some(author) = Author::from_change(change) => {
                    self.author = Some(author);
                    continue;
                }
                Some(LogEvent::Change(LoggedChange { action: LoggedAction::StagedRows(..), .. }))
                    if !self.returns_staged_rows =>
                {
                    continue;
                }
                Some(_) => {}
                None => (self.current, self.segment) = (span.through, None),
            }
            if self.current <= self.position {
                continue;
            }
            if self.excludes(self.current) {
                match self.end {
                    LogEnd::Stamp(end) => self.position = end,
                    // The segment has a whole jump, so earlier transactions may follow.
                    _ if self.current.time > span.through.time + MAX_STEP_MICROS => {
                        return Err(times::jump_error(self.position, span.through));
                    }
                    _ => {}
                }
                self.end = LogEnd::Stamp(self.position);
                break;
            }
            if matches!(event, None | Some(LogEvent::Commit)) {
                self.position = self.current;
            }
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    /// Opens a listed segment, and fetches those that follow it at the same time.
    async fn open(&mut self, segment: Segment) -> SegmentReader {
        if self.prefetched.front().is_none_or(|reader| reader.segment != segment) {
            self.prefetched.clear();
            let readers = self.next_batch(segment);
            self.prefetched = join_all(readers.into_iter().map(SegmentReader::prefetch)).await.into();
        }
        self.prefetched.pop_front().unwrap_or_else(|| SegmentReader::new(self.archive.clone(), segment))
    }

    /// Returns readers for the segments from `first` on that fit the limits.
    fn next_batch(&self, first: Segment) -> Vec<SegmentReader> {
        let following = self.listed.iter().flatten().skip_while(|segment| **segment != first);
        let mut bytes = 0;
        let most = probes::threshold("backup: prefetched segments", 1, MAX_PREFETCHED_SEGMENTS);
        let batch = following.take(most).take_while(|segment| {
            bytes += segment.bytes;
            bytes <= MAX_PREFETCHED_BYTES && !self.excludes(segment.span.after)
        });
        batch.map(|segment| SegmentReader::new(self.archive.clone(), *segment)).collect()
    }

    /// Finds the segment that continues from the current position, with the smallest listing that has it.
    async fn find_segment(&mut self) -> Result<Option<Segment>> {
        let position = self.position;
        // A changefeed that keeps up reads one segment at a time.
        if self.listed.is_none() && matches!(self.end, LogEnd::Stamp(_)) {
            self.listed = Some(self.archive.successors(position).await?.into());
        }
        let listed = self.listed.get_or_insert_default();
        for period in [Some(position), None] {
            if covering(listed, position)?.is_none() {
                *listed = self.archive.segments(period).await?.into();
            }
        }
        let unavailable = |message: String| {
            Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("SHOW BACKUPS lists the times that can be restored.")
        };
        let since = time_text(position);
        match (covering(listed, position)?, listed.front()) {
            (Some(Segment { span, .. }), _) if span.kind == SpanKind::Lost => {
                Err(unavailable(format!("the change log has a gap from {since} to {}", time_text(span.through)))
                    .detail("The changes exceeded max_log before they could be archived, or a site lost them."))
            }
            (Some(segment), _) => Ok(Some(segment)),
            (None, Some(later)) => {
                let message = format!("the change log from {since} to {} is missing", time_text(later.span.after));
                Err(Error::new(ErrorKind::DataCorrupted, message)
                    .detail("Its segments have expired, or were removed from the repository."))
            }
            (None, None) if matches!(self.end, LogEnd::Latest) => Ok(None),
            (None, None) => Err(unavailable(format!("the change log is archived only until {since}"))),
        }
    }
}

/// Drops the segments that end at `position` or earlier, and returns the one that continues from it.
fn covering(listed: &mut VecDeque<Segment>, position: Stamp) -> Result<Option<Segment>> {
    while listed.front().is_some_and(|segment| segment.span.through <= position) {
        listed.pop_front();
    }
    let covering = listed.iter().take_while(|s| s.span.after <= position).filter(|s| s.span.through > position);
    let mut readable = covering.clone().filter(|segment| segment.span.kind != SpanKind::Lost);
    let first = readable.next();
    if readable.next().is_some() {
        let message = format!("the change log has two different continuations after {}", time_text(position));
        return Err(Error::new(ErrorKind::DataCorrupted, message)
            .detail("A copy of the data directory has archived to the same repository."));
    }
    Ok(first.or(covering.last()).copied())
}

impl LogArchive {
    /// Reads the transactions that follow a stamp.
    pub fn read(&self, after: Stamp, end: LogEnd) -> LogReader {
        LogReader::new(self.clone(), after, end)
    }

    /// Reads the transactions from a stamp up to the next lost span. Also returns the number of their segments.
    pub(crate) async fn read_until_lost(&self, after: Stamp) -> Result<(LogReader, u64)> {
        let mut segments = self.segments(None).await?;
        segments.retain(|segment| segment.span.through > after);
        let readable = segments.iter().take_while(|segment| segment.span.kind != SpanKind::Lost).count();
        // The last readable segment may overlap the lost span.
        let last = segments[..readable].last().map_or(after, |segment| segment.span.through);
        let end = segments.get(readable).map_or(LogEnd::Latest, |lost| LogEnd::Stamp(lost.span.after.max(last)));
        Ok((self.read(after, end), readable as u64))
    }
}
