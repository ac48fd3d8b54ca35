//! The registry of this node's sessions, and the log of their slow statements.
//!
//! Invariant: a session is registered for its whole lifetime.

use crate::settings::Settings;
use crate::stats::normalized_text;
use atoll_model::{DatabaseId, Error, ErrorKind, Roles, clock};
use atoll_ports::connection::ClientConnection;
use atoll_ports::counters::{self, Counts, Event, Subject};
use atoll_ports::mailbox::Mailbox;
use atoll_ports::monitor::{LockInfo, LockTarget, SessionDetails, SessionInfo, Signal};
use atoll_ports::progress::{RunningCommands, WorkReport};
use atoll_ports::replication::SenderState;
use atoll_ports::session::{Canceller, TransactionStatus};
use atoll_ports::waits::{WaitEvent, Waits};
use atoll_query::access::RunningQuery;
use atoll_sql::syntax::RedactedText;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Maximum length of a text in a session's report.
const MAX_REPORTED_CHARS: usize = 8192;

/// The time that a session accumulates before it adds to the shared counters.
const MAX_UNREPORTED_MICROS: u64 = 1_000_000;

/// The active sessions, by process ID.
#[derive(Clone, Default)]
pub(crate) struct Sessions(Arc<Mutex<HashMap<i32, Arc<SessionEntry>>>>);

/// Returns the advisory locks that a session holds or waits for.
type LockLister = Box<dyn Fn() -> HashSet<LockInfo> + Send + Sync>;

/// The registry entry of one session.
struct SessionEntry {
    process_id: i32,
    /// The key of the role that connected.
    user: String,
    database: DatabaseId,
    started_at: i64,
    canceller: Arc<Canceller>,
    mailbox: Arc<Mailbox>,
    commands: Arc<RunningCommands>,
    waits: Arc<Waits>,
    locks: LockLister,
    activity: Mutex<Activity>,
    /// The ID of the current or most recent transaction.
    transaction_id: AtomicU64,
}

#[derive(Clone)]
struct Activity {
    client: Option<ClientConnection>,
    state: &'static str,
    /// The current or most recent statement.
    query: RedactedText,
    settings: Arc<Settings>,
    /// The start time of the statement. This and the following times are in microseconds since the Unix epoch.
    query_started_at: Option<i64>,
    state_changed_at: i64,
    transaction_started_at: Option<i64>,
    /// The last transaction that got a public ID, and that ID.
    public_id: Option<(u64, u64)>,
    /// The times that `pg_stat_database` does not include yet.
    unreported: Counts,
    /// The progress of `START_REPLICATION`, while that runs.
    sender: Weak<Mutex<SenderState>>,
}

/// A session's handle to its registry entry. Dropping it removes the entry.
pub(crate) struct ActivityHandle {
    sessions: Sessions,
    entry: Arc<SessionEntry>,
}

impl Sessions {
    /// Registers a session of the role with the key `user`.
    #[expect(clippy::too_many_arguments, reason = "each is a part of the entry")]
    pub(crate) fn register(
        &self,
        process_id: i32,
        user: &str,
        settings: &Arc<Settings>,
        canceller: &Arc<Canceller>,
        mailbox: &Arc<Mailbox>,
        commands: &Arc<RunningCommands>,
        waits: Arc<Waits>,
        locks: LockLister,
    ) -> ActivityHandle {
        let now = clock::now();
        let activity = Activity {
            client: None,
            state: "idle",
            query: RedactedText::default(),
            settings: settings.clone(),
            query_started_at: None,
            state_changed_at: now,
            transaction_started_at: None,
            public_id: None,
            unreported: Counts::default(),
            sender: Weak::new(),
        };
        let entry = Arc::new(SessionEntry {
            process_id,
            user: user.to_owned(),
            database: settings.identity().database,
            started_at: now,
            mailbox: mailbox.clone(),
            commands: commands.clone(),
            waits,
            locks,
            canceller: canceller.clone(),
            activity: Mutex::new(activity),
            transaction_id: AtomicU64::new(0),
        });
        self.0.lock().insert(process_id, entry.clone());
        ActivityHandle { sessions: self.clone(), entry }
    }

    /// Counts the sessions of clients for whose user's key and database `matches` is true.
    pub(crate) fn count_clients(&self, matches: impl Fn(&str, DatabaseId) -> bool) -> usize {
        self.0.lock().values().filter(|entry| entry.process_id >= 0 && matches(&entry.user, entry.database)).count()
    }

    /// Returns a session's current or most recent statement as it was written, for that session itself.
    pub(crate) fn query_of(&self, process_id: i32) -> Option<Arc<str>> {
        let entry = self.0.lock().get(&process_id).cloned()?;
        Some(entry.activity.lock().query.for_its_author())
    }

