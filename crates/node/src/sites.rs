//! The sites that this node reaches, opened by whoever wires it.

use crate::groups::{GroupSite, MemberSites};
use crate::island::Remains;
use crate::ownership::Ownership;
use crate::term::Links;
use crate::written::Written;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, ClusterId, Error, ErrorKind, FragmentId, NewFragmentation, NewTable, NodeId, ReadBalance,
    Replication, Result, Site as Definition, SiteEngine, SiteId, Table,
};
use atoll_ports::cluster::{NodeInfo, SiteInfo};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{Capacity, FragmentStatistics, Lost, ParticipantId, Site, SiteTable};
use futures::future::join_all;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

/// How long a database may take to end a lost node's transactions: all others wait for that.
const REFUSAL: Duration = Duration::from_secs(1);

/// What a node finds around it. The only place that knows concrete engines is the one that implements it.
pub trait Environment: Send + Sync {
    /// Opens a site: an embedded one is created at the first time, and a replica group is reached at the node that leads, which does not ask for it. `run`: of this node, for sites of other nodes to know.
    ///
    /// # Errors
    /// `SiteUnavailable`, `Io`, or whatever the engine reports.
    fn open(&self, site: &Definition, run: u32) -> Result<Arc<dyn Site>>;

    /// Looks at a definition before it is taken.
    ///
    /// # Errors
    /// `InvalidParameterValue`: what it names is not there.
    fn examine(&self, _site: &Definition) -> Result<()> {
        Ok(())
    }

    /// The identity of the data directory, which differs between its copies. Without one, database sites are used
    /// without checking their ownership.
    fn directory_id(&self) -> Option<u64> {
        None
    }

    /// Where the node's own values are, if that is none of the sites: in a cluster, all nodes have them.
    fn home(&self) -> Option<Arc<dyn Site>> {
        None
    }

    /// The nodes of the cluster, as they are known here; none, if the process is a database by itself.
    fn nodes(&self) -> Vec<NodeInfo> {
        vec![]
    }

    /// The way to other nodes that run transactions over the same sites; `None`: there are none.
    fn links(&self) -> Option<Arc<dyn Links>> {
        None
    }

    /// What has this process's copies of leaderless tables follow the others; `None`: it can have none.
    fn replicator(&self) -> Option<Arc<crate::Replicator>> {
        None
    }

    /// What the node goes on with, if it reaches no majority of the others. It leads a term of its own then, and reaches no sites but its own.
    fn island(&self) -> Option<Remains> {
        None
    }
}

/// An open site, and how many scans of it are under way.
#[derive(Clone)]
pub(crate) struct OpenSite {
    pub(crate) site: Arc<dyn Site>,
    /// By which it was opened.
    definition: Arc<Definition>,
    pub(crate) scans: Arc<AtomicUsize>,
    pub(crate) written: Arc<Written>,
}

/// Open sites by id. A site stays open when it is dropped from the catalog: older transactions may still read it. Bounded by the
/// number of sites ever made.
pub(crate) struct Sites {
    around: Box<dyn Environment>,
    /// This run of this node, once it is known.
    run: AtomicU32,
    open: RwLock<HashMap<SiteId, OpenSite>>,
    /// Those among them that are replica groups which this node drives.
    groups: RwLock<BTreeMap<SiteId, Arc<GroupSite>>>,
    pub(crate) ownership: Ownership,
    /// Counts round-robin choices of a replica.
    turn: AtomicUsize,
}

impl Sites {
    pub(crate) fn new(around: Box<dyn Environment>) -> Self {
        Sites {
            around,
            run: AtomicU32::new(0),
            open: RwLock::default(),
            groups: RwLock::default(),
            ownership: Ownership::default(),
            turn: AtomicUsize::new(0),
        }
    }

    /// This run has this number, in all that is asked of other nodes' sites.
    pub(crate) fn begin(&self, run: u32) {
        self.run.store(run, Ordering::Relaxed);
    }

    /// A site with connections of its own; but of a replica group there is one.
    pub(crate) fn open_by(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        let leads = || self.links().is_none_or(|links| links.lead() == links.me()) && self.island().is_none();
        if definition.engine == SiteEngine::Quorum && leads() {
            return Ok(self.groups.write().entry(definition.id).or_insert_with(|| GroupSite::new(definition)).clone());
        }
        Ok(self.ownership.guarded(definition, self.open_unguarded(definition)?))
    }

    fn open_unguarded(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.around.open(definition, self.run.load(Ordering::Relaxed))
    }

