//! The node: opens the shared components, starts the background tasks, and provides the ports to the query layer.
//!
//! Invariant: a node serves one term. Its background tasks end when it is dropped.

mod admin;
mod lock_waits;
mod monitor;
mod rpc;
mod sequences;
mod start;
mod views;

use crate::background::allocator::Allocator;
use crate::background::backup::BackupService;
use crate::background::cluster_coordinator::{CoordinatorService, end_previous_term};
use crate::background::damaged_node::DamagedNode;
use crate::background::job_store::HomeJobStore;
use crate::background::replicas::{self, ReplicaManager};
use crate::background::scrub::Scrub;
use crate::background::slots::SlotService;
use crate::background::splits::SplitManager;
use crate::background::{dropped_indexes, dropped_sites, global_indexes, purge, segment_lists};
use crate::cluster::minority::MinorityState;
use crate::cluster::role::ClusterRole;
use crate::cluster::term::wire::Access;
use crate::cluster::term::{Resource, member};
use crate::concurrency::active_transactions::ActiveTransactions;
use crate::concurrency::admission::Admission;
use crate::concurrency::advisory::AdvisoryService;
use crate::concurrency::reader_gates::ReaderGates;
use crate::concurrency::table_locks::TableLockManager;
use crate::concurrency::writer_gate::WriterGate;
use crate::coordinator::{Coordinator, TransactionOptions};
use crate::metadata::persist;
use crate::shared::catalog::CatalogManager;
use crate::shared::change_log::ChangeLog;
use crate::shared::commit_order::CommitOrder;
use crate::shared::context::{CatalogObserver, NodeContext};
use crate::shared::fragment_versions::FragmentVersions;
use crate::shared::home::Home;
use crate::shared::meter::Meters;
use crate::shared::notifications::NotificationHub;
use crate::shared::prepared_lookup::PreparedLookup;
use crate::shared::publish;
use crate::shared::recent_transactions::RecentTransactions;
use crate::shared::sequences::Sequences;
use crate::shared::serving::ServingReplicas;
use crate::shared::transaction_status::TransactionStatuses;
use crate::sites::groups;
use crate::sites::registry::{Environment, Sites};
use crate::snapshots;
use crate::transaction::{Txn, prepared};
use admin::Admin;
use atoll_model::leaderless::Clock;
use atoll_model::{Catalog, CatalogVersion, Error, FragmentId, NodeId, RelationId, Result, SiteId};
use atoll_ports::backup::{BackupSource, JobStore};
use atoll_ports::calls::{CallOutcome, ShippedCall};
use atoll_ports::change_log::ChangeCapture;
use atoll_ports::cluster::{
    AdvisoryLocks, Cluster, ClusterViews, DataDirectory, Maintenance, NodeInfo, SequenceAllocator, SiteInfo,
    Transaction,
};
use atoll_ports::monitor::Monitor;
use atoll_ports::scrub::StoreFiles;
use atoll_ports::session::Database;
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_ports::slots::ReplicationSlots;
use atoll_ports::splits::Splitter;
use atoll_ports::spool::SpillSpace;
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::ticks;
use atoll_ports::transport::{RpcHandler, RpcStream};
use atoll_protocol::locks::Mode;
use atoll_protocol::reset::Copies;
use futures::future::BoxFuture;
use monitor::ClusterMonitor;
use sequences::SequenceService;
use start::StartupState;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use views::Views;

/// The node ID of a standalone server.
const STANDALONE_NODE_ID: NodeId = NodeId(1);

/// The longest wait for the catalog lock during a shutdown.
const COMPACTION_LOCK_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest time that a shutdown spends on storing the outcomes of transactions.
const OUTCOME_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The runtime of one server: a standalone server or a node of a cluster.
pub struct Node {
    context: Arc<NodeContext>,
    cluster_coordinator: CoordinatorService,
    replicas: Arc<ReplicaManager>,
    splits: Arc<SplitManager>,
    sequences: Arc<SequenceService>,
    advisory: Arc<AdvisoryService>,
    backups: Arc<BackupService>,
    slots: Arc<SlotService>,
    admin: Arc<Admin>,
    views: Arc<Views>,
    monitor: Arc<ClusterMonitor>,
}

impl Node {
    /// Opens the database: reads or creates its catalog, opens its sites, and starts the background tasks. Requires a
    /// Tokio runtime.
    ///
    /// # Errors
    /// `DataCorrupted` or `NotSupported` if the catalog cannot be read, or any error from opening a site.
    pub async fn open(environment: Box<dyn Environment>) -> Result<Arc<Node>> {
        Self::open_with(environment, TransactionOptions::default()).await
    }

