//! Simulates three replicas of a leaderless table and a stand-in (a site that stores a replica's log for hinted
//! handoff) under a random schedule. A model tracks the writes that each of them has applied.

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::leaderless::{
    GcBounds, REQUEST_CONSTRAINT, ReplicaProgress, ReplicaRole, TransferChunk, TransferHeader, TransferItem,
    TransferItemKind, TransferRequest,
};
use atoll_model::{
    Catalog, CatalogCommand, Conflict, Error, ErrorKind, IndexId, LeaderlessOptions, Merge, NewColumn, NewIndex,
    NewTable, ParticipantId, Replication, Result, Row, SiteId, SqlType, Table, Value,
};
use atoll_ports::leaderless::LeaderlessStore as _;
use atoll_ports::site::{BranchOptions, KeyRange, LockMode, LockWait, Replica, RowChange, ScanRequest};
use atoll_protocol::leaderless::{AllocationStatus, GcTracker, PeerReplica, SyncAction, next_sync_action};
use atoll_storage::{Store, StoreOptions};
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Prefix of the message of every failed check.
pub(super) const CHECK_FAILURE_PREFIX: &str = "broken:";

const REPLICAS: usize = 3;
const STAND_IN: usize = REPLICAS;

/// Number of keys. The row with key 0 is never deleted and counts requests.
const KEYS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    None,
    /// A chunk of a transfer is skipped.
    SkippedChunk,
    /// The clock advances after the first chunk of a transfer instead of the last.
    EarlyClockAdvance,
    /// Tombstones are purged by age, whether or not all replicas have them.
    AgedTombstones,
    /// A transfer is accepted even if tombstones were purged since it was read.
    LateTransfers,
    NoRequestIds,
    /// A replica that has lost its disk continues as if it were new.
    UndetectedDiskLoss,
}

#[derive(Default)]
pub(super) struct ScenarioCounts {
    pub(super) lost_updates: usize,
    pub(super) purged_tombstones: usize,
    pub(super) wiped_disks: usize,
    pub(super) duplicate_executions: usize,
    pub(super) stand_in_transfers: usize,
}

/// An acknowledged write. It set the row's value to the write's index in the list of all writes, and added 1 to the
/// row's counter.
struct Write {
    key: usize,
    site: usize,
    position: u64,
    is_deletion: bool,
    observed_writes: BTreeSet<usize>,
}

struct Transfer {
    request: TransferRequest,
    header: TransferHeader,
    items: VecDeque<TransferItem>,
    /// The writes that the sender had applied.
    sender_writes: BTreeSet<usize>,
    absent_keys: Vec<usize>,
    is_started: bool,
}

#[derive(Default)]
struct SimulatedReplica {
    applied_writes: BTreeSet<usize>,
    peer_progress: [Option<ReplicaProgress>; REPLICAS + 1],
    gc_tracker: GcTracker,
    transfer: Option<Transfer>,
    is_wiped: bool,
}

pub(super) struct Simulation {
    rng: StdRng,
    defect: Defect,
    engine: Arc<EmbeddedEngine>,
    table: Arc<Table>,
    replicas: [SimulatedReplica; REPLICAS + 1],
    /// Progress reports in transit: sender, receiver and progress.
    in_flight: Vec<(usize, usize, ReplicaProgress)>,
    /// Abandoned transfers that may still arrive, each with its receiver's index.
    delayed_transfers: Vec<(usize, Transfer)>,
    partitioned: Option<usize>,
    writes: Vec<Write>,
    requests: usize,
    counts: ScenarioCounts,
    _directory: tempfile::TempDir,
}

fn site(replica_index: usize) -> SiteId {
    SiteId(replica_index as u32 + 1)
}

fn allocation_status(replica_index: usize) -> AllocationStatus {
    if replica_index == STAND_IN { AllocationStatus::Unallocated } else { AllocationStatus::Serving }
}

fn check(condition: bool, describe: impl FnOnce() -> String) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::internal(format!("{CHECK_FAILURE_PREFIX} {}", describe()))) }
}

