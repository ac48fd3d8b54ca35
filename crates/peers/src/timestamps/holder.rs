//! The driver of this node's side of the [lease](atoll_protocol::timestamp::lease) on the timestamps.
//!
//! Invariant: the time of a step is read under the lock, and thus after its request has arrived.

use super::router::ServerRouter;
use crate::clock::{Alarm, Driver};
use atoll_model::Timestamp;
use atoll_ports::task::TaskScope;
use atoll_protocol::timestamp::lease::holder::{Effect, Input};
use atoll_protocol::timestamp::lease::{self, Claim, Release};
use atoll_protocol::timestamp::{Reply, Request, ServerId, SessionId};
use atoll_protocol::{Incarnation, Time};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Claims the lease when the servers offer it, and then issues timestamps.
pub(super) struct Holder {
    this: Weak<Holder>,
    router: Arc<ServerRouter>,
    alarm: Alarm,
    state: Mutex<State>,
    /// Sends the claims and releases, because requests can arrive on any thread. Their timeouts bound their number.
    tasks: TaskScope,
}

struct State {
    machine: lease::Holder,
    /// The requests that wait in the state machine, which bounds their number and responds to each.
    waiting: HashMap<SessionId, oneshot::Sender<Reply>>,
}

impl Holder {
    pub(super) fn begin(me: Incarnation, router: Arc<ServerRouter>) -> Arc<Holder> {
        let machine = lease::Holder::new(me, router.servers).with_max_duration(router.max_lease);
        let holder = Arc::new_cyclic(|this| Holder {
            this: this.clone(),
            router,
            alarm: Alarm::new(),
            state: Mutex::new(State { machine, waiting: HashMap::new() }),
            tasks: TaskScope::current(),
        });
        Alarm::spawn(&holder);
        holder
    }

    /// Returns true if this node has the lease or is claiming it.
    pub(super) fn is_active(&self) -> bool {
        self.state.lock().machine.is_active()
    }

    pub(super) fn has_lease(&self) -> bool {
        self.state.lock().machine.has_lease(self.alarm.now())
    }

    /// Returns the requested values, or `None` if this node has no lease.
    pub(super) async fn issue(&self, request: Request) -> Option<Reply> {
        let (sender, reply) = oneshot::channel();
        self.state.lock().waiting.insert(request.session, sender);
        self.step(Input::Request(request));
        reply.await.ok()
    }

    pub(super) fn step(&self, input: Input) {
        let time = Timestamp(self.router.members.cluster_time());
        let mut state = self.state.lock();
        let wake_at = state.machine.wake_at();
        for effect in state.machine.step(self.alarm.now(), time, input) {
            match effect {
                Effect::Issue(reply) => {
                    // The requester may have timed out. Unused values are harmless.
                    let _ = state.waiting.remove(&reply.session).map(|requester| requester.send(reply));
                }
                Effect::Decline(session) => drop(state.waiting.remove(&session)),
                Effect::Claim(claim) => {
                    for server in self.router.servers.ids() {
                        self.tasks.spawn(send_claim(self.this.clone(), self.router.clone(), server, claim));
                    }
                }
                Effect::Release(release) => {
                    tracing::debug!(lease = %release.lease, "gave the lease on the timestamps back");
                    for server in self.router.servers.ids() {
                        self.tasks.spawn(send_release(self.router.clone(), server, release));
                    }
                }
                Effect::Obtained => {
                    tracing::debug!("obtained the lease on the timestamps");
                    metrics::counter!("atoll_timestamp_leases_total").increment(1);
                }
            }
        }
        if state.machine.wake_at() != wake_at {
            self.alarm.reset();
        }
    }
}

async fn send_claim(holder: Weak<Holder>, router: Arc<ServerRouter>, server: ServerId, claim: Claim) {
    if let Ok(promise) = router.claim(server, claim).await
        && let Some(holder) = holder.upgrade()
    {
        holder.step(Input::Answer(server, claim, promise));
    }
}

async fn send_release(router: Arc<ServerRouter>, server: ServerId, release: Release) {
    // The promise of a server that misses it expires.
    let _ = router.release(server, release).await;
}

impl Driver for Holder {
    fn alarm(&self) -> &Alarm {
        &self.alarm
    }

    fn wake_at(&self) -> Option<Time> {
        self.state.lock().machine.wake_at()
    }

    fn tick(&self) {
        self.step(Input::Tick);
    }
}
