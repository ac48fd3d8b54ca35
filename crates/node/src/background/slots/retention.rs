//! The coordinator's job that enforces the limit of the slots, deletes what they have confirmed, and reports their lag.
//! While nothing changes, it only reads memory.
//!
//! Invariant: the stream and its catalogs are kept from the start of the transaction at the oldest valid position.

use super::client::SlotClient;
use super::coordinator::SlotCoordinator;
use super::registry::Registry;
use super::scope;
use super::table::{Head, StreamTable};
use crate::shared::change_log::{Consumer, MAX_CATALOG_BYTES, Progress, records};
use atoll_model::{CatalogVersion, Result, costly_invariant, probes};
use atoll_ports::slots::Invalidation;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use atoll_ports::ticks;
use metrics::{describe_gauge, gauge};
use std::sync::Weak;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

const LAG: &str = "atoll_replication_slot_lag_bytes";
const LIMIT: &str = "atoll_replication_slot_limit_bytes";
const INVALIDATED: &str = "atoll_replication_slots_invalidated";

/// Registers the metrics, which are zero except on the coordinator.
pub(super) fn reset_metrics() {
    describe_gauge!(LAG, "Bytes of changes that the slowest valid replication slot has not confirmed");
    describe_gauge!(LIMIT, "The lag at which a replication slot is invalidated");
    describe_gauge!(INVALIDATED, "Replication slots that are invalidated and have not been dropped");
    for name in [LAG, LIMIT, INVALIDATED] {
        gauge!(name).set(0.0);
    }
}

/// What the job remembers between rounds.
#[derive(Default)]
struct Retention {
    /// The head and the oldest position for which everything has been deleted.
    finished: Option<(Head, u64)>,
    /// The LSN up to which the table is empty. Scans start there, because skipping deleted rows is slow.
    deleted: u64,
    /// The catalog at which the retained catalogs were last found within their limit.
    measured: Option<CatalogVersion>,
}

impl Drop for Retention {
    fn drop(&mut self) {
        reset_metrics();
    }
}

/// Runs until the node is dropped or steps down.
pub(super) async fn run(client: Weak<SlotClient>, job: JobHandle, epoch: u64) {
    let mut retention = Retention::default();
    let interval = probes::threshold("slots: interval of retention", INTERVAL / 4, INTERVAL);
    ticks::pause(interval).await;
    loop {
        let Some(client) = client.upgrade() else { return };
        let Ok(coordinator) = client.coordinator(epoch) else { return };
        let slot_ended = coordinator.slot_ended.clone();
        let result = Box::pin(retention.round(&client, &coordinator)).await;
        drop((client, coordinator));
        let delay = job.record_round(result, interval);
        tokio::select! {
            () = slot_ended.notified() => {}
            () = ticks::pause(delay) => {}
        }
    }
}

impl Retention {
    async fn round(&mut self, client: &SlotClient, coordinator: &SlotCoordinator) -> Result<()> {
        let limit = client.node.catalog.latest().cluster_settings().slot_disk_limit;
        // A slot that gets its position after the registry is read has one at or after this head.
        let head = coordinator.head();
        let end = head.map_or(0, |head| head.lsn);
        if let Some(head) = head {
            enforce_limit(StreamTable { node: &client.node, id: head.table }, coordinator, end, limit).await?;
        }
        let registry = coordinator.update(|slots| Ok(slots.clone())).await?;
        let oldest = registry.oldest_position().map_or(end, |position| position.min(end));
        report(&registry, end - oldest, limit);
        let narrowed = scope::narrow(&client.node, &registry.scope()).await;
        if let Some(head) = head.filter(|head| self.finished != Some((*head, oldest))) {
            self.trim(client, coordinator, head, oldest).await?;
        }
        narrowed
    }

    async fn trim(
        &mut self,
        client: &SlotClient,
        coordinator: &SlotCoordinator,
        head: Head,
        oldest: u64,
    ) -> Result<()> {
        let node = &client.node;
        let catalog = node.catalog.latest();
        let Some(log) = catalog.logging().id().filter(|_| catalog.tables().contains_key(&head.table)) else {
            return Ok(());
        };
        let table = StreamTable { node, id: head.table };
        let needed = table.first(oldest, head.lsn).await?;
        costly_invariant!(
            needed.as_ref().is_none_or(|chunk| chunk.restart <= oldest),
            "the stream is kept from the oldest position of a slot"
        );
        let (restart, catalogs) = needed.map_or((head.lsn, head.stamp), |chunk| (chunk.restart, chunk.after));
        let progress = Progress { changes: head.stamp, catalogs };
        let is_complete = client.change_log.current().advance(Consumer::Stream, log, progress).await?;
        delay_point("slots: before the stream is trimmed").await;
        table.delete(self.deleted, restart, None).await?;
        self.deleted = self.deleted.max(restart);
        if self.measured != Some(catalog.version()) {
            let home = node.home.branch().await?;
            let bytes = records::catalog_bytes(&*home, log, catalogs)?;
            drop(home);
            if oldest < head.lsn && bytes > catalog.cluster_settings().slot_disk_limit.min(MAX_CATALOG_BYTES) {
                return coordinator
                    .invalidate(Invalidation::ExceededLimit, move |_, position| position <= oldest)
                    .await;
            }
            self.measured = Some(catalog.version());
        }
        self.finished = is_complete.then_some((head, oldest));
        Ok(())
    }
}

/// Invalidates the slots that lag by more than `limit`. A transaction that exceeds the limit by itself does not count,
/// because not even the fastest consumer could keep its slot.
async fn enforce_limit(table: StreamTable<'_>, coordinator: &SlotCoordinator, end: u64, limit: u64) -> Result<()> {
    let positions = coordinator.update(|slots| Ok(slots.positions())).await?;
    let mut exceeding = vec![];
    for position in positions.into_iter().filter(|position| end.saturating_sub(*position) > limit) {
        let crossing = table.transaction_at(position + limit, end).await?;
        let huge = crossing.filter(|lsns| lsns.start >= position && lsns.end - lsns.start > limit);
        if huge.is_none_or(|lsns| (lsns.start - position) + end.saturating_sub(lsns.end) > limit) {
            exceeding.push(position);
        }
    }
    coordinator.invalidate(Invalidation::ExceededLimit, move |_, position| exceeding.contains(&position)).await
}

fn report(registry: &Registry, lag: u64, limit: u64) {
    let invalidated = registry.slots.values().filter(|slot| slot.invalidation.is_some()).count();
    gauge!(LAG).set(lag as f64);
    gauge!(LIMIT).set(limit as f64);
    gauge!(INVALIDATED).set(invalidated as f64);
}
