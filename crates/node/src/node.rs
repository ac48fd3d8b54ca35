//! The node: the catalog in force, its sites, and everything that outlives a transaction.

use crate::active::Active;
use crate::admission::Admission;
use crate::advisory::Advisory;
use crate::changes::Changes;
use crate::coordinator::{Coordinator, TransactionOptions};
use crate::copies::{self, Copies};
use crate::definitions::Definitions;
use crate::gates::Gates;
use crate::island::{self, Remains};
use crate::leaderless::Replicator;
use crate::persist::Purge;
use crate::purge::{self, Pending};
use crate::sequences::{Journal, Sequences};
use crate::sites::{Environment, Sites};
use crate::splits::{self, Splits};
use crate::start::Start;
use crate::term::{Lead, Question, Term};
use crate::transaction::{self, Txn};
use arc_swap::ArcSwap;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::{
    Catalog, CatalogVersion, Error, ErrorKind, FragmentId, NodeId, RelationId, Result, Sequence, SiteId, Table,
    Timestamp,
};
use atoll_ports::advisory::AdvisoryLock;
use atoll_ports::cluster::{
    Cluster, DataDirectory, EndedTransaction, InDoubt, MoveInfo, MoveOrder, NodeInfo, RebalanceOrder, Transaction,
    TransactionAt, TransactionInfo,
};
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::leaderless::{CopyInfo, LostUpdate};
use atoll_ports::query::SiteQuery;
use atoll_ports::repair::Repair;
use atoll_ports::site::{Branch, BranchOptions, FragmentStatistics, Lost, ParticipantId, Site, SiteTable};
use atoll_ports::splits::Splitter;
use atoll_ports::verify::Verified;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicUsize, Ordering};

/// The node of a database that has one.
const ALONE: NodeId = NodeId(1);

/// An Atoll process's part of the database.
pub struct Node {
    pub(crate) sites: Arc<Sites>,
    pub(crate) coordinator: Arc<Coordinator>,
    /// Where the node's own values are.
    home: Arc<dyn Site>,
    /// This node's part among others that run transactions as well.
    pub(crate) term: Option<Arc<Term>>,
    /// It leads them.
    pub(crate) lead: Option<Arc<Lead>>,
    pub(crate) definitions: ArcSwap<Definitions>,
    /// One change of the catalog at a time.
    pub(crate) ddl: Arc<tokio::sync::Mutex<()>>,
    /// No id below it is given to a new object, so that ids used by rolled back DDL are not used again.
    pub(crate) next_object: AtomicU32,
    pub(crate) gates: Gates,
    pub(crate) active: Active,
    pub(crate) admission: Admission,
    pub(crate) sequences: Sequences,
    pub(crate) advisory: Advisory,
    pub(crate) changes: Changes,
    pub(crate) purges: Mutex<Vec<Pending>>,
    pub(crate) copies: Copies,
    pub(crate) splits: Splits,
    pub(crate) replicator: Option<Arc<Replicator>>,
    pub(crate) turn: AtomicUsize,
    row_ids: AtomicI64,
    /// It reaches no majority of the others.
    pub(crate) island: Option<Remains>,
    this: std::sync::Weak<Node>,
}

/// A part in a term that ends with the attempt to take it: nobody would answer for this node.
struct Entered(Option<Arc<Term>>);

impl Entered {
    fn stays(mut self) {
        self.0 = None;
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        if let Some(term) = self.0.take() {
            term.end();
        }
    }
}

impl Node {
    /// Opens the database: reads its catalog (or makes a fresh one), opens its sites, and starts the background work. Needs a
    /// tokio runtime.
    ///
    /// # Errors
    /// `DataCorrupted` or `NotSupported` for a catalog that cannot be read; those of opening sites.
    pub async fn open(around: Box<dyn Environment>) -> Result<Arc<Node>> {
        Self::open_with(around, TransactionOptions::default()).await
    }

