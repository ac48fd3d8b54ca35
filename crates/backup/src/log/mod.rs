//! The archive of the change log.
//!
//! | Object below `log/STAMP/` | Content |
//! |---|---|
//! | `segments/PERIOD/AFTER-THROUGH.KIND` | The transactions of a [`Span`] |
//! | `catalogs/PERIOD/STAMP` | The catalog that the transaction with this stamp committed, or a delta |
//!
//! A period is about an hour, which keeps directories small.
//!
//! Invariant: each segment begins where the previous one ends, so the names alone show which times are restorable and
//! whether a segment is missing. Only the marker of a lost span may overlap another segment.

mod archiver;
mod catalogs;
mod earlier_rows;
mod forks;
mod periods;
mod reader;
mod segment;
mod tail;
#[cfg(test)]
mod tests;
mod times;

pub use archiver::{Archiver, CopyBlob, check_own_log};
pub use atoll_ports::change_log::LogEvent;
pub use earlier_rows::{EarlierRow, visit_earlier_rows};
pub use forks::{Fork, Forks};
pub use reader::{LogEnd, LogReader};
pub(crate) use tail::Tail;
pub(crate) use times::{MAX_STEP_MICROS, time_text};

use crate::envelope;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::change_log::{LogPosition, Span, SpanKind, Stamp};
use atoll_ports::objects::{ObjectEntry, ObjectStore};
use futures::TryStreamExt as _;
use std::fmt;
use std::sync::Arc;

/// The number of low bits of a time that do not affect its period.
const PERIOD_BITS: u32 = 32;

/// A segment in the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    span: Span,
    bytes: u64,
}

/// The objects of one change log in a repository.
#[derive(Clone)]
pub struct LogArchive {
    store: Arc<dyn ObjectStore>,
    log: Stamp,
}

impl LogArchive {
    /// Opens the log that was turned on at the stamp `log`.
    pub fn new(store: Arc<dyn ObjectStore>, log: Stamp) -> Self {
        LogArchive { store, log }
    }

    /// Returns, for each backup, the first and the last time to which all tables can be restored from it.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn intervals(&self, backups: &[Stamp]) -> Result<Vec<(i64, i64)>> {
        let segments = self.segments(None).await?;
        Ok(backups.iter().map(|backup| (backup.time, restorable_until(&segments, *backup))).collect())
    }

    /// Returns the stamp up to which the log is archived.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn end(&self) -> Result<Stamp> {
        Ok(self.segments(None).await?.iter().map(|segment| segment.span.through).max().unwrap_or(self.log))
    }

    fn prefix(&self) -> String {
        format!("log/{}/", self.log)
    }

    fn directory(&self, kind: &str, stamp: Stamp) -> String {
        format!("{}{kind}/{}/", self.prefix(), stamp.time >> PERIOD_BITS)
    }

    fn catalog_name(&self, stamp: Stamp) -> String {
        format!("{}{stamp}", self.directory("catalogs", stamp))
    }

    fn segment_name(&self, Span { after, through, kind }: Span) -> String {
        format!("{}{after}-{through}.{}", self.directory("segments", after), extension(kind))
    }

    async fn find(&self, name: &str) -> Result<Option<ObjectEntry>> {
        let entries: Vec<ObjectEntry> = self.store.list(name).try_collect().await?;
        Ok(entries.into_iter().find(|entry| entry.name == name))
    }

    /// Lists in order the segments that begin in the period of a stamp, or all segments.
    async fn segments(&self, period: Option<Stamp>) -> Result<Vec<Segment>> {
        let all = || format!("{}segments/", self.prefix());
        self.list_segments(&period.map_or_else(all, |stamp| self.directory("segments", stamp))).await
    }

    /// Lists the segments that begin exactly at a stamp.
    async fn successors(&self, after: Stamp) -> Result<Vec<Segment>> {
        self.list_segments(&format!("{}{after}", self.directory("segments", after))).await
    }

    async fn list_segments(&self, prefix: &str) -> Result<Vec<Segment>> {
        let mut entries = self.store.list(prefix);
        let mut segments = vec![];
        while let Some(entry) = entries.try_next().await? {
            segments.extend(parse_span(&entry.name).map(|span| Segment { span, bytes: entry.bytes }));
        }
        segments.sort();
        Ok(segments)
    }

    /// Removes the objects that the transactions after a stamp do not need.
    async fn remove_before(&self, stamp: Stamp) -> Result<u64> {
        // The archiver may be behind the backup, and would take the absence of its last segment for a loss.
        let end = self.segments(None).await?.last().map_or(self.log, |segment| segment.span.after);
        let mut entries = self.store.list(&self.prefix());
        let mut catalogs = vec![];
        let mut removed = 0;
        while let Some(ObjectEntry { name, written_at, .. }) = entries.try_next().await? {
            let is_abandoned = name.ends_with(".part") && written_at < stamp.time - (1 << PERIOD_BITS);
            if is_abandoned || parse_span(&name).is_some_and(|span| span.through < stamp.min(end)) {
                self.store.remove(&name).await?;
                removed += 1;
            }
            catalogs.extend(name.rsplit('/').next().and_then(Stamp::parse).filter(|catalog| *catalog <= stamp));
        }
        // A catalog may be a delta after earlier ones of its period.
        let kept = catalogs.iter().max().map(|last| self.directory("catalogs", *last));
        catalogs.retain(|catalog| Some(self.directory("catalogs", *catalog)) != kept);
        for catalog in &catalogs {
            self.store.remove(&self.catalog_name(*catalog)).await?;
        }
        Ok(removed + catalogs.len() as u64)
    }
}

