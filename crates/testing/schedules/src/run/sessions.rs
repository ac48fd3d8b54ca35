//! The connections to one server, whose statements run in the background.
//!
//! A statement counts as waiting only if `pg_blocking_pids` shows that an open transaction of the schedule blocks it.

use super::parameters;
use crate::history::{Mismatch, Outcome};
use crate::schedule::{Protocol, RESET_SESSION, SESSIONS};
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{connect, rows};
use atoll_e2e::wire::Client;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How long a statement may run, or stay in a deadlock.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The bounds of the pause between two queries for blockers.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// The sessions that block each waiting session.
type Blockers = BTreeMap<usize, BTreeSet<usize>>;

/// A statement for a session.
pub struct Request {
    pub sql: String,
    pub protocol: Protocol,
    pub is_ordered: bool,
}

impl Request {
    pub fn simple(sql: &str) -> Request {
        Request { sql: sql.to_owned(), protocol: Protocol::Simple, is_ordered: false }
    }
}

struct Response {
    session: usize,
    outcome: Outcome,
    is_in_block: bool,
}

struct Connection {
    requests: Sender<Request>,
    process_id: String,
    is_running: bool,
    is_in_block: bool,
    outcome: Option<Outcome>,
}

/// Tells [`Sessions::wait`] which waits to believe.
pub struct Expectation {
    /// The sessions that are expected to wait.
    pub waiters: BTreeSet<usize>,
    /// How long any other session must be seen to wait. A lock can be released shortly after its holder's response.
    pub wait_timeout: Duration,
    /// True if the server ends a deadlock by itself.
    pub resolves_deadlocks: bool,
}

impl Expectation {
    /// Believes each wait at once, even in a deadlock.
    pub fn any_wait() -> Expectation {
        Expectation { waiters: (0..SESSIONS).collect(), wait_timeout: Duration::ZERO, resolves_deadlocks: false }
    }
}

pub struct Sessions {
    /// A connection that takes no part in the schedule.
    observer: Client,
    connections: Vec<Connection>,
    responses: Receiver<Response>,
    has_hung: bool,
}

impl Sessions {
    /// Connects to the nodes in turn.
    pub fn connect(nodes: &[&dyn Server]) -> Sessions {
        let (responder, responses) = channel();
        let open = |session: usize| {
            let mut client = connect(nodes[session % nodes.len()]);
            let process_id = rows(&mut client, "SELECT pg_backend_pid()").concat();
            let (requests, receiver) = channel::<Request>();
            let responder = responder.clone();
            std::thread::spawn(move || {
                for request in receiver {
                    let response = match request.protocol {
                        Protocol::Simple => client.query(&request.sql),
                        Protocol::Extended => client.execute(&request.sql, &[]),
                        Protocol::Parameters => parameters::execute(&mut client, &request.sql),
                    };
                    let outcome = Outcome::new(response, request.is_ordered);
                    let is_in_block = client.transaction_status() != 'I';
                    // The receiver is gone if the search has ended.
                    let _ = responder.send(Response { session, outcome, is_in_block });
                }
            });
            Connection { requests, process_id, is_running: false, is_in_block: false, outcome: None }
        };
        let connections = (0..SESSIONS).map(open).collect();
        Sessions { observer: connect(nodes[0]), connections, responses, has_hung: false }
    }

    /// Runs a query on the observer's connection, and keeps the order of its rows.
    pub fn observe_in_order(&mut self, sql: &str) -> Outcome {
        Outcome::new(self.observer.query(sql), true)
    }

    /// Runs a query on the observer's connection.
    pub fn observe(&mut self, sql: &str) -> Outcome {
        Outcome::new(self.observer.query(sql), false)
    }

    /// Runs statements on the observer's connection that must succeed.
    pub fn execute(&mut self, statements: &[String]) -> Result<(), Mismatch> {
        let sql = statements.join("; ");
        match self.observe(&sql) {
            Outcome::Success { .. } => Ok(()),
            error => Err(Mismatch::new("the setup fails", format!("{sql}\n  {error}"))),
        }
    }

    /// Starts a statement.
    pub fn send(&mut self, session: usize, request: Request) {
        let connection = &mut self.connections[session];
        assert!(!connection.is_running, "session {session} should be idle");
        connection.is_running = true;
        connection.outcome = None;
        connection.requests.send(request).expect("the session's thread should be running");
    }

    /// Runs a statement that cannot wait.
    pub fn run(&mut self, session: usize, sql: &str) -> Result<Outcome, Mismatch> {
        self.send(session, Request::simple(sql));
        self.await_outcome(session)
    }

    /// Resets a session, and then runs statements on it that must succeed.
    pub fn set_up(&mut self, session: usize, sql: &str) -> Result<(), Mismatch> {
        match self.run(session, &format!("{RESET_SESSION}; {sql}"))? {
            Outcome::Success { .. } => Ok(()),
            error => Err(Mismatch::new("the setup fails", format!("{sql}\n  {error}"))),
        }
    }

    /// Returns true if all connections work. No statement may be running.
    pub fn responds(&mut self) -> bool {
        self.observe("SELECT 1").sqlstate().is_none() && (0..SESSIONS).all(|session| self.set_up(session, "").is_ok())
    }

