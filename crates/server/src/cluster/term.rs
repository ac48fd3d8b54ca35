//! Terms: one node is the coordinator at a time, and all nodes that can reach it run transactions together
//! ([`atoll_node`]).
//!
//! A term begins like the restart of a standalone server. The catalog is read from the consensus state, and the
//! coordinator resolves the in-doubt transactions at the sites. On each node, a term ends when another begins or when
//! the node can no longer confirm that the term is current. Sessions lose their open transactions and wait for the next
//! term.
//!
//! A node that is elected while it is a member continues the term. Any other coordinator begins a new one. It does so
//! only once in each epoch, because its earlier operations may commit until they are fenced.
//!
//! Invariant: a node accepts no statement in a term before it has applied everything that was decided in earlier terms.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteServer;
use atoll_front::{Availability, Unavailable};
use atoll_model::{CatalogCommand, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine};
use atoll_node::Node;
use atoll_peers::consensus::{Consensus, TermState};
use atoll_peers::coordinator::{Coordination, Role};
use atoll_peers::disks::DiskMonitor;
use atoll_peers::marks::HighWaterMarks;
use atoll_peers::membership::{IncarnationRecord, Members};
use atoll_peers::timestamps::ClusterTimestamps;
use atoll_ports::cluster::Cluster;
use atoll_ports::session::Database;
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::transport::Transport;
use atoll_query::Workspace;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::catch_up::CatchUp;
use super::current::CurrentNode;
use super::environment::ClusterEnvironment;
use super::links::TermLinks;
use super::minority::wait_until_no_coordinator;
use super::recovery;
use super::services::Services;
use crate::config::ServeConfig;
use crate::wiring;

/// The delay before retrying to begin a term.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The timeout for the creation of a newly added node's embedded site.
const SITE_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The current node handle, and the database on which sessions are opened.
type Sessions = (Arc<CurrentNode>, Arc<dyn Database>);

/// The timeout for leaving a term gracefully.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of this node that is shared by all terms.
pub struct TermManager {
    pub(super) config: ServeConfig,
    pub(super) me: NodeId,
    pub(super) run: IncarnationRecord,
    pub(super) engine: Arc<EmbeddedEngine>,
    pub(super) replicator: Arc<atoll_node::Replicator>,
    pub(super) workspace: Workspace,
    /// The runtime for statements.
    pub(super) statements: tokio::runtime::Handle,
    /// The runtime that serves the requests of other nodes.
    pub(super) event_loop: tokio::runtime::Handle,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) marks: Arc<HighWaterMarks>,
    pub(super) disk: Arc<DiskMonitor>,
    pub(super) members: Arc<Members>,
    pub(super) coordination: Arc<Coordination>,
    pub(super) timestamps: Arc<ClusterTimestamps>,
    /// The server for this node's embedded sites.
    pub(super) sites: Arc<SiteServer>,
    /// The replica groups that this node hosts, and their server.
    pub(super) groups: Arc<super::groups::GroupHost>,
    pub(super) group_sites: Arc<SiteServer>,
    /// The database for sessions. Set from the first term on.
    pub(super) sessions: Mutex<Option<Sessions>>,
    pub(super) services: Services,
    pub(super) catch_up: CatchUp,
    /// The writer ID with which this node last joined a term.
    pub(super) joined_as: watch::Sender<u64>,
    /// The time at which this node started receiving heartbeats.
    pub(super) heartbeats_started_at: Instant,
    /// True if the process is shutting down.
    pub(super) is_shutting_down: AtomicBool,
}

/// Returns the error for clients while the cluster has no coordinator.
pub fn no_coordinator() -> Unavailable {
    let error = Error::new(ErrorKind::CannotConnectNow, "the cluster currently has no coordinator");
    Unavailable::Temporary(error.hint(
        "Electing one requires a majority of the nodes. GET /status on a node's HTTP port shows which are \
alive. A node that was removed must be restarted with an empty data directory.",
    ))
}

/// Returns the error for clients of a node that was removed but is still running.
pub fn removed() -> Unavailable {
    // This SQLSTATE makes drivers with several hosts try the next one.
    let error = Error::new(ErrorKind::CannotConnectNow, "this node is no longer a member of the cluster");
    Unavailable::Indefinite(
        error.hint("Connect to another node. To add this node again, restart it with an empty data directory."),
    )
}