    /// Like [`Node::open`], with the given transaction options.
    ///
    /// # Errors
    /// See [`Node::open`].
    pub async fn open_with(environment: Box<dyn Environment>, options: TransactionOptions) -> Result<Arc<Node>> {
        let replicator = environment.replicator();
        let background = environment.background_runtime();
        let sites = Arc::new(Sites::new(environment));
        let initial_catalog = Catalog::initial();
        let first_site = initial_catalog
            .sites()
            .values()
            .next()
            .ok_or_else(|| Error::internal("the initial catalog has no site"))?;
        let home = sites.home(first_site)?;
        let links = sites.links();
        let joined = match &links {
            Some(links) if !links.begins_term() => Some(member::join(links.clone()).await?),
            _ => None,
        };
        if let Some(links) = &links {
            links.wait_until_caught_up().await?;
        }
        let state = sites.minority_state();
        let StartupState { recovered, catalog, purges, next_row_id } = match &state {
            Some(minority) => StartupState::in_minority(minority),
            None => {
                let me = links.as_ref().map_or(STANDALONE_NODE_ID, |links| links.me());
                StartupState::read(&*home, me, joined.as_ref().map(|entry| &*entry.term)).await?
            }
        };
        let me = recovered.me;
        sites.set_incarnation(me.number);
        let is_relocated = sites.start_ownership(recovered.cluster, &home).await?;
        let timestamps_since = match links.as_ref().filter(|_| state.is_none()) {
            Some(links) => Some(snapshots::start_of_timestamps(&**links, &*home).await?),
            None => None,
        };
        let (begun, own_stream) = links.filter(|_| joined.is_none()).map(|links| member::begin(links, me)).unzip();
        let entry = joined.or(begun);
        let term = entry.as_ref().map(|entry| entry.term.clone());
        for site in catalog.sites().values() {
            sites.ensure_open(site)?;
        }
        sites.record_timestamped(&catalog);
        if let Some((term, since)) = term.as_ref().zip(timestamps_since) {
            term.enable_timestamps(since);
        }
        if let Some(term) = term.as_ref().filter(|_| own_stream.is_some() && state.is_none()) {
            end_previous_term(term, &sites).await?;
        }
        let reader_gates = Arc::new(ReaderGates::default());
        if let Some(term) = term.as_ref().filter(|_| own_stream.is_none()) {
            reader_gates.follow_all(term);
        }
        let coordinator = Coordinator::start(options, recovered, sites.clone(), home.clone(), term.clone());
        let role = Arc::new(ClusterRole { term: term.clone(), minority: state, background });
        let home = Home { site: home, term };
        let context = Arc::new(NodeContext {
            statuses: TransactionStatuses::new(me, role.term.is_none()),
            recent: RecentTransactions::default(),
            catalog: CatalogManager::new(role.clone(), catalog, purges),
            serving: ServingReplicas::new(role.clone()),
            commits: CommitOrder::new(role.clone(), home.clone(), me.number),
            home,
            role,
            sites,
            coordinator,
            table_locks: TableLockManager::default(),
            active: ActiveTransactions::new(),
            admission: Admission::default(),
            sequences: Sequences::default(),
            sequence_ranges: Default::default(),
            waiters: Default::default(),
            snapshots: Default::default(),
            fragment_versions: FragmentVersions::default(),
            meters: Meters::default(),
            spill: Default::default(),
            fence: Default::default(),
            writer_gate: WriterGate::default(),
            prepared: PreparedLookup::default(),
            reader_gates,
            notifications: NotificationHub::default(),
            index_builds: Default::default(),
            replicator,
            observers: OnceLock::new(),
        });
        let node = Node::start(context, own_stream, next_row_id);
        match entry {
            Some(entry) => entry.complete(Arc::downgrade(&node) as Weak<dyn RpcHandler>),
            None => node.context.sites.ownership.await_takeover(is_relocated).await,
        }
        Ok(node)
    }

    /// Tells the node where its transactions keep what does not fit in memory. Only the first call has an effect.
    pub fn set_spill_space(&self, space: Arc<dyn SpillSpace>) {
        self.context.spill.set(space);
    }