/// Removes from each log what precedes the oldest of its positions in `kept`. Returns the number of objects.
///
/// # Errors
/// Any error from the store.
pub async fn remove_expired(store: &Arc<dyn ObjectStore>, kept: &[LogPosition]) -> Result<u64> {
    let mut oldest = kept.to_vec();
    let mut removed = 0;
    oldest.sort_by_key(|position| (position.log, position.stamp));
    oldest.dedup_by_key(|position| position.log);
    for LogPosition { log, stamp } in oldest {
        removed += LogArchive::new(store.clone(), log).remove_before(stamp).await?;
    }
    Ok(removed)
}

/// Removes a log that has been turned off. Returns the number of objects.
///
/// # Errors
/// Any error from the store.
pub async fn remove_log(store: &Arc<dyn ObjectStore>, log: Stamp) -> Result<u64> {
    let mut entries = store.list(&LogArchive::new(store.clone(), log).prefix());
    let mut removed = 0;
    while let Some(entry) = entries.try_next().await? {
        store.remove(&entry.name).await?;
        removed += 1;
    }
    Ok(removed)
}

fn restorable_until(segments: &[Segment], backup: Stamp) -> i64 {
    let mut position = backup;
    for Segment { span, .. } in segments.iter().filter(|segment| segment.span.through > backup) {
        match span.kind {
            _ if span.after > position => break,
            SpanKind::Complete => position = span.through,
            SpanKind::TableGap => return span.through.time - 1,
            SpanKind::Lost => break,
        }
    }
    position.time
}

fn extension(kind: SpanKind) -> &'static str {
    match kind {
        SpanKind::Complete => "log",
        SpanKind::TableGap => "gap",
        SpanKind::Lost => "lost",
    }
}

fn parse_span(name: &str) -> Option<Span> {
    let (range, suffix) = name.rsplit('/').next()?.split_once('.')?;
    let (after, through) = range.split_once('-')?;
    let kind =
        [SpanKind::Complete, SpanKind::TableGap, SpanKind::Lost].into_iter().find(|k| extension(*k) == suffix)?;
    Some(Span { after: Stamp::parse(after)?, through: Stamp::parse(through)?, kind })
}

fn open_envelope(name: &str, format: u32, bytes: &[u8]) -> Result<Vec<u8>> {
    envelope::open(format, bytes).map_err(|error| match error.kind() {
        ErrorKind::NotSupported => error,
        _ => damaged(name, error.message()),
    })
}

fn damaged(name: &str, reason: impl fmt::Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("object \"{name}\" of the change log is damaged: {reason}"))
}
