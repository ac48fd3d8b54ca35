//! Implements sites on the embedded storage engine. All embedded sites share one [`Store`], so they form one
//! participant and a commit across several of them is one durable write.
//!
//! Invariant: a site's key space is named after the site's id, which is never reused. Renaming a site has no effect
//! here.
//!
//! Every operation carries the epoch of the coordinator for which the site was opened
//! ([`EmbeddedEngine::site_for_epoch`]). The store rejects outdated epochs.

mod backpressure;
mod damage;
mod groups;
mod index_steps;
mod leaderless;
mod member;
mod member_keys;
mod physical;
mod purge_tickets;
mod ranges;
mod reads;
mod running_build;
mod segments;
mod storage;
mod vectors;
mod views;

pub use self::damage::{DiscardedPart, discard_damaged_parts};

use self::backpressure::delay_writer;
use self::member::Members;
use self::purge_tickets::PurgeTickets;
use self::ranges::SequenceScan;
use self::running_build::RunningBuild;
use self::segments::ReplicaSegments;
use self::storage::SiteStorage;
use self::vectors::GraphSearch;
use self::views::{EmbeddedView, EmbeddedViewRegistry};
use super::build_time::BuildTime;
use atoll_macros::dyn_async;
use atoll_model::derived_values::{self, BindDerivation};
use atoll_model::vector_search::GraphStatus;
use atoll_model::{
    ColumnId, ColumnMask, CommitTime, Error, ErrorKind, FragmentId, IndexId, Result, Row, SiteEngine, SiteId, Table,
    Timestamp, Value,
};
use atoll_ports::exchange::{BranchViews, ViewRegistry};
use atoll_ports::group::{
    LogRequest, LogResponse, MEMBER_TABLE_BIT, MemberId, MemberWatch, PhysicalRequest, PhysicalResponse, RESTORE_COUNT,
};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, CommitTiming, Drift, EmbeddedReads, EmbeddedStore, EmbeddedWrites, Estimation,
    ExternalDatabase, ExternalTables, FenceTarget, FinishOutcome, FragmentStatistics, GuardedInsert, IndexSteps,
    Introspection, Isolation, LargeCommits, LocalStore, LockMode, LockWait, LockedRow, Meta, NO_LOCK_WAIT,
    ParticipantId, PreparedBranch, PreparedName, Pushdown, QueryPushdown, Replica, ReplicaGroup, RowChange, RowChunk,
    RowStream, ScanAdvisor, ScanFilter, ScanRequest, Shipping, Site, UpdatePushdown, Voting,
};
use atoll_ports::site::{CommitWaits, LockTimeout, RangeScan};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_storage::kv::{self, Export};
use atoll_storage::rows::{Change, PendingLog, RowLockResult, TableCodec, ValueDamage, WriteContext, large};
use atoll_storage::segments::{ReplicaRef, Segments};
use atoll_storage::{Space, Store, Txn, TxnOptions};
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::{Mutex, RwLock};
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The name of the key space for node metadata.
const META: &str = "meta";

/// The participant of a standalone server, whose store gives commits their timestamps itself.
const STANDALONE: ParticipantId = ParticipantId(0);

/// The progress of the one export or copy that a branch can make.
#[derive(Default)]
enum ExportState {
    #[default]
    NotStarted,
    Open(Box<Export>),
    Ended,
}

/// All embedded sites of one process.
pub struct EmbeddedEngine {
    storage: Arc<SiteStorage>,
    participant: ParticipantId,
    views: Arc<EmbeddedViewRegistry>,
    /// True if the sites behave as if they were down.
    is_offline: AtomicBool,
    /// The timestamp at which all leaderless replicas were last marked stale, or 0 if they never were. See
    /// [`EmbeddedEngine::mark_leaderless_replicas_stale`].
    stale_mark: AtomicU64,
    /// See [`EmbeddedEngine::allow_large_transactions`].
    allows_log_batches: AtomicBool,
    members: Members,
    purge_tickets: PurgeTickets,
}

