//! The node's open sites, and the environment that opens them.

use super::groups::MemberSites;
use super::hosts::{GroupHosts, HostSites};
use super::ownership::Ownership;
use super::sampling::FragmentSites;
use super::statistics::{StatisticsCache, TableSites};
use super::write_metrics::WriteMetrics;
use crate::cluster::minority::MinorityState;
use crate::cluster::term::Links;
use atoll_macros::dyn_async;
use atoll_model::derived_values::{self, BindDerivation};
use atoll_model::vector_search::GraphStatus;
use atoll_model::{
    Catalog, CatalogCommand, ClusterId, Error, ErrorKind, FragmentId, NewFragmentation, NewTable, NodeId, ReadBalance,
    Regions, Replication, Result, Site as Definition, SiteEngine, SiteId, Table,
};
use atoll_ports::cluster::{NodeInfo, SiteInfo};
use atoll_ports::join::join_all;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, Capacity, FenceTarget, FragmentStatistics, ParticipantId, Replica, ScanAdvisor, Site, SiteTable,
};
use atoll_ports::statistics::{SegmentUsage, TableEstimate, TableStatistics};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Timeout for an external database to terminate a failed node's transactions. All other nodes wait for this.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a site to report the size of a replica.
const SIZE_TIMEOUT: Duration = Duration::from_secs(2);

/// The node's dependencies on its host process. Only the implementation of this trait refers to concrete engines.
pub trait Environment: Send + Sync {
    /// Opens a site. An embedded site is created on first use. Replica groups are opened here only in minority mode.
    /// `incarnation` is this node's incarnation number, which is sent to sites on other nodes.
    ///
    /// # Errors
    /// `SiteUnavailable`, `Io`, or any error that the engine reports.
    fn open(&self, site: &Definition, incarnation: u32) -> Result<Arc<dyn Site>>;

    /// Returns a client for a replica group that another node hosts.
    ///
    /// # Errors
    /// `NotSupported` outside a cluster.
    fn open_remote_group(&self, _group: SiteId, _host: NodeId, _incarnation: u32) -> Result<Arc<dyn Site>> {
        Err(Error::unsupported("replica groups on other nodes are not supported outside a cluster"))
    }

    /// Runs a query that was planned for another node's site in this process, over the scans of `branch`.
    ///
    /// # Errors
    /// `NotSupported` outside a cluster.
    fn execute_query(&self, _branch: Arc<dyn Branch>, _query: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("query pushdown is not supported by this site"))
    }

    /// Returns the function that [derives](derived_values) the hidden values of indexes.
    fn derivations(&self) -> BindDerivation {
        derived_values::unavailable
    }

    /// Returns the runtime for a replica group's driver, if it is not the one that opens the node. The driver of a
    /// group of embedded members mostly forwards batches. Any other driver also replays their rows.
    fn group_runtime(&self, _is_embedded: bool) -> Option<tokio::runtime::Handle> {
        None
    }

    /// Returns the runtime for the coordinator's jobs, if they must not delay the one that opens the node.
    fn background_runtime(&self) -> Option<tokio::runtime::Handle> {
        None
    }

    /// Validates a site definition before it is accepted.
    ///
    /// # Errors
    /// `InvalidParameterValue` if the definition refers to something that does not exist.
    fn validate_site(&self, _site: &Definition) -> Result<()> {
        Ok(())
    }

    /// Returns the ID of the data directory, which differs between copies of it. Without one, external databases are
    /// used without ownership checks.
    fn directory_id(&self) -> Option<u64> {
        None
    }

    /// Returns the store of the node's metadata, if it is not one of the sites. In a cluster, the metadata is
    /// replicated to all nodes.
    fn home(&self) -> Option<Arc<dyn Site>> {
        None
    }

    /// Returns this node's view of the cluster's nodes. Empty on a standalone server.
    fn nodes(&self) -> Vec<NodeInfo> {
        vec![]
    }

    /// Returns the regions of the cluster's nodes. Empty on a standalone server.
    fn regions(&self) -> Arc<Regions> {
        static NO_REGIONS: LazyLock<Arc<Regions>> = LazyLock::new(Arc::default);
        NO_REGIONS.clone()
    }

    /// Returns the connection to the other nodes that run transactions on the same sites, or `None` if there are none.
    fn links(&self) -> Option<Arc<dyn Links>> {
        None
    }

    /// Returns the replicator for leaderless tables, or `None` if this process does not support them.
    fn replicator(&self) -> Option<Arc<crate::Replicator>> {
        None
    }

    /// Returns the state with which to run in minority mode, which a node enters if it cannot reach a majority. The
    /// node then acts as the coordinator of a single-node term and accesses only its local sites.
    fn minority_state(&self) -> Option<MinorityState> {
        None
    }
}