impl TermManager {
    /// Joins successive terms and serves clients in them, until the task is aborted.
    pub async fn run(self: Arc<Self>, availability: &watch::Sender<Availability>) {
        let (mut role, mut begun_in) = (self.coordination.role(), None);
        loop {
            if let Err(error) = self.disk.check() {
                tracing::warn!("this node serves neither clients nor other nodes until its disk responds");
                availability.send_modify(|published| *published = Err(Unavailable::Indefinite(error)));
                self.disk.wait_until_resumed().await;
            }
            let current_role = *role.borrow_and_update();
            availability.send_modify(|published| *published = Err(no_coordinator()));
            match current_role {
                // This changes the role at once, and the node is elected again in a later epoch.
                Role::Coordinator { epoch } if begun_in == Some(epoch) => self.coordination.report_interruption(epoch),
                Role::Coordinator { epoch } => {
                    begun_in = Some(epoch);
                    self.participate(epoch, self.me, &mut role, availability).await;
                }
                Role::Follower { node, epoch } => self.participate(epoch, node, &mut role, availability).await,
                Role::Vacant => self.wait_for_coordinator(&mut role, availability).await,
            }
            if role.has_changed().is_err() {
                return;
            }
        }
    }

    /// Takes part in a term until it ends, either on this node or in the whole cluster. `epoch` is that of
    /// `coordinator`.
    async fn participate(
        self: &Arc<Self>,
        epoch: u64,
        coordinator: NodeId,
        role: &mut watch::Receiver<Role>,
        availability: &watch::Sender<Availability>,
    ) {
        let me = self.me;
        let is_over = |role: &Role| match *role {
            Role::Coordinator { epoch: current } => current != epoch || coordinator != me,
            Role::Follower { epoch: current, .. } => current != epoch || coordinator == me,
            // A follower stays in the term until the coordinator notifies it that the term has ended.
            Role::Vacant => coordinator == me,
        };
        let watched = role.clone();
        let active = tokio::select! {
            active = self.begin(epoch, coordinator) => active,
            _ = role.wait_for(is_over) => return,
            () = wait_until_no_coordinator(watched) => return,
            () = self.disk.wait_until_hung() => return,
            () = self.report_missing_nodes(availability), if self.has_never_joined() => return,
        };
        let epoch = active.epoch;
        self.coordination.set_term_member(true);
        let serve = async {
            recovery::finish(self, &active.node).await;
            tracing::info!(epoch, lead = %coordinator, "joined the term; this node now runs transactions");
            availability.send_modify(|published| *published = Ok(active.database.clone()));
            self.catch_up.track_replicas(&active.node, me).await;
        };
        tokio::select! {
            // The tracking must begin before the node accepts clients.
            biased;
            () = self.catch_up.track(&active.node, me) => {}
            () = serve => {}
            () = active.node.wait_for_term_end() => {}
            // The other nodes then recover this node's transactions and locks, as after a crash.
            () = self.disk.wait_until_hung() => {}
        }
        tracing::info!(epoch, "left the term");
        availability.send_modify(|published| *published = Err(no_coordinator()));
        self.catch_up.leave_term();
        self.services.transactions.clear();
        active.node.abandon();
        self.coordination.set_term_member(false);
    }

    /// Returns true if this process has not joined any term yet. In that case it cannot enter minority mode, in which a
    /// node without a majority keeps serving the data that is stored only on that node.
    pub(super) fn has_never_joined(&self) -> bool {
        self.sessions.lock().is_none()
    }