impl EmbeddedEngine {
    /// Creates the engine on an open store. `column_cache` is the size of the cache for column segments in bytes. If it
    /// is 0, no segments are built. Members of replica groups apply their logs on the current runtime.
    ///
    /// # Errors
    /// Any I/O error from the store.
    pub fn new(store: Arc<Store>, participant: ParticipantId, column_cache: u64) -> Result<Arc<Self>> {
        Self::deriving(store, participant, column_cache, derived_values::unavailable)
    }

    /// Like [`EmbeddedEngine::new`], with the function that [derives](derived_values) the hidden values of indexes.
    ///
    /// # Errors
    /// As `new`.
    pub fn deriving(
        store: Arc<Store>,
        participant: ParticipantId,
        column_cache: u64,
        bind_derivation: BindDerivation,
    ) -> Result<Arc<Self>> {
        store.use_local_clock(participant == STANDALONE);
        if participant == STANDALONE {
            store.allow_large_values();
            store.allow_ingested_changes();
        }
        let meta = store.space(META)?;
        let stale_mark = AtomicU64::new(storage::stored_stale_mark(&store, &meta)?);
        let segments = Segments::open(store.clone(), column_cache);
        let vectors = vectors::open(store.clone());
        let storage = Arc::new(SiteStorage {
            store,
            meta,
            segments,
            vectors,
            bind_derivation,
            spaces: RwLock::default(),
            codecs: RwLock::default(),
        });
        Ok(Arc::new(EmbeddedEngine {
            participant,
            views: EmbeddedViewRegistry::new(participant),
            is_offline: AtomicBool::new(false),
            stale_mark,
            allows_log_batches: AtomicBool::new(participant == STANDALONE),
            members: Members::new(storage.clone()),
            purge_tickets: PurgeTickets::default(),
            storage,
        }))
    }

    /// Lets updates, deletes and all writes to leaderless tables exceed memory, in formats that release 0.5.0 cannot
    /// read. A standalone server allows them from the start.
    pub fn allow_large_transactions(&self) {
        self.storage.store.allow_ingested_changes();
        self.allows_log_batches.store(true, Ordering::Relaxed);
    }

    /// Returns the underlying store.
    pub fn store(&self) -> &Arc<Store> {
        &self.storage.store
    }

    /// Returns the column segments of all sites.
    pub fn segments(&self) -> &Segments {
        &self.storage.segments
    }

    /// Returns the views that branches have shared.
    pub fn views(&self) -> Arc<dyn ViewRegistry> {
        self.views.clone()
    }

    /// Returns the site with the given id, creating it on first use. Its operations are not tied to a coordinator's
    /// epoch.
    ///
    /// # Errors
    /// Any I/O error from the store.
    pub fn site(self: &Arc<Self>, id: SiteId) -> Result<Arc<dyn Site>> {
        self.site_for_epoch(id, 0)
    }

    /// Like [`EmbeddedEngine::site`], but for the coordinator of an epoch that [`EmbeddedEngine::admit`] has started.
    ///
    /// Once the epoch has ended, committing, preparing, locking and finishing prepared transactions fail with
    /// `CoordinatorChanged`.
    ///
    /// # Errors
    /// Any I/O error from the store.
    pub fn site_for_epoch(self: &Arc<Self>, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.storage.space(id)?;
        Ok(Arc::new(EmbeddedSite { engine: self.clone(), id, epoch }))
    }

    /// Durably starts an epoch. All older epochs are fenced when this returns. Their prepared transactions stay
    /// prepared.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has started, or an I/O error from the store. Retry after any error but
    /// `CoordinatorChanged`.
    pub async fn admit(&self, epoch: u64) -> Result<()> {
        self.storage.store.admit(epoch).await
    }

    /// Takes the sites offline, or back online. Offline sites begin no transactions, so that stale rows are neither
    /// served nor copied.
    pub fn set_offline(&self, is_offline: bool) {
        self.is_offline.store(is_offline, Ordering::SeqCst);
    }

    /// Checks that the sites are online.
    ///
    /// # Errors
    /// `SiteUnavailable` if they are offline.
    pub fn check_online(&self) -> Result<()> {
        if self.is_offline.load(Ordering::SeqCst) {
            let message = "the sites of this node are offline because its data directory is outdated";
            return Err(Error::new(ErrorKind::SiteUnavailable, message));
        }
        Ok(())
    }

