//! Terms: one node leads the cluster at a time, and all that reach it run transactions together ([`atoll_node`]).
//!
//! A term begins like a restart of a process by itself: the catalog is read from where all nodes have it, and what is in doubt at the sites is found
//! and finished by the node that leads. At each node it ends when another one begins, or the node cannot tell. Sessions wait for the
//! next one, without the transactions that they had under way.
//!
//! Whoever leads takes part once in a term: what was done in its name may still come to be decided until the next one begins, and a node that began again
//! in the same would undo it.
//!
//! Invariant: no statement is taken in a term before this node has applied all that was decided in earlier ones.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteServer;
use atoll_front::{Availability, Unavailable};
use atoll_model::{CatalogCommand, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine};
use atoll_node::Node;
use atoll_peers::consensus::Consensus;
use atoll_peers::coordinator::{Coordination, Role};
use atoll_peers::marks::Marks;
use atoll_peers::membership::{Members, Run};
use atoll_peers::timestamps::ClusterTimestamps;
use atoll_ports::cluster::Cluster;
use atoll_ports::session::Database;
use atoll_ports::site::BranchOptions;
use atoll_ports::transport::Transport;
use atoll_query::Workspace;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::current::Current;
use super::island::deserted;
use super::links::TermLinks;
use super::recovery;
use super::services::Services;
use super::surroundings::Surroundings;
use crate::config::ServeConfig;
use crate::wiring;

/// Before a term that could not begin is tried again.
const PAUSE: Duration = Duration::from_millis(50);

/// How long a node that was taken in may take to get its site.
const SETTLES: Duration = Duration::from_secs(30);

/// What sessions are opened at, and whose transactions they get there.
type Sessions = (Arc<Current>, Arc<dyn Database>);

/// How long a node may take to leave in order.
const FAREWELL: Duration = Duration::from_secs(3);

/// What all terms of this node have in common.
pub struct Terms {
    pub(super) config: ServeConfig,
    pub(super) me: NodeId,
    pub(super) run: Run,
    pub(super) engine: Arc<EmbeddedEngine>,
    pub(super) replicator: Arc<atoll_node::Replicator>,
    pub(super) workspace: Workspace,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) marks: Arc<Marks>,
    pub(super) members: Arc<Members>,
    pub(super) coordination: Arc<Coordination>,
    pub(super) timestamps: Arc<ClusterTimestamps>,
    /// This node's embedded sites, as others use them.
    pub(super) sites: Arc<SiteServer>,
    /// The replica groups that it drives, and how others use them.
    pub(super) groups: Arc<super::groups::Groups>,
    pub(super) group_sites: Arc<SiteServer>,
    /// What sessions are opened at, since the first term.
    pub(super) sessions: Mutex<Option<Sessions>>,
    pub(super) services: Services,
    /// When this node began to hear from others.
    pub(super) since: Instant,
    /// This process is about to end.
    pub(super) is_ending: AtomicBool,
}

/// What clients are told while nobody coordinates.
pub fn vacant() -> Unavailable {
    let error = Error::new(ErrorKind::CannotConnectNow, "no node coordinates the cluster at the moment");
    Unavailable::ForNow(error.hint("It takes a majority of the nodes. GET /status at a node's HTTP port shows who is there. A node that was removed begins anew with an empty data directory."))
}

/// What clients are told by a node that was removed and still runs.
pub fn removed() -> Unavailable {
    // Drivers that know several nodes go on to the next one for that code.
    let error = Error::new(ErrorKind::CannotConnectNow, "this node does not belong to the cluster any more");
    Unavailable::ForLong(
        error.hint(
            "It was removed. Connect to another node. To have it join again, start it with an empty data directory.",
        ),
    )
}

impl Terms {
    /// Takes part in one term after the other, and has clients served in them, until it is aborted.
    pub async fn run(self: Arc<Self>, place: &watch::Sender<Availability>) {
        let mut role = self.coordination.role();
        loop {
            let now = *role.borrow_and_update();
            place.send_modify(|now| *now = Err(vacant()));
            match now {
                Role::Coordinator { epoch } => self.take_part(epoch, self.me, &mut role, place).await,
                Role::Follows { node, epoch } => self.take_part(epoch, node, &mut role, place).await,
                Role::Vacant => self.wait(&mut role, place).await,
            }
            if role.has_changed().is_err() {
                return;
            }
        }
    }

    /// Takes part in a term until it is over, here or altogether.
    async fn take_part(
        self: &Arc<Self>,
        epoch: u64,
        lead: NodeId,
        role: &mut watch::Receiver<Role>,
        place: &watch::Sender<Availability>,
    ) {
        let me = self.me;
        let is_over = |role: &Role| match *role {
            Role::Coordinator { epoch: now } => now != epoch || lead != me,
            Role::Follows { epoch: now, .. } => now != epoch || lead == me,
            // Whoever follows is told by the one that leads.
            Role::Vacant => lead == me,
        };
        let watched = role.clone();
        let begun = tokio::select! {
            begun = self.begin(epoch, lead) => begun,
            _ = role.wait_for(is_over) => return,
            () = deserted(watched) => return,
            () = self.explain(place), if self.is_new() => return,
        };
        let serve = async {
            recovery::finish(self, &begun.node).await;
            tracing::info!(epoch, %lead, "this node runs transactions");
            place.send_modify(|now| *now = Ok(begun.database.clone()));
            std::future::pending().await
        };
        tokio::select! {
            () = serve => {}
            // An error means that this process ends.
            _ = role.wait_for(is_over) => {}
            () = begun.node.lost() => if lead == me { self.coordination.has_broken_off(epoch) },
        }
        tracing::info!(epoch, "this node's part in the term is over");
        place.send_modify(|now| *now = Err(vacant()));
        self.services.transactions.clear();
        begun.node.abandon();
        if let Some(upkeep) = begun.upkeep {
            upkeep.abort();
        }
    }

