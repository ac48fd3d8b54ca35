//! The driver of a timestamp server: persists its *limit*, an upper bound on the clock values that it has issued, in
//! the node's store, and tracks the requests that wait for that write.
//!
//! Invariant: only one task writes the limit at a time, so a lower limit never replaces a higher one.

use super::server_list::{Generation, ServerList};
use crate::clock::{Alarm, Driver};
use crate::records::Records;
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use atoll_ports::task::TaskScope;
use atoll_protocol::Time;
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

/// Maximum time that a request waits for the disk. The client will have retried by then.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(1);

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
    pub(super) fn open(
        store: &Arc<Store>,
        generation: Generation,
        server_list: &ServerList,
        id: ServerId,
    ) -> Result<Arc<Server>> {
        let records = Records::open(store)?;
        let servers = server_list.server_count()?;
        let is_sealed = records.read::<bool>(&seal_record(generation))?.is_some();
        let limit = match records.read::<StoredLimit>(&limit_record(generation))? {
            Some(stored) if stored.server_list != *server_list => {
                let message = format!(
                    "this node belongs to the timestamp server set {:?}, not {:?}",
                    stored.server_list.0, server_list.0
                );
                return Err(Error::new(ErrorKind::CantChangeParameter, message));
            }
            Some(stored) => stored.limit,
            None => servers.clock_at(generation.floor),
        };
        let alarm = Alarm::new();
        let options = Options { lease: RESERVE_VALUES, ..Options::default() };
        let (machine, effects) = timestamp::Server::open(alarm.now(), servers, id, limit, options);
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
        Alarm::spawn(&server);
        Ok(server)
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::SeqCst)
    }

    /// Stops replying permanently, and returns an upper bound on the timestamps issued.
    pub(super) async fn seal(&self) -> Result<Timestamp> {
        self.is_sealed.store(true, Ordering::SeqCst);
        self.records.write(&seal_record(self.generation), &true).await?;
        Ok(self.servers.timestamp(ServerId(0), self.state.lock().machine.clock() + 1))
    }

    /// Handles a request at the given wall time, in microseconds since the Unix epoch.
    pub(super) async fn handle_request(&self, request: Request, time: u64) -> Result<Reply> {
        let reply = self.advance(request, time).await?;
        // Check the seal after obtaining the reply. Any reply that passes the check is then at or below the clock that
        // `seal` reads.
        if self.is_sealed() {
            return Err(Error::new(ErrorKind::SiteUnavailable, "the timestamp servers are being replaced"));
        }
        Ok(reply)
    }

    async fn advance(&self, request: Request, time: u64) -> Result<Reply> {
        let clock_in = |micros: u64| self.servers.clock_at(Timestamp(time.saturating_add(micros)));
        let (effects, reply) = {
            let mut state = self.state.lock();
            state.waiting.retain(|(_, request)| !request.is_closed());
            if state.waiting.len() >= MAX_WAITING_REQUESTS {
                let message =
                    format!("too many timestamp requests ({MAX_WAITING_REQUESTS}) are waiting for this node's disk");
                return Err(Error::new(ErrorKind::ProgramLimit, message));
            }
            state.machine.reserve(clock_in(MIN_RESERVE_MICROS), clock_in(RESERVE_MICROS));
            let effects = state.machine.step(self.alarm.now(), Input::Request(request));
            if let [Effect::Reply(reply)] = effects.as_slice() {
                return Ok(*reply);
            }
            let (sender, reply) = oneshot::channel();
            state.waiting.push_back((request.session, sender));
            (effects, reply)
        };
        self.execute_effects(effects);
        match tokio::time::timeout(PERSIST_TIMEOUT, reply).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) | Err(_) => Err(Error::new(
                ErrorKind::SiteUnavailable,
                "timed out waiting for the timestamp limit to become durable",
            )),
        }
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

async fn persist(server: Weak<Server>, limit: u64) {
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
