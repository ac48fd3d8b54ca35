//! Provides the captured changes to the archiver and to the merger of the change stream.
//!
//! Invariants:
//! - The stamp that limits a segment is issued first. Then the commits in progress are awaited, and only then are the
//!   outboxes and the catalog records read. Checked in `read_after`, `audit::check_not_drained`.
//!   Test: `matches_the_rows_after_paused_cancelled_and_crashed_commits`.
//! - A change is deleted only after each consumer in the catalog has passed it. Checked in `read_after`.

use super::audit::ReadAudit;
use super::barrier;
use super::merge::{Merge, OutboxCursor};
use super::plan::{self, Coverage};
use super::records::{self, CatalogRecord};
use crate::audit;
use crate::cluster::term::term_ended;
use crate::metadata::outbox::{CommitRecord, Outbox};
use crate::metadata::stream_entry;
use crate::shared::context::NodeContext;
use crate::shared::orphans::Unsettled;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, RelationId, Result, SiteId, clock, costly_invariant, probes};
use atoll_ports::change_log::{
    CapturedSegment, ChangeCapture, LogEvent, LogPosition, LogStatus, SequencePositions, Span, SpanKind, Stamp,
};
use atoll_ports::join::join_all;
use atoll_ports::site::Site;
use atoll_ports::task::delay_point;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time after which a site is left out of a round.
const SITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the catalogs that wait on the home site, which every node of a cluster holds in memory.
pub(crate) const MAX_CATALOG_BYTES: u64 = 256 << 20;

/// A reader of the outboxes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Consumer {
    Archive,
    Stream,
}

/// What a consumer no longer needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The stamp up to which it has stored the changes.
    pub(crate) changes: Stamp,
    /// The stamp before which it needs no catalog.
    pub(crate) catalogs: Stamp,
}

/// Provides a new [`CaptureService`] each time that this node becomes the coordinator or steps down.
pub(crate) struct ChangeLog(Mutex<Arc<CaptureService>>);

impl ChangeLog {
    pub(crate) fn new(node: Arc<NodeContext>) -> ChangeLog {
        ChangeLog(Mutex::new(CaptureService::new(node)))
    }

    pub(crate) fn current(&self) -> Arc<CaptureService> {
        let mut service = self.0.lock();
        if service.epoch != service.node.role.coordinator_epoch() {
            *service = CaptureService::new(service.node.clone());
        }
        service.clone()
    }
}

/// Implements [`ChangeCapture`].
pub(crate) struct CaptureService {
    node: Arc<NodeContext>,
    /// This node's epoch as the coordinator. Segments are read and the status is stored only in that epoch.
    epoch: Option<u64>,
    /// Held while a segment is planned, and while lost data is accepted.
    planning: tokio::sync::Mutex<()>,
    /// What each consumer has reported in this epoch. It is held while the outboxes are trimmed.
    progress: tokio::sync::Mutex<BTreeMap<Consumer, Progress>>,
    /// The stamp up to which each outbox is empty. Scans start there, because skipping deleted rows is slow.
    trimmed: Mutex<BTreeMap<FragmentId, Stamp>>,
    /// The bytes that each outbox holds up to a stamp, counted while a consumer fails. The statistics of an external
    /// database would include deleted rows.
    backlog: Mutex<BTreeMap<(Consumer, FragmentId), (Stamp, u64)>>,
    /// The catalog that was read last, and its chain. The next one usually takes only one delta.
    last_catalog: Mutex<Option<(Stamp, Catalog)>>,
    audit: Arc<ReadAudit>,
}

impl CaptureService {
    fn new(node: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(CaptureService {
            epoch: node.role.coordinator_epoch(),
            node,
            planning: Default::default(),
            progress: Default::default(),
            trimmed: Mutex::default(),
            backlog: Mutex::default(),
            last_catalog: Mutex::default(),
            audit: Arc::default(),
        })
    }

    fn epoch(&self) -> Result<u64> {
        self.epoch.ok_or_else(term_ended)
    }