    /// Calls [`Ownership::start`] if the environment has a data directory.
    pub(crate) async fn start_ownership(&self, cluster: ClusterId, home: &Arc<dyn Site>) -> Result<bool> {
        let Some(directory) = self.around.directory_id() else { return Ok(false) };
        self.ownership.start(directory, cluster, home.clone(), self.links(), self.nodes().len()).await
    }

    /// Where the node's own values are: at this site, unless the environment has a better place.
    pub(crate) fn home(&self, first: &Definition) -> Result<Arc<dyn Site>> {
        self.around.home().map_or_else(|| self.ensure(first), Ok)
    }

    /// The replica groups that this node drives, has driven, or is about to.
    pub(crate) fn groups(&self) -> BTreeMap<SiteId, Arc<GroupSite>> {
        self.groups.read().clone()
    }

    /// One of them.
    pub(crate) fn group(&self, id: SiteId) -> Option<Arc<GroupSite>> {
        self.groups.read().get(&id).cloned()
    }

    pub(crate) fn links(&self) -> Option<Arc<dyn Links>> {
        self.around.links()
    }

    pub(crate) fn island(&self) -> Option<Remains> {
        self.around.island()
    }

    /// Has databases take nothing more from runs of nodes that are over.
    pub(crate) async fn refuse(&self, lost: Lost) {
        let open: Vec<OpenSite> = self.open.read().values().cloned().collect();
        let databases =
            open.into_iter().filter(|open| matches!(open.definition.engine, SiteEngine::Postgres | SiteEngine::Mysql));
        join_all(databases.map(async |OpenSite { site, definition, .. }| {
            if let Err(error) = refuse_at(&*site, lost).await {
                let site = &definition.name;
                tracing::warn!(site, %error, "a lost node may still commit at a site what it had under way there");
            }
        }))
        .await;
    }

    /// Tells the nodes that have sites whose runs are over, but for the lost one: not all of them take part, and hear of it in that way. One that cannot be reached
    /// hears it before this node uses it again.
    pub(crate) async fn tell(&self, lost: Lost, gone: NodeId) {
        let place = |open: &OpenSite| Some((open.definition.node().filter(|node| *node != gone)?, open.site.clone()));
        let others: BTreeMap<NodeId, Arc<dyn Site>> = self.open.read().values().filter_map(place).collect();
        join_all(others.into_iter().map(async |(node, site)| {
            if let Err(error) = refuse_at(&*site, lost).await {
                tracing::debug!(%node, %error, "a node has not heard of a lost one yet");
            }
        }))
        .await;
    }

    /// The nodes of the cluster.
    pub(crate) fn nodes(&self) -> Vec<NodeInfo> {
        self.around.nodes()
    }

    /// Says where things go that the command leaves open. In a cluster an embedded site is at one of the nodes: at the one that the command names, or at the one that
    /// has the fewest; and a table keeps away from nodes that are down.
    ///
    /// # Errors
    /// `UndefinedObject`: there is no such node.
    pub(crate) fn settled(&self, mut command: CatalogCommand, catalog: &Catalog) -> Result<CatalogCommand> {
        if let CatalogCommand::CreateTable(table)
        | CatalogCommand::CreateTopic { table, .. }
        | CatalogCommand::CreateMaterialized { table, .. } = &mut command
        {
            self.keep_away_from_lost_nodes(table, catalog);
        }
        let CatalogCommand::CreateSite { engine: SiteEngine::Embedded, options, .. } = &mut command else {
            return Ok(command);
        };
        let nodes = self.nodes();
        if let Some(named) = options.get(Definition::NODE) {
            if nodes.iter().any(|known| known.node.to_string() == *named) {
                return Ok(command);
            }
            let error = Error::new(ErrorKind::UndefinedObject, format!("node {named} does not exist"));
            return Err(match nodes.is_empty() {
                true => error.hint("This process is a database by itself: leave the option away."),
                false => error.hint("SELECT node FROM atoll.nodes shows those that there are."),
            });
        }
        let sites_at = |node: NodeId| catalog.sites.values().filter(|site| site.node() == Some(node)).count();
        let is_up = |node: &NodeInfo| node.state == NodeInfo::ALIVE;
        let place = nodes.iter().min_by_key(|node| (!is_up(node), sites_at(node.node), node.node));
        if let Some(place) = place {
            options.insert(Definition::NODE.to_owned(), place.node.to_string());
        }
        Ok(command)
    }