    /// Records the public ID of a session's transaction. The session reports it as its first lock.
    pub(crate) fn set_public_id(&self, process_id: i32, transaction: u64, public_id: u64) {
        let Some(entry) = self.0.lock().get(&process_id).cloned() else { return };
        entry.activity.lock().public_id = Some((transaction, public_id));
    }

    /// Signals a session. Returns false if it has ended.
    pub(super) fn signal(&self, process_id: i32, started_at: i64, signal: Signal) -> bool {
        let entry = self.0.lock().get(&process_id).cloned();
        let Some(entry) = entry.filter(|entry| entry.started_at == started_at) else { return false };
        if signal == Signal::Terminate {
            let message = "terminating connection due to administrator command";
            entry.mailbox.close(Error::new(ErrorKind::AdminShutdown, message));
        }
        entry.canceller.cancel();
        true
    }

    /// Returns the connections and the progress of all sessions.
    pub(super) fn details(&self, roles: &Roles) -> Vec<SessionDetails> {
        let entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        let details = entries.iter().map(|entry| SessionDetails {
            process_id: entry.process_id,
            user: roles.name_of(&entry.user).to_owned(),
            database: entry.database,
            progress: entry.commands.report(),
            client: entry.activity.lock().client.clone(),
        });
        details.collect()
    }

    /// Returns the progress of the sessions that are sending the changes of a slot.
    pub(super) fn senders(&self) -> BTreeMap<i32, SenderState> {
        let entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        let senders =
            entries.iter().filter_map(|entry| Some((entry.process_id, entry.activity.lock().sender.upgrade()?)));
        senders.map(|(process_id, state)| (process_id, *state.lock())).collect()
    }

    /// Returns the long work that the sessions' statements have reported.
    pub(super) fn work(&self) -> BTreeMap<i32, WorkReport> {
        let entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        entries.iter().filter_map(|entry| Some((entry.process_id, entry.commands.report_work()?))).collect()
    }

    /// Returns the start of a session's active statement, if that has run the query. A cursor or a suspended portal
    /// keeps its query between statements. A query from another node counts as a statement of its own.
    pub(super) fn statement_start(&self, process_id: i32, query: &dyn RunningQuery) -> Option<i64> {
        let Some(entry) = self.0.lock().get(&process_id).cloned() else { return Some(query.started_at()) };
        let activity = entry.activity.lock();
        activity.query_started_at.filter(|start| activity.state == SessionInfo::ACTIVE && *start <= query.last_run_at())
    }

    /// Returns the process IDs and the starts of the running statements, except for the endless streams of slots.
    pub(crate) fn active_statements(&self) -> BTreeSet<(i32, i64)> {
        let entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        let mut statements = BTreeSet::new();
        for entry in entries {
            let activity = entry.activity.lock();
            if activity.state == SessionInfo::ACTIVE && activity.sender.strong_count() == 0 {
                statements.extend(activity.query_started_at.map(|start| (entry.process_id, start)));
            }
        }
        statements
    }

    /// Returns the waits that the sessions' statements have reported.
    pub(super) fn waits(&self) -> BTreeMap<i32, WaitEvent> {
        self.0.lock().values().filter_map(|entry| Some((entry.process_id, entry.waits.shown()?))).collect()
    }

    /// Describes one session or all, in the order of their process IDs.
    pub(super) fn list(&self, roles: &Roles, process_id: Option<i32>) -> Vec<SessionInfo> {
        let mut entries: Vec<Arc<SessionEntry>> = match process_id {
            Some(process_id) => self.0.lock().get(&process_id).cloned().into_iter().collect(),
            None => self.0.lock().values().cloned().collect(),
        };
        entries.sort_by_key(|entry| entry.process_id);
        entries.iter().map(|entry| entry.info(roles)).collect()
    }
}

impl SessionEntry {
    fn info(&self, roles: &Roles) -> SessionInfo {
        let activity = self.activity.lock().clone();
        let shorten = |text: &str| text.chars().take(MAX_REPORTED_CHARS).collect::<String>();
        let transaction_id = activity.transaction_started_at.map(|_| self.transaction_id.load(Ordering::Relaxed));
        let id_lock = activity
            .public_id
            .filter(|&(transaction, id)| Some(transaction) == transaction_id && id != transaction)
            .map(|(_, id)| LockInfo { target: LockTarget::Transaction(id), is_exclusive: true, is_granted: true });
        SessionInfo {
            node: None,
            process_id: self.process_id,
            user: roles.name_of(&self.user).to_owned(),
            database: self.database,
            application: shorten(activity.settings.get("application_name").unwrap_or_default()),
            client: activity.client.as_ref().map(|client| client.addresses.client),
            state: activity.state.into(),
            query: shorten(&activity.query.shown()),
            transaction_id,
            started_at: self.started_at,
            transaction_started_at: activity.transaction_started_at,
            query_started_at: activity.query_started_at,
            state_changed_at: activity.state_changed_at,
            locks: id_lock.into_iter().chain((self.locks)()).collect(),
            blocked_by: vec![],
            commit_wait_sites: vec![],
            wait: None,
            lock_wait: None,
        }
    }