    /// Returns the ID of the log, if it still has the archive that `status` describes.
    fn log_of(&self, status: &LogStatus) -> Result<RelationId> {
        let catalog = self.node.catalog.latest();
        let log = catalog.logging().id().filter(|_| catalog.logging().archive() == Some(status.id));
        log.ok_or_else(outbox_removed_error)
    }

    /// Runs a repair that may discard committed transactions. The gap is recorded first, in case of a crash, and is
    /// withdrawn if the repair is rejected.
    pub(crate) async fn accept_loss<T>(&self, repair: impl Future<Output = Result<T>>) -> Result<T> {
        let node = &*self.node;
        let Some(log) = node.catalog.latest().logging().id().filter(|_| node.role.is_coordinator()) else {
            return repair.await;
        };
        let _planning = self.planning.lock().await;
        let earlier = records::replace_loss(node, log, node.commits.commit_stamp().await?).await?;
        let result = repair.await;
        if result
            .as_ref()
            .is_err_and(|e| e.kind() == ErrorKind::NotInPrerequisiteState || e.sqlstate().starts_with("42"))
        {
            records::replace_loss(node, log, earlier).await?;
        }
        result
    }

    /// Returns a stamp below which all commits have ended, and the sites at which some may still take effect.
    async fn close_stamp(&self) -> Result<(Stamp, Unsettled)> {
        let stamp = self.node.commits.stamp().await?;
        delay_point("capture: between stamp and drain").await;
        let unsettled = barrier::drain(&self.node).await?;
        audit::report(|audit| audit.record_drain(stamp));
        Ok((stamp, unsettled))
    }

    /// Returns the site of an outbox, once it has applied all decided commits.
    async fn settled_site(&self, outbox: &Outbox) -> Result<Arc<dyn Site>> {
        let site = self.node.sites.get(outbox.site())?.site;
        self.node.coordinator.wait_for_acknowledged_commits(site.participant()).await?;
        Ok(site)
    }

    /// Makes an outbox's commits up to `limit` durable, and returns the first one after `after`.
    async fn open(&self, outbox: &Outbox, after: Stamp, limit: Stamp) -> Result<Option<Stamp>> {
        let open = async {
            let site = self.settled_site(outbox).await?;
            let first = outbox.first(&*site, after, limit).await?;
            match first {
                Some(_) => outbox.seal(&*site, limit).await?,
                None => self.audit.record_read(outbox, after, limit, &[]),
            }
            Ok::<_, Error>(first)
        };
        timeout(SITE_TIMEOUT, open).await.map_err(|_| Error::new(ErrorKind::SiteUnavailable, "it did not respond"))?
    }

    async fn trim_outbox(&self, outbox: &Outbox, through: Stamp) -> Result<()> {
        let site = self.settled_site(outbox).await?;
        let mut after = self.trimmed.lock().get(&outbox.replica.fragment).copied().unwrap_or_default();
        while after < through {
            let page = outbox.page(&*site, after, through).await?;
            after = page.last().map_or(through, |record| record.stamp);
            self.audit.record_trim(outbox, after, &page);
            if !page.is_empty() {
                outbox.delete(&*site, &page).await?;
            }
            self.trimmed.lock().insert(outbox.replica.fragment, after);
        }
        Ok(())
    }

    /// Adds an outbox's new commit records to its backlog.
    async fn measure(&self, consumer: Consumer, outbox: &Outbox, passed: Stamp, through: Stamp) -> Result<()> {
        let site = self.node.sites.get(outbox.site())?.site;
        let key = (consumer, outbox.replica.fragment);
        let (mut after, mut bytes) = self.backlog.lock().get(&key).copied().unwrap_or((passed, 0));
        while after < through {
            let page = outbox.page(&*site, after, through).await?;
            bytes += page.iter().map(CommitRecord::bytes).sum::<u64>();
            after = page.last().map_or(through, |record| record.stamp);
            self.backlog.lock().insert(key, (after, bytes));
        }
        Ok(())
    }

