//! Takes part in each [term](super::term) in turn, as its coordinator or as a follower.

use std::sync::Arc;

use atoll_front::{Availability, Unavailable};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_node::Node;
use atoll_peers::consensus::{Consensus, TermState};
use atoll_peers::coordinator::Role;
use atoll_ports::session::Database;
use tokio::sync::watch;

use super::environment::ClusterEnvironment;
use super::links::TermLinks;
use super::member_sites::maintain_member_sites;
use super::minority::wait_until_no_coordinator;
use super::recovery;
use super::term::{RETRY_DELAY, TermManager, no_coordinator};

impl TermManager {
    /// Joins successive terms and serves clients in them, until the task is aborted.
    pub async fn run(self: Arc<Self>, availability: &watch::Sender<Availability>) {
        let mut role = self.coordination.role();
        let mut begun_in = None;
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

    /// Begins a term, retrying until it succeeds.
    pub(super) async fn begin(self: &Arc<Self>, epoch: u64, coordinator: NodeId) -> ActiveTerm {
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
        let terms = self.clone();
        let this_node = node.clone();
        node.spawn_while_coordinator("member sites", move |job| {
            Box::pin(maintain_member_sites(terms.clone(), this_node.clone(), job))
        });
        Ok(ActiveTerm { node, database, epoch })
    }
}

/// A term that this node has joined.
pub(super) struct ActiveTerm {
    pub(super) node: Arc<Node>,
    database: Arc<dyn Database>,
    epoch: u64,
}