    /// Names the sites that can be reached, if a table is to have its fragments wherever there is one, and these are enough.
    fn keep_away_from_lost_nodes(&self, table: &mut NewTable, catalog: &Catalog) {
        let has_fragments = match table.fragmentation {
            NewFragmentation::Default => true,
            NewFragmentation::Hash(_) => table.fragments.is_some(),
            // Where later fragments go is not said by who is down now; a copy everywhere is one at every site.
            NewFragmentation::List(_)
            | NewFragmentation::Range(_)
            | NewFragmentation::Copies
            | NewFragmentation::Derived { .. } => false,
        };
        if !has_fragments || !table.sites.is_empty() {
            return;
        }
        let nodes = self.nodes();
        let is_lost = |site: &Definition| {
            let node = nodes.iter().find(|node| Some(node.node) == site.node());
            node.is_some_and(|node| matches!(node.state, NodeInfo::DOWN | NodeInfo::LEFT))
                || self.get(site.id).is_ok_and(|open| open.site.is_down())
        };
        let embedded = catalog.sites.values().filter(|site| site.engine == SiteEngine::Embedded);
        let (lost, there): (Vec<_>, Vec<_>) = embedded.partition(|site| is_lost(site));
        let mut there: Vec<SiteId> = there.into_iter().map(|site| site.id).collect();
        if table.replicas > 1 || table.replication == Replication::Quorum {
            there = catalog.one_site_per_node(there);
        }
        if !lost.is_empty() && !there.is_empty() && there.len() >= table.replicas as usize {
            table.sites = there.into_iter().map(|site| catalog.site_name(site)).collect();
        }
    }

    /// Opens a site unless it is open.
    pub(crate) fn ensure(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        if let Some(open) = self.open.read().get(&definition.id) {
            return Ok(open.site.clone());
        }
        self.replace(definition)
    }

    fn replace(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.ownership.register(definition, || self.open_unguarded(definition))?;
        let site = self.open_by(definition)?;
        let definition = Arc::new(definition.clone());
        let written = Arc::new(Written::at(&definition.name));
        let open = OpenSite { site: site.clone(), definition, scans: Arc::default(), written };
        self.open.write().insert(open.definition.id, open);
        Ok(site)
    }

    /// Reaches a site by its new options from now on. Who holds the one that was open goes on with it.
    pub(crate) fn follow(&self, definition: &Definition) -> Result<()> {
        let altered = |open: &OpenSite| open.definition.options != definition.options;
        let altered = self.open.read().get(&definition.id).is_some_and(altered);
        if altered { self.replace(definition).map(|_| ()) } else { Ok(()) }
    }

    /// A site by a definition that is not in force yet; nobody else gets it.
    pub(crate) fn trial(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.around.examine(definition)?;
        self.open_by(definition)
    }

    /// Opens a site that a command makes, unless there is nothing behind its definition.
    pub(crate) fn create(&self, definition: &Definition) -> Result<()> {
        if !self.open.read().contains_key(&definition.id) {
            self.around.examine(definition)?;
        }
        self.ensure(definition).map(|_| ())
    }

    /// An embedded site of which only the id is known any more.
    pub(crate) fn ensure_dropped(&self, id: SiteId) -> Result<Arc<dyn Site>> {
        let definition =
            Definition { id, name: id.to_string(), engine: SiteEngine::Embedded, options: BTreeMap::new() };
        self.ensure(&definition)
    }

    pub(crate) fn get(&self, id: SiteId) -> Result<OpenSite> {
        self.open
            .read()
            .get(&id)
            .cloned()
            .ok_or_else(|| Error::new(ErrorKind::SiteUnavailable, format!("site {id} is not open")))
    }

    /// A site of a participant.
    pub(crate) fn of_participant(&self, participant: ParticipantId) -> Option<Arc<dyn Site>> {
        self.open.read().values().find(|s| s.site.participant() == participant).map(|s| s.site.clone())
    }

    /// What a participant is called: by its site, or by its node, which may have several.
    pub(crate) fn name_of(&self, participant: ParticipantId) -> Option<String> {
        self.called(participant, |site| site.to_owned())
    }

    /// As [`Sites::name_of`], as part of a sentence.
    pub(crate) fn describe(&self, participant: ParticipantId) -> Option<String> {
        self.called(participant, |site| format!("site \"{site}\""))
    }