    /// Reads the segment that follows `after`, with the entries of both consumers. See [`ChangeCapture::read`].
    pub(crate) async fn read_after(
        &self,
        consumer: Consumer,
        log: RelationId,
        after: Stamp,
        pending: Option<Span>,
    ) -> Result<CapturedSegment> {
        let node = &*self.node;
        let epoch = self.epoch()?;
        let is_retained = self.trimmed.lock().values().all(|trimmed| *trimmed <= after);
        let _planning = self.planning.lock().await;
        let (limit, unsettled) = self.close_stamp().await?;
        let catalog = node.catalog.latest();
        let mut outboxes = Outbox::all(&catalog);
        outboxes.retain(|outbox| !unsettled.contains_key(&outbox.site()));
        for outbox in &outboxes {
            audit::report(|audit| audit.record_closed_outbox(outbox.replica.fragment, limit));
        }
        let opened = join_all(outboxes.iter().map(|outbox| self.open(outbox, after, limit))).await;
        let opened: BTreeMap<SiteId, Result<Option<Stamp>>> = outboxes.iter().map(Outbox::site).zip(opened).collect();
        delay_point("capture: after the outboxes are opened").await;
        // A later coordinator may have emptied the outboxes.
        node.role.confirm_coordinator(epoch).await?;
        costly_invariant!(after < limit, "the new stamp {limit} follows the consumer's position {after}");
        check_not_purged(node, outboxes.iter())?;
        // A sequence that is dropped from now on has its position in a record.
        let mut sequences = SequencePositions::new();
        if consumer == Consumer::Archive {
            // A `setval` has the time of this node's clock, which need not be that of the stamps.
            let offset = clock::now() - node.role.cluster_time().cast_signed();
            let since = if after.run == limit.run { after.time + offset } else { i64::MIN };
            for (id, sequence) in catalog.sequences().iter() {
                sequences.insert(*id, node.sequences.furthest_since(sequence, since, &node.home).await?);
            }
        }
        let home = node.home.branch().await?;
        let records = records::list_from(&*home, log, after)?;
        if records::last_loss(&*home, log)? > after {
            return Ok(lost_segment(after, limit));
        }
        costly_invariant!(is_retained, "no change is deleted before each consumer has passed it");
        let first = opened.values().flatten().flatten().min().copied();
        let span = pending.unwrap_or_else(|| plan::next_span(&records, after, first, limit));
        costly_invariant!(span.after == after && span.through <= limit, "a segment covers only drained stamps");
        match plan::coverage(&records, span.through, |site| opened.get(&site).is_some_and(Result::is_ok)) {
            Coverage::Lost => Ok(lost_segment(after, limit)),
            Coverage::Needs(site) => {
                probes::rare("capture: a segment waits for an unreadable site");
                let cause = opened.get(&site).and_then(|opened| opened.as_ref().err());
                let cause = cause.or(unsettled.get(&site)).map_or("it has no outbox", Error::message);
                let message = format!("cannot read the changes at site \"{}\": {cause}", catalog.sites().name_of(site));
                Err(Error::new(ErrorKind::SiteUnavailable, message))
            }
            Coverage::Complete => {
                if !unsettled.is_empty() || opened.values().any(Result::is_err) {
                    probes::rare("capture: a segment skips an unreadable site");
                }
                outboxes.retain(|outbox| matches!(opened.get(&outbox.site()), Some(Ok(Some(_)))));
                self.segment(span, outboxes, records, sequences)
            }
        }
    }