/// Returns table `(k, v)` with an index on `v`, plus a counter column `n` for `crdt`.
pub(super) fn table(conflict: Conflict) -> Result<Arc<Table>> {
    let column = |name: &str, merge| {
        let name = name.to_owned();
        let missing = Value::Null;
        NewColumn { not_null: true, missing, merge, ..NewColumn::new(name, SqlType::Int8) }
    };
    let mut columns = vec![column("k", None), column("v", None)];
    columns.extend((conflict == Conflict::Crdt).then(|| column("n", Some(Merge::Counter))));
    let new = NewTable {
        primary_key: Some((None, vec!["k".into()])),
        uniques: vec![NewIndex::new(vec!["v".into()])],
        replication: Replication::Leaderless(Box::new(LeaderlessOptions { conflict, ..LeaderlessOptions::default() })),
        ..NewTable::new("t", columns)
    };
    let catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(new)))?;
    catalog.table("t").cloned().ok_or_else(|| Error::internal("no table"))
}

impl Simulation {
    pub(super) fn new(seed: u64, conflict: Conflict, defect: Defect) -> Result<Simulation> {
        // Prefer a memory file system, because there are thousands of commits and none needs to be durable.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directory = directory.map_err(|error| Error::internal(error.to_string()))?;
        let store = Store::open(directory.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        Ok(Simulation {
            rng: StdRng::seed_from_u64(seed),
            defect,
            engine: EmbeddedEngine::new(Arc::new(store), ParticipantId(0), 0)?,
            table: table(conflict)?,
            replicas: Default::default(),
            in_flight: vec![],
            delayed_transfers: vec![],
            partitioned: None,
            writes: vec![],
            requests: 0,
            counts: ScenarioCounts::default(),
            _directory: directory,
        })
    }

    fn conflict(&self) -> Option<Conflict> {
        self.table.leaderless().map(|options| options.conflict)
    }

    fn replica(&self, replica_index: usize) -> Replica {
        Replica::new(site(replica_index), self.table.fragments[0].id, self.table.clone())
    }

    fn progress(&self, replica_index: usize) -> Result<ReplicaProgress> {
        Ok(self.engine.progress(&self.replica(replica_index))?.0)
    }

    fn is_connected(&self, a: usize, b: usize) -> bool {
        self.partitioned != Some(a) && self.partitioned != Some(b)
    }

    async fn row(&self, replica_index: usize, key: usize) -> Result<Option<Row>> {
        self.engine.site(site(replica_index))?.read(&self.replica(replica_index), &[Value::Int8(key as i64)], &[]).await
    }

    pub(super) async fn step(&mut self) -> Result<()> {
        let replica_index = self.rng.random_range(0..REPLICAS);
        let replica_or_stand_in = self.rng.random_range(0..=STAND_IN);
        match self.rng.random_range(0..100) {
            0..10 => {
                let key = self.rng.random_range(1..KEYS);
                self.write(replica_index, key, None).await?;
            }
            10..13 if self.conflict() == Some(Conflict::Crdt) => self.send_request_with_retries(replica_index).await?,
            10..30 => self.report_progress(replica_or_stand_in)?,
            30..42 => self.synchronize(replica_or_stand_in).await?,
            42..74 => self.receive_chunk(replica_or_stand_in).await?,
            74..90 => self.collect_garbage(replica_index).await?,
            90..93 => self.delayed_transfers.extend(
                self.replicas[replica_or_stand_in].transfer.take().map(|transfer| (replica_or_stand_in, transfer)),
            ),
            93..96 => self.receive_late_transfer().await?,
            96..98 => self.partitioned = self.rng.random_bool(0.4).then_some(replica_index),
            98 => self.start_stand_in_transfer(replica_index).await?,
            _ => self.wipe(replica_index).await?,
        }
        (0..REPLICAS).try_for_each(|replica_index| self.check_clock(replica_index))
    }

    fn check_clock(&self, replica_index: usize) -> Result<()> {
        let ReplicaProgress { clock, horizon, .. } = self.progress(replica_index)?;
        let applied_writes = &self.replicas[replica_index].applied_writes;
        let is_beyond = |write: &Write| write.position > horizon.get(site(write.site));
        let exceeds_horizon = applied_writes.iter().any(|write_index| is_beyond(&self.writes[*write_index]));
        check(!exceeds_horizon, || format!("replica {replica_index} has a write beyond its horizon"))?;
        let is_covered = |(_, write): &(usize, &Write)| write.position <= clock.get(site(write.site));
        let missing_write = self
            .writes
            .iter()
            .enumerate()
            .filter(is_covered)
            .find(|(write_index, _)| !applied_writes.contains(write_index));
        check(missing_write.is_none(), || format!("the clock of replica {replica_index} covers a write that it lacks"))
    }

    /// Writes a row, and returns true if the write was applied.
    async fn write(&mut self, replica_index: usize, key: usize, request_id: Option<&str>) -> Result<bool> {
        if self.replicas[replica_index].is_wiped {
            return Ok(false);
        }
        let replica = self.replica(replica_index);
        let write_index = self.writes.len();
        let k = Value::Int8(key as i64);
        let branch = self.engine.site(site(replica_index))?.begin(BranchOptions::default()).await?;
        let old = branch.lock(&replica, &[vec![k.clone()]], LockMode::Exclusive, LockWait::Wait).await?.remove(0).row;
        let mut new = vec![k, Value::Int8(write_index as i64)];
        new.extend(match self.conflict() {
            Some(Conflict::Crdt) => Some(Value::Int8(old.as_ref().and_then(|old| old[2].as_i64()).unwrap_or(0) + 1)),
            Some(Conflict::Vector) => Some(Value::Null),
            _ => None,
        });
        let is_deletion = old.is_some() && key > 0 && self.rng.random_bool(0.5);
        let change = match old {
            None => RowChange::Insert(new),
            Some(old) if is_deletion => RowChange::Delete(old),
            Some(old) => RowChange::Update { old, new },
        };
        let outcome = match request_id.filter(|_| self.defect != Defect::NoRequestIds) {
            Some(request_id) => branch.apply_once(&replica, vec![change], request_id).await,
            None => branch.apply(&replica, vec![change]).await,
        };
        match outcome {
            Err(error) if error.constraint_name() == Some(REQUEST_CONSTRAINT) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => return Ok(false),
            outcome => outcome?,
        }
        let position = branch.commit().await?.0;
        let applied_writes = self.replicas[replica_index].applied_writes.clone();
        self.writes.push(Write { key, site: replica_index, position, is_deletion, observed_writes: applied_writes });
        self.replicas[replica_index].applied_writes.insert(write_index);
        Ok(true)
    }

    /// Simulates a client that gets no response and retries on the same replica and on another one.
    async fn send_request_with_retries(&mut self, replica_index: usize) -> Result<()> {
        let id = self.requests.to_string();
        if self.write(replica_index, 0, Some(&id)).await? {
            self.requests += 1;
            self.write(replica_index, 0, Some(&id)).await?;
            self.counts.duplicate_executions +=
                usize::from(self.write((replica_index + 1) % REPLICAS, 0, Some(&id)).await?);
        }
        Ok(())
    }

    /// Sends a replica's progress to the others, and delivers a random subset of the reports in transit.
    fn report_progress(&mut self, from: usize) -> Result<()> {
        let progress = self.progress(from)?;
        let receivers: Vec<usize> = (0..=STAND_IN).filter(|to| *to != from && self.is_connected(from, *to)).collect();
        self.in_flight.extend(receivers.into_iter().map(|to| (from, to, progress.clone())));
        for (from, to, progress) in std::mem::take(&mut self.in_flight) {
            if self.rng.random_bool(0.2) {
                self.in_flight.push((from, to, progress.clone()));
            }
            if self.rng.random_bool(0.85) {
                self.replicas[to].peer_progress[from] = Some(progress);
            }
        }
        Ok(())
    }

    fn peers(&self, replica_index: usize) -> Vec<PeerReplica> {
        let other = |(other, progress): (usize, &Option<ReplicaProgress>)| PeerReplica {
            site: site(other),
            status: allocation_status(other),
            state: progress.clone(),
            can_pull_from: self.is_connected(other, replica_index),
            is_damaged: false,
        };
        self.replicas[replica_index]
            .peer_progress
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != replica_index)
            .map(other)
            .collect()
    }