    /// As [`Node::open`], with other options.
    ///
    /// # Errors
    /// The same.
    pub async fn open_with(around: Box<dyn Environment>, options: TransactionOptions) -> Result<Arc<Node>> {
        let replicator = around.replicator();
        let sites = Arc::new(Sites::new(around));
        let fresh = Catalog::initial();
        let first = fresh.sites.values().next().ok_or_else(|| Error::internal("a fresh catalog has a site"))?;
        let home = sites.home(first)?;
        let links = sites.links();
        let follows = match &links {
            Some(links) if links.lead() != links.me() => Some(Term::enter(links.clone()).await?),
            _ => None,
        };
        let entered = Entered(follows.clone());
        if let Some(links) = &links {
            links.caught_up().await?;
        }
        let island = sites.island();
        let Start { past, catalog, purges, row_ids } = match &island {
            Some(remains) => remains.start(),
            None => {
                let me = links.as_ref().map_or(ALONE, |links| links.me());
                Start::read(&*home, me, follows.as_deref()).await?
            }
        };
        let me = past.me;
        sites.begin(me.run);
        let is_relocated = sites.start_ownership(past.cluster, &home).await?;
        let (lead, term) = match (links, follows) {
            (Some(links), None) => {
                let (lead, term) = Lead::begin(links, me);
                (Some(lead), Some(term))
            }
            (_, follows) => (None, follows),
        };

        for site in catalog.sites.values() {
            sites.ensure(site)?;
        }
        if lead.is_some() && island.is_none() {
            // Whoever else takes part has yet to enter.
            sites.refuse(Lost::AllOthers).await;
        }
        let coordinator = Coordinator::begin(options, past, sites.clone(), home.clone(), term.clone());
        let pending = |purge| Pending { purge, boundary: 0, version: CatalogVersion(0) };
        let node = Arc::new_cyclic(|this| Node {
            sites,
            coordinator,
            home,
            term,
            lead,
            next_object: AtomicU32::new(catalog.next_id),
            definitions: ArcSwap::new(Definitions::new(Arc::new(catalog))),
            ddl: Arc::default(),
            gates: Gates::default(),
            active: Active::new(),
            admission: Admission::default(),
            sequences: Sequences::default(),
            advisory: Advisory::default(),
            changes: Changes::default(),
            purges: Mutex::new(purges.into_iter().map(pending).collect()),
            copies: Copies::default(),
            splits: Splits::default(),
            replicator,
            turn: AtomicUsize::new(0),
            row_ids: AtomicI64::new(row_ids),
            island,
            this: this.clone(),
        });
        node.sites.ownership.follow(&node.this, &node.definitions.load().catalog);
        node.drive_groups(&node.definitions.load().catalog);
        node.replicate(&node.definitions.load().catalog);
        node.fit_admission(&node.definitions.load());
        if let Some(lead) = &node.lead {
            lead.is_of(node.this.clone());
        }
        if node.leads() && node.island.is_none() {
            tokio::spawn(purge::run(node.this.clone()));
            tokio::spawn(copies::run(node.this.clone()));
        }
        splits::start(&node);
        tokio::spawn(island::keep_share(node.this.clone()));
        if node.term.is_none() {
            node.sites.ownership.await_takeover(is_relocated).await;
        }
        entered.stays();
        Ok(node)
    }