/// An open site with its usage counters.
#[derive(Clone)]
pub(crate) struct OpenSite {
    pub(crate) site: Arc<dyn Site>,
    /// The definition with which the site was opened.
    definition: Arc<Definition>,
    pub(crate) active_scans: Arc<AtomicUsize>,
    write_metrics: Arc<WriteMetrics>,
}

/// Open sites by ID. A site stays open after it is dropped from the catalog, because older transactions may still read
/// it. [`crate::background::dropped_sites`] later closes external databases. Bounded by the number of sites ever
/// created.
pub(crate) struct Sites {
    environment: Box<dyn Environment>,
    /// This node's incarnation number, once it is known.
    incarnation: AtomicU32,
    open: RwLock<BTreeMap<SiteId, OpenSite>>,
    /// The engine of each participant that stores its rows in the embedded engine.
    timestamped: RwLock<HashMap<ParticipantId, SiteEngine>>,
    pub(crate) hosts: Arc<GroupHosts>,
    pub(crate) ownership: Ownership,
    /// Round-robin counter for choosing a replica to read.
    round_robin_counter: AtomicUsize,
    statistics: Arc<StatisticsCache>,
}

impl Sites {
    pub(crate) fn new(environment: Box<dyn Environment>) -> Self {
        Sites {
            environment,
            incarnation: AtomicU32::new(0),
            open: RwLock::default(),
            timestamped: RwLock::default(),
            hosts: Arc::default(),
            ownership: Ownership::default(),
            round_robin_counter: AtomicUsize::new(0),
            statistics: Arc::default(),
        }
    }

    /// Sets the incarnation number that is sent with all requests to sites on other nodes.
    pub(crate) fn set_incarnation(&self, incarnation: u32) {
        self.incarnation.store(incarnation, Ordering::Relaxed);
    }

    /// Opens a site with its own connections. The instances of a replica group share theirs.
    pub(crate) fn open_dedicated(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        if definition.engine == SiteEngine::Quorum && self.minority_state().is_none() {
            return Ok(self.hosts.open(definition, self.links().is_some()));
        }
        Ok(self.ownership.guarded(definition, self.open_unguarded(definition)?))
    }

    fn open_unguarded(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.environment.open(definition, self.incarnation.load(Ordering::Relaxed))
    }

    /// Calls [`Ownership::start`] if the environment has a data directory.
    pub(crate) async fn start_ownership(&self, cluster: ClusterId, home: &Arc<dyn Site>) -> Result<bool> {
        let Some(directory) = self.environment.directory_id() else { return Ok(false) };
        self.ownership.start(directory, cluster, home.clone(), self.links(), self.nodes().len()).await
    }

    /// Returns the site that stores the node's metadata: the environment's home site if it provides one, and otherwise
    /// `default_site`.
    pub(crate) fn home(&self, default_site: &Definition) -> Result<Arc<dyn Site>> {
        self.environment.home().map_or_else(|| self.ensure_open(default_site), Ok)
    }

    pub(crate) fn links(&self) -> Option<Arc<dyn Links>> {
        self.environment.links()
    }

    pub(crate) fn minority_state(&self) -> Option<MinorityState> {
        self.environment.minority_state()
    }