    /// Creates the services and starts their background tasks.
    fn start(context: Arc<NodeContext>, own_stream: Option<RpcStream>, next_row_id: i64) -> Arc<Node> {
        let replicas = ReplicaManager::new(context.clone());
        let splits = SplitManager::new(context.clone(), replicas.clone());
        context
            .observers
            .get_or_init(|| vec![Arc::downgrade(&replicas) as Weak<dyn CatalogObserver>, Arc::downgrade(&splits) as _]);
        publish::apply_initial(&context);
        let cluster_coordinator = CoordinatorService::start(&context, own_stream);
        let weak_context = Arc::downgrade(&context);
        let weak_replicas = Arc::downgrade(&replicas);
        context.role.spawn_while_coordinator("purge", move |job, _| purge::run(weak_context.clone(), job));
        context
            .role
            .spawn_while_coordinator("replica checks", move |_, epoch| replicas::run(weak_replicas.clone(), epoch));
        publish::notify_observers(&context);
        let monitor = Arc::new(ClusterMonitor::new(context.clone()));
        splits.start(Arc::downgrade(&monitor) as Weak<dyn Monitor>);
        let weak_context = Arc::downgrade(&context);
        supervisor::spawn("catalog lock", move |_| hold_catalog_lock(weak_context.clone()));
        let weak_context = Arc::downgrade(&context);
        supervisor::spawn("dropped sites", move |_| dropped_sites::run(weak_context.clone()));
        let weak_context = Arc::downgrade(&context);
        supervisor::spawn("snapshot retention", move |_| snapshots::retention::run(weak_context.clone()));
        let weak_context = Arc::downgrade(&context);
        context.role.in_background(|| {
            supervisor::spawn("dropped indexes", move |job| dropped_indexes::run(weak_context.clone(), job));
        });
        if context.role.term.is_some() {
            let weak_context = Arc::downgrade(&context);
            context.role.spawn_while_coordinator("global indexes", move |job, _| {
                global_indexes::run(weak_context.clone(), job)
            });
        }
        if context.role.term.is_some() && context.role.minority.is_none() {
            let weak_context = Arc::downgrade(&context);
            context.role.in_background(|| {
                supervisor::spawn("segment lists", move |_| segment_lists::run(weak_context.clone()));
            });
        }
        if context.role.minority.is_none() {
            let weak_context = Arc::downgrade(&context);
            supervisor::spawn("prepared transactions", move |job| prepared::recover(weak_context.clone(), job));
        }
        let sequences =
            Arc::new(SequenceService { node: context.clone(), row_ids: Arc::new(AtomicI64::new(next_row_id)) });
        let change_log = Arc::new(ChangeLog::new(context.clone()));
        Arc::new(Node {
            slots: SlotService::start(&context, change_log.clone()),
            backups: Arc::new(BackupService::new(context.clone(), sequences.clone())),
            sequences,
            advisory: Arc::new(AdvisoryService::new(context.role.clone(), context.coordinator.me())),
            monitor,
            admin: Arc::new(Admin {
                allocator: Allocator::start(context.clone(), replicas.clone(), splits.clone()),
                node: context.clone(),
                change_log,
                replicas: replicas.clone(),
            }),
            views: Arc::new(Views { node: context.clone(), replicas: replicas.clone(), splits: splits.clone() }),
            context,
            cluster_coordinator,
            replicas,
            splits,
        })
    }

    /// Shuts down cleanly, storing the exact sequence positions so that sequences have no gaps. Not required for
    /// durability.
    ///
    /// # Errors
    /// Any error from writing the metadata.
    pub async fn close(&self) -> Result<()> {
        let flush = self.context.statuses.flush(&self.context.home);
        if !matches!(tokio::time::timeout(OUTCOME_FLUSH_TIMEOUT, flush).await, Ok(Ok(()))) {
            tracing::warn!("could not store the outcomes of the last transactions");
        }
        self.context.sites.hosts.close().await;
        self.context.sites.ownership.release().await;
        self.context.coordinator.close().await?;
        if self.context.role.is_coordinator() {
            self.context.sequences.release_leases(&self.context.home).await?;
        }
        if let Some(term) = self.context.role.follower_term().filter(|term| term.coordinator_node() != term.me().node) {
            term.leave().await;
        }
        if self.context.role.term.is_none()
            && self.context.role.minority.is_none()
            && let Err(error) = self.compact_catalog().await
        {
            tracing::warn!(%error, "could not store the catalog in its oldest format");
        }
        Ok(())
    }

    /// Merges the stored catalog with its deltas, so that the releases that support its objects can open it.
    async fn compact_catalog(&self) -> Result<()> {
        let Ok(locked) = tokio::time::timeout(COMPACTION_LOCK_TIMEOUT, self.context.catalog.lock()).await else {
            return Ok(());
        };
        let _lock = locked?;
        let branch = self.context.home.branch().await?;
        persist::compact_catalog(persist::meta(&*branch)?)?;
        branch.commit().await.map(drop)
    }