    /// Begins a term, retrying until it succeeds.
    async fn begin(self: &Arc<Self>, epoch: u64, coordinator: NodeId) -> ActiveTerm {
        let mut logged_kind = None;
        let previous = self.consensus.term();
        loop {
            match Box::pin(self.open(epoch, coordinator, previous)).await {
                Ok(active) => return active,
                Err(error) if logged_kind.as_ref() == Some(&error.kind()) => {}
                Err(error) => {
                    tracing::info!(epoch, lead = %coordinator, %error, "could not join the term; retrying");
                    logged_kind = Some(error.kind());
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Begins a term, and waits until no node has a lease in an earlier one.
    async fn supersede(&self, previous: TermState, epoch: u64) -> Result<()> {
        self.consensus.begin_term(epoch).await?;
        if previous.epoch > 0 {
            self.consensus.revoke_leases(None).await?;
            if !previous.is_converted {
                // A node of release 0.2.0 that is cut off may still have a lease from its coordinator.
                tokio::time::sleep(self.coordination.remaining_grace()).await;
            }
        }
        Ok(())
    }

    async fn open(self: &Arc<Self>, elected_in: u64, coordinator: NodeId, previous: TermState) -> Result<ActiveTerm> {
        self.consensus.wait_until_caught_up().await?;
        let begins_term = coordinator == self.me;
        if begins_term {
            self.supersede(previous, elected_in).await?;
        }
        let TermState { epoch, is_converted } = self.consensus.term();
        if !is_converted || (begins_term && epoch != elected_in) {
            return Err(Error::new(ErrorKind::CoordinatorChanged, "the coordinator has not begun the current term"));
        }
        self.engine.admit(epoch).await?;
        let writer = Consensus::generate_incarnation_id();
        let links = TermLinks { terms: self.clone(), begins_term, epoch, writer };
        let node = Node::open(Box::new(ClusterEnvironment::new(links))).await?;
        self.groups.set_term(epoch, &node);
        self.services.transactions.set(node.clone());
        let database = self.database(&node);
        self.groups.set_database(&database);
        self.joined_as.send_replace(writer);
        let (terms, this_node) = (self.clone(), node.clone());
        node.spawn_while_coordinator("member sites", move |job| {
            Box::pin(maintain_member_sites(terms.clone(), this_node.clone(), job))
        });
        Ok(ActiveTerm { node, database, epoch })
    }
}

impl TermManager {
    /// Leaves the term gracefully once no session remains, so that the other nodes need not detect a failure. Gives up
    /// after a timeout, for example if there is no majority.
    pub async fn leave(&self) {
        let Some(node) = self.sessions.lock().as_ref().map(|(current, _)| current.node()) else { return };
        let closed = tokio::time::timeout(LEAVE_TIMEOUT, node.close()).await;
        if !matches!(closed, Ok(Ok(()))) {
            tracing::debug!("could not leave the term cleanly; no acknowledged commit is lost");
        }
    }

    /// Abandons this node's remaining work in the last term, and stops its leaderless replication.
    pub fn abandon(&self) {
        self.replicator.stop();
        if let Some((current, _)) = &*self.sessions.lock() {
            current.node().abandon();
        }
    }

    /// Makes `node` current and returns the database for sessions, which is shared by all terms.
    pub(super) fn database(&self, node: &Arc<Node>) -> Arc<dyn Database> {
        let mut sessions = self.sessions.lock();
        if let Some((current, database)) = &*sessions {
            current.replace(node.clone());
            return database.clone();
        }
        let current = CurrentNode::new(node.clone());
        let engine = || wiring::sql_engine(current.clone(), self.workspace.clone(), &self.config);
        let database: Arc<dyn Database> = Arc::new(super::statement_runtime::create_on(&self.statements, engine));
        *sessions = Some((current, database.clone()));
        database
    }
}

/// A term that this node has joined.
struct ActiveTerm {
    node: Arc<Node>,
    database: Arc<dyn Database>,
    epoch: u64,
}

/// The coordinator's maintenance task, which ensures that every member has an embedded site. A new member gets its site
/// once it is seen to be alive.
async fn maintain_member_sites(terms: Arc<TermManager>, node: Arc<Node>, job: JobHandle) {
    let (mut changes, mut views) = (terms.consensus.watch_members(), terms.members.changes());
    loop {
        views.mark_unchanged();
        let members: Vec<NodeId> = changes.borrow_and_update().iter().map(|m| m.node).collect();
        let mut result = Ok(());
        for member in members.into_iter().filter(|member| terms.members.is_alive(*member)) {
            result = ensure_site(&node, &terms.timestamps, member).await.and(result);
        }
        let (all_created, delay) = (result.is_ok(), job.record_round(result, RETRY_DELAY));
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(delay), if !all_created => {}
        }
    }
}

fn has_site(node: &Node, member: NodeId) -> bool {
    node.catalog().sites.values().any(|site| site.node() == Some(member))
}

/// Creates an embedded site on a member that has none.
async fn ensure_site(node: &Arc<Node>, timestamps: &ClusterTimestamps, member: NodeId) -> Result<()> {
    if has_site(node, member) {
        return Ok(());
    }
    // Commits need timestamps. Replicas on the new site would therefore promise to survive a failure that the earlier
    // timestamp servers do not survive.
    timestamps.update_servers().await?;
    let transaction = node.begin(BranchOptions::default());
    let options = [(Definition::NODE.to_owned(), member.to_string())].into();
    let name = format!("node{member}");
    transaction.apply(CatalogCommand::CreateSite { name, engine: SiteEngine::Embedded, options }).await?;
    transaction.commit().await.map(|_| ())
}

impl TermManager {
    /// Adds a spare node (one started with `--spare`) to the cluster. Returns once its embedded site exists, even if
    /// the term changes in the meantime.
    pub(super) async fn add_spare_node(&self, address: &str) -> Result<()> {
        let member = self.consensus.invite(address).await?;
        let site_exists =
            || self.sessions.lock().as_ref().is_some_and(|(current, _)| has_site(&current.node(), member));
        let site_created = async {
            while !site_exists() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let timeout_error =
            || Error::new(ErrorKind::SiteUnavailable, format!("node {member} has joined but has no site yet"));
        tokio::time::timeout(SITE_CREATION_TIMEOUT, site_created).await.map_err(|_| {
            timeout_error().hint("The site is created once the coordinator receives a heartbeat from the node.")
        })
    }
}