    /// Returns the latest stamp, if more than `limit` bytes wait for a consumer at one site.
    pub(crate) async fn find_overflow(
        &self,
        consumer: Consumer,
        log: RelationId,
        after: Stamp,
        limit: u64,
    ) -> Result<Option<Stamp>> {
        let catalog_bytes =
            records::catalog_bytes(&*self.node.home.coordinator_branch(self.epoch()?).await?, log, after)?;
        let (through, _) = self.close_stamp().await?;
        let outboxes = Outbox::all(&self.node.catalog.latest());
        // A site that cannot be read receives no changes either.
        let measured =
            outboxes.iter().map(|outbox| timeout(SITE_TIMEOUT, self.measure(consumer, outbox, after, through)));
        join_all(measured).await;
        let is_full = |outbox: &Outbox| {
            self.backlog.lock().get(&(consumer, outbox.replica.fragment)).is_some_and(|(_, bytes)| *bytes > limit)
        };
        Ok((outboxes.iter().any(is_full) || catalog_bytes > limit.min(MAX_CATALOG_BYTES)).then_some(through))
    }

    /// Records a consumer's progress, and deletes what no consumer needs. Returns false if some is left for later.
    pub(crate) async fn advance(&self, consumer: Consumer, log: RelationId, progress: Progress) -> Result<bool> {
        let mut reported = self.progress.lock().await;
        // A consumer that is stuck repeats its report, and its backlog must keep counting.
        if reported.insert(consumer, progress).is_none_or(|earlier| earlier.changes != progress.changes) {
            self.backlog.lock().retain(|(own, _), _| *own != consumer);
        }
        let home = self.node.home.branch().await?;
        let catalog = self.node.catalog.latest();
        // A failed node may have added a consumer without publishing its catalog.
        if catalog.logging().id() != Some(log) || !records::are_known(&*home, log, &catalog)? {
            return Ok(false);
        }
        let archive = catalog.logging().archive().map(|_| Consumer::Archive);
        let stream = catalog.logging().stream().map(|_| Consumer::Stream);
        let mut passed = progress;
        for other in [archive, stream].into_iter().flatten() {
            let other = reported.get(&other).copied().unwrap_or_default();
            passed =
                Progress { changes: passed.changes.min(other.changes), catalogs: passed.catalogs.min(other.catalogs) };
        }
        records::trim(&*home, log, passed.catalogs, passed.changes)?;
        home.commit().await?;
        delay_point("capture: before the outboxes are trimmed").await;
        let outboxes = Outbox::all(&catalog);
        self.trimmed.lock().retain(|fragment, _| outboxes.iter().any(|outbox| outbox.replica.fragment == *fragment));
        let trimmed = outboxes.iter().map(|outbox| timeout(SITE_TIMEOUT, self.trim_outbox(outbox, passed.changes)));
        let outcomes = join_all(trimmed).await;
        for error in outcomes.iter().flatten().filter_map(|outcome| outcome.as_ref().err()) {
            tracing::debug!(%error, "could not delete consumed changes at a site");
        }
        Ok(outcomes.iter().all(|outcome| matches!(outcome, Ok(Ok(())))))
    }

    /// Assembles a segment. `records` begins with the one in force at the span's start.
    fn segment(
        &self,
        span: Span,
        outboxes: Vec<Outbox>,
        mut records: Vec<CatalogRecord>,
        mut sequences: SequencePositions,
    ) -> Result<CapturedSegment> {
        sequences.extend(records.iter().skip(1).flat_map(|record| &record.sequences));
        records.retain(|record| record.stamp <= span.through);
        let catalogs: Vec<Stamp> = records.iter().map(|record| record.stamp).collect();
        let catalog = *catalogs.first().ok_or_else(outbox_removed_error)?;
        records.remove(0);
        let is_idle = outboxes.is_empty() && records.is_empty();
        let mut cursors = vec![];
        for outbox in outboxes {
            let site = self.node.sites.get(outbox.site())?.site;
            cursors.push(OutboxCursor::new(outbox, site, self.audit.clone(), span));
        }
        let state = Box::new((self.node.clone(), self.epoch()?, Merge::new(cursors, catalog, records)));
        Ok(CapturedSegment {
            span,
            is_idle,
            catalogs,
            sequences,
            events: stream::try_unfold(state, next_event).boxed(),
        })
    }
}