    /// Ends the current state, and logs the statement if it was slow. Its duration therefore includes sending its rows
    /// and an implicit commit.
    fn end_state(&self, now: i64) -> MutexGuard<'_, Activity> {
        let mut activity = self.activity.lock();
        let micros = u64::try_from(now - activity.state_changed_at).unwrap_or(0);
        self.count_time(&mut activity, micros);
        let elapsed = Duration::from_micros(micros);
        let is_slow = activity.settings.slow_statement_threshold().is_some_and(|threshold| elapsed >= threshold);
        if is_slow && activity.state == SessionInfo::ACTIVE {
            let ended = activity.clone();
            MutexGuard::unlocked(&mut activity, || self.log_slow_statement(&ended, elapsed));
        }
        activity.state_changed_at = now;
        activity
    }

    fn count_time(&self, activity: &mut Activity, micros: u64) {
        activity.unreported.increase(Event::SessionTime, micros);
        if activity.state == SessionInfo::ACTIVE {
            activity.unreported.increase(Event::ActiveTime, micros);
        } else if activity.state != "idle" {
            activity.unreported.increase(Event::IdleInTransactionTime, micros);
        }
        if activity.unreported.get(Event::SessionTime) >= MAX_UNREPORTED_MICROS {
            self.report_times(activity);
        }
    }

    fn report_times(&self, activity: &mut Activity) {
        let times = std::mem::take(&mut activity.unreported);
        if self.process_id >= 0 {
            let events = [Event::SessionTime, Event::ActiveTime, Event::IdleInTransactionTime];
            counters::add(Subject::Database(self.database), &events.map(|event| (event, times.get(event))));
        }
    }

    fn log_slow_statement(&self, activity: &Activity, elapsed: Duration) {
        tracing::warn!(
            duration_ms = elapsed.as_micros() as f64 / 1000.0,
            pid = self.process_id,
            user = activity.settings.authenticated_user(),
            application = activity.settings.get("application_name").unwrap_or_default(),
            statement = normalized_text(&activity.query.shown()),
            "slow statement"
        );
    }
}

impl ActivityHandle {
    /// Records the client's connection.
    pub(crate) fn set_client(&self, client: Option<ClientConnection>) {
        self.entry.activity.lock().client = client;
    }

    /// Reports the progress of a sender for as long as it exists.
    pub(crate) fn set_sender(&self, state: &Arc<Mutex<SenderState>>) {
        self.entry.activity.lock().sender = Arc::downgrade(state);
    }

    /// Records the session's current transaction.
    pub(crate) fn set_transaction(&self, transaction: u64) {
        self.entry.transaction_id.store(transaction, Ordering::Relaxed);
    }

    /// Records that a statement has started at `now`.
    pub(crate) fn set_active(&self, query: &Arc<str>, settings: &Arc<Settings>, transaction_started_at: i64, now: i64) {
        let mut activity = self.change_state(SessionInfo::ACTIVE, settings, now);
        activity.query = RedactedText::new(query.clone());
        activity.query_started_at = Some(activity.state_changed_at);
        activity.transaction_started_at = Some(transaction_started_at);
    }

    /// Records that the session is waiting for its client.
    pub(crate) fn set_idle(&self, status: TransactionStatus, settings: &Arc<Settings>) {
        let state = match status {
            TransactionStatus::Idle => "idle",
            TransactionStatus::InTransaction => "idle in transaction",
            TransactionStatus::Failed => "idle in transaction (aborted)",
        };
        let mut activity = self.change_state(state, settings, clock::now());
        if status == TransactionStatus::Idle {
            activity.transaction_started_at = None;
        }
    }

    fn change_state(&self, state: &'static str, settings: &Arc<Settings>, now: i64) -> MutexGuard<'_, Activity> {
        self.entry.commands.end_statement();
        let mut activity = self.entry.end_state(now);
        activity.state = state;
        if !Arc::ptr_eq(&activity.settings, settings) {
            activity.settings = settings.clone();
        }
        activity
    }
}

impl Drop for ActivityHandle {
    fn drop(&mut self) {
        self.entry.report_times(&mut self.entry.end_state(clock::now()));
        if let Some(event) = self.entry.mailbox.end() {
            counters::record(Subject::Database(self.entry.database), event);
        }
        let mut entries = self.sessions.0.lock();
        // A later session may have the same process ID.
        if entries.get(&self.entry.process_id).is_some_and(|entry| Arc::ptr_eq(entry, &self.entry)) {
            entries.remove(&self.entry.process_id);
        }
    }
}