    /// Makes the external databases reject further work from ended incarnations.
    /// Returns those at which it failed.
    pub(crate) async fn fence_databases(&self, target: FenceTarget) -> Vec<SiteId> {
        let open: Vec<OpenSite> = self.open.read().values().cloned().collect();
        let databases =
            open.into_iter().filter(|open| matches!(open.definition.engine, SiteEngine::Postgres | SiteEngine::Mysql));
        let failed = join_all(databases.map(async |OpenSite { site, definition, .. }| {
            let error = fence_site(&*site, target).await.err()?;
            let site = &definition.name;
            tracing::warn!(site, %error, "could not fence a failed node on a site; it may still commit its open transactions there");
            Some(definition.id)
        }));
        failed.await.into_iter().flatten().collect()
    }

    /// Notifies all nodes that have sites, except `failed_node`, of the incarnations that have ended, so that they
    /// reject further requests from them. This includes nodes that are not members of the term. An unreachable node is
    /// notified before this node uses it again.
    pub(crate) async fn fence_nodes(&self, target: FenceTarget, failed_node: NodeId) {
        let node_and_site =
            |open: &OpenSite| Some((open.definition.node().filter(|node| *node != failed_node)?, open.site.clone()));
        let others: BTreeMap<NodeId, Arc<dyn Site>> = self.open.read().values().filter_map(node_and_site).collect();
        join_all(others.into_iter().map(async |(node, site)| {
            if let Err(error) = fence_site(&*site, target).await {
                tracing::debug!(%node, %error, "could not notify a node of another node's failure");
            }
        }))
        .await;
    }

    /// See [`Environment::derivations`].
    pub(crate) fn derivations(&self) -> BindDerivation {
        self.environment.derivations()
    }

    /// Returns the nodes of the cluster.
    pub(crate) fn nodes(&self) -> Vec<NodeInfo> {
        self.environment.nodes()
    }

    /// Returns the regions of the nodes. This is cheap enough for every statement.
    pub(crate) fn regions(&self) -> Arc<Regions> {
        self.environment.regions()
    }