    /// Returns the ticket for [`EmbeddedEngine::purge`], which is valid until the next purge of the replica begins.
    pub(crate) fn begin_purge(&self, site: SiteId, fragment: FragmentId) -> u64 {
        self.purge_tickets.issue((site, fragment))
    }

    /// Like [`Site::purge`], but fails if the ticket is no longer valid.
    pub(crate) async fn purge(&self, site: SiteId, fragment: FragmentId, ticket: u64, epoch: u64) -> Result<()> {
        let purge = async {
            // A node log goes first. Without the log table beside it, one that was never used would look valid.
            self.members.purge_member(site, fragment, epoch).await?;
            let space = self.storage.space(site)?;
            self.storage.store.purge_fragment(&space, fragment.0, epoch).await?;
            self.storage.store.reset_size(&space, fragment.0);
            self.storage.codecs.write().retain(|_, codec| codec.table().fragment_position(fragment).is_none());
            Ok(())
        };
        self.purge_tickets.redeem((site, fragment), ticket, purge).await
    }

    fn begin(self: &Arc<Self>, options: BranchOptions, epoch: u64) -> Arc<dyn Branch> {
        let txn = self.storage.store.begin(TxnOptions {
            isolation: match options.isolation {
                Isolation::ReadCommitted => kv::Isolation::ReadCommitted,
                Isolation::RepeatableRead => kv::Isolation::RepeatableRead,
                Isolation::Serializable => kv::Isolation::Serializable,
            },
            read_only: options.read_only,
            synchronous_commit: options.synchronous_commit,
            epoch,
        });
        Arc::new(EmbeddedBranch {
            engine: self.clone(),
            txn,
            lock_timeout: LockTimeout::new(options.lock_timeout),
            meta_failure: Mutex::default(),
            has_failed: AtomicBool::new(false),
            export: Mutex::default(),
            build_time: BuildTime::default(),
            index_build: Mutex::default(),
            commit_waits: OnceLock::new(),
            leaderless_log: OnceLock::new(),
        })
    }
}

impl fmt::Debug for EmbeddedEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EmbeddedEngine({:?})", self.participant)
    }
}

/// One embedded site.
#[derive(Debug)]
struct EmbeddedSite {
    engine: Arc<EmbeddedEngine>,
    id: SiteId,
    /// The epoch of the coordinator that uses the site.
    epoch: u64,
}

#[dyn_async]
impl Site for EmbeddedSite {
    fn id(&self) -> SiteId {
        self.id
    }

    fn engine(&self) -> SiteEngine {
        SiteEngine::Embedded
    }

    fn participant(&self) -> ParticipantId {
        self.engine.participant
    }

    fn round_trip(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    fn is_down(&self) -> bool {
        self.engine.check_online().is_err()
    }

    fn capacity(&self) -> Option<Capacity> {
        None
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        self.engine.check_online()?;
        Ok(self.engine.begin(options, self.epoch))
    }

    async fn read(&self, replica: &Replica, key: &[Value], projection: &[usize]) -> Result<Option<Row>> {
        self.engine.check_online()?;
        // These reads also consult metadata, for which they need a transaction.
        if replica.fragment == RESTORE_COUNT || replica.table.leaderless().is_some() {
            let branch = self.engine.begin(BranchOptions { read_only: true, ..BranchOptions::default() }, self.epoch);
            return branch.get(replica, key).await;
        }
        let view = self.engine.storage.store.view(self.engine.storage.space(replica.site)?);
        let columns = ColumnMask::of(projection.iter().copied());
        let codec = self.engine.storage.codec(&replica.table)?;
        codec.get_in_view(&view, replica.fragment.0, key, columns, columns)
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        self.engine.storage.statistics(self.id, fragment)
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        let ticket = self.engine.begin_purge(self.id, fragment);
        self.engine.purge(self.id, fragment, ticket, self.epoch).await
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Ok(self.prepared().await?.into_iter().map(|branch| branch.name).collect())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.engine.check_online()?;
        let prepared = self.engine.storage.store.prepared().into_iter();
        prepared
            .map(|(name, since)| {
                Ok(PreparedBranch { name: PreparedName::new(&*name)?, prepared_at: since.try_into().ok() })
            })
            .collect()
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        let was_prepared = self.engine.storage.store.finish_at(name.as_str(), at, self.epoch).await?;
        Ok(if was_prepared { FinishOutcome::Resolved } else { FinishOutcome::Missing })
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        let was_prepared = self.engine.storage.store.finish(name.as_str(), commit, self.epoch).await?;
        Ok(if was_prepared { FinishOutcome::Resolved } else { FinishOutcome::Missing })
    }

    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        Ok(())
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        Some(self)
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        None
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        None
    }

    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        None
    }

    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        Some(self)
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        Some(self)
    }

    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        None
    }
}

