//! The driver of a timestamp server: persists its *limit*, an upper bound on the clock values that it has issued, in
//! the node's store, and tracks the requests that wait for that write or for the end of a lease.
//!
//! Invariant: only one task writes the limit at a time, so a lower limit never replaces a higher one.

use super::server_list::{Generation, ServerList};
use crate::clock::{Alarm, Driver};
use crate::records::Records;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp, probes};
use atoll_ports::task::{TaskScope, delay_point};
use atoll_protocol::Time;
use atoll_protocol::timestamp::lease::{Claim, Promise, Release};
use atoll_protocol::timestamp::server::{Effect, Input, Options};
use atoll_protocol::timestamp::{self, Reply, Request, ServerCount, ServerId, SessionId};
use atoll_storage::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum time that a request waits for the disk or a lease. The client will have retried by then.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a sealed server checks whether its lease has ended.
const SEAL_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of waiting requests.
const MAX_WAITING_REQUESTS: usize = 4096;

/// How far ahead of the wall clock the limit is stored, in microseconds. After a restart, timestamps can be this far
/// ahead.
const RESERVE_MICROS: u64 = 5_000_000;

/// The limit is raised in the background when less than this remains.
const MIN_RESERVE_MICROS: u64 = 3_000_000;

/// How far ahead of the server's clock the limit is stored. It is small, because each restart skips it.
const RESERVE_VALUES: u64 = 1 << 15;

/// The persistent state of a server.
#[derive(Serialize, Deserialize)]
struct StoredLimit {
    server_list: ServerList,
    limit: u64,
}

/// The response to a request whose client knows of leases.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum TickResponse {
    Reply {
        reply: Reply,
        offers_lease: bool,
    },
    /// The client should ask this holder of the lease.
    Redirect(NodeId),
}

/// A timestamp server.
pub(super) struct Server {
    this: Weak<Server>,
    generation: Generation,
    server_list: ServerList,
    servers: ServerCount,
    /// Writes the limit, because requests can arrive on any thread.
    tasks: TaskScope,
    is_sealed: AtomicBool,
    records: Records,
    alarm: Alarm,
    state: Mutex<State>,
}

struct State {
    machine: timestamp::Server,
    /// The waiting requests. A reply goes to any request of its session, because the client does not distinguish them.
    waiting: VecDeque<(SessionId, oneshot::Sender<Result<Reply>>)>,
}

/// Returns the name of the record that stores a server's limit.
fn limit_record(generation: Generation) -> String {
    match generation {
        Generation::FIRST => "timestamps".into(),
        Generation { number, .. } => format!("timestamps/{number}"),
    }
}

/// Returns the name of the record that marks a server as sealed (permanently stopped).
fn seal_record(generation: Generation) -> String {
    format!("{}/sealed", limit_record(generation))
}