    /// Fills in the placement that a command leaves unspecified. In a cluster, a new embedded site is placed on the
    /// named node, or else on the node with the fewest sites. A new table avoids nodes that are down.
    ///
    /// # Errors
    /// `UndefinedObject` if the named node does not exist.
    pub(crate) fn resolve_placement(&self, mut command: CatalogCommand, catalog: &Catalog) -> Result<CatalogCommand> {
        if let CatalogCommand::CreateTable(table)
        | CatalogCommand::CreateTopic { table, .. }
        | CatalogCommand::CreateMaterialized { table, .. } = &mut command
        {
            self.avoid_unavailable_nodes(table, catalog);
        }
        let CatalogCommand::CreateSite { engine: SiteEngine::Embedded, options, .. } = &mut command else {
            return Ok(command);
        };
        let (witnesses, nodes): (Vec<NodeInfo>, Vec<NodeInfo>) =
            self.nodes().into_iter().partition(|info| info.is_witness);
        if let Some(requested_node) = options.get(Definition::NODE) {
            if witnesses.iter().any(|info| info.node.to_string() == *requested_node) {
                let message = format!("cannot create a site on node {requested_node}");
                return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .detail("The node is a witness, which stores no rows."));
            }
            if nodes.iter().any(|info| info.node.to_string() == *requested_node) {
                return Ok(command);
            }
            let error = Error::new(ErrorKind::UndefinedObject, format!("node {requested_node} does not exist"));
            return Err(match nodes.is_empty() {
                true => error.hint("This server is not part of a cluster. Omit the node option."),
                false => error.hint("Use SELECT node FROM atoll.nodes to list the nodes."),
            });
        }
        let site_count = |node: NodeId| catalog.sites().values().filter(|site| site.node() == Some(node)).count();
        let is_up = |node: &NodeInfo| node.state == NodeInfo::ALIVE;
        let chosen = nodes.iter().min_by_key(|node| (!is_up(node), site_count(node.node), node.node));
        if let Some(chosen) = chosen {
            options.insert(Definition::NODE.to_owned(), chosen.node.to_string());
        }
        Ok(command)
    }

    /// Restricts a table without explicit sites to the reachable sites, if some are down and enough remain.
    fn avoid_unavailable_nodes(&self, table: &mut NewTable, catalog: &Catalog) {
        let has_fragments = match table.fragmentation {
            NewFragmentation::Default => true,
            NewFragmentation::Hash(_) => table.fragments.is_some(),
            // A current outage must not determine the placement of future fragments, and a fully replicated table needs
            // every site.
            NewFragmentation::List(_)
            | NewFragmentation::Range(_)
            | NewFragmentation::Replicated
            | NewFragmentation::Derived { .. } => false,
        };
        if !has_fragments || !table.sites.is_empty() || catalog.placement().places_on_default_groups(table) {
            return;
        }
        let nodes = self.nodes();
        let is_unavailable = |site: &Definition| {
            let node = nodes.iter().find(|node| Some(node.node) == site.node());
            node.is_some_and(|node| matches!(node.state, NodeInfo::DOWN | NodeInfo::LEFT))
                || self.get(site.id).is_ok_and(|open| open.site.is_down())
        };
        let embedded = catalog.sites().values().filter(|site| site.engine == SiteEngine::Embedded);
        let (unavailable, available): (Vec<_>, Vec<_>) = embedded.partition(|site| is_unavailable(site));
        let mut available: Vec<SiteId> = available.into_iter().map(|site| site.id).collect();
        if table.replicas > 1 || table.replication == Replication::Quorum {
            available = catalog.sites().one_site_per_node(available);
        }
        if !unavailable.is_empty() && !available.is_empty() && available.len() >= table.replicas as usize {
            table.sites = available.into_iter().map(|site| catalog.sites().name_of(site)).collect();
        }
    }

    /// Opens a site unless it is already open.
    pub(crate) fn ensure_open(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        if let Some(open) = self.open.read().get(&definition.id) {
            return Ok(open.site.clone());
        }
        self.reopen(definition)
    }

    fn reopen(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.ownership.register(definition, || self.open_unguarded(definition))?;
        let site = self.open_dedicated(definition)?;
        let definition = Arc::new(definition.clone());
        let write_metrics = Arc::new(WriteMetrics::for_site(&definition.name));
        let open = OpenSite { site: site.clone(), definition, active_scans: Arc::default(), write_metrics };
        self.open.write().insert(open.definition.id, open);
        Ok(site)
    }

    /// Reopens a site if its options have changed. Existing users keep the old instance.
    pub(crate) fn reopen_if_altered(&self, definition: &Definition) -> Result<()> {
        let altered = |open: &OpenSite| open.definition.options != definition.options;
        let altered = self.open.read().get(&definition.id).is_some_and(altered);
        if altered { self.reopen(definition).map(|_| ()) } else { Ok(()) }
    }

    /// Returns the definitions of the open sites outside the cluster: external databases, and those of removed nodes.
    pub(crate) fn open_outside_cluster(&self) -> Vec<Arc<Definition>> {
        let removed = self.removed_participants();
        let is_outside = |open: &&OpenSite| {
            matches!(open.definition.engine, SiteEngine::Postgres | SiteEngine::Mysql)
                || removed.contains(&open.site.participant())
        };
        self.open.read().values().filter(is_outside).map(|open| open.definition.clone()).collect()
    }

    /// Closes a site, whose connections end with their last user. Returns its participant if that has no other site.
    pub(crate) fn close(&self, id: SiteId) -> Option<ParticipantId> {
        self.ownership.unregister(id);
        let participant = self.open.write().remove(&id)?.site.participant();
        self.of_participant(participant).is_none().then_some(participant)
    }

    /// Opens a private instance of a site from an uncommitted definition.
    pub(crate) fn open_uncommitted(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.environment.validate_site(definition)?;
        self.open_dedicated(definition)
    }

    /// Validates and opens a site that a command creates.
    pub(crate) fn create(&self, definition: &Definition) -> Result<()> {
        if !self.open.read().contains_key(&definition.id) {
            self.environment.validate_site(definition)?;
        }
        self.ensure_open(definition).map(|_| ())
    }

    /// Returns true if a site was on a node that has been removed from the cluster.
    pub(crate) fn is_on_removed_node(&self, id: SiteId) -> bool {
        let node = self.open.read().get(&id).and_then(|open| open.definition.node());
        node.is_some_and(|node| self.nodes().iter().all(|member| member.node != node))
    }

    /// Returns a site by ID. If it is not open, opens it as a dropped embedded site.
    pub(crate) fn get_or_open_dropped(&self, id: SiteId) -> Result<Arc<dyn Site>> {
        let definition =
            Definition { id, name: id.to_string(), engine: SiteEngine::Embedded, options: BTreeMap::new() };
        self.ensure_open(&definition)
    }

    pub(crate) fn get(&self, id: SiteId) -> Result<OpenSite> {
        self.read_open(id, OpenSite::clone)
    }

    /// Returns only the site. All threads share the reference counts of an entry, so statements clone few of them.
    pub(crate) fn site(&self, id: SiteId) -> Result<Arc<dyn Site>> {
        self.read_open(id, |open| open.site.clone())
    }

    pub(crate) fn write_metrics(&self, id: SiteId) -> Result<Arc<WriteMetrics>> {
        self.read_open(id, |open| open.write_metrics.clone())
    }

    /// Calls `read` with the registry locked.
    fn read_open<T>(&self, id: SiteId, read: impl FnOnce(&OpenSite) -> T) -> Result<T> {
        let found = self.open.read().get(&id).map(read);
        found.ok_or_else(|| Error::new(ErrorKind::SiteUnavailable, format!("site {id} is not open")))
    }

    /// Returns one of the participant's sites.
    pub(crate) fn of_participant(&self, participant: ParticipantId) -> Option<Arc<dyn Site>> {
        self.open.read().values().find(|s| s.site.participant() == participant).map(|s| s.site.clone())
    }

    /// Returns a participant's name: that of its site, or of its node, which may have several sites.
    pub(crate) fn name_of(&self, participant: ParticipantId) -> Option<String> {
        self.format_name(participant, |site| site.to_owned())
    }

    /// Like [`Sites::name_of`], but formatted for use in a sentence.
    pub(crate) fn describe(&self, participant: ParticipantId) -> Option<String> {
        self.format_name(participant, |site| format!("site \"{site}\""))
    }

    fn format_name(&self, participant: ParticipantId, by_site: impl Fn(&str) -> String) -> Option<String> {
        let open = self.open.read();
        let site = open.values().find(|s| s.site.participant() == participant)?;
        Some(site.definition.node().map_or_else(|| by_site(&site.definition.name), |node| format!("node {node}")))
    }

    pub(crate) fn participant(&self, site: SiteId) -> Result<ParticipantId> {
        self.read_open(site, |open| open.site.participant())
    }

    /// Records the timestamped participants of a catalog whose sites are open.
    pub(crate) fn record_timestamped(&self, catalog: &Catalog) {
        for site in catalog.sites().values().filter(|site| catalog.sites().is_stored_embedded(site.id)) {
            if let Ok(participant) = self.participant(site.id) {
                self.timestamped.write().insert(participant, site.engine);
            }
        }
    }

    /// Returns true if a participant consists of a node's embedded sites, or is a group of embedded members.
    pub(crate) fn is_timestamped(&self, participant: ParticipantId) -> bool {
        self.timestamped.read().contains_key(&participant)
    }

    /// Returns true if a participant is a group of embedded members.
    pub(crate) fn is_timestamped_group(&self, participant: ParticipantId) -> bool {
        self.timestamped.read().get(&participant) == Some(&SiteEngine::Quorum)
    }

    /// Chooses one of `replicas` according to the table's read balancing policy.
    pub(crate) fn balance_read(&self, table: &Table, replicas: &[SiteId]) -> Option<SiteId> {
        match table.read_balance {
            ReadBalance::RoundRobin => {
                let counter = self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
                replicas.get(counter % replicas.len().max(1)).copied()
            }
            ReadBalance::LeastLoaded => self.least_loaded(replicas),
            ReadBalance::Nearest => self.nearest(replicas),
        }
    }

    /// Returns the participants of all open sites.
    pub(crate) fn participants(&self) -> BTreeSet<ParticipantId> {
        self.open.read().values().map(|s| s.site.participant()).collect()
    }

    /// Returns the participant of a node's embedded sites, if it has any.
    pub(crate) fn participant_of_node(&self, node: NodeId) -> Option<ParticipantId> {
        self.open.read().values().find(|s| s.definition.node() == Some(node)).map(|s| s.site.participant())
    }

    /// Returns the node whose embedded sites form a participant.
    pub(crate) fn node_of_participant(&self, participant: ParticipantId) -> Option<NodeId> {
        self.open.read().values().filter(|s| s.site.participant() == participant).find_map(|s| s.definition.node())
    }

    /// Returns the participants that are nodes which have been removed from the cluster.
    pub(crate) fn removed_participants(&self) -> BTreeSet<ParticipantId> {
        let members = self.nodes();
        let is_removed = |open: &&OpenSite| {
            let node = open.definition.node().filter(|_| !members.is_empty());
            node.is_some_and(|node| members.iter().all(|member| member.node != node))
        };
        self.open.read().values().filter(is_removed).map(|s| s.site.participant()).collect()
    }

    /// Returns the candidates that are not known to be down, or all candidates if all are down.
    pub(crate) fn reachable(&self, candidates: &[SiteId]) -> Vec<SiteId> {
        let open = self.open.read();
        let up = |id: &&SiteId| open.get(id).is_some_and(|s| !s.site.is_down());
        let reachable: Vec<SiteId> = candidates.iter().filter(up).copied().collect();
        if reachable.is_empty() { candidates.to_vec() } else { reachable }
    }

    /// Returns the candidate with the lowest round-trip time. Sites with an unknown time come last.
    pub(crate) fn nearest(&self, candidates: &[SiteId]) -> Option<SiteId> {
        let open = self.open.read();
        let latency = |id: &&SiteId| open.get(id).and_then(|s| s.site.round_trip()).unwrap_or(Duration::MAX);
        candidates.iter().min_by_key(latency).copied()
    }

    /// Returns the first candidate with the fewest scans in progress.
    pub(crate) fn least_loaded(&self, candidates: &[SiteId]) -> Option<SiteId> {
        let open = self.open.read();
        let load = |id: &&SiteId| open.get(id).map_or(usize::MAX, |s| s.active_scans.load(Ordering::Relaxed));
        candidates.iter().min_by_key(load).copied()
    }
}