#[dyn_async]
impl Estimation for EmbeddedSite {
    async fn refresh_size(&self, _: FragmentId) -> Result<()> {
        // The size is not cached.
        Ok(())
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        self.engine.check_online()?;
        ReplicaSegments::new(&self.engine.storage, replica)?.sample(effort).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        ReplicaSegments::new(&self.engine.storage, replica).ok()?.into_advisor()
    }
}

#[dyn_async]
impl EmbeddedStore for EmbeddedSite {
    async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse> {
        self.engine.check_online()?;
        self.engine.members.serve_log(MemberId { group, site: self.id }, self.epoch, request).await
    }

    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        insert.execute(self, replica).await
    }

    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        Ok(segments::usage(&self.engine.storage.segments, self.id))
    }

    async fn graph_statuses(&self) -> Result<Vec<GraphStatus>> {
        let space = self.engine.storage.space(self.id)?;
        Ok(self.engine.storage.vectors.statuses(&space))
    }
}

#[dyn_async]
impl LocalStore for EmbeddedSite {
    async fn now(&self) -> Result<CommitTime> {
        self.engine.storage.store.now().await
    }

    fn retain(&self, horizon: CommitTime, disk_limit: Option<u64>) {
        self.engine.storage.store.retain(horizon, disk_limit);
    }

    fn note_load(&self, replica: &Replica, rows: usize) {
        // The write itself reports an error.
        if let (Ok(space), Ok(codec)) =
            (self.engine.storage.space(replica.site), self.engine.storage.codec(&replica.table))
        {
            let target = ReplicaRef { codec: &codec, space: &space, fragment: replica.fragment.0 };
            self.engine.storage.segments.note_load(target, rows);
        }
    }

    async fn build_segments(&self, replica: &Replica) -> Result<()> {
        ReplicaSegments::new(&self.engine.storage, replica)?.build_in_background().await;
        Ok(())
    }

    fn keep_graphs(&self, replicas: &[Replica]) -> Result<()> {
        vectors::keep_graphs(&self.engine.storage, replicas)
    }

    fn watch_member(&self, group: SiteId) -> Result<Arc<dyn MemberWatch>> {
        self.engine.members.watch(MemberId { group, site: self.id })
    }

    async fn purge_index(&self, fragment: FragmentId, index: IndexId) -> Result<()> {
        let space = self.engine.storage.space(self.id)?;
        let prefix = atoll_storage::rows::key_prefix(fragment.0, index.0);
        self.engine.storage.store.purge_index(&space, &prefix, self.epoch).await.map(drop)
    }

    async fn purge_column(&self, fragment: FragmentId, column: ColumnId) -> Result<()> {
        let storage = &self.engine.storage;
        let space = storage.space(self.id)?;
        large::purge_column(&storage.store, &space, fragment.0, column, self.epoch).await
    }

    fn check_free_space(&self, bytes: u64) -> Result<()> {
        self.engine.storage.store.check_free_space(bytes)
    }
}