type MergeState = Box<(Arc<NodeContext>, u64, Merge)>;

async fn next_event(mut state: MergeState) -> Result<Option<(LogEvent<Vec<u8>>, MergeState)>> {
    let (node, epoch, merge) = &mut *state;
    if let Some(event) = merge.next().await? {
        return Ok(Some((event, state)));
    }
    node.role.confirm_coordinator(*epoch).await?;
    check_not_purged(node, merge.cursors.iter().map(|cursor| &cursor.outbox)).map(|()| None)
}

/// Returns an event as the archive stores it, or `None` if only the stream needs it.
fn archived_event(event: LogEvent<Vec<u8>>) -> Result<Option<LogEvent<Vec<u8>>>> {
    match event {
        LogEvent::Change(entry) => Ok(stream_entry::archived_form(entry)?.map(LogEvent::Change)),
        other => Ok(Some(other)),
    }
}

/// Checks, after outboxes were read, that the purge cannot have emptied them.
fn check_not_purged<'a>(node: &NodeContext, mut outboxes: impl Iterator<Item = &'a Outbox>) -> Result<()> {
    let catalog = node.catalog.latest();
    if outboxes.all(|outbox| outbox.is_in(&catalog)) { Ok(()) } else { Err(outbox_removed_error()) }
}

fn outbox_removed_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "the change log was turned off or one of its sites was dropped")
}

fn lost_segment(after: Stamp, through: Stamp) -> CapturedSegment {
    let span = Span { after, through, kind: SpanKind::Lost };
    let (catalogs, sequences) = Default::default();
    CapturedSegment { span, is_idle: false, catalogs, sequences, events: stream::empty().boxed() }
}

#[dyn_async]
impl ChangeCapture for CaptureService {
    async fn status(&self) -> Result<Option<LogStatus>> {
        records::status(&self.node).await
    }

    async fn position(&self) -> Result<Option<LogPosition>> {
        let Some(status) = records::status(&self.node).await? else { return Ok(None) };
        barrier::check_writers(&self.node).await?;
        Ok(Some(LogPosition { stamp: self.node.commits.stamp().await?, ..status.archived }))
    }

    async fn store(&self, status: &LogStatus) -> Result<()> {
        let branch = self.node.home.coordinator_branch(self.epoch()?).await?;
        records::write_status(&*branch, status)?;
        branch.commit().await.map(drop)
    }

    async fn read(&self, status: &LogStatus) -> Result<CapturedSegment> {
        let after = status.archived.stamp;
        if let Some(Span { through, kind: SpanKind::Lost, .. }) = status.pending {
            return Ok(lost_segment(after, through));
        }
        let segment = self.read_after(Consumer::Archive, self.log_of(status)?, after, status.pending).await?;
        let events = segment.events.try_filter_map(|event| std::future::ready(archived_event(event))).boxed();
        Ok(CapturedSegment { events, ..segment })
    }

    async fn catalog(&self, status: &LogStatus, stamp: Stamp) -> Result<Catalog> {
        let home = self.node.home.branch().await?;
        let catalog = records::catalog(&*home, self.log_of(status)?, stamp, &mut self.last_catalog.lock());
        if catalog.is_err() {
            // The catalog may have been deleted by a later coordinator, or because the archive was turned off.
            self.node.role.confirm_coordinator(self.epoch()?).await?;
            self.log_of(status)?;
        }
        catalog
    }

    async fn overflow(&self, status: &LogStatus, limit: u64) -> Result<Option<Stamp>> {
        let Ok(log) = self.log_of(status) else { return Ok(None) };
        self.find_overflow(Consumer::Archive, log, status.archived.stamp, limit).await
    }

    async fn trim(&self, status: &LogStatus, through: Stamp) -> Result<()> {
        let Ok(log) = self.log_of(status) else { return Ok(()) };
        self.advance(Consumer::Archive, log, Progress { changes: through, catalogs: through }).await.map(drop)
    }
}
