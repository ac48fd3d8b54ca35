//! Elects the cluster coordinator by driving [`atoll_protocol::election`].
//!
//! The *register*, which names the coordinator and its epoch, is stored in the replicated state machine (`Registry`).
//! This module passes its changes to the election state machine and submits that machine's proposals. When there is no
//! coordinator, the nodes are polled for liveness and a policy nominates one (`electorate.rs`). A coordinator
//! periodically checks whether the policy prefers another node, and if so hands over gracefully. It normally keeps
//! its lease without changing the register (`confirm.rs`).
//!
//! After a coordinator fails, a new one starts once the lease has expired, a nomination is made and the register is
//! updated. If its process has exited, the successor may skip the wait for the lease (`takeover.rs`).
//!
//! Invariant: each epoch has one coordinator. Unless `Registry::allows_early_takeover` is true,
//! [`Coordination::held_epoch`] also returns an epoch on at most one node at a time, provided that clock rates are
//! within the configured bound. It reads the clock, so it is correct even in a process that was paused and whose
//! [`Coordination::role`] is outdated.

mod confirm;
mod electorate;
mod followers;
mod options;
mod service;
mod takeover;

pub use atoll_protocol::election::nomination::{Nomination, Policy};

use crate::clock::{Alarm, Driver};
use crate::wire;
use atoll_model::{NodeId, Result};
use atoll_ports::task::spawn_essential;
use atoll_protocol::election::holder::{Effect, Holder, Input, Proposal, Register};
use atoll_protocol::election::nomination::Outcome;
use atoll_protocol::{Incarnation, Time};
use electorate::{ElectionRequest, Electorate};
pub use options::Options;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A node's role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// This node is the coordinator. Its actions carry the epoch. Before it reads or changes a resource, that resource
    /// must record the epoch and reject older ones.
    Coordinator {
        /// The coordinator's epoch.
        epoch: u64,
    },
    /// Another node is the coordinator.
    Follower {
        /// The coordinator.
        node: NodeId,
        /// The coordinator's epoch.
        epoch: u64,
    },
    /// This node has no record of a current coordinator.
    Vacant,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Coordinator { epoch } => write!(f, "is the coordinator in epoch {epoch}"),
            Role::Follower { node, epoch } => write!(f, "follows coordinator {node} in epoch {epoch}"),
            Role::Vacant => f.write_str("has no coordinator"),
        }
    }
}

impl Role {
    fn of(machine: &Holder, me: Incarnation, now: Time) -> Role {
        match (machine.held_epoch(now), machine.register()) {
            (Some(epoch), _) => Role::Coordinator { epoch },
            (None, Some(Register { epoch, holder, .. })) if *holder != me && now < machine.vacant_at() => {
                Role::Follower { node: holder.node, epoch: *epoch }
            }
            (None, _) => Role::Vacant,
        }
    }
}

/// One node's participation in the coordinator election.
pub struct Coordination {
    weak_self: Weak<Coordination>,
    incarnation: Incarnation,
    electorate: Arc<Electorate>,
    alarm: Alarm,
    /// Locked before `machine`.
    followers: Mutex<followers::Followers>,
    machine: Mutex<Holder>,
    role: watch::Sender<Role>,
}

impl Coordination {
    /// Returns a watch of this node's role. It may skip intermediate values, but never the latest. A coordinator that
    /// loses its role can regain it only in a new epoch, except with [`Coordination::set_term_member`].
    pub fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// Returns the epoch if this node is currently the coordinator. Call this before each action as the coordinator.
    pub fn held_epoch(&self) -> Option<u64> {
        self.machine.lock().held_epoch(self.alarm.now())
    }

    /// Returns the remaining time for which nodes authorized by coordinators before the current one may still act.
    pub fn remaining_grace(&self) -> Duration {
        let machine = self.machine.lock();
        let now = self.alarm.now();
        machine.grace_until().since(now)
    }

    /// Reports that this node's work as coordinator in `epoch` was interrupted. If it still holds that epoch, it
    /// restarts in a new one, which fences the remaining work of the old one.
    pub fn report_interruption(&self, epoch: u64) {
        self.step(Input::Interrupted(epoch));
    }

    /// Sets whether this node is a member of a term that is independent of the register's lease. Elections prefer such
    /// a node, and it resumes its epoch after a late renewal, so that a slow log does not interrupt it. Switch this off
    /// before [`Coordination::report_interruption`].
    pub fn set_term_member(&self, is_member: bool) {
        self.electorate.is_term_member.store(is_member, Ordering::Relaxed);
        self.step(Input::KeepEpoch(is_member));
    }

    /// Sets whether elections should avoid this node because of its disk.
    pub(crate) fn set_degraded(&self, is_degraded: bool) {
        self.electorate.is_degraded.store(is_degraded, Ordering::Relaxed);
    }

    /// Makes a nomination now and returns the scores of all candidates. If the nominee is not the coordinator, a
    /// handover starts, whose result appears in [`Coordination::role`]. May be called on any node.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the coordinator does not respond, and `CoordinatorChanged` if it has been replaced
    /// and this node has not been notified yet.
    pub async fn elect(&self, policy: Policy) -> Result<Nomination> {
        let role = *self.role.borrow();
        match role {
            Role::Follower { node, .. } => {
                let request = wire::encode(&ElectionRequest::Elect(policy))?;
                // A nomination takes at most three poll timeouts. The rest allows for the round trip.
                let time_limit = self.electorate.poll_timeout(node) * 5;
                wire::decode(&self.electorate.members.call_election(node, &request, time_limit).await?)
            }
            Role::Coordinator { .. } | Role::Vacant => Ok(self.elect_locally(policy).await),
        }
    }