    /// Whether this process has not taken part in any term. It cannot go on by itself then.
    pub(super) fn is_new(&self) -> bool {
        self.sessions.lock().is_none()
    }

    /// Begins a term; tries again until that works.
    async fn begin(self: &Arc<Self>, epoch: u64, lead: NodeId) -> Begun {
        let mut told = None;
        loop {
            match self.open(epoch, lead).await {
                Ok(begun) => return begun,
                Err(error) if told.as_ref() == Some(&error.kind()) => {}
                Err(error) => {
                    tracing::info!(epoch, %lead, %error, "this node cannot take part in the term yet");
                    told = Some(error.kind());
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn open(self: &Arc<Self>, epoch: u64, lead: NodeId) -> Result<Begun> {
        self.consensus.caught_up().await?;
        self.engine.admit(epoch).await?;
        let links = TermLinks { here: self.clone(), lead, epoch, writer: Consensus::draw_run() };
        let node = Node::open(Box::new(Surroundings::new(links))).await?;
        self.groups.are_of(epoch, &node);
        self.services.transactions.set(node.clone());
        let database = self.database(&node);
        let upkeep = (lead == self.me).then(|| tokio::spawn(upkeep(self.clone(), node.clone())));
        Ok(Begun { node, database, upkeep })
    }
}

impl Terms {
    /// Ends this node's part in the term in order, when no session is left: the others need not find out that it is gone. Where too few others are left to
    /// agree on anything, that is not waited for.
    pub async fn leave(&self) {
        let Some(node) = self.sessions.lock().as_ref().map(|(current, _)| current.node()) else { return };
        let closed = tokio::time::timeout(FAREWELL, node.close()).await;
        if !matches!(closed, Ok(Ok(()))) {
            tracing::debug!("this node has left without settling its state; nothing that was acknowledged is lost");
        }
    }

    /// Gives up what this node still tries in the last term, and stops its leaderless replication.
    pub fn abandon(&self) {
        self.replicator.stop();
        if let Some((current, _)) = &*self.sessions.lock() {
            current.node().abandon();
        }
    }

    /// The database that sessions are opened at: one for all terms.
    pub(super) fn database(&self, node: &Arc<Node>) -> Arc<dyn Database> {
        let mut sessions = self.sessions.lock();
        if let Some((current, database)) = &*sessions {
            current.is(node.clone());
            return database.clone();
        }
        let current = Current::new(node.clone());
        let database: Arc<dyn Database> =
            Arc::new(wiring::sql_engine(current.clone(), self.workspace.clone(), &self.config));
        *sessions = Some((current, database.clone()));
        database
    }
}

/// A term that has begun.
struct Begun {
    node: Arc<Node>,
    database: Arc<dyn Database>,
    /// At the node that leads.
    upkeep: Option<tokio::task::JoinHandle<()>>,
}

/// What the node that leads sees to by itself: that every member has an embedded site. A member that has only just joined
/// serves its sites once it has been heard.
async fn upkeep(terms: Arc<Terms>, node: Arc<Node>) {
    let (mut changes, mut views) = (terms.consensus.changes(), terms.members.changes());
    loop {
        views.mark_unchanged();
        let voters: Vec<NodeId> = changes.borrow_and_update().iter().filter(|m| m.voter).map(|m| m.node).collect();
        let mut done = true;
        for member in voters.into_iter().filter(|member| terms.members.is_alive(*member)) {
            if let Err(error) = give_site(&node, member).await {
                tracing::warn!(node = %member, %error, "a member of the cluster has no site yet");
                done = false;
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(PAUSE), if !done => {}
        }
    }
}

fn has_site(node: &Node, member: NodeId) -> bool {
    node.catalog().sites.values().any(|site| site.node() == Some(member))
}

/// Makes an embedded site at a member that has none.
async fn give_site(node: &Arc<Node>, member: NodeId) -> Result<()> {
    if has_site(node, member) {
        return Ok(());
    }
    let transaction = node.begin(BranchOptions::default());
    let options = [(Definition::NODE.to_owned(), member.to_string())].into();
    let name = format!("node{member}");
    transaction.apply(CatalogCommand::CreateSite { name, engine: SiteEngine::Embedded, options }).await?;
    transaction.commit().await.map(|_| ())
}

impl Terms {
    /// Has a node that waits for a cluster become a member of this one, and returns when it has a site, in whichever term that is.
    pub(super) async fn take_in(&self, address: &str) -> Result<()> {
        let member = self.consensus.invite(address).await?;
        let is_settled = || self.sessions.lock().as_ref().is_some_and(|(current, _)| has_site(&current.node(), member));
        let settled = async {
            while !is_settled() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        let late = || Error::new(ErrorKind::SiteUnavailable, format!("node {member} has joined, and has no site yet"));
        tokio::time::timeout(SETTLES, settled)
            .await
            .map_err(|_| late().hint("It gets one when another node has heard that it is alive."))
    }
}