    /// Scrubs this node's share of the data, as far as it has not been scrubbed for `interval`. Stops when the term ends.
    ///
    /// # Errors
    /// Any error from the home site, or that of a replica or file that cannot be checked now.
    pub async fn scrub(&self, interval: Duration, files: &dyn StoreFiles) -> Result<()> {
        if self.context.role.minority.is_some() {
            return Ok(());
        }
        let scrub = Scrub { node: &self.context, replicas: &self.replicas, files, interval };
        tokio::select! {
            result = scrub.run_due() => result,
            () = self.wait_for_term_end() => Ok(()),
        }
    }

    /// Starts a job each time that this node becomes the coordinator, and cancels it when the node steps down.
    pub fn spawn_while_coordinator(
        &self,
        kind: &'static str,
        start: impl Fn(JobHandle) -> BoxFuture<'static, ()> + Clone + Send + 'static,
    ) {
        self.context.role.spawn_while_coordinator(kind, move |job, _| start(job));
    }

    /// Resolves when this node is no longer a member of its term. The caller must then call [`Node::abandon`].
    pub async fn wait_for_term_end(&self) {
        self.context.role.term_ended().await;
    }

    /// Stops the node's work after its term has ended. Callers that wait for an undecided commit get an error. The node
    /// cannot be used afterwards.
    pub fn abandon(&self) {
        self.context.coordinator.abandon();
        self.context.notifications.close();
        self.context.sites.hosts.stop();
        if let Some(term) = &self.context.role.term {
            term.end();
        }
    }

    /// Returns the state needed to continue in minority mode (serving local data without a majority of the cluster)
    /// after leaving a term. Returns `None` if the node cannot be sure that its catalog is current.
    pub fn minority_state(&self) -> Option<MinorityState> {
        let next_row_id = self.sequences.row_ids.load(Ordering::Relaxed);
        if let Some(state) = &self.context.role.minority {
            return Some(MinorityState { next_row_id, ..state.clone() });
        }
        let term = self.context.role.term.as_ref()?;
        // With an exclusive lock, the node may have made a catalog change whose outcome is unknown.
        (term.held_mode(Resource::Catalog) == Some(Mode::Shared)).then(|| MinorityState {
            me: self.context.coordinator.me(),
            cluster: self.context.coordinator.cluster(),
            epoch: term.links().epoch(),
            catalog: self.catalog(),
            next_row_id,
            lease_expiry: term.lease_expiry(),
            in_doubt: BTreeSet::new(),
        })
    }

    /// Takes the replicas of a node that has lost its store out of service: see [`CatalogCommand::MarkSiteDataLost`].
    ///
    /// # Errors
    /// Any error from changing the catalog. The call can be repeated.
    ///
    /// [`CatalogCommand::MarkSiteDataLost`]: atoll_model::CatalogCommand::MarkSiteDataLost
    pub async fn report_lost_node(&self, node_id: NodeId) -> Result<()> {
        let catalog = self.context.catalog.current.load_full();
        for site in catalog.sites().values().filter(|site| site.node() == Some(node_id)) {
            replicas::report_lost_site(&self.context, site.id).await?;
        }
        Ok(())
    }

    /// Returns the other copies of each table and replica group with data on a node.
    ///
    /// # Errors
    /// Fails if this node reaches no majority.
    pub async fn find_copies(&self, node_id: NodeId) -> Result<Vec<(String, Copies)>> {
        DamagedNode::new(&self.context, node_id).find_copies().await
    }

    /// Marks a node's replicas of write-all tables stale, before the node discards its store.
    ///
    /// # Errors
    /// `SiteUnavailable` if one is still needed, or any error from changing the catalog. The call can be repeated.
    pub async fn retire_replicas(&self, node_id: NodeId) -> Result<()> {
        DamagedNode::new(&self.context, node_id).retire_replicas().await
    }

    /// Returns true if all replicas of a node serve, and all of its members count toward their quorums.
    pub async fn is_rebuilt(&self, node_id: NodeId) -> bool {
        DamagedNode::new(&self.context, node_id).is_rebuilt().await
    }

    /// Continues to report the sessions that the node of an earlier term reported, and keeps their private sequences.
    pub fn inherit_sessions(&self, previous: &Node) {
        self.monitor.inherit(&previous.monitor);
        self.context.fence.inherit(&previous.context.fence);
        self.context.sequences.inherit_private(&previous.context.sequences, &self.catalog());
    }