async fn fence_site(site: &dyn Site, target: FenceTarget) -> Result<()> {
    let timed_out = |_| Err(Error::new(ErrorKind::SiteUnavailable, "the site did not respond"));
    tokio::time::timeout(FENCE_TIMEOUT, site.fence_incarnations(target)).await.unwrap_or_else(timed_out)
}

impl TableSites for Sites {
    fn table_size(&self, table: &Table) -> FragmentStatistics {
        let sizes = table.fragments.iter().map(|fragment| self.statistics(table, fragment.id));
        sizes.fold(FragmentStatistics::default(), |sum, size| FragmentStatistics {
            rows: sum.rows.saturating_add(size.rows),
            bytes: sum.bytes.saturating_add(size.bytes),
            change_version: sum.change_version.wrapping_add(size.change_version),
        })
    }

    fn fragment_sites(&self, table: &Table) -> FragmentSites {
        let reachable = |id: &SiteId| Some(self.get(*id).ok()?.site).filter(|site| !site.is_down());
        table.fragments.iter().map(|fragment| fragment.replicas.iter().filter_map(reachable).collect()).collect()
    }
}

impl HostSites for Sites {
    fn regions(&self) -> Arc<Regions> {
        self.environment.regions()
    }

    fn open_remote_group(&self, group: SiteId, host: NodeId) -> Result<Arc<dyn Site>> {
        self.environment.open_remote_group(group, host, self.incarnation.load(Ordering::Relaxed))
    }