/// A transaction's branch at the embedded sites.
struct EmbeddedBranch {
    engine: Arc<EmbeddedEngine>,
    txn: Txn,
    lock_timeout: LockTimeout,
    /// The first error from writing node metadata. If it is set, the branch must not commit.
    meta_failure: Mutex<Option<Error>>,
    /// True if a call failed and may have written only some of its rows.
    has_failed: AtomicBool,
    export: Mutex<ExportState>,
    build_time: BuildTime,
    index_build: Mutex<Option<Box<RunningBuild>>>,
    /// Created by the first read at a past time, and shared with the scans.
    commit_waits: OnceLock<Arc<CommitWaits>>,
    leaderless_log: OnceLock<PendingLog>,
}

impl EmbeddedBranch {
    fn space_and_codec(&self, replica: &Replica) -> Result<(Arc<Space>, Arc<TableCodec>)> {
        Ok((self.engine.storage.space(replica.site)?, self.engine.storage.codec(&replica.table)?))
    }

    /// Like `space_and_codec`, but also checks that the replica is not stale in the transaction's snapshot.
    fn space_and_codec_for_read(&self, replica: &Replica) -> Result<(Arc<Space>, Arc<TableCodec>)> {
        self.engine
            .possibly_stale_replica(replica)?
            .map_or(Ok(()), |replica_store| replica_store.check_snapshot_trusted(&self.txn))?;
        self.space_and_codec(replica)
    }

    /// Like `space_and_codec`, but also checks that the replica is not stale now, as locking the latest rows requires.
    fn space_and_codec_for_lock(&self, replica: &Replica) -> Result<(Arc<Space>, Arc<TableCodec>)> {
        self.engine
            .possibly_stale_replica(replica)?
            .map_or(Ok(()), |replica_store| replica_store.check_trusted(&self.txn))?;
        self.space_and_codec(replica)
    }

    async fn write(&self, replica: &Replica, changes: Vec<RowChange>, request: Option<&str>) -> Result<()> {
        let changes: Vec<Change> = changes
            .into_iter()
            .map(|change| match change {
                RowChange::Insert(row) => Change::Insert(row),
                RowChange::Update { old, new } => Change::Update { old, new },
                RowChange::Delete(row) => Change::Delete(row),
            })
            .collect();
        let outcome = if replica.table.leaderless().is_some() {
            let may_defer = self.engine.allows_log_batches.load(Ordering::Relaxed);
            let pending = may_defer.then(|| self.leaderless_log.get_or_init(PendingLog::default));
            self.engine.leaderless_replica(replica)?.write(&self.txn, self.lock_wait(), changes, request, pending).await
        } else {
            let (space, codec) = self.space_and_codec(replica)?;
            let inserts = changes.iter().filter(|change| matches!(change, Change::Insert(_))).count();
            if replica.table.id.0 & MEMBER_TABLE_BIT == 0 {
                let target = ReplicaRef { codec: &codec, space: &space, fragment: replica.fragment.0 };
                self.engine.storage.segments.note_load(target, inserts);
            }
            // The other rows were counted when they were locked.
            if let Some(delay) = delay_writer(&space, replica, inserts) {
                delay.await;
            }
            codec.apply(self.fragment_context(&space, replica, self.lock_wait()), &changes).await
        };
        self.record_failure(outcome)
    }

    fn lock_wait(&self) -> kv::LockWait {
        let timeout = self.lock_timeout.get();
        if timeout == NO_LOCK_WAIT { kv::LockWait::Never } else { kv::LockWait::Timeout(timeout) }
    }

    /// Marks the branch as failed if `outcome` is an error. Only a rollback clears the mark.
    fn record_failure(&self, outcome: Result<()>) -> Result<()> {
        if outcome.is_err() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        outcome
    }

    /// Rolls the transaction back and returns an error if the branch has failed.
    fn rollback_if_failed(&self) -> Result<()> {
        let failed =
            || Error::new(ErrorKind::InFailedTransaction, "transaction was rolled back because of an earlier error");
        let failure = self.meta_failure.lock().take().or_else(|| self.has_failed.load(Ordering::Relaxed).then(failed));
        failure.map_or(Ok(()), |error| {
            self.txn.rollback();
            Err(error)
        })
    }