    /// An orderly end: writes exact positions of sequences, so that they show no gaps. Not needed for durability.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn close(&self) -> Result<()> {
        self.close_groups().await;
        self.sites.ownership.release().await;
        self.coordinator.close().await?;
        if self.leads() {
            self.sequences.give_back(self).await?;
        }
        if let Some(term) = self.term.as_ref().filter(|term| !term.leads()) {
            term.leave().await;
        }
        Ok(())
    }

    /// Resolves when this node takes part in its term no more: it is to be [abandoned](Node::abandon).
    pub async fn lost(&self) {
        match &self.term {
            Some(term) => term.ended().await,
            None => std::future::pending().await,
        }
    }

    /// The term is over: what this node has under way ends without it. Whoever waits for a commit whose outcome is not known yet
    /// is told so. The node is good for nothing afterwards.
    pub fn abandon(&self) {
        self.coordinator.abandon();
        self.stop_groups();
        if let Some(term) = &self.term {
            term.end();
        }
    }

    /// A fresh branch for the node's own values, which shows what every node has committed there.
    pub(crate) async fn home_branch(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.term {
            term.links().caught_up().await?;
        }
        self.home.begin(BranchOptions::default()).await
    }

    pub(crate) fn home(&self) -> &Arc<dyn Site> {
        &self.home
    }

    pub(crate) fn participant(&self, site: SiteId) -> Result<ParticipantId> {
        Ok(self.sites.get(site)?.site.participant())
    }

    /// Makes a committed catalog the one in force.
    pub(crate) fn publish(&self, definitions: Arc<Definitions>, dropped: Vec<Purge>) {
        self.replicate(&definitions.catalog);
        self.definitions.store(definitions.clone());
        for site in definitions.sites.values() {
            if let Err(error) = self.sites.follow(site) {
                tracing::error!(site = site.name, %error, "an altered site could not be opened; it is reached as before");
            }
        }
        self.sites.ownership.follow(&self.this, &definitions.catalog);
        self.drive_groups(&definitions.catalog);
        self.fit_admission(&definitions);
        let sites = definitions.sites.values();
        self.coordinator.catalog_changed(sites.filter_map(|site| self.participant(site.id).ok()));
        self.gates.retain(|id| definitions.tables.contains_key(&id));
        if !dropped.is_empty() {
            let (boundary, version) = (self.active.boundary(), definitions.version);
            self.purges.lock().extend(dropped.into_iter().map(|purge| Pending { purge, boundary, version }));
        }
        self.copies.wake();
        self.follow_splits();
    }

    /// An island's catalog hides what it does not serve: copies follow each other by the real one.
    fn replicate(&self, catalog: &Arc<Catalog>) {
        if let Some(replicator) = self.replicator.as_ref().filter(|_| self.island.is_none()) {
            replicator.follow(catalog);
        }
    }

    fn fit_admission(&self, definitions: &Definitions) {
        let fragments = definitions.tables.values().flat_map(|table| &table.fragments);
        let used: BTreeSet<SiteId> = fragments.flat_map(|fragment| &fragment.replicas).copied().collect();
        self.admission.fit(used.into_iter().filter_map(|id| self.sites.get(id).ok().map(|open| open.site)));
    }

    /// Whether rows of an earlier copy of a fragment are yet to be removed from a site.
    pub(crate) fn is_being_purged(&self, site: SiteId, fragment: FragmentId) -> bool {
        let purged = self.purges.lock().iter().filter(|p| p.purge.1 == fragment).map(|p| p.purge.0).collect::<Vec<_>>();
        let catalog = self.definitions.load();
        // Members of a group store its copies.
        purged
            .into_iter()
            .any(|other| catalog.stored_at(other).iter().any(|store| catalog.stored_at(site).contains(store)))
    }

    pub(crate) fn handle(&self) -> Arc<Node> {
        self.this.upgrade().expect("a node is only ever handed out in its Arc, and self is borrowed from it")
    }

    /// As [`Cluster::begin`], with all that the node knows of a transaction.
    pub(crate) fn begin_own(&self, options: BranchOptions) -> Arc<Txn> {
        let node = self.handle();
        self.active.begin(|id| Txn::new(node, id, options, self.definitions.load_full()))
    }

    /// The node that gives the values of a sequence out, if that is another one.
    fn sequence_elsewhere(&self, sequence: RelationId) -> Option<&Arc<Term>> {
        self.term.as_ref().filter(|term| !term.leads() && !self.sequences.is_created(sequence))
    }

    fn sequence(&self, id: RelationId) -> Result<Arc<Sequence>> {
        self.definitions.load().sequences.get(&id).cloned().or_else(|| self.sequences.definition(id)).ok_or_else(|| {
            let message = format!("sequence with id {id} was restarted or dropped by a concurrent transaction");
            Error::new(ErrorKind::SerializationFailure, message).hint("Run the transaction again.")
        })
    }
}

#[dyn_async]
impl Journal for Node {
    async fn open(&self) -> Result<Arc<dyn Branch>> {
        self.home_branch().await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_groups();
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("catalog", &self.definitions.load().version).finish_non_exhaustive()
    }
}

#[dyn_async]
impl Cluster for Node {
    fn catalog(&self) -> Arc<Catalog> {
        self.definitions.load().catalog.clone()
    }

    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction> {
        self.begin_own(options)
    }