    fn open_site(&self, site: SiteId) -> Result<Arc<dyn Site>> {
        self.site(site)
    }

    fn execute_query(&self, branch: Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        self.environment.execute_query(branch, query)
    }
}

impl MemberSites for Sites {
    fn group_runtime(&self, is_embedded: bool) -> Option<tokio::runtime::Handle> {
        self.environment.group_runtime(is_embedded)
    }

    fn open_member(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.open_dedicated(definition)
    }

    fn participant_site(&self, participant: ParticipantId) -> Option<Arc<dyn Site>> {
        self.of_participant(participant)
    }

    fn capacity(&self, site: SiteId) -> Option<Capacity> {
        self.get(site).ok()?.site.capacity()
    }
}

#[dyn_async]
impl SiteInfo for Sites {
    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics {
        let fragment = table.fragment_id(fragment);
        let size_at = |open: &OpenSite| open.site.statistics(table.stored_id(fragment, open.site.id()));
        let replicas = table.fragments.iter().find(|f| f.id == fragment).into_iter().flat_map(|f| &f.replicas);
        let mut sites = replicas.filter_map(|site| self.get(*site).ok());
        let Some(first) = sites.next() else { return FragmentStatistics::default() };
        let statistics = size_at(&first);
        if statistics.rows > 0 && !first.site.is_down() {
            return statistics;
        }
        // The size at a site that is down or has not reported yet is unknown. Versions are comparable only at one site.
        let mut others = sites.filter(|open| !open.site.is_down()).map(|open| size_at(&open));
        let size = others.find(|other| other.rows > 0).unwrap_or(statistics);
        FragmentStatistics { change_version: statistics.change_version, ..size }
    }