    /// Cancels a waiting statement, and discards its error.
    pub fn cancel(&mut self, session: usize) -> Result<(), Mismatch> {
        self.observe(&format!("SELECT pg_cancel_backend({})", self.connections[session].process_id));
        self.await_outcome(session).map(drop)
    }

    fn await_outcome(&mut self, session: usize) -> Result<Outcome, Mismatch> {
        loop {
            if let Some(outcome) = self.take_outcome(session) {
                return Ok(outcome);
            }
            if !self.receive(STATEMENT_TIMEOUT) {
                return Err(self.hang());
            }
        }
    }

    pub fn take_outcome(&mut self, session: usize) -> Option<Outcome> {
        self.connections[session].outcome.take()
    }

    pub fn is_in_block(&self, session: usize) -> bool {
        self.connections[session].is_in_block
    }

    /// Returns the sessions whose statement has not finished.
    pub fn running(&self) -> BTreeSet<usize> {
        (0..SESSIONS).filter(|session| self.connections[*session].is_running).collect()
    }

    /// Waits until each statement has finished or is blocked. Returns the sessions that are in a deadlock.
    pub fn wait(&mut self, expectation: &Expectation) -> Result<BTreeSet<usize>, Mismatch> {
        let started = Instant::now();
        let mut last_seen: Option<(Blockers, Instant)> = None;
        while !self.running().is_empty() {
            let is_expected = self.running().is_subset(&expectation.waiters);
            let pause = if is_expected { (started.elapsed() / 2).clamp(MIN_PAUSE, MAX_PAUSE) } else { MAX_PAUSE };
            if self.receive(pause) {
                last_seen = None;
                continue;
            }
            if started.elapsed() > STATEMENT_TIMEOUT {
                return Err(self.hang());
            }
            let Some(blockers) = self.blockers()? else {
                last_seen = None;
                continue;
            };
            let since = last_seen.take().filter(|(last, _)| *last == blockers).map(|(_, since)| since);
            // The server samples several sessions at different times, so their waits must be seen twice.
            let is_certain = match since {
                Some(since) => is_expected || since.elapsed() > expectation.wait_timeout,
                None => is_expected && blockers.len() == 1,
            };
            let deadlocked = deadlocked(&blockers);
            if is_certain && (deadlocked.is_empty() || !expectation.resolves_deadlocks) {
                return Ok(deadlocked);
            }
            last_seen = Some((blockers, since.unwrap_or_else(Instant::now)));
        }
        Ok(BTreeSet::new())
    }

    /// Records the next response. Returns false if none arrives in time.
    fn receive(&mut self, timeout: Duration) -> bool {
        let Ok(Response { session, outcome, is_in_block }) = self.responses.recv_timeout(timeout) else { return false };
        let connection = &mut self.connections[session];
        connection.is_running = false;
        connection.is_in_block = is_in_block;
        connection.outcome = Some(outcome);
        true
    }

    /// Returns the blockers of all running sessions, or `None` if one of them can make progress.
    fn blockers(&mut self) -> Result<Option<Blockers>, Mismatch> {
        let mut all = Blockers::new();
        for session in self.running() {
            let sql = format!("SELECT unnest(pg_blocking_pids({}))", self.connections[session].process_id);
            let process_ids = match self.observe(&sql) {
                Outcome::Success { rows, .. } => rows,
                error => return Err(Mismatch::new("pg_blocking_pids fails", error.to_string())),
            };
            let blocks = |other: &usize| {
                let connection = &self.connections[*other];
                process_ids.contains(&connection.process_id) && (connection.is_running || connection.is_in_block)
            };
            let blockers: BTreeSet<usize> = (0..SESSIONS).filter(blocks).collect();
            if blockers.is_empty() {
                return Ok(None);
            }
            all.insert(session, blockers);
        }
        Ok(Some(all))
    }

    /// Returns true if a statement has neither ended nor been blocked in time.
    pub fn has_hung(&self) -> bool {
        self.has_hung
    }

    fn hang(&mut self) -> Mismatch {
        self.has_hung = true;
        let activity = self.observe("SELECT pid, pg_blocking_pids(pid), wait_event, query FROM pg_stat_activity");
        Mismatch::new("a statement does not end", format!("sessions {:?}: {activity:#?}", self.running()))
    }

    /// Ends all statements and transactions.
    pub fn roll_back(&mut self) -> Result<(), Mismatch> {
        loop {
            let deadlocked = self.wait(&Expectation::any_wait())?;
            let is_open = |connection: &Connection| connection.is_in_block && !connection.is_running;
            if let Some(victim) = deadlocked.first() {
                self.cancel(*victim)?;
            } else if let Some(session) = self.connections.iter().position(is_open) {
                let outcome = self.run(session, "ROLLBACK")?;
                if self.is_in_block(session) {
                    return Err(Mismatch::new("ROLLBACK fails", outcome.to_string()));
                }
            } else if self.running().is_empty() {
                return Ok(());
            }
        }
    }
}

/// Returns the sessions that wait for themselves, through others.
fn deadlocked(blockers: &Blockers) -> BTreeSet<usize> {
    let is_in_cycle = |session: &usize| {
        let mut reached = blockers[session].clone();
        for _ in 0..SESSIONS {
            let next: Vec<usize> = reached.iter().filter_map(|other| blockers.get(other)).flatten().copied().collect();
            reached.extend(next);
        }
        reached.contains(session)
    };
    blockers.keys().copied().filter(is_in_cycle).collect()
}