    /// Hands the coordinator role to another node, if this node has it and a successor exists. Returns when the
    /// successor has taken over or the handover has timed out. Call this before the node leaves.
    pub async fn resign(&self) {
        let mut role = self.role();
        let Electorate { options, members, .. } = &*self.electorate;
        while let Some(epoch) = self.held_epoch() {
            let result = self.electorate.nominate(options.policy, None, &BTreeSet::from([self.incarnation.node])).await;
            let Some(successor) = result.nominee() else {
                return tracing::info!(outcome = %result.nomination.outcome, "no node is available to take over as coordinator");
            };
            self.step(Input::HandOver(successor));
            let takeover = role.wait_for(|role| matches!(role, Role::Follower { epoch: later, .. } if *later > epoch));
            tokio::select! {
                takeover = tokio::time::timeout(options.handover, takeover) => {
                    if takeover.is_err() {
                        tracing::warn!(node = %successor.node, "successor did not take over as coordinator in time");
                    }
                    return;
                }
                // All nodes may be stopping at the same time. If this node is still the coordinator, try another
                // successor.
                () = members.wait_until_left_or_down(successor.node) => {
                    tracing::info!(node = %successor.node, "successor stopped before taking over as coordinator");
                }
            }
        }
    }

    async fn elect_locally(&self, policy: Policy) -> Nomination {
        let incumbent = self.held_epoch().map(|_| self.incarnation.node);
        let nominated = self.electorate.nominate(policy, incumbent, &BTreeSet::new()).await;
        if let Some(successor) =
            nominated.nominee().filter(|successor| incumbent.is_some() && *successor != self.incarnation)
        {
            tracing::info!(node = %successor.node, %policy, "handing over the coordinator role");
            self.step(Input::HandOver(successor));
        }
        nominated.nomination
    }

    fn step(&self, input: Input) {
        let effects = {
            let mut machine = self.machine.lock();
            let now = self.alarm.now();
            let effects = machine.step(now, input);
            // Publish the role under the lock, so that changes are published in order.
            let role = Role::of(&machine, self.incarnation, now);
            if self.role.send_if_modified(|current| std::mem::replace(current, role) != role) {
                tracing::info!(me = %self.incarnation, "this node {role}");
            }
            effects
        };
        self.alarm.reset();
        effects.into_iter().for_each(|effect| self.execute_effect(effect));
    }

    fn execute_effect(&self, effect: Effect) {
        let this = self.weak_self.clone();
        let electorate = self.electorate.clone();
        match effect {
            Effect::Propose(proposal) => drop(spawn_essential(propose(electorate, proposal))),
            // These are already published through the role.
            Effect::Begin { .. } | Effect::Stop { .. } => {}
            Effect::Nominate { request_id, excluded } => {
                drop(spawn_essential(nominate(this, electorate, request_id, excluded)));
            }
            Effect::CatchUp(successor) => drop(spawn_essential(catch_up(this, electorate, successor))),
            Effect::HandOverFailed(successor) => {
                tracing::warn!(node = %successor.node, "successor did not catch up in time; this node remains the coordinator");
            }
        }
    }
}

/// Submits a proposal. Few are in flight at once, because each times out after one lease and the state machine makes
/// one per retry interval.
async fn propose(electorate: Arc<Electorate>, proposal: Proposal) {
    let proposed = tokio::time::timeout(electorate.options.lease, electorate.registry.propose(proposal)).await;
    if let Ok(Err(error)) = proposed {
        tracing::debug!(%error, "could not submit a proposal for the coordinator's register");
    }
}

/// Makes a nomination for a vacancy. While fewer nodes than a quorum are alive, it retries until the state machine's
/// next request is due.
async fn nominate(this: Weak<Coordination>, electorate: Arc<Electorate>, request_id: u64, excluded: BTreeSet<NodeId>) {
    let Options { lease, poll_timeout, policy, .. } = electorate.options;
    let next_request_at = Instant::now() + lease;
    loop {
        let result = electorate.nominate(policy, None, &excluded).await;
        // The silence may have been this node's own stall, or one of the whole machine.
        let register = *electorate.registry.register().borrow();
        if let Some(register) = register.filter(|register| result.is_working(register.holder))
            && electorate.registry.allows_early_takeover()
            && Coordination::ask_again(&this, &electorate, register).await
        {
            return;
        }
        let nomination = result.nomination;
        let Some(this) = this.upgrade() else { return };
        if !matches!(nomination.outcome, Outcome::NoQuorum { .. }) || next_request_at <= Instant::now() {
            return this.step(Input::nominated(request_id, &nomination, this.incarnation.node));
        }
        drop(this);
        tokio::time::sleep(poll_timeout).await;
    }
}

async fn catch_up(this: Weak<Coordination>, electorate: Arc<Electorate>, successor: Incarnation) {
    match (electorate.catch_up(successor).await, this.upgrade()) {
        (Ok(()), Some(this)) => this.step(Input::CaughtUp(successor)),
        // The state machine abandons the handover when it times out.
        (Err(error), _) => tracing::debug!(%error, "coordinator handover failed"),
        (Ok(()), None) => {}
    }
}

impl Driver for Coordination {
    fn alarm(&self) -> &Alarm {
        &self.alarm
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.lock().wake_at()
    }

    fn tick(&self) {
        self.step(Input::Tick);
    }
}

impl fmt::Debug for Coordination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordination")
            .field("me", &self.incarnation)
            .field("role", &*self.role.borrow())
            .finish_non_exhaustive()
    }
}