    async fn current_size(&self, table: &Table, fragment: FragmentId) -> Option<FragmentStatistics> {
        for site in &table.fragments[table.fragment_position(fragment)?].replicas {
            let fragment = table.stored_id(fragment, *site);
            if let Ok(open) = self.get(*site)
                && !open.site.is_down()
                && matches!(tokio::time::timeout(SIZE_TIMEOUT, open.site.refresh_size(fragment)).await, Ok(Ok(())))
            {
                return Some(open.site.statistics(fragment));
            }
        }
        // The caches do not distinguish an empty replica from one that has never reported.
        Some(self.statistics(table, fragment)).filter(|last| last.rows > 0)
    }

    fn table_statistics(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>> {
        self.statistics.get(table)
    }

    fn table_estimate(&self, table: &Arc<Table>) -> TableEstimate {
        self.statistics.estimate(table, self)
    }

    async fn load_statistics(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>> {
        self.statistics.load(table, self).await
    }

    async fn analyze(&self, table: &Arc<Table>) -> Result<()> {
        self.statistics.analyze(table, self).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        self.get(replica.site).ok()?.site.scan_advisor(replica)
    }

    async fn segment_usage(&self, site: SiteId) -> Vec<SegmentUsage> {
        let Ok(open) = self.get(site) else { return vec![] };
        open.site.segment_usage().await.unwrap_or_default()
    }

    async fn graph_statuses(&self, site: SiteId) -> Vec<GraphStatus> {
        let Ok(open) = self.get(site) else { return vec![] };
        open.site.graph_statuses().await.unwrap_or_default()
    }

    fn is_down(&self, site: SiteId) -> bool {
        self.site(site).is_ok_and(|site| site.is_down())
    }

    fn supports_query_pushdown(&self, site: SiteId) -> bool {
        self.site(site).is_ok_and(|site| site.pushdown().is_some())
    }

    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String> {
        self.get(site)?.site.statement(query)
    }

    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>> {
        self.get(site)?.site.tables(schema).await
    }
}
