//! Moves captured changes from the sites to the repository.
//!
//! Invariant: a segment's span is durable before the segment is written, and its changes are deleted only afterwards.
//! After a crash, the next archiver therefore writes the same segment. A segment that lies beyond the durable span must
//! come from a copy of the data directory.

use super::catalogs::CatalogWriter;
use super::{LogArchive, Segment, segment};
use atoll_model::{BLOBS_TABLE, Catalog, Error, ErrorKind, RelationId, Result, Row, costly_invariant, probes};
use atoll_ports::change_log::{
    CapturedSegment, ChangeCapture, LogEvent, LogStatus, LoggedChange, SequencePositions, Span, SpanKind, Stamp,
};
use atoll_ports::objects::ObjectStore;
use atoll_ports::task::delay_point;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::Arc;

/// The longest time without a segment, in microseconds. An empty segment proves that nothing has changed.
const MAX_IDLE_MICROS: i64 = 10_000_000;

/// Copies the content of a blob to the repository, given its row.
pub type CopyBlob = Arc<dyn Fn(Row) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// What one coordinator remembers between rounds of archiving.
#[derive(Default)]
pub struct Archiver {
    /// The last segment, if the last round has confirmed it.
    confirmed: Option<Span>,
    /// The newest catalog in the repository, and its table of blobs.
    catalog: Option<(Stamp, Option<RelationId>)>,
    catalogs: CatalogWriter,
    /// The sequences and the end time of the last segment that was not empty.
    sequences: SequencePositions,
    last_change: i64,
    /// The stamp that a reader waits for.
    awaited: Stamp,
}

impl Archiver {
    /// Makes the next rounds write a segment even if it is empty, until the archive has reached a stamp.
    pub fn hurry_to(&mut self, stamp: Stamp) {
        self.awaited = stamp;
    }

    /// Archives the next segment, and updates `status`.
    ///
    /// # Errors
    /// Any error from the sites or the repository. Pass it to [`Archiver::handle_failure`].
    pub async fn archive(
        &mut self,
        capture: &dyn ChangeCapture,
        status: &mut LogStatus,
        store: Arc<dyn ObjectStore>,
        copy_blob: CopyBlob,
    ) -> Result<()> {
        let archive = LogArchive::new(store, status.archived.log);
        if !self.is_confirmed(&archive, status).await {
            (self.catalog, self.confirmed, self.catalogs) = (None, None, CatalogWriter::default());
            let mut recovered = status.clone();
            let last = recover(&archive, &mut recovered).await?;
            if recovered != *status {
                capture.store(&recovered).await?;
            }
            (*status, self.confirmed) = (recovered, last);
        }
        let captured = capture.read(status).await?;
        let span = captured.span;
        costly_invariant!(span.after == status.archived.stamp, "a segment begins where the archive ends");
        costly_invariant!(
            status.pending.is_none_or(|pending| pending == span || span.kind == SpanKind::Lost),
            "a pending segment keeps its span"
        );
        if !captured.is_idle || captured.sequences != self.sequences {
            (self.sequences, self.last_change) = (captured.sequences.clone(), span.through.time);
        }
        let idle_interval = MAX_IDLE_MICROS.min((span.through.time - self.last_change) / 8);
        let is_retry = status.pending.is_some() || status.error.is_some();
        let is_awaited = span.after < self.awaited && self.awaited <= span.through;
        if !is_retry && !is_awaited && (0..idle_interval).contains(&(span.through.time - span.after.time)) {
            return Ok(());
        }
        if status.pending != Some(span) {
            begin(capture, status, span).await?;
        }
        delay_point("backup: before a segment is written").await;
        self.write(capture, status, &archive, captured, copy_blob).await?;
        delay_point("backup: after a segment is written").await;
        (status.archived.stamp, status.pending, status.error) = (span.through, None, None);
        capture.store(status).await?;
        self.confirmed = Some(span);
        capture.trim(status, span.through).await
    }

    /// Returns true if the repository still has the segment with which the archive ends.
    async fn is_confirmed(&self, archive: &LogArchive, status: &LogStatus) -> bool {
        let last = self.confirmed.filter(|last| last.through == status.archived.stamp && status.pending.is_none());
        let Some(name) = last.map(|span| archive.segment_name(span)) else { return false };
        async { archive.store.read(&name, 0..1).await?.try_collect::<Vec<_>>().await }.await.is_ok()
    }

    async fn write(
        &mut self,
        capture: &dyn ChangeCapture,
        status: &LogStatus,
        archive: &LogArchive,
        captured: CapturedSegment,
        copy_blob: CopyBlob,
    ) -> Result<()> {
        let CapturedSegment { span, catalogs, sequences, mut events, .. } = captured;
        let mut blob_tables = vec![];
        for stamp in catalogs {
            if self.catalog.is_none_or(|(written, _)| written != stamp) {
                let catalog = capture.catalog(status, stamp).await?;
                let blobs = blob_table(&catalog);
                let exists = archive.find(&archive.catalog_name(stamp)).await?.is_some();
                if exists {
                    self.catalogs = CatalogWriter::default();
                } else {
                    Box::pin(self.catalogs.write(archive, stamp, catalog)).await?;
                }
                self.catalog = Some((stamp, blobs));
            }
            blob_tables.extend(self.catalog.and_then(|(_, blobs)| blobs));
        }
        blob_tables.dedup();
        for table in blob_tables {
            let copy_blob = copy_blob.clone();
            events = events.and_then(move |event| copy_blobs(event, table, copy_blob.clone())).boxed();
        }
        archive.store.write(&archive.segment_name(span), segment::encode(archive.log, span, sequences, events)).await
    }

