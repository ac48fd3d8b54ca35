//! Implements the port of replication slots.
//!
//! Invariant: a slot starts only after all transactions that have omitted some of its changes have ended. With a
//! snapshot, it starts after exactly the transactions up to the snapshot's stamp.

use super::client::{Hold, SlotClient, SlotRef};
use super::cursor::Cursor;
use super::decoder::Decoder;
use super::registry::{Registry, SlotRecord, undefined_slot_error};
use super::{merger, retention, scope};
use crate::cluster::term::wire::{SlotAction, SlotRequest};
use crate::shared::change_log::{ChangeLog, await_writers, pause_at_stamp};
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, Error, ErrorKind, Result, SiteId, costly_invariant, probes};
use atoll_ports::change_log::Stamp;
use atoll_ports::cluster::{CommitControl as _, Publishing, Transaction};
use atoll_ports::site::BranchOptions;
use atoll_ports::slots::{
    LogicalMessage, Lsn, ReplicationSlots, Slot, SlotDefinition, SlotEvents, SlotInfo, SlotTotals,
};
use atoll_ports::task::delay_point;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The time between two attempts to find the end of the stream, or to start a slot. Paused commits proceed in it.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Implements [`ReplicationSlots`].
pub(crate) struct SlotService {
    client: Arc<SlotClient>,
}

impl SlotService {
    /// Creates the service, and starts its jobs whenever this node is the coordinator.
    pub(crate) fn start(node: &Arc<NodeContext>, change_log: Arc<ChangeLog>) -> Arc<SlotService> {
        let client = SlotClient::new(node.clone(), change_log);
        retention::reset_metrics();
        let weak = Arc::downgrade(&client);
        node.role.spawn_while_coordinator("change stream", move |job, epoch| merger::run(weak.clone(), job, epoch));
        let weak = Arc::downgrade(&client);
        node.role
            .spawn_while_coordinator("replication slots", move |job, epoch| retention::run(weak.clone(), job, epoch));
        Arc::new(SlotService { client })
    }

    /// Serves a request from another node.
    pub(crate) async fn respond(&self, request: SlotRequest) -> Result<u64> {
        self.client.call(request).await
    }

    async fn end(&self, is_current: bool) -> Result<Lsn> {
        loop {
            match self.client.call(SlotRequest::End { is_current }).await {
                Err(error) if error.kind() == ErrorKind::LockTimeout => tokio::time::sleep(RETRY_DELAY).await,
                end => return end.map(Lsn),
            }
        }
    }

    /// Returns the start of a registered slot, and gives `reader` the matching snapshot.
    async fn find_start(&self, slot: &SlotRef, database: DatabaseId, reader: Option<&dyn Transaction>) -> Result<u64> {
        let node = &*self.client.node;
        await_writers(node).await?;
        let pinned = slot.call(SlotAction::Pin).await?;
        delay_point("slots: after a slot is pinned").await;
        let Some(reader) = reader else { return Ok(pinned) };
        let catalog_lock = node.catalog.lock().await?;
        let sites = streamed_sites(node, database);
        let ((), stamp) = pause_at_stamp(node, true, reader.pin_snapshots(&sites)).await?;
        drop(catalog_lock);
        let stamp = stamp.ok_or_else(|| Error::internal("commits were paused without a stamp"))?;
        let Lsn(end) = self.end(true).await?;
        let start = first_after(slot, stamp, pinned, end).await?;
        costly_invariant!(pinned <= start, "a slot starts within the part of the stream that it has kept");
        Ok(start)
    }
}

/// Returns the sites at which the streamed tables of a database can be read.
fn streamed_sites(node: &NodeContext, database: DatabaseId) -> Vec<SiteId> {
    let catalog = node.catalog.latest();
    let mut sites = BTreeSet::new();
    for table in catalog.tables().values() {
        if catalog.schemas().database_of(table.name.schema()) == database && catalog.logging().is_streamed(table) {
            sites.extend(table.fragments.iter().flat_map(|fragment| node.sites.reachable(&fragment.replicas)));
        }
    }
    sites.into_iter().collect()
}

/// Returns the start of the first transaction after a stamp, or `end` if none begins before that.
async fn first_after(slot: &SlotRef, stamp: Stamp, from: u64, end: u64) -> Result<u64> {
    let mut cursor = Cursor::open(slot.clone(), from).await?;
    while cursor.position() < end {
        let begin = cursor.position();
        let header = cursor.begin().await?;
        if header.stamp > stamp {
            probes::rare("slots: a transaction follows the snapshot of a new slot");
            return Ok(begin);
        }
        cursor.skip_to(begin + header.length);
    }
    Ok(end)
}