    /// Makes the writes complete for a commit or a prepare. Rolls the transaction back if it cannot.
    fn finish_writes(&self) -> Result<()> {
        self.rollback_if_failed()?;
        let Some(pending) = self.leaderless_log.get() else { return Ok(()) };
        pending.finish(&self.txn).inspect_err(|_| self.txn.rollback())
    }

    fn fragment_context<'a>(
        &'a self,
        space: &'a Arc<Space>,
        replica: &Replica,
        wait: kv::LockWait,
    ) -> WriteContext<'a> {
        WriteContext { txn: &self.txn, space, fragment: replica.fragment.0, wait }
    }
}

fn value_drift(damage: ValueDamage) -> Vec<Drift> {
    let ValueDamage { column, missing, orphaned_bytes } = damage;
    let drift = |detail: String, readable: bool| Drift { object: format!("column {column}"), detail, readable };
    let mut found = Vec::new();
    if missing > 0 {
        found.push(drift(format!("large values that are missing or damaged: {missing}"), false));
    }
    if orphaned_bytes > 0 {
        found.push(drift(format!("bytes of large values that belong to no row: {orphaned_bytes}"), true));
    }
    found
}

fn to_store_lock_mode(mode: LockMode, isolation: kv::Isolation) -> kv::LockMode {
    match mode {
        // The whole row joins the read set, so a concurrent update that did not wait would cause 40001.
        LockMode::KeyShared if isolation == kv::Isolation::Serializable => kv::LockMode::Shared,
        LockMode::KeyShared => kv::LockMode::KeyShared,
        LockMode::Shared => kv::LockMode::Shared,
        LockMode::NoKeyExclusive => kv::LockMode::NoKeyExclusive,
        LockMode::Exclusive => kv::LockMode::Exclusive,
    }
}

#[dyn_async]
impl Branch for EmbeddedBranch {
    fn snapshot(&self) -> Timestamp {
        Timestamp(self.txn.snapshot())
    }