    fn called(&self, participant: ParticipantId, by_site: impl Fn(&str) -> String) -> Option<String> {
        let open = self.open.read();
        let site = open.values().find(|s| s.site.participant() == participant)?;
        Some(site.definition.node().map_or_else(|| by_site(&site.definition.name), |node| format!("node {node}")))
    }

    pub(crate) fn participant(&self, site: SiteId) -> Result<ParticipantId> {
        Ok(self.get(site)?.site.participant())
    }

    /// The one of some copies whose turn it is.
    pub(crate) fn balanced(&self, table: &Table, copies: &[SiteId]) -> Option<SiteId> {
        match table.read_balance {
            ReadBalance::RoundRobin => {
                let turn = self.turn.fetch_add(1, Ordering::Relaxed);
                copies.get(turn % copies.len().max(1)).copied()
            }
            ReadBalance::LeastLoaded => self.least_loaded(copies),
            ReadBalance::Nearest => self.nearest(copies),
        }
    }

    /// Stops the groups in order, after storing their members' watermarks.
    pub(crate) async fn close_groups(&self) {
        let groups = self.groups();
        join_all(groups.values().map(|group| group.record_watermarks())).await;
        self.stop_groups();
    }

    pub(crate) fn stop_groups(&self) {
        self.groups().values().for_each(|group| group.stop());
    }

    /// The participants of all open sites.
    pub(crate) fn participants(&self) -> BTreeSet<ParticipantId> {
        self.open.read().values().map(|s| s.site.participant()).collect()
    }

    /// Those among them that are nodes which are members no more.
    pub(crate) fn removed(&self) -> BTreeSet<ParticipantId> {
        let members = self.nodes();
        let is_removed = |open: &&OpenSite| {
            let node = open.definition.node().filter(|_| !members.is_empty());
            node.is_some_and(|node| members.iter().all(|member| member.node != node))
        };
        self.open.read().values().filter(is_removed).map(|s| s.site.participant()).collect()
    }

    /// Of several sites, those that are not known to be down; all, if there is no other.
    pub(crate) fn reachable(&self, candidates: &[SiteId]) -> Vec<SiteId> {
        let open = self.open.read();
        let up = |id: &&SiteId| open.get(id).is_some_and(|s| !s.site.is_down());
        let reachable: Vec<SiteId> = candidates.iter().filter(up).copied().collect();
        if reachable.is_empty() { candidates.to_vec() } else { reachable }
    }

    /// Of several sites, the one that answers soonest; those of which that is not known come last.
    pub(crate) fn nearest(&self, candidates: &[SiteId]) -> Option<SiteId> {
        let open = self.open.read();
        let far = |id: &&SiteId| open.get(id).and_then(|s| s.site.round_trip()).unwrap_or(Duration::MAX);
        candidates.iter().min_by_key(far).copied()
    }

    /// Of several sites, the one with the fewest scans under way; of those, the first.
    pub(crate) fn least_loaded(&self, candidates: &[SiteId]) -> Option<SiteId> {
        let open = self.open.read();
        let load = |id: &&SiteId| open.get(id).map_or(usize::MAX, |s| s.scans.load(Ordering::Relaxed));
        candidates.iter().min_by_key(load).copied()
    }
}

async fn refuse_at(site: &dyn Site, lost: Lost) -> Result<()> {
    let late = |_| Err(Error::new(ErrorKind::SiteUnavailable, "it does not answer"));
    tokio::time::timeout(REFUSAL, site.refuse(lost)).await.unwrap_or_else(late)
}

impl MemberSites for Sites {
    fn open_member(&self, definition: &Definition) -> Result<Arc<dyn Site>> {
        self.open_by(definition)
    }

    fn capacity(&self, site: SiteId) -> Option<Capacity> {
        self.get(site).ok()?.site.capacity()
    }
}

#[dyn_async]
impl SiteInfo for Sites {
    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics {
        let copy = table.fragments.iter().find(|f| f.id == fragment).and_then(|f| f.replicas.first());
        let site = copy.and_then(|site| self.get(*site).ok());
        site.map(|open| open.site.statistics(fragment)).unwrap_or_default()
    }

    fn is_down(&self, site: SiteId) -> bool {
        self.get(site).is_ok_and(|open| open.site.is_down())
    }

    fn answers_queries(&self, site: SiteId) -> bool {
        self.get(site).is_ok_and(|open| open.site.answers_queries())
    }

    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String> {
        self.get(site)?.site.statement(query)
    }

    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>> {
        self.get(site)?.site.tables(schema).await
    }
}