#[dyn_async]
impl ReplicationSlots for SlotService {
    async fn create(
        &self,
        definition: SlotDefinition,
        pid: i32,
        reader: Option<Arc<dyn Transaction>>,
    ) -> Result<Arc<dyn Slot>> {
        let node = &self.client.node;
        node.catalog.latest().check_primary("create a replication slot")?;
        let reader = reader.as_deref();
        let has_snapshot = || reader.is_some_and(|reader| reader.has_fixed_snapshot());
        if has_snapshot() {
            let message = "the snapshot of a replication slot must be taken before any query";
            return Err(Error::new(ErrorKind::ActiveTransaction, message));
        }
        let hold = Hold::begin(&self.client, &definition.name, pid, SlotAction::Create(definition.clone())).await?;
        Box::pin(scope::widen(node, &definition)).await?;
        let start = loop {
            match Box::pin(self.find_start(&hold.slot, definition.database, reader)).await {
                // As in PostgreSQL, the wait for earlier writers has no limit. A snapshot cannot be taken again.
                Err(error) if error.kind() == ErrorKind::LockTimeout && !has_snapshot() => {}
                start => break start?,
            }
            probes::rare("slots: the start of a slot is retried");
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let confirmed = AtomicU64::new(hold.slot.call(SlotAction::Confirm(start, SlotTotals::default())).await?);
        Ok(Arc::new(HeldSlot { definition, hold, confirmed, totals: Arc::default() }) as Arc<dyn Slot>)
    }

    async fn acquire(&self, name: &str, pid: i32) -> Result<Arc<dyn Slot>> {
        let node = &self.client.node;
        let hold = Hold::begin(&self.client, name, pid, SlotAction::Acquire).await?;
        let record = Registry::latest(node).await?.slots.remove(name).ok_or_else(|| undefined_slot_error(name))?;
        let confirmed = AtomicU64::new(record.position.unwrap_or_default());
        let totals = Arc::new(Mutex::new(record.totals));
        Ok(Arc::new(HeldSlot { definition: record.definition, hold, confirmed, totals }) as Arc<dyn Slot>)
    }

    async fn list(&self) -> Result<Vec<SlotInfo>> {
        Ok(Registry::latest(&self.client.node).await?.slots.into_values().map(SlotRecord::info).collect())
    }

    async fn current_lsn(&self) -> Result<Lsn> {
        self.end(true).await
    }

    async fn last_lsn(&self) -> Result<Lsn> {
        self.end(false).await
    }

    fn max_lag_bytes(&self) -> u64 {
        self.client.node.catalog.latest().cluster_settings().slot_disk_limit
    }

    async fn emit(&self, transaction: &dyn Publishing, message: LogicalMessage) -> Result<Lsn> {
        if message.is_transactional {
            transaction.log_message(message).await?;
            return self.end(false).await;
        }
        let own = Txn::begin(&self.client.node, BranchOptions::default());
        own.log_message(message).await?;
        own.commit().await?;
        self.end(true).await
    }
}

/// Implements [`Slot`].
struct HeldSlot {
    definition: SlotDefinition,
    hold: Hold,
    confirmed: AtomicU64,
    totals: Arc<Mutex<SlotTotals>>,
}

#[dyn_async]
impl Slot for HeldSlot {
    fn definition(&self) -> &SlotDefinition {
        &self.definition
    }

    fn confirmed(&self) -> Lsn {
        Lsn(self.confirmed.load(Ordering::Relaxed))
    }

    async fn align(&self, lsn: Lsn) -> Result<Lsn> {
        let lsn = self.hold.slot.call(SlotAction::Check).await?.max(lsn.0);
        let mut cursor = Cursor::open(self.hold.slot.clone(), lsn).await?;
        while cursor.position() < lsn && !cursor.is_at_end() {
            let begin = cursor.position();
            let header = cursor.begin().await?;
            if lsn <= header.commit_lsn(begin) {
                return Ok(Lsn(begin));
            }
            cursor.skip_to(begin + header.length);
        }
        Ok(Lsn(lsn.min(cursor.position())))
    }

    async fn read(&self, from: Lsn) -> Result<SlotEvents> {
        let from = self.hold.slot.call(SlotAction::Check).await?.max(from.0);
        let cursor = Cursor::open(self.hold.slot.clone(), from).await?;
        Ok(Decoder::new(cursor, self.definition.database, from, self.totals.clone()).into_events())
    }

    async fn confirm(&self, lsn: Lsn) -> Result<()> {
        let Lsn(aligned) = self.align(lsn).await?;
        let totals = *self.totals.lock();
        let position = self.hold.slot.call(SlotAction::Confirm(aligned, totals)).await?;
        self.confirmed.fetch_max(position, Ordering::Relaxed);
        Ok(())
    }

    async fn release(&self) -> Result<()> {
        self.hold.end(SlotAction::Release).await
    }

    async fn remove(&self) -> Result<()> {
        self.hold.end(SlotAction::Remove).await
    }
}