    fn begin_statement(&self) {
        self.txn.begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        // The snapshot was taken when the branch or the statement began.
        Ok(())
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        if replica.fragment == RESTORE_COUNT {
            return Ok(self.engine.storage.restore_count(&self.txn)?.map(|count| vec![Value::Int8(count)]));
        }
        let (space, codec) = self.space_and_codec_for_read(replica)?;
        let Some(past) = self.past_view(&space, replica) else {
            return codec.get_projected(&self.txn, &space, replica.fragment.0, key, replica.needed, replica.projection);
        };
        // The future of every lookup would otherwise have room for this wait.
        let view = Box::pin(self.open_past(past)).await?;
        codec.get_in_view(&view, replica.fragment.0, key, replica.needed, replica.projection)
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        let fragment = replica.fragment.0;
        let plan = segments::scan_plan(request);
        self.start_scan(replica, move |codec, view| Ok(stream::iter(codec.scan_view(&view, fragment, &plan)?).boxed()))
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        lock_mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let (space, codec) = self.space_and_codec_for_lock(replica)?;
        if let Some(delay) = delay_writer(&space, replica, keys.len()) {
            delay.await;
        }
        let lock_wait = if wait == LockWait::Wait { self.lock_wait() } else { kv::LockWait::Never };
        let rows = codec
            .lock_batch(
                self.fragment_context(&space, replica, lock_wait),
                keys,
                to_store_lock_mode(lock_mode, self.txn.options().isolation),
                replica.needed,
            )
            .await?;
        if wait != LockWait::SkipLocked && rows.iter().any(|row| !row.locked) {
            return Err(codec.lock_not_available());
        }
        Ok(rows.into_iter().map(|RowLockResult { locked, row, changed }| LockedRow { locked, row, changed }).collect())
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        lock_mode: LockMode,
    ) -> Result<Option<Row>> {
        let (space, codec) = self.space_and_codec_for_lock(replica)?;
        // An upsert locks its rows here.
        let rows = usize::from(matches!(lock_mode, LockMode::NoKeyExclusive | LockMode::Exclusive));
        if let Some(delay) = delay_writer(&space, replica, rows) {
            delay.await;
        }
        let index = index.map_or(0, |IndexId(id)| id);
        codec
            .find_unique(
                self.fragment_context(&space, replica, self.lock_wait()),
                index,
                values,
                to_store_lock_mode(lock_mode, self.txn.options().isolation),
                replica.needed,
            )
            .await
    }

    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.write(replica, changes, None).await
    }

    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()> {
        let (space, codec) = self.space_and_codec(replica)?;
        self.record_failure(codec.build_index(self.fragment_context(&space, replica, self.lock_wait()), index.0).await)
    }

    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()> {
        if let Some(before) = before.filter(|before| before.leaderless().and(replica.table.leaderless()).is_some()) {
            return self.record_failure(
                self.engine
                    .leaderless_replica(replica)?
                    .record_schema_change(&self.txn, self.lock_wait(), before)
                    .await,
            );
        }
        if let Some(replica_store) = self.engine.possibly_stale_replica(replica)? {
            return self.record_failure(replica_store.create(&self.txn, self.lock_wait()).await);
        }
        // Nothing to do: each stored row records its own columns, and a fragment's key space need not be created.
        Ok(())
    }

    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        let (space, codec) = self.space_and_codec(replica)?;
        let damage = codec.find_damaged_values(&self.txn.view(&space), replica.fragment.0).await?;
        let mut drift: Vec<Drift> = damage.into_iter().flat_map(value_drift).collect();
        // The other checks would fail on a missing value.
        if drift.iter().any(|found| !found.readable) {
            return Ok(drift);
        }
        drift.extend(ReplicaSegments::new(&self.engine.storage, replica)?.verify().await?);
        if replica.table.leaderless().is_none() {
            for name in codec.find_damaged_indexes(&self.txn.view(&space), replica.fragment.0).await? {
                let detail = "its entries do not match the rows".to_owned();
                drift.push(Drift { object: format!("index {name}"), detail, readable: true });
            }
        }
        Ok(drift)
    }

    fn lock_owner(&self) -> u64 {
        self.txn.id()
    }

    fn blocked_by(&self) -> Vec<u64> {
        let mut blockers = self.txn.blocked_by();
        blockers.extend(self.commit_waits.get().and_then(|waits| waits.blocker()));
        blockers
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.lock_timeout.set(timeout);
    }

    fn savepoint(&self) -> u64 {
        self.txn.savepoint()
    }

    fn rollback_to(&self, savepoint: u64) {
        self.txn.rollback_to(savepoint);
        self.has_failed.store(false, Ordering::Relaxed);
    }

    fn release(&self, savepoint: u64) {
        self.txn.release(savepoint);
    }

    fn has_writes(&self) -> bool {
        self.txn.has_writes()
    }

    fn has_locks(&self) -> bool {
        // Count only granted locks, not requested ones. A branch that holds nothing cannot be prepared.
        self.txn.has_locks() || self.has_writes()
    }

    async fn commit(&self) -> Result<Timestamp> {
        self.finish_writes()?;
        self.txn.commit().await.map(Timestamp)
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        self.finish_writes()?;
        self.txn.prepare(name.as_str()).await
    }

    fn rollback(&self) {
        self.txn.rollback();
    }

    fn meta(&self) -> Option<&dyn Meta> {
        Some(self)
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        Some(self)
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        Some(self)
    }

    fn index_steps(&self) -> Option<&dyn IndexSteps> {
        Some(self)
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        None
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        None
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }

    fn shipping(&self) -> Option<&dyn Shipping> {
        None
    }

    fn large_commits(&self) -> Option<&dyn LargeCommits> {
        Some(self)
    }

    fn voting(&self) -> Option<&dyn Voting> {
        None
    }
}