impl Server {
    /// Opens a server. No earlier process of this node has run for at least `uptime`.
    pub(super) fn open(
        store: &Arc<Store>,
        generation: Generation,
        server_list: &ServerList,
        id: ServerId,
        uptime: Duration,
        max_lease: Duration,
    ) -> Result<Arc<Server>> {
        let records = Records::open(store)?;
        let servers = server_list.server_count()?;
        let is_sealed = records.read::<bool>(&seal_record(generation))?.is_some();
        let stored_limit = match records.read::<StoredLimit>(&limit_record(generation))? {
            Some(stored) if stored.server_list != *server_list => {
                let message = format!(
                    "this node belongs to the timestamp server set {:?}, not {:?}",
                    stored.server_list.0, server_list.0
                );
                return Err(Error::new(ErrorKind::CantChangeParameter, message));
            }
            stored => stored.map(|stored| stored.limit),
        };
        let limit = stored_limit.unwrap_or_else(|| servers.clock_at(generation.floor));
        let alarm = Alarm::new();
        let usual = Options::default();
        let offer_delay = probes::threshold(
            "timestamps: demand before a lease is offered",
            usual.offer_delay / 10,
            usual.offer_delay,
        );
        let options = Options { reserve: RESERVE_VALUES, offer_delay, max_lease, ..usual };
        let (mut machine, effects) = timestamp::Server::open(alarm.now(), servers, id, limit, options);
        if stored_limit.is_some() {
            probes::rare("timestamps: a server has restarted from its stored limit");
            machine.await_earlier_lease(alarm.now(), uptime);
        }
        let server = Arc::new_cyclic(|this| Server {
            this: this.clone(),
            generation,
            server_list: server_list.clone(),
            servers,
            tasks: TaskScope::current().essential(),
            is_sealed: AtomicBool::new(is_sealed),
            records,
            alarm,
            state: Mutex::new(State { machine, waiting: VecDeque::new() }),
        });
        server.execute_effects(effects);
        if is_sealed {
            server.step(Input::Seal);
        }
        Alarm::spawn(&server);
        Ok(server)
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::SeqCst)
    }

    /// Returns the node to which this server has granted the lease.
    pub(super) fn holder(&self) -> Option<NodeId> {
        self.state.lock().machine.holder()
    }

    /// Stops replying permanently, and returns an upper bound on the timestamps issued.
    pub(super) async fn seal(&self) -> Result<Timestamp> {
        self.is_sealed.store(true, Ordering::SeqCst);
        self.step(Input::Seal);
        self.records.write(&seal_record(self.generation), &true).await?;
        loop {
            let clock = self.state.lock().machine.final_clock();
            match clock {
                Some(clock) => return Ok(self.servers.timestamp(ServerId(0), clock + 1)),
                None => tokio::time::sleep(SEAL_POLL_INTERVAL).await,
            }
        }
    }

    /// Handles a request at the given wall time, in microseconds since the Unix epoch. It waits for the end of a lease.
    pub(super) async fn tick(&self, request: Request, time: u64) -> Result<Reply> {
        match self.advance(request.session, Input::Request(request), time).await? {
            TickResponse::Reply { reply, .. } => Ok(reply),
            TickResponse::Redirect(_) => Err(Error::internal("a timestamp request was redirected unexpectedly")),
        }
    }

    /// Like [`Server::tick`], but names the holder of a lease instead of waiting.
    pub(super) async fn try_tick(&self, request: Request, time: u64) -> Result<TickResponse> {
        self.advance(request.session, Input::Try(request), time).await
    }

    /// Answers a claim with a promise or a rejection.
    pub(super) fn claim(&self, claim: Claim, time: u64) -> Result<Option<Promise>> {
        let effects = self.step_at(&mut self.state.lock(), Input::Claim(claim), time);
        let answer = effects.iter().find_map(|effect| match effect {
            Effect::Answer(_, promise) => Some(*promise),
            _ => None,
        });
        self.alarm.reset();
        self.execute_effects(effects);
        answer.ok_or_else(just_started)
    }

    pub(super) fn release(&self, release: Release) {
        self.step(Input::Release(release));
    }

    /// Processes an input, and keeps the limit ahead of the wall clock.
    fn step_at(&self, state: &mut State, input: Input, time: u64) -> Vec<Effect> {
        let clock_in = |micros: u64| self.servers.clock_at(Timestamp(time.saturating_add(micros)));
        state.machine.reserve(clock_in(MIN_RESERVE_MICROS), clock_in(RESERVE_MICROS));
        state.machine.step(self.alarm.now(), input)
    }

    async fn advance(&self, session: SessionId, input: Input, time: u64) -> Result<TickResponse> {
        if self.is_sealed() {
            return Err(Error::new(ErrorKind::SiteUnavailable, "the timestamp servers are being replaced"));
        }
        let (effects, reply) = {
            let mut state = self.state.lock();
            state.waiting.retain(|(_, request)| !request.is_closed());
            if state.waiting.len() >= MAX_WAITING_REQUESTS {
                let message = format!("too many timestamp requests ({MAX_WAITING_REQUESTS}) are waiting at this node");
                return Err(Error::new(ErrorKind::ProgramLimit, message));
            }
            let effects = self.step_at(&mut state, input, time);
            // The reply can also be for another session, which has waited for the end of a lease.
            if let [Effect::Reply(reply)] = effects.as_slice()
                && reply.session == session
            {
                return Ok(self.response(&state, *reply));
            }
            let (sender, reply) = oneshot::channel();
            state.waiting.push_back((session, sender));
            (effects, reply)
        };
        let redirect = effects.iter().find_map(|effect| match effect {
            Effect::Redirect(_, holder) => Some(*holder),
            _ => None,
        });
        self.execute_effects(effects);
        if let Some(holder) = redirect {
            return holder.map(TickResponse::Redirect).ok_or_else(just_started);
        }
        match tokio::time::timeout(WAIT_TIMEOUT, reply).await {
            Ok(Ok(reply)) => Ok(self.response(&self.state.lock(), reply?)),
            Ok(Err(_)) | Err(_) => {
                Err(Error::new(ErrorKind::SiteUnavailable, "timed out waiting for the disk of a timestamp server"))
            }
        }
    }

    fn response(&self, state: &State, reply: Reply) -> TickResponse {
        let offers_lease = state.machine.offers_lease(self.alarm.now(), reply.session.client.node);
        TickResponse::Reply { reply, offers_lease }
    }

    fn step(&self, input: Input) {
        let effects = {
            let mut state = self.state.lock();
            state.machine.step(self.alarm.now(), input)
        };
        self.alarm.reset();
        self.execute_effects(effects);
    }

    fn execute_effects(&self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Reply(reply) => self.reply(reply.session, Ok(reply)),
                // These are the immediate results of a step, which its caller takes.
                Effect::Redirect(..) | Effect::Answer(..) => {}
                Effect::Persist(limit) => {
                    self.tasks.spawn(persist(self.this.clone(), limit));
                }
                Effect::Reject(session, error) => {
                    tracing::error!(%session, %error, "rejected a timestamp request");
                    self.reply(session, Err(error));
                }
            }
        }
    }

    fn reply(&self, session: SessionId, reply: Result<Reply>) {
        let mut state = self.state.lock();
        let is_waiting =
            |(waiter, request): &(SessionId, oneshot::Sender<_>)| *waiter == session && !request.is_closed();
        if let Some((_, request)) =
            state.waiting.iter().position(is_waiting).and_then(|position| state.waiting.remove(position))
        {
            // The requester may have timed out. An unused clock value is harmless.
            let _ = request.send(reply);
        }
    }
}

fn just_started() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "the timestamp server has just started")
}

async fn persist(server: Weak<Server>, limit: u64) {
    delay_point("timestamps: before the limit is stored").await;
    let Some(server) = server.upgrade() else { return };
    let stored = StoredLimit { server_list: server.server_list.clone(), limit };
    let write_result = server.records.write(&limit_record(server.generation), &stored).await;
    server.step(match write_result {
        Ok(()) => Input::Persisted(limit),
        Err(error) => {
            tracing::warn!(%error, "could not write the timestamp limit");
            Input::NotPersisted(limit)
        }
    });
}

impl Driver for Server {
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