    /// Returns the number of open transactions on this node.
    pub fn open_transactions(&self) -> usize {
        self.context.active.count()
    }

    /// Hands this node's replica groups to other nodes before a shutdown. The transactions that are open in them have
    /// `limit` to finish.
    pub async fn hand_over_groups(&self, limit: Duration) {
        self.context.sites.hosts.hand_over(limit).await;
    }

    /// Runs another node's shipped call in its branch at one of this node's replica groups.
    pub async fn host_call(
        &self,
        branch: &Arc<dyn Branch>,
        call: &ShippedCall,
        is_alone: bool,
        database: &dyn Database,
    ) -> CallOutcome {
        crate::transaction::host_call(&self.context, branch, call, is_alone, database).await
    }

    /// Waits until the branch of another node's shipped call may commit. A backup pauses commits.
    ///
    /// # Errors
    /// Fails if this node has left its term.
    pub async fn admit_commit(&self) -> Result<()> {
        crate::transaction::admit_commit(&self.context).await
    }

    /// Returns a replica group that this node hosts, for use by other nodes.
    ///
    /// # Errors
    /// `CoordinatorChanged` if this node is not the group's host.
    pub fn group(&self, id: SiteId) -> Result<Arc<dyn Site>> {
        Ok(self.context.sites.hosts.local(id).ok_or_else(groups::not_hosted)?)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("catalog", &self.context.catalog.current.load().version()).finish_non_exhaustive()
    }
}

impl Cluster for Node {
    fn catalog(&self) -> Arc<Catalog> {
        self.context.catalog.latest()
    }

    fn catalog_version(&self) -> CatalogVersion {
        self.context.catalog.current.load().version()
    }

    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction> {
        Txn::begin(&self.context, options)
    }

    fn blocks_readers(&self, relation: RelationId) -> bool {
        !self.context.reader_gates.of(Access::Read(relation)).is_empty()
    }

    fn is_cluster_coordinator(&self) -> bool {
        self.context.role.runs_maintenance()
    }

    fn term(&self) -> u64 {
        self.context.role.term.as_ref().map_or(0, |term| term.links().epoch())
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.context.sites.nodes()
    }

    fn regions(&self) -> Arc<atoll_model::Regions> {
        self.context.sites.regions()
    }

    fn data_directory(&self) -> Option<DataDirectory> {
        self.context.sites.ownership.directory()
    }

    fn is_fully_replicated(&self, fragment: FragmentId, clock: &Clock) -> bool {
        self.context.replicator.as_ref().is_none_or(|replicator| replicator.is_fully_replicated(fragment, clock))
    }

    fn sites(&self) -> Arc<dyn SiteInfo> {
        self.context.sites.clone()
    }

    fn sequences(&self) -> Arc<dyn SequenceAllocator> {
        self.sequences.clone()
    }

    fn advisory_locks(&self) -> Arc<dyn AdvisoryLocks> {
        self.advisory.clone()
    }

    fn maintenance(&self) -> Arc<dyn Maintenance> {
        self.admin.clone()
    }

    fn monitor(&self) -> Arc<dyn Monitor> {
        self.monitor.clone()
    }

    fn backups(&self) -> Arc<dyn BackupSource> {
        self.backups.clone()
    }

    fn job_store(&self) -> Arc<dyn JobStore> {
        Arc::new(HomeJobStore(self.context.clone()))
    }

    fn splitter(&self) -> Arc<dyn Splitter> {
        self.splits.clone()
    }

    fn change_log(&self) -> Arc<dyn ChangeCapture> {
        self.admin.change_log.current()
    }

    fn slots(&self) -> Arc<dyn ReplicationSlots> {
        self.slots.clone()
    }

    fn views(&self) -> Arc<dyn ClusterViews> {
        self.views.clone()
    }
}

/// Interval between checks that the node still holds its shared catalog lock.
const CATALOG_LOCK_CHECK_INTERVAL: Duration = ticks::TICK;

/// Holds a cached shared lock on the catalog, so that it cannot change without this node's involvement. The lock is
/// released immediately when another node requests it.
async fn hold_catalog_lock(node: Weak<NodeContext>) {
    loop {
        let Some(term) = node.upgrade().and_then(|node| node.role.term.clone()) else { return };
        // After it is acquired and released, the lock stays cached until another node requests it.
        if term.held_mode(Resource::Catalog).is_none()
            && term.lock(Resource::Catalog, Mode::Shared, Duration::ZERO).await.is_err()
        {
            return;
        }
        drop(term);
        ticks::pause(CATALOG_LOCK_CHECK_INTERVAL).await;
    }
}
