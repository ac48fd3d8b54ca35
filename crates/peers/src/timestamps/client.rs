//! The driver of the timestamp client, which asks all servers and retries. It serves the waiters for which `quorum.rs`
//! has failed. Its requests end any lease.
//!
//! Invariant: the state machine is notified whenever a waiter stops waiting, for any reason.

use super::router::ServerRouter;
use crate::clock::{Alarm, Driver};
use atoll_model::{Error, Result, Timestamp};
use atoll_ports::task::TaskScope;
use atoll_protocol::timestamp::client::{Effect, Input, Options};
use atoll_protocol::timestamp::{self, Request, ServerCount, ServerId, WaiterId};
use atoll_protocol::{Incarnation, Time};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a reply is awaited. A request is resent much earlier, but a distant or busy server's late reply counts.
const REPLY_TIMEOUT: Duration = Duration::from_millis(900);

/// This node's timestamp client.
pub(super) struct Client {
    this: Weak<Client>,
    router: Arc<ServerRouter>,
    alarm: Alarm,
    state: Mutex<State>,
    /// Stored because a waiter may be dropped on a thread without a runtime.
    tasks: TaskScope,
}

struct State {
    machine: timestamp::Client,
    waiters: HashMap<WaiterId, oneshot::Sender<Result<Timestamp>>>,
    next: u64,
}

impl Client {
    pub(super) fn begin(
        me: Incarnation,
        servers: ServerCount,
        options: Options,
        router: Arc<ServerRouter>,
    ) -> Arc<Client> {
        let machine = timestamp::Client::new(me, servers, options);
        let client = Arc::new_cyclic(|this| Client {
            this: this.clone(),
            router,
            alarm: Alarm::new(),
            state: Mutex::new(State { machine, waiters: HashMap::new(), next: 0 }),
            tasks: TaskScope::current(),
        });
        Alarm::spawn(&client);
        client
    }

    pub(super) async fn next(&self) -> Result<Timestamp> {
        let (sender, result) = oneshot::channel();
        let id = {
            let mut state = self.state.lock();
            state.next += 1;
            let id = WaiterId(state.next);
            state.waiters.insert(id, sender);
            id
        };
        let _waiting = WaiterGuard { client: self, id };
        self.step(Input::Request(id));
        result.await.unwrap_or_else(|_| Err(Error::internal("timestamp request was dropped without a response")))
    }

    fn step(&self, input: Input) {
        let mut sends = vec![];
        {
            let mut state = self.state.lock();
            for effect in state.machine.step(self.alarm.now(), input) {
                match effect {
                    Effect::Send(server, request) => sends.push((server, request)),
                    Effect::Respond(waiter, result) => {
                        if let Some(waiter) = state.waiters.remove(&waiter) {
                            // The waiter may have just been cancelled.
                            let _ = waiter.send(result);
                        }
                    }
                }
            }
        }
        self.alarm.reset();
        for (server, request) in sends {
            self.tasks.spawn_unboxed(send_request(self.this.clone(), self.router.clone(), server, request));
        }
    }
}

/// Sends one request. These tasks are bounded, because each has a timeout.
async fn send_request(client: Weak<Client>, router: Arc<ServerRouter>, server: ServerId, request: Request) {
    let input = match router.tick(server, request, router.members.cluster_time(), REPLY_TIMEOUT).await {
        Ok(reply) => Input::Reply(reply),
        Err(error) => {
            tracing::debug!(%server, %error, "timestamp server did not respond");
            Input::Lost(server, request.session)
        }
    };
    if let Some(client) = client.upgrade() {
        client.step(input);
    }
}

/// A guard that cancels a timestamp request when it is dropped.
struct WaiterGuard<'a> {
    client: &'a Client,
    id: WaiterId,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        let was_pending = self.client.state.lock().waiters.remove(&self.id).is_some();
        if was_pending {
            self.client.step(Input::Cancel(self.id));
        }
    }
}

impl Driver for Client {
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