#[dyn_async]
impl EmbeddedReads for EmbeddedBranch {
    fn read_at(&self, at: CommitTime) {
        self.txn.read_at(at);
    }

    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        if let Some(search) = GraphSearch::of(&self.engine.storage, replica, request.index) {
            return self.start_scan(replica, move |codec, view| search.start(&codec, view, request, None));
        }
        let fragment = replica.fragment.0;
        let needed = replica.needed;
        let plan = segments::scan_plan(request);
        self.start_scan(replica, move |codec, view| {
            let mut scan = codec.scan_rows(&view, fragment, &plan)?;
            scan.set_needed(needed);
            let chunks = std::iter::from_fn(move || {
                let rows = scan.next()?;
                Some(rows.map(|rows| RowChunk::Decoded { rows, is_last: scan.is_finished() }))
            });
            Ok(stream::iter(chunks).boxed())
        })
    }

    fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream> {
        let needed = replica.needed;
        scan.for_each_sequence(replica, &mut |replica, scan| {
            if let Some(search) = GraphSearch::of(&self.engine.storage, replica, scan.index) {
                return self.start_scan(replica, move |codec, view| search.start_sequence(&codec, view, &scan));
            }
            self.start_scan(replica, move |codec, view| {
                let is_skip_scan = scan.skip_scan.is_some();
                let chunks = stream::iter(SequenceScan::new(codec, view, scan, needed));
                if !is_skip_scan {
                    return Ok(chunks.boxed());
                }
                // Each fragment may take thousands of seeks without returning a row.
                Ok(stream::once(tokio::task::yield_now().map(|()| chunks)).flatten().boxed())
            })
        })
    }

    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let segments = ReplicaSegments::new(&self.engine.storage, replica)?;
        self.start_scan(replica, move |_, view| segments.scan(view, request, filter))
    }

    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        let mut views = Vec::with_capacity(replicas.len());
        for replica in replicas {
            let (space, _) = self.space_and_codec_for_read(replica)?;
            let view = self.view(&space, replica).await?;
            views.push(EmbeddedView::new(&self.engine.storage, replica, view)?);
        }
        Ok(self.engine.views.register(views, plan_format))
    }

    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        let space = self.engine.storage.space(replica.site)?;
        let view = self.view(&space, replica).await?;
        Ok(self.engine.storage.store.contents_version(&view, replica.fragment.0))
    }
}

#[dyn_async]
impl EmbeddedWrites for EmbeddedBranch {
    async fn apply_once(&self, replica: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()> {
        self.write(replica, changes, Some(request)).await
    }

    async fn physical(&self, member: MemberId, request: PhysicalRequest) -> Result<PhysicalResponse> {
        self.serve_physical(member, request).await
    }

    fn protect_commit(&self) {
        self.txn.protect_commit();
    }

    fn skip_sync(&self) {
        self.txn.skip_sync();
    }

    fn set_commit_timing(&self, timing: CommitTiming) {
        self.txn.set_timing(match timing {
            CommitTiming::At(time) => kv::Timing::At(time),
            CommitTiming::After(floor) => kv::Timing::After(floor),
        });
    }
}

#[dyn_async]
impl LargeCommits for EmbeddedBranch {
    fn is_large(&self) -> bool {
        self.txn.needs_build()
    }

    async fn build_commit(&self, _: bool) -> Result<()> {
        self.rollback_if_failed()?;
        self.build_time.measure(self.txn.build_ahead()).await
    }

    fn commit_allowance(&self) -> Duration {
        self.build_time.commit_allowance()
    }
}

impl Meta for EmbeddedBranch {
    fn put(&self, key: &[u8], value: Option<Vec<u8>>) {
        let outcome = match value {
            Some(value) => self.txn.put(&self.engine.storage.meta, key, &value),
            None => self.txn.delete(&self.engine.storage.meta, key),
        };
        if let Err(error) = outcome {
            self.meta_failure.lock().get_or_insert(error);
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.txn.get(&self.engine.storage.meta, key)?.map(|stored| stored.payload().to_vec()))
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let entries = self.txn.scan(&self.engine.storage.meta, Bound::Included(prefix), Bound::Unbounded, false);
        let pairs = entries.map(|entry| entry.map(|(key, stored)| (key.to_vec(), stored.payload().to_vec())));
        pairs.take_while(|entry| entry.as_ref().map_or(true, |(key, _)| key.starts_with(prefix))).collect()
    }

    fn require_durable(&self) {
        self.txn.require_durable();
    }
}
