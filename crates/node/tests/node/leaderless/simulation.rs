//! Simulates three replicas and a stand-in (a site that stores a replica's log for hinted handoff) under a random
//! schedule. A model tracks the writes that each has applied.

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
use rand::{Rng as _, SeedableRng as _};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Prefix of the message of every failed check.
pub(super) const BROKEN: &str = "broken:";

const REPLICAS: usize = 3;
const STAND_IN: usize = REPLICAS;

/// Number of keys. The row with key 0 is never deleted and counts requests.
const KEYS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    None,
    /// A chunk of a transfer is skipped.
    Gap,
    /// The clock advances after the first chunk of a transfer instead of the last.
    EarlyClock,
    /// Tombstones are purged by age, whether or not all replicas have them.
    AgedTombstones,
    /// A transfer is accepted even if tombstones were purged since it was read.
    LateTransfers,
    NoRequestIds,
    /// A replica that has lost its disk continues as if it were new.
    UnnoticedLoss,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) losses: usize,
    pub(super) forgotten: usize,
    pub(super) wiped: usize,
    pub(super) done_twice: usize,
    pub(super) stood_in: usize,
}

/// An acknowledged write. It set the row's value to its own index, and added 1 to the counter.
struct Write {
    key: usize,
    site: usize,
    position: u64,
    deletes: bool,
    seen: BTreeSet<usize>,
}

struct Transfer {
    asked: TransferRequest,
    head: TransferHeader,
    items: VecDeque<TransferItem>,
    /// The writes that the sender had applied.
    seen: BTreeSet<usize>,
    hidden: Vec<usize>,
    is_begun: bool,
}

#[derive(Default)]
struct SimulatedReplica {
    seen: BTreeSet<usize>,
    peer_progress: [Option<ReplicaProgress>; REPLICAS + 1],
    floor: GcTracker,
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
    late: Vec<(usize, Transfer)>,
    partitioned: Option<usize>,
    writes: Vec<Write>,
    requests: usize,
    counts: Counts,
    _directory: tempfile::TempDir,
}

fn site(at: usize) -> SiteId {
    SiteId(at as u32 + 1)
}

fn place(at: usize) -> AllocationStatus {
    if at == STAND_IN { AllocationStatus::Unallocated } else { AllocationStatus::Serving }
}

fn check(holds: bool, describe: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::internal(format!("{BROKEN} {}", describe()))) }
}

/// Returns table `(k, v)` with an index on `v`, plus a counter column `n` for `crdt`.
pub(super) fn table(conflict: Conflict) -> Result<Arc<Table>> {
    let column = |name: &str, merge| {
        let (name, missing) = (name.to_owned(), Value::Null);
        NewColumn { name, ty: SqlType::Int8, not_null: true, default: None, missing, identity: None, merge }
    };
    let mut columns = vec![column("k", None), column("v", None)];
    columns.extend((conflict == Conflict::Crdt).then(|| column("n", Some(Merge::Counter))));
    let new = NewTable {
        primary_key: Some((None, vec!["k".into()])),
        uniques: vec![NewIndex { name: None, columns: vec!["v".into()], unique: false, constraint: false }],
        replication: Replication::Leaderless(Box::new(LeaderlessOptions { conflict, ..LeaderlessOptions::default() })),
        ..NewTable::new("t", columns)
    };
    let catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(new)))?;
    catalog.table("t").cloned().ok_or_else(|| Error::internal("no table"))
}