    async fn synchronize(&mut self, replica_index: usize) -> Result<()> {
        if self.replicas[replica_index].transfer.is_some() {
            return Ok(());
        }
        match next_sync_action(
            site(replica_index),
            allocation_status(replica_index),
            &self.progress(replica_index)?,
            &self.peers(replica_index),
        ) {
            Some(SyncAction::Pull(source, request)) => {
                self.start_transfer(replica_index, source.0 as usize - 1, request).await
            }
            Some(SyncAction::MarkInvalid) if self.defect != Defect::UndetectedDiskLoss => {
                self.engine.mark_invalid(&self.replica(replica_index)).await
            }
            Some(SyncAction::Discard) => {
                self.replicas[replica_index].applied_writes.clear();
                self.engine.discard(&self.replica(replica_index)).await
            }
            _ => Ok(()),
        }
    }

    async fn start_transfer(&mut self, replica_index: usize, source: usize, request: TransferRequest) -> Result<()> {
        if let TransferRequest::Since(clock) = &request
            && source != STAND_IN
            && self.defect != Defect::UndetectedDiskLoss
            && self.engine.has_lost(&self.replica(source), clock)?
        {
            self.replicas[source].transfer = None;
            return self.engine.mark_invalid(&self.replica(source)).await;
        }
        // A replica that has lost its disk looks new until it detects the loss. A replica under backfill does not pull
        // from such a source, because the source no longer has any of the writes that it had before.
        if !allocation_status(source).is_complete(self.progress(source)?.role)
            && self.progress(source)?.role != ReplicaRole::StandIn
        {
            return Ok(());
        }
        let (header, chunks) = match self.engine.send(&self.replica(source), &request) {
            Ok(Some(transfer)) => transfer,
            Ok(None) if replica_index != STAND_IN && self.defect == Defect::None => {
                return self.engine.mark_invalid(&self.replica(replica_index)).await;
            }
            Ok(None) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => return Ok(()),
            Err(error) => return Err(error),
        };
        let items = chunks.collect::<Result<Vec<TransferChunk>>>()?.into_iter().flat_map(|chunk| chunk.items).collect();
        let mut absent_keys = vec![];
        for key in 0..KEYS {
            absent_keys.extend(self.row(source, key).await?.is_none().then_some(key));
        }
        let applied_writes = self.replicas[source].applied_writes.clone();
        let is_accepted = !(replica_index == STAND_IN && header.is_full);
        self.replicas[replica_index].transfer = is_accepted.then_some(Transfer {
            request,
            header,
            items,
            sender_writes: applied_writes,
            absent_keys,
            is_started: false,
        });
        Ok(())
    }

