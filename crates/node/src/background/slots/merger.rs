//! The coordinator's job that copies the outboxes to the change stream, and thereby assigns the LSNs.
//!
//! A round runs only if a commit has obtained a stamp since the last one, so an idle stream causes no request.
//!
//! Invariant: the head's LSN and stamp advance in one commit, so each transaction enters the stream exactly once.

use super::client::SlotClient;
use super::coordinator::SlotCoordinator;
use super::format::{Chunker, Header};
use super::registry::Registry;
use super::table::{Head, StreamTable};
use crate::metadata::stream_entry::StreamEntry;
use crate::shared::change_log::Consumer;
use atoll_model::{RelationId, Result, costly_invariant, probes};
use atoll_ports::change_log::{CapturedSegment, LogEvent, SpanKind};
use atoll_ports::slots::Invalidation;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use atoll_ports::ticks;
use futures::TryStreamExt as _;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between rounds. Under load, it lets many transactions share the cost of one.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// The part of that pause that is kept even if a statement waits for the next round.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);

/// The longest pause after a failure, during which subscribers wait.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Interval between checks of whether the stream has begun or ended.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks of the backlog while rounds fail. An earlier check would delay the recovery from a failover.
const BACKLOG_INTERVAL: Duration = Duration::from_secs(10);

/// The number of chunks from which a round writes them before it ends.
const MAX_READY_CHUNKS: usize = 8;

/// What a round has found.
enum Outcome {
    NoStream,
    NoCommits,
    Merged,
}

/// What the job remembers between rounds.
#[derive(Default)]
struct State {
    /// The stored head, while this job is known to be its writer.
    head: Option<Head>,
    /// The time of the next check of the backlog, while rounds fail.
    next_check: Option<Instant>,
}

/// Merges until the node is dropped or steps down.
pub(super) async fn run(client: Weak<SlotClient>, job: JobHandle, epoch: u64) {
    let mut state = State::default();
    loop {
        let Some(client) = client.upgrade() else { return };
        let Ok(coordinator) = client.coordinator(epoch) else { return };
        let activity = client.node.commits.activity.clone();
        let head_awaited = coordinator.head_awaited.clone();
        let result = Box::pin(round(&client, &coordinator, &mut state)).await;
        drop((client, coordinator));
        if result.is_ok() {
            job.record_success();
        }
        match result {
            Ok(Outcome::Merged) => pause(&head_awaited).await,
            Ok(Outcome::NoCommits) => _ = timeout(IDLE_INTERVAL, activity.notified()).await,
            Ok(Outcome::NoStream) => tokio::select! {
                // The commits that only the archive needs must not cause a round each.
                () = activity.notified() => pause(&head_awaited).await,
                () = ticks::pause(IDLE_INTERVAL) => {}
            },
            Err(error) => sleep(job.record_failure(&error).min(MAX_RETRY_DELAY)).await,
        }
    }
}

async fn pause(head_awaited: &Notify) {
    sleep(MIN_ROUND_INTERVAL).await;
    let interval = probes::threshold("slots: pause of the merger", MIN_ROUND_INTERVAL, ROUND_INTERVAL);
    let _ = timeout(interval.saturating_sub(MIN_ROUND_INTERVAL), head_awaited.notified()).await;
}

async fn round(client: &SlotClient, coordinator: &SlotCoordinator, state: &mut State) -> Result<Outcome> {
    let node = &client.node;
    let log = node.catalog.latest().logging().id();
    let Some((log, table)) = log.zip(StreamTable::current(node)) else {
        coordinator.publish(None);
        *state = State::default();
        return Ok(Outcome::NoStream);
    };
    let known = state.head.filter(|head| head.table == table.id);
    if known.is_some_and(|head| head.stamp >= node.commits.last_commit()) {
        return Ok(Outcome::NoCommits);
    }
    let merger = Merger { client, coordinator, log, table };
    let result = merger.advance(known).await;
    state.head = result.as_ref().ok().copied();
    let now = Instant::now();
    if result.is_ok() {
        state.next_check = None;
    } else if now >= *state.next_check.get_or_insert(now + BACKLOG_INTERVAL) {
        state.next_check = None;
        // The round's own error says more than a failure of this check.
        let _ = merger.check_backlog().await;
    }
    result.map(|_| Outcome::Merged)
}