    async fn next_values(&self, sequence: RelationId, count: u32) -> Result<i64> {
        if let Some(term) = self.sequence_elsewhere(sequence) {
            return term.ask_lead(&Question::Next(sequence, count)).await;
        }
        self.sequences.next(&self.sequence(sequence)?, count, self).await
    }

    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()> {
        if let Some(term) = self.sequence_elsewhere(sequence) {
            return term.ask_lead(&Question::Set(sequence, value, called)).await;
        }
        self.sequences.set(&self.sequence(sequence)?, value, called, self).await
    }

    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)> {
        if let Some(term) = self.sequence_elsewhere(sequence) {
            return term.ask_lead(&Question::Position(sequence)).await;
        }
        self.sequences.position(&self.sequence(sequence)?, self).await
    }

    fn row_ids(&self, count: u32) -> i64 {
        self.row_ids.fetch_add(i64::from(count), Ordering::Relaxed)
    }

    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics {
        let copy = table.fragments.iter().find(|f| f.id == fragment).and_then(|f| f.replicas.first());
        let site = copy.and_then(|site| self.sites.get(*site).ok());
        site.map(|open| open.site.statistics(fragment)).unwrap_or_default()
    }

    fn is_down(&self, site: SiteId) -> bool {
        self.sites.get(site).is_ok_and(|open| open.site.is_down())
    }

    async fn waits(&self) -> Vec<(TransactionAt, TransactionAt)> {
        let at = |(run, number): crate::deadlocks::Who| ((run != self.coordinator.me()).then_some(run.node), number);
        self.all_waits().await.into_iter().map(|(waits, holds)| (at(waits), at(holds))).collect()
    }

    fn answers_queries(&self, site: SiteId) -> bool {
        self.sites.get(site).is_ok_and(|open| open.site.answers_queries())
    }

    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String> {
        self.sites.get(site)?.site.statement(query)
    }

    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>> {
        self.sites.get(site)?.site.tables(schema).await
    }

    async fn move_fragment(&self, order: MoveOrder) -> Result<()> {
        copies::move_fragment(self, order).await
    }

    async fn cancel_move(&self, table: &str, fragment: &str) -> Result<()> {
        copies::cancel_move(self, table, fragment).await
    }

    async fn repair(&self, repair: Repair) -> Result<Vec<String>> {
        copies::repair(&self.handle(), repair).await
    }

    async fn moves(&self) -> Vec<MoveInfo> {
        match self.follows() {
            // What is known here is better than nothing.
            Some(term) => term.ask_lead(&Question::Moves).await.unwrap_or_else(|_| copies::moves(self)),
            None => copies::moves(self),
        }
    }

    fn splitter(&self) -> Option<Arc<dyn Splitter>> {
        Some(self.handle())
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        self.all_groups().await
    }

    async fn leaderless_copies(&self) -> Vec<CopyInfo> {
        let Some(replicator) = &self.replicator else { return vec![] };
        replicator.copies().await
    }

    async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate> {
        let Some(replicator) = &self.replicator else { return vec![] };
        replicator.losses(table).await
    }

    fn is_everywhere(&self, fragment: FragmentId, clock: &Clock) -> bool {
        self.replicator.as_ref().is_none_or(|replicator| replicator.is_everywhere(fragment, clock))
    }

    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.elect_at(group, policy).await
    }

    async fn add_node(&self, address: &str) -> Result<()> {
        let term = self.term.as_ref().ok_or_else(copies::alone)?;
        term.links().add(address).await
    }

    async fn rebalance(&self, order: RebalanceOrder) -> Result<()> {
        copies::rebalance(self, order).await
    }

    async fn set_aside(&self, site: SiteId) -> Result<()> {
        let definitions = self.definitions.load_full();
        match self.follows() {
            // It has lost its leader, and finds another one by itself.
            _ if definitions.is_group(site) && !definitions.can_set_behind(site, false) => Ok(()),
            Some(term) => term.ask_lead(&Question::SetAside(site)).await,
            None => copies::set_aside(self, site).await,
        }
    }

    fn leads(&self) -> bool {
        Node::leads(self)
    }

    fn term(&self) -> u64 {
        self.term.as_ref().map_or(0, |term| term.links().epoch())
    }

    fn data_directory(&self) -> Option<DataDirectory> {
        self.sites.ownership.directory()
    }

    async fn take_advisory(&self, lock: AdvisoryLock) -> Result<bool> {
        Node::take_advisory(self, lock).await
    }

    fn give_advisory(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        Node::give_advisory(self, locks)
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.sites.nodes()
    }

    async fn transactions(&self) -> Vec<TransactionInfo> {
        self.with_others(self.own_transactions(), &Question::Transactions).await
    }

    async fn in_doubt(&self) -> Vec<InDoubt> {
        self.coordinator.in_doubt().await
    }

    async fn transactions_log(&self) -> Vec<EndedTransaction> {
        let (mut all, stamps) = tokio::join!(
            self.with_others(self.coordinator.ended(), &Question::Ended),
            self.with_others(vec![], &Question::Stamps)
        );
        // Other nodes' come by themselves.
        let stamps: HashMap<String, Timestamp> = stamps.into_iter().collect();
        for transaction in &mut all {
            transaction.timestamp = transaction.timestamp.or_else(|| stamps.get(&transaction.name).copied());
        }
        all.sort_by_key(|transaction| std::cmp::Reverse(transaction.ended));
        // What was read back at the beginning of a term is known to several.
        all.dedup_by(|a, b| a.name == b.name);
        all
    }

    async fn resolve(&self, name: &str, commit: bool) -> Result<u64> {
        self.check_majority()?;
        match self.follows() {
            // It knows what became of every transaction.
            Some(term) => term.ask_lead(&Question::Resolve(name.to_owned(), commit)).await,
            None => self.coordinator.resolve(name, commit).await,
        }
    }

    fn verify(&self, tables: Option<Vec<String>>) -> BoxStream<'static, Result<Verified>> {
        transaction::verify(self.handle(), tables)
    }
}