    /// Applies the next chunk of a replica's transfer.
    async fn receive_chunk(&mut self, replica_index: usize) -> Result<()> {
        let Some(mut transfer) = self.replicas[replica_index].transfer.take() else { return Ok(()) };
        if self.merge(replica_index, &mut transfer).await? {
            self.replicas[replica_index].transfer = Some(transfer);
        }
        Ok(())
    }

    /// Merges one chunk of a transfer. Returns true if more chunks follow.
    async fn merge(&mut self, replica_index: usize, transfer: &mut Transfer) -> Result<bool> {
        let replica = self.replica(replica_index);
        let replaces_contents = !matches!(transfer.request, TransferRequest::Since(_));
        if replaces_contents && !std::mem::replace(&mut transfer.is_started, true) {
            self.engine.clear(&replica, &transfer.header.progress.clock).await?;
            self.replicas[replica_index].applied_writes.clear();
            self.replicas[replica_index].gc_tracker.reset();
        }
        if self.defect == Defect::SkippedChunk && transfer.items.len() > 2 {
            transfer.items.pop_front();
        }
        let item = transfer.items.pop_front();
        let mut header = transfer.header.clone();
        let key = item
            .as_ref()
            .filter(|item| item.kind == TransferItemKind::Row)
            .and_then(|item| item.key.last())
            .map(|k| usize::from(*k));
        let is_last = transfer.items.is_empty();
        if self.defect == Defect::LateTransfers {
            header.progress.clock.join(&self.progress(replica_index)?.floor);
        }
        let chunk = TransferChunk {
            items: item.into_iter().collect(),
            is_last: is_last || self.defect == Defect::EarlyClockAdvance,
        };
        match self.engine.merge(&replica, &transfer.request, &header, chunk).await {
            Err(error) if error.kind() == ErrorKind::SerializationFailure => return Ok(false),
            outcome => outcome?,
        }
        // Two kinds of writes count as received although no row is sent: writes to purged rows and, on a stand-in,
        // writes that precede its log because all replicas already had them.
        let is_covered_write = |write: &Write| {
            let is_purged = transfer.absent_keys.contains(&write.key)
                && (header.is_full || write.position <= header.progress.floor.get(site(write.site)));
            let precedes_log =
                replica_index == STAND_IN && write.position <= header.progress.logged_since.get(site(write.site));
            Some(write.key) == key || (is_last && (is_purged || precedes_log))
        };
        self.replicas[replica_index]
            .applied_writes
            .extend(transfer.sender_writes.iter().filter(|write_index| is_covered_write(&self.writes[**write_index])));
        self.replicas[replica_index].is_wiped &= !(is_last && replaces_contents);
        Ok(!is_last)
    }