/// One round.
struct Merger<'a> {
    client: &'a SlotClient,
    coordinator: &'a SlotCoordinator,
    log: RelationId,
    table: StreamTable<'a>,
}

impl Merger<'_> {
    async fn advance(&self, known: Option<Head>) -> Result<Head> {
        let head = match known {
            Some(head) => head,
            None => self.take_over().await?,
        };
        let segment = self.client.change_log.current().read_after(Consumer::Stream, self.log, head.stamp, None).await?;
        if segment.span.kind == SpanKind::Lost {
            self.coordinator.invalidate(Invalidation::LostChanges, |_, _| true).await?;
        }
        let stamp = segment.span.through;
        let chunker = self.copy(head, segment).await?;
        let next = Head { lsn: chunker.end(), stamp, ..head };
        let reserve = |slots: &mut Registry| {
            slots.reserve(next.lsn);
            Ok(())
        };
        self.coordinator.update(reserve).await?;
        delay_point("slots: before the head advances").await;
        self.table.write(Some(head), next, chunker.finish()).await?;
        delay_point("slots: before the head is announced").await;
        self.coordinator.publish(Some(next));
        Ok(next)
    }

    /// Becomes the only writer, and discards what an interrupted round has written.
    async fn take_over(&self) -> Result<Head> {
        let now = self.client.node.commits.commit_stamp().await?;
        let stored = self.table.head().await?;
        let writer = rand::random();
        let head = match stored {
            Some(stored) => {
                probes::rare("slots: a merger takes over a stream");
                Head { writer, ..stored }
            }
            None => {
                // A slot that has a position has seen a head, so the table has lost its rows.
                self.coordinator.invalidate(Invalidation::LostChanges, |_, _| true).await?;
                let lsn = self.coordinator.update(|slots| Ok(slots.reserved)).await?;
                // The commits in progress are awaited before the first slot starts.
                self.client.node.commits.commit_stamp().await?;
                Head { table: self.table.id, lsn, stamp: now, writer }
            }
        };
        self.table.write(stored, head, vec![]).await?;
        self.coordinator.publish(Some(head));
        self.table.delete_incomplete(head).await?;
        Ok(head)
    }

    /// Writes most chunks of a segment beyond the head, and returns the rest.
    async fn copy(&self, head: Head, mut segment: CapturedSegment) -> Result<Chunker> {
        let mut chunker = Chunker::new(head.lsn, head.stamp);
        let mut header =
            Header { new_catalog: segment.catalogs.first().copied().unwrap_or_default(), ..Header::default() };
        while let Some(event) = segment.events.try_next().await? {
            match event {
                LogEvent::Begin { stamp, catalog } => {
                    costly_invariant!(
                        head.stamp < stamp && stamp <= segment.span.through,
                        "each transaction enters the stream in the round that passes its stamp"
                    );
                    header = Header { length: 0, xid: 0, stamp, old_catalog: header.new_catalog, new_catalog: catalog };
                }
                LogEvent::Change(bytes) => match StreamEntry::decode(&bytes)? {
                    None => {}
                    Some(StreamEntry::Xid(xid)) => header.xid = xid,
                    Some(StreamEntry::Gap { database, is_published }) => {
                        self.coordinator
                            .invalidate(Invalidation::LostChanges, move |slot, _| {
                                slot.database == database && (is_published || slot.needs_all_tables)
                            })
                            .await?;
                    }
                    Some(_) => chunker.push(&bytes),
                },
                LogEvent::Commit => chunker.commit(header),
            }
            if chunker.ready.len() >= probes::threshold("slots: chunks of a write", 1, MAX_READY_CHUNKS) {
                self.table.write(Some(head), head, std::mem::take(&mut chunker.ready)).await?;
                self.coordinator.partial_writes.fetch_add(1, Ordering::Relaxed);
                delay_point("slots: after chunks beyond the head").await;
            }
        }
        Ok(chunker)
    }

    /// Invalidates all slots if the changes that cannot be merged exceed their limit.
    async fn check_backlog(&self) -> Result<()> {
        let limit = self.client.node.catalog.latest().cluster_settings().slot_disk_limit;
        let after = self.coordinator.head().map(|head| head.stamp).unwrap_or_default();
        if self.client.change_log.current().find_overflow(Consumer::Stream, self.log, after, limit).await?.is_some() {
            self.coordinator.invalidate(Invalidation::ExceededLimit, |_, _| true).await?;
        }
        Ok(())
    }
}