impl Simulation {
    pub(super) fn new(seed: u64, conflict: Conflict, defect: Defect) -> Result<Simulation> {
        // Prefer a memory file system, because there are thousands of commits and none must be durable.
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
            late: vec![],
            partitioned: None,
            writes: vec![],
            requests: 0,
            counts: Counts::default(),
            _directory: directory,
        })
    }

    fn conflict(&self) -> Option<Conflict> {
        self.table.leaderless().map(|options| options.conflict)
    }

    fn at(&self, at: usize) -> Replica {
        Replica { site: site(at), fragment: self.table.fragments[0].id, table: self.table.clone() }
    }

    fn standing(&self, at: usize) -> Result<ReplicaProgress> {
        Ok(self.engine.progress(&self.at(at))?.0)
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        self.partitioned != Some(a) && self.partitioned != Some(b)
    }

    async fn row(&self, at: usize, key: usize) -> Result<Option<Row>> {
        self.engine.site(site(at))?.read(&self.at(at), &[Value::Int8(key as i64)], &[]).await
    }

    pub(super) async fn step(&mut self) -> Result<()> {
        let (at, any) = (self.rng.random_range(0..REPLICAS), self.rng.random_range(0..=STAND_IN));
        match self.rng.random_range(0..100) {
            0..10 => {
                let key = self.rng.random_range(1..KEYS);
                self.write(at, key, None).await?;
            }
            10..13 if self.conflict() == Some(Conflict::Crdt) => self.request(at).await?,
            10..30 => self.report_progress(any)?,
            30..42 => self.follow(any).await?,
            42..74 => self.receive_piece(any).await?,
            74..90 => self.forget(at).await?,
            90..93 => self.late.extend(self.replicas[any].transfer.take().map(|transfer| (any, transfer))),
            93..96 => self.receive_late_transfer().await?,
            96..98 => self.partitioned = self.rng.random_bool(0.4).then_some(at),
            98 => self.stand_in(at).await?,
            _ => self.wipe(at).await?,
        }
        (0..REPLICAS).try_for_each(|at| self.check_clock(at))
    }

    fn check_clock(&self, at: usize) -> Result<()> {
        let (ReplicaProgress { clock, horizon, .. }, seen) = (self.standing(at)?, &self.replicas[at].seen);
        let is_beyond = |write: &Write| write.position > horizon.get(site(write.site));
        let shows_more = seen.iter().any(|number| is_beyond(&self.writes[*number]));
        check(!shows_more, || format!("replica {at} has a write beyond its horizon"))?;
        let is_covered = |(_, write): &(usize, &Write)| write.position <= clock.get(site(write.site));
        let lacking = self.writes.iter().enumerate().filter(is_covered).find(|(number, _)| !seen.contains(number));
        check(lacking.is_none(), || format!("the clock of replica {at} covers a write that it lacks"))
    }

    /// Writes a row, and returns true if the write was applied.
    async fn write(&mut self, at: usize, key: usize, request: Option<&str>) -> Result<bool> {
        if self.replicas[at].is_wiped {
            return Ok(false);
        }
        let (replica, number, k) = (self.at(at), self.writes.len(), Value::Int8(key as i64));
        let branch = self.engine.site(site(at))?.begin(BranchOptions::default()).await?;
        let old = branch.lock(&replica, &[vec![k.clone()]], LockMode::Exclusive, LockWait::Wait).await?.remove(0).row;
        let mut new = vec![k, Value::Int8(number as i64)];
        new.extend(match self.conflict() {
            Some(Conflict::Crdt) => Some(Value::Int8(old.as_ref().and_then(|old| old[2].as_i64()).unwrap_or(0) + 1)),
            Some(Conflict::Vector) => Some(Value::Null),
            _ => None,
        });
        let deletes = old.is_some() && key > 0 && self.rng.random_bool(0.5);
        let change = match old {
            None => RowChange::Insert(new),
            Some(old) if deletes => RowChange::Delete(old),
            Some(old) => RowChange::Update { old, new },
        };
        let outcome = match request.filter(|_| self.defect != Defect::NoRequestIds) {
            Some(request) => branch.apply_once(&replica, vec![change], request).await,
            None => branch.apply(&replica, vec![change]).await,
        };
        match outcome {
            Err(error) if error.constraint_name() == Some(REQUEST_CONSTRAINT) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => return Ok(false),
            outcome => outcome?,
        }
        let (position, seen) = (branch.commit().await?.0, self.replicas[at].seen.clone());
        self.writes.push(Write { key, site: at, position, deletes, seen });
        self.replicas[at].seen.insert(number);
        Ok(true)
    }

    /// Simulates a client that gets no response and retries on the same replica and on another one.
    async fn request(&mut self, at: usize) -> Result<()> {
        let id = self.requests.to_string();
        if self.write(at, 0, Some(&id)).await? {
            self.requests += 1;
            self.write(at, 0, Some(&id)).await?;
            self.counts.done_twice += usize::from(self.write((at + 1) % REPLICAS, 0, Some(&id)).await?);
        }
        Ok(())
    }

    /// Sends a replica's progress to the others, and delivers a random subset of the reports in transit.
    fn report_progress(&mut self, from: usize) -> Result<()> {
        let standing = self.standing(from)?;
        let reached: Vec<usize> = (0..=STAND_IN).filter(|to| *to != from && self.reaches(from, *to)).collect();
        self.in_flight.extend(reached.into_iter().map(|to| (from, to, standing.clone())));
        for (from, to, standing) in std::mem::take(&mut self.in_flight) {
            if self.rng.random_bool(0.2) {
                self.in_flight.push((from, to, standing.clone()));
            }
            if self.rng.random_bool(0.85) {
                self.replicas[to].peer_progress[from] = Some(standing);
            }
        }
        Ok(())
    }

    fn others(&self, at: usize) -> Vec<PeerReplica> {
        let other = |(other, standing): (usize, &Option<ReplicaProgress>)| PeerReplica {
            site: site(other),
            status: place(other),
            state: standing.clone(),
            is_followed: self.reaches(other, at),
        };
        self.replicas[at].peer_progress.iter().enumerate().filter(|(other, _)| *other != at).map(other).collect()
    }

    async fn follow(&mut self, at: usize) -> Result<()> {
        if self.replicas[at].transfer.is_some() {
            return Ok(());
        }
        match next_sync_action(site(at), place(at), &self.standing(at)?, &self.others(at)) {
            Some(SyncAction::Pull(source, asked)) => self.start_transfer(at, source.0 as usize - 1, asked).await,
            Some(SyncAction::MarkVoid) if self.defect != Defect::UnnoticedLoss => {
                self.engine.mark_void(&self.at(at)).await
            }
            Some(SyncAction::Discard) => {
                self.replicas[at].seen.clear();
                self.engine.discard(&self.at(at)).await
            }
            _ => Ok(()),
        }
    }

    async fn start_transfer(&mut self, at: usize, source: usize, asked: TransferRequest) -> Result<()> {
        if let TransferRequest::Since(clock) = &asked
            && source != STAND_IN
            && self.defect != Defect::UnnoticedLoss
            && self.engine.has_lost(&self.at(source), clock)?
        {
            self.replicas[source].transfer = None;
            return self.engine.mark_void(&self.at(source)).await;
        }
        // A replica that has lost its disk looks new until it detects the loss. A replica under backfill does not pull
        // from such a source, because the source has none of its earlier writes.
        if !place(source).is_complete(self.standing(source)?.role)
            && self.standing(source)?.role != ReplicaRole::StandIn
        {
            return Ok(());
        }
        let (head, pieces) = match self.engine.send(&self.at(source), &asked) {
            Ok(Some(transfer)) => transfer,
            Ok(None) if at != STAND_IN && self.defect == Defect::None => {
                return self.engine.mark_void(&self.at(at)).await;
            }
            Ok(None) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => return Ok(()),
            Err(error) => return Err(error),
        };
        let items = pieces.collect::<Result<Vec<TransferChunk>>>()?.into_iter().flat_map(|piece| piece.items).collect();
        let mut hidden = vec![];
        for key in 0..KEYS {
            hidden.extend(self.row(source, key).await?.is_none().then_some(key));
        }
        let seen = self.replicas[source].seen.clone();
        let is_wanted = !(at == STAND_IN && head.is_whole);
        self.replicas[at].transfer =
            is_wanted.then_some(Transfer { asked, head, items, seen, hidden, is_begun: false });
        Ok(())
    }

    /// Applies the next chunk of a replica's transfer.
    async fn receive_piece(&mut self, at: usize) -> Result<()> {
        let Some(mut transfer) = self.replicas[at].transfer.take() else { return Ok(()) };
        if self.merge(at, &mut transfer).await? {
            self.replicas[at].transfer = Some(transfer);
        }
        Ok(())
    }

    /// Merges one chunk of a transfer. Returns true if more chunks follow.
    async fn merge(&mut self, at: usize, transfer: &mut Transfer) -> Result<bool> {
        let (replica, begins_anew) = (self.at(at), !matches!(transfer.asked, TransferRequest::Since(_)));
        if begins_anew && !std::mem::replace(&mut transfer.is_begun, true) {
            self.engine.clear(&replica, &transfer.head.standing.clock).await?;
            self.replicas[at].seen.clear();
            self.replicas[at].floor.reset();
        }
        if self.defect == Defect::Gap && transfer.items.len() > 2 {
            transfer.items.pop_front();
        }
        let (item, mut head) = (transfer.items.pop_front(), transfer.head.clone());
        let key = item
            .as_ref()
            .filter(|item| item.kind == TransferItemKind::Row)
            .and_then(|item| item.key.last())
            .map(|k| usize::from(*k));
        let is_last = transfer.items.is_empty();
        if self.defect == Defect::LateTransfers {
            head.standing.clock.join(&self.standing(at)?.floor);
        }
        let piece =
            TransferChunk { items: item.into_iter().collect(), is_last: is_last || self.defect == Defect::EarlyClock };
        match self.engine.merge(&replica, &transfer.asked, &head, piece).await {
            Err(error) if error.kind() == ErrorKind::SerializationFailure => return Ok(false),
            outcome => outcome?,
        }
        // Two kinds of writes count as received although no row is sent: writes to purged rows and, on a stand-in,
        // writes that precede its log because all replicas already had them.
        let is_covered_write = |write: &Write| {
            let is_forgotten = transfer.hidden.contains(&write.key)
                && (head.is_whole || write.position <= head.standing.floor.get(site(write.site)));
            let is_before = at == STAND_IN && write.position <= head.standing.logged_since.get(site(write.site));
            Some(write.key) == key || (is_last && (is_forgotten || is_before))
        };
        self.replicas[at].seen.extend(transfer.seen.iter().filter(|number| is_covered_write(&self.writes[**number])));
        self.replicas[at].is_wiped &= !(is_last && begins_anew);
        Ok(!is_last)
    }

    /// Delivers the rest of a transfer that was abandoned long ago.
    async fn receive_late_transfer(&mut self) -> Result<()> {
        if self.late.is_empty() {
            return Ok(());
        }
        let (at, mut transfer) = self.late.swap_remove(self.rng.random_range(0..self.late.len()));
        let is_plain = matches!(transfer.asked, TransferRequest::Since(_))
            && at != STAND_IN
            && self.replicas[at].transfer.is_none();
        while is_plain && !self.replicas[at].is_wiped && self.merge(at, &mut transfer).await? {}
        Ok(())
    }

    async fn forget(&mut self, at: usize) -> Result<()> {
        let (replica, others) = (self.at(at), self.others(at));
        let (own, now) = self.engine.progress(&replica)?;
        if !place(at).is_complete(own.role) {
            return Ok(());
        }
        let mut forget = self.replicas[at].floor.step(site(at), &own, now, &others);
        if self.defect == Defect::AgedTombstones {
            forget = GcBounds { deletions: Some((now, own.floor.clone())), ..forget };
        }
        // Occasionally trim the whole log, as its expiry would, so that lagging replicas need a full transfer.
        if self.rng.random_bool(0.03) {
            forget.log = own.clock;
        }
        let before = self.engine.tombstones(&replica)?;
        self.engine.collect_garbage(&replica, &forget).await?;
        self.counts.forgotten += (before - self.engine.tombstones(&replica)?) as usize;
        Ok(())
    }

    async fn stand_in(&mut self, source: usize) -> Result<()> {
        let own = self.standing(STAND_IN)?;
        self.counts.stood_in += 1;
        self.start_transfer(
            STAND_IN,
            source,
            if own.role == ReplicaRole::StandIn { TransferRequest::Since(own.clock) } else { TransferRequest::Log },
        )
        .await
    }

    /// Wipes a replica's disk, but only if the other replicas have all of its writes. Otherwise those writes would be
    /// lost by design.
    async fn wipe(&mut self, at: usize) -> Result<()> {
        let own = self.standing(at)?.clock;
        for other in 0..REPLICAS {
            if self.replicas[other].is_wiped || self.standing(other)?.clock.get(site(at)) < own.get(site(at)).max(1) {
                return Ok(());
            }
        }
        self.engine.discard(&self.at(at)).await?;
        self.replicas[at] =
            SimulatedReplica { is_wiped: self.defect != Defect::UnnoticedLoss, ..SimulatedReplica::default() };
        self.late.retain(|(to, _)| *to != at);
        self.counts.wiped += 1;
        Ok(())
    }

    /// Heals the partition, lets the replicas converge, and checks the final state.
    pub(super) async fn heal(mut self) -> Result<Counts> {
        self.partitioned = None;
        for round in 0..12 {
            for at in 0..=STAND_IN {
                for other in 0..=STAND_IN {
                    self.replicas[at].peer_progress[other] = Some(self.standing(other)?);
                }
                self.follow(at).await?;
                while self.replicas[at].transfer.is_some() {
                    self.receive_piece(at).await?;
                }
                self.forget(at).await?;
            }
            while round == 9 && !self.late.is_empty() {
                self.receive_late_transfer().await?;
            }
        }
        let mut lost = BTreeSet::new();
        for at in 0..REPLICAS {
            let (own, first) = (self.standing(at)?, self.standing(0)?);
            check(own.clock == first.clock && own.role != ReplicaRole::Void, || {
                format!("replica {at} has not caught up")
            })?;
            check(self.engine.tombstones(&self.at(at))? == 0, || format!("replica {at} still has tombstones"))?;
            let mut rows = 0;
            for key in 0..KEYS {
                let row = self.row(at, key).await?;
                rows += usize::from(row.is_some());
                check(row == self.row(0, key).await?, || format!("replicas differ in row {key}"))?;
            }
            check(self.indexed(at).await? == rows, || format!("the index of replica {at} differs from its rows"))?;
            for loss in self.engine.losses(&self.at(at))? {
                lost.extend(loss?.0.lost.and_then(|values| values.get("v")?.parse::<usize>().ok()));
            }
        }
        check(self.standing(STAND_IN)?.role == ReplicaRole::Untouched, || "the stand-in was not discarded".to_owned())?;
        for key in 0..KEYS {
            self.check_row(key, self.row(0, key).await?.as_ref(), &lost)?;
        }
        Ok(Counts { losses: lost.len(), ..self.counts })
    }

    async fn indexed(&self, at: usize) -> Result<usize> {
        let branch = self.engine.site(site(at))?.begin(BranchOptions::default()).await?;
        let (index, range) = (Some(IndexId(1)), KeyRange::ALL);
        let request = ScanRequest { columns: vec![0], index, range, reverse: false, limit: None, batch_size: 64 };
        branch.scan(&self.at(at), request)?.try_fold(0, |rows, batch| async move { Ok(rows + batch.num_rows()) }).await
    }

    fn check_row(&self, key: usize, row: Option<&Row>, lost: &BTreeSet<usize>) -> Result<()> {
        let writes = || self.writes.iter().enumerate().filter(|(_, write)| write.key == key);
        let is_known_to = |number: &usize, deletions: bool| {
            writes().any(|(_, w)| w.seen.contains(number) && (w.deletes || !deletions))
        };
        let values = || writes().filter(|(_, write)| !write.deletes).map(|(number, _)| number);
        let is_shown = |number: usize| match row {
            Some(row) if row[1] == Value::Int8(number as i64) => true,
            Some(row) => {
                matches!(row.get(2), Some(Value::Text(siblings)) if siblings.contains(&format!("\"v\": {number}}}")))
            }
            None => false,
        };
        for number in values() {
            let is_overwritten = is_known_to(&number, false);
            check(!(is_overwritten && is_shown(number)), || {
                format!("overwritten write {number} reappeared in row {key}")
            })?;
            let is_covered_write = is_overwritten || is_shown(number) || lost.contains(&number);
            check(is_covered_write, || format!("write {number} to row {key} was lost without being reported"))?;
        }
        if self.conflict() != Some(Conflict::Crdt) {
            return Ok(());
        }
        let counted =
            if key == 0 { self.requests } else { values().filter(|number| !is_known_to(number, true)).count() };
        let counter = row.and_then(|row| row[2].as_i64()).unwrap_or(0);
        check(counter == counted as i64, || format!("the counter of row {key} is {counter}, not {counted}"))
    }
}