    /// Delivers the rest of a transfer that was abandoned long ago.
    async fn receive_late_transfer(&mut self) -> Result<()> {
        if self.delayed_transfers.is_empty() {
            return Ok(());
        }
        let (replica_index, mut transfer) =
            self.delayed_transfers.swap_remove(self.rng.random_range(0..self.delayed_transfers.len()));
        let is_deliverable = matches!(transfer.request, TransferRequest::Since(_))
            && replica_index != STAND_IN
            && self.replicas[replica_index].transfer.is_none();
        while is_deliverable
            && !self.replicas[replica_index].is_wiped
            && self.merge(replica_index, &mut transfer).await?
        {}
        Ok(())
    }

    async fn collect_garbage(&mut self, replica_index: usize) -> Result<()> {
        let replica = self.replica(replica_index);
        let peers = self.peers(replica_index);
        let (progress, now) = self.engine.progress(&replica)?;
        if !allocation_status(replica_index).is_complete(progress.role) {
            return Ok(());
        }
        let mut gc_bounds = self.replicas[replica_index].gc_tracker.step(site(replica_index), &progress, now, &peers);
        if self.defect == Defect::AgedTombstones {
            gc_bounds = GcBounds { deletions: Some((now, progress.floor.clone())), ..gc_bounds };
        }
        // Occasionally trim the whole log, as its expiry would, so that lagging replicas need a full transfer.
        if self.rng.random_bool(0.03) {
            gc_bounds.log = progress.clock;
        }
        let before = self.engine.tombstones(&replica)?;
        self.engine.collect_garbage(&replica, &gc_bounds).await?;
        self.counts.purged_tombstones += (before - self.engine.tombstones(&replica)?) as usize;
        Ok(())
    }

    async fn start_stand_in_transfer(&mut self, source: usize) -> Result<()> {
        let progress = self.progress(STAND_IN)?;
        self.counts.stand_in_transfers += 1;
        self.start_transfer(
            STAND_IN,
            source,
            if progress.role == ReplicaRole::StandIn {
                TransferRequest::Since(progress.clock)
            } else {
                TransferRequest::Log
            },
        )
        .await
    }

    /// Wipes a replica's disk, but only if the other replicas have all of its writes. Otherwise those writes would be
    /// lost by design.
    async fn wipe(&mut self, replica_index: usize) -> Result<()> {
        let clock = self.progress(replica_index)?.clock;
        for other in 0..REPLICAS {
            if self.replicas[other].is_wiped
                || self.progress(other)?.clock.get(site(replica_index)) < clock.get(site(replica_index)).max(1)
            {
                return Ok(());
            }
        }
        self.engine.discard(&self.replica(replica_index)).await?;
        self.replicas[replica_index] =
            SimulatedReplica { is_wiped: self.defect != Defect::UndetectedDiskLoss, ..SimulatedReplica::default() };
        self.delayed_transfers.retain(|(to, _)| *to != replica_index);
        self.counts.wiped_disks += 1;
        Ok(())
    }