    /// Records why archiving has failed. If a site holds more than `max_log` bytes, discards the captured changes.
    ///
    /// # Errors
    /// Any error from storing the status.
    pub async fn handle_failure(
        capture: &dyn ChangeCapture,
        status: &mut LogStatus,
        error: &Error,
        max_log: u64,
    ) -> Result<()> {
        let message =
            error.hint_text().map_or(error.message().to_owned(), |hint| format!("{}. {hint}", error.message()));
        if status.error.as_ref() != Some(&message) {
            tracing::warn!(%error, "could not archive the change log; retrying");
            status.error = Some(message);
            capture.store(status).await?;
        }
        let Some(through) = capture.overflow(status, max_log).await? else { return Ok(()) };
        let span = Span { after: status.archived.stamp, through, kind: SpanKind::Lost };
        begin(capture, status, span).await?;
        capture.trim(status, through).await
    }
}

/// Makes the span of the next segment durable.
async fn begin(capture: &dyn ChangeCapture, status: &mut LogStatus, span: Span) -> Result<()> {
    let last_gap = if span.kind == SpanKind::Complete { status.last_gap } else { span.through };
    let next = LogStatus { pending: Some(span), last_gap, ..status.clone() };
    capture.store(&next).await?;
    *status = next;
    if span.kind == SpanKind::Lost {
        metrics::counter!("atoll_change_log_gaps_total").increment(1);
        tracing::error!("changes were lost or exceeded max_log, so later times can be restored only from a new backup");
    }
    Ok(())
}

/// Compares the status with the repository. Returns the last segment, or records a gap if that is missing.
async fn recover(archive: &LogArchive, status: &mut LogStatus) -> Result<Option<Span>> {
    let is_written = match status.pending {
        Some(span) => archive.find(&archive.segment_name(span)).await?.is_some(),
        None => false,
    };
    if let Some(span) = status.pending.take_if(|_| is_written) {
        probes::rare("backup: an interrupted archiver has written its segment");
        status.archived.stamp = span.through;
    } else if status.pending.is_some() {
        probes::rare("backup: an interrupted archiver has not written its segment");
    }
    let end = status.archived.stamp;
    let find_last = |segments: &[Segment]| segments.iter().map(|segment| segment.span).find(|span| span.through == end);
    let mut segments = archive.segments(Some(end)).await?;
    if find_last(&segments).is_none() {
        segments = archive.segments(None).await?;
    }
    check_own_segments(&segments, status)?;
    let last = find_last(&segments);
    if last.is_none() && status.last_gap < end {
        probes::rare("unexpected: backup: the repository has lost the end of the log");
        status.last_gap = end;
        metrics::counter!("atoll_change_log_gaps_total").increment(1);
        tracing::error!(
            "the repository has lost archived changes, so later times can be restored only from a new backup"
        );
    }
    Ok(last)
}

/// Checks that only this database has written the log in `store`. A backup of a diverged copy would otherwise be
/// restored together with the original's later commits.
///
/// # Errors
/// `NotInPrerequisiteState` if the repository has a later log, or any error from the store.
pub async fn check_own_log(capture: &dyn ChangeCapture, store: Arc<dyn ObjectStore>, log: Stamp) -> Result<()> {
    // The status is read second, so that it covers the segments that the archiver writes meanwhile.
    let segments = LogArchive::new(store, log).segments(None).await?;
    let status = capture.status().await?.filter(|status| status.archived.log == log);
    status.map_or(Ok(()), |status| check_own_segments(&segments, &status))
}

fn check_own_segments(segments: &[Segment], status: &LogStatus) -> Result<()> {
    let end = status.archived.stamp;
    // An attempt that seemed to fail may have written the segment that a lost span has replaced.
    let is_pending = |span: Span| {
        status.pending.is_some_and(|pending| pending == span || (pending.kind == SpanKind::Lost && span.after == end))
    };
    if segments.iter().any(|segment| segment.span.through > end && !is_pending(segment.span)) {
        let message = "the repository has a later change log, so this data directory is a copy or was restored";
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("To start a new log, turn the repository's log off and on again."));
    }
    Ok(())
}

fn blob_table(catalog: &Catalog) -> Option<RelationId> {
    catalog.table(BLOBS_TABLE).map(|table| table.id)
}

/// Copies the blobs whose rows an event writes to `table`, and returns the event.
async fn copy_blobs(event: LogEvent<Vec<u8>>, table: RelationId, copy_blob: CopyBlob) -> Result<LogEvent<Vec<u8>>> {
    if let LogEvent::Change(bytes) = &event
        && postcard::from_bytes::<RelationId>(bytes) == Ok(table)
        && let Ok(change) = postcard::from_bytes::<LoggedChange>(bytes)
    {
        for row in crate::blobs::written_rows(change.action) {
            copy_blob(row).await?;
        }
    }
    Ok(event)
}
