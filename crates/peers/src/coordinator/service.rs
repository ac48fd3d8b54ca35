//! Starts the election's background tasks, and handles the requests of other nodes.
//!
//! Invariant: the tasks hold the [`Coordination`] weakly, so that they do not keep it alive.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_ports::transport::RpcHandler;
use atoll_protocol::election::holder::{Holder, Input, Register};
use atoll_protocol::election::nomination::Policy;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::electorate::{ElectionRequest, Electorate};
use super::options::Options;
use super::{Coordination, Role, confirm, takeover};
use crate::clock::Alarm;
use crate::consensus::{Registry, Suitability};
use crate::membership::Members;
use crate::wire;

/// Interval at which a coordinator outside the primary region looks for a successor there.
const RETURN_INTERVAL: Duration = Duration::from_secs(2);

impl Coordination {
    /// Starts participating in elections, until the result is dropped. Requires a tokio runtime.
    pub fn start(options: Options, registry: Arc<dyn Registry>, members: Arc<Members>) -> Arc<Coordination> {
        let incarnation = members.me();
        let alarm = Alarm::new();
        let mut register = registry.register();
        let current = *register.borrow_and_update();
        let machine = Holder::begin(alarm.now(), options.holder(), incarnation, current);
        let role = Role::of(&machine, incarnation, alarm.now());
        let coordination = Arc::new_cyclic(|this: &Weak<Coordination>| Coordination {
            weak_self: this.clone(),
            incarnation,
            electorate: Arc::new(Electorate {
                options,
                registry,
                members,
                is_term_member: AtomicBool::new(false),
                is_degraded: AtomicBool::new(false),
            }),
            alarm,
            followers: Mutex::default(),
            machine: Mutex::new(machine),
            role: watch::Sender::new(role),
        });
        coordination.electorate.members.set_election_handler(coordination.weak_self.clone());
        Alarm::spawn(&coordination);
        let registry = &coordination.electorate.registry;
        spawn_essential(watch_register(coordination.weak_self.clone(), registry.clone(), register));
        spawn_essential(takeover::run(coordination.weak_self.clone(), registry.clone(), options, incarnation.node));
        spawn_essential(confirm::run(coordination.weak_self.clone(), coordination.electorate.clone()));
        spawn_essential(return_to_primary_region(coordination.weak_self.clone()));
        // The `raft` policy never replaces a running coordinator.
        if options.policy != Policy::Raft {
            spawn_essential(review(coordination.weak_self.clone(), options));
        }
        coordination
    }
}

/// Passes register changes to the state machine.
async fn watch_register(
    this: Weak<Coordination>,
    registry: Arc<dyn Registry>,
    mut changes: watch::Receiver<Option<Register>>,
) {
    while changes.changed().await.is_ok() {
        let register = *changes.borrow_and_update();
        let Some(this) = this.upgrade() else { return };
        if let Some(register) = register {
            this.step(Input::AppliedLate(register, registry.register_age()));
        }
    }
}

/// Periodically makes the coordinator hand over if the policy prefers another node.
async fn review(this: Weak<Coordination>, options: Options) {
    loop {
        tokio::time::sleep(options.review_interval).await;
        let Some(this) = this.upgrade() else { return };
        if this.held_epoch().is_some() {
            this.elect_locally(options.policy).await;
        }
    }
}

/// Periodically makes the coordinator hand over if a node in a more suitable place can continue the term.
async fn return_to_primary_region(this: Weak<Coordination>) {
    loop {
        ticks::pause(RETURN_INTERVAL).await;
        let Some(this) = this.upgrade() else { return };
        if this.held_epoch().is_some()
            && this.electorate.registry.suitability(this.incarnation.node) != Suitability::Preferred
        {
            this.elect_locally(this.electorate.options.policy).await;
        }
    }
}

/// Handles election requests from peers, which arrive through [`Members`].
#[dyn_async]
impl RpcHandler for Coordination {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        match wire::decode(&request)? {
            ElectionRequest::Poll { at_least, max_wait: time_limit } => {
                wire::encode(&self.electorate.local_status(at_least, time_limit).await?)
            }
            ElectionRequest::Elect(_) if self.held_epoch().is_none() => {
                Err(Error::new(ErrorKind::CoordinatorChanged, "this node is no longer the coordinator"))
            }
            ElectionRequest::Elect(policy) => wire::encode(&self.elect_locally(policy).await),
            ElectionRequest::Confirm { epoch, position } => wire::encode(&self.confirm(from, epoch, position)),
        }
    }
}