    /// Heals the partition, lets the replicas converge, and checks the final state.
    pub(super) async fn heal(mut self) -> Result<ScenarioCounts> {
        self.partitioned = None;
        for round in 0..12 {
            for replica_index in 0..=STAND_IN {
                for other in 0..=STAND_IN {
                    self.replicas[replica_index].peer_progress[other] = Some(self.progress(other)?);
                }
                self.synchronize(replica_index).await?;
                while self.replicas[replica_index].transfer.is_some() {
                    self.receive_chunk(replica_index).await?;
                }
                self.collect_garbage(replica_index).await?;
            }
            while round == 9 && !self.delayed_transfers.is_empty() {
                self.receive_late_transfer().await?;
            }
        }
        let mut lost_writes = BTreeSet::new();
        for replica_index in 0..REPLICAS {
            let progress = self.progress(replica_index)?;
            let first = self.progress(0)?;
            check(progress.clock == first.clock && progress.role != ReplicaRole::Invalid, || {
                format!("replica {replica_index} has not caught up")
            })?;
            check(self.engine.tombstones(&self.replica(replica_index))? == 0, || {
                format!("replica {replica_index} still has tombstones")
            })?;
            let mut rows = 0;
            for key in 0..KEYS {
                let row = self.row(replica_index, key).await?;
                rows += usize::from(row.is_some());
                check(row == self.row(0, key).await?, || format!("replicas differ in row {key}"))?;
            }
            check(self.count_index_entries(replica_index).await? == rows, || {
                format!("the index of replica {replica_index} differs from its rows")
            })?;
            for loss in self.engine.losses(&self.replica(replica_index))? {
                lost_writes.extend(loss?.0.lost.and_then(|values| values.get("v")?.parse::<usize>().ok()));
            }
        }
        check(self.progress(STAND_IN)?.role == ReplicaRole::Initial, || "the stand-in was not discarded".to_owned())?;
        for key in 0..KEYS {
            self.check_row(key, self.row(0, key).await?.as_ref(), &lost_writes)?;
        }
        Ok(ScenarioCounts { lost_updates: lost_writes.len(), ..self.counts })
    }

    async fn count_index_entries(&self, replica_index: usize) -> Result<usize> {
        let branch = self.engine.site(site(replica_index))?.begin(BranchOptions::default()).await?;
        let index = Some(IndexId(1));
        let range = KeyRange::ALL;
        let request = ScanRequest { columns: vec![0], index, range, reverse: false, limit: None, batch_size: 64 };
        branch
            .scan(&self.replica(replica_index), request)?
            .try_fold(0, |rows, batch| async move { Ok(rows + batch.num_rows()) })
            .await
    }

    fn check_row(&self, key: usize, row: Option<&Row>, lost_writes: &BTreeSet<usize>) -> Result<()> {
        let writes = || self.writes.iter().enumerate().filter(|(_, write)| write.key == key);
        let is_superseded = |write_index: &usize, only_by_deletion: bool| {
            writes().any(|(_, w)| w.observed_writes.contains(write_index) && (w.is_deletion || !only_by_deletion))
        };
        let values = || writes().filter(|(_, write)| !write.is_deletion).map(|(write_index, _)| write_index);
        let is_visible = |write_index: usize| match row {
            Some(row) if row[1] == Value::Int8(write_index as i64) => true,
            Some(row) => {
                matches!(row.get(2), Some(Value::Text(siblings)) if siblings.contains(&format!("\"v\": {write_index}}}")))
            }
            None => false,
        };
        for write_index in values() {
            let is_overwritten = is_superseded(&write_index, false);
            check(!(is_overwritten && is_visible(write_index)), || {
                format!("overwritten write {write_index} reappeared in row {key}")
            })?;
            let is_accounted_for = is_overwritten || is_visible(write_index) || lost_writes.contains(&write_index);
            check(is_accounted_for, || format!("write {write_index} to row {key} was lost without being reported"))?;
        }
        if self.conflict() != Some(Conflict::Crdt) {
            return Ok(());
        }
        let expected_count = if key == 0 {
            self.requests
        } else {
            values().filter(|write_index| !is_superseded(write_index, true)).count()
        };
        let counter = row.and_then(|row| row[2].as_i64()).unwrap_or(0);
        check(counter == expected_count as i64, || {
            format!("the counter of row {key} is {counter}, not {expected_count}")
        })
    }
}
