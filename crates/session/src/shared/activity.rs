//! The registry of this node's sessions, used by `pg_stat_activity` and `pg_cancel_backend(…)`.
//!
//! Invariant: a session is registered for its whole lifetime.

use crate::settings::Settings;
use atoll_model::{DatabaseId, Error, ErrorKind, Row, Value};
use atoll_ports::advisory::AdvisoryLock;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::session::{Canceller, TransactionStatus};
use atoll_query::{clock, rows};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The active sessions, by process ID.
#[derive(Clone, Default)]
pub(crate) struct Sessions(Arc<Mutex<HashMap<i32, Arc<SessionEntry>>>>);

/// Returns the advisory locks that a session holds.
type LockLister = Box<dyn Fn() -> HashSet<AdvisoryLock> + Send + Sync>;

/// The registry entry of one session.
struct SessionEntry {
    process_id: i32,
    user: Arc<str>,
    started_at: i64,
    canceller: Arc<Canceller>,
    mailbox: Arc<Mailbox>,
    locks: LockLister,
    activity: Mutex<Activity>,
    /// The ID of the current or most recent transaction.
    transaction_id: AtomicU64,
}

struct Activity {
    state: &'static str,
    /// The current or most recent statement.
    query: Arc<str>,
    settings: Arc<Settings>,
    /// The start time of the statement. This and the following times are in microseconds since the Unix epoch.
    query_started_at: Option<i64>,
    state_changed_at: i64,
    transaction_started_at: Option<i64>,
}

/// A session's handle to its registry entry. Dropping it removes the entry.
pub(crate) struct ActivityHandle {
    sessions: Sessions,
    entry: Arc<SessionEntry>,
}

impl Sessions {
    /// Registers a session.
    pub(crate) fn register(
        &self,
        process_id: i32,
        settings: &Arc<Settings>,
        canceller: &Arc<Canceller>,
        mailbox: &Arc<Mailbox>,
        locks: LockLister,
    ) -> ActivityHandle {
        let now = clock::now();
        let activity = Activity {
            state: "idle",
            query: "".into(),
            settings: settings.clone(),
            query_started_at: None,
            state_changed_at: now,
            transaction_started_at: None,
        };
        let (user, canceller, activity) =
            (settings.identity().session_user.clone(), canceller.clone(), Mutex::new(activity));
        let entry = Arc::new(SessionEntry {
            process_id,
            user,
            started_at: now,
            mailbox: mailbox.clone(),
            locks,
            canceller,
            activity,
            transaction_id: AtomicU64::new(0),
        });
        self.0.lock().insert(process_id, entry.clone());
        ActivityHandle { sessions: self.clone(), entry }
    }

    /// Cancels a session's current statement if `is_allowed` accepts its user. Returns whether it was allowed, or
    /// `None` if there is no such session.
    pub(crate) fn cancel(&self, process_id: i32, is_allowed: impl Fn(&str) -> bool) -> Option<bool> {
        let entry = self.0.lock().get(&process_id).cloned()?;
        let allowed = is_allowed(&entry.user);
        if allowed {
            entry.canceller.cancel();
        }
        Some(allowed)
    }

    /// Returns the process IDs of the clients that are connected to a database.
    pub(crate) fn connected_to(&self, database: DatabaseId) -> Vec<i32> {
        let entries = self.0.lock();
        let connected = entries.values().filter(|entry| entry.activity.lock().settings.identity().database == database);
        connected.map(|entry| entry.process_id).filter(|process_id| *process_id >= 0).collect()
    }

    /// Returns the advisory locks, each after the process ID and the database of its session.
    pub(crate) fn advisory_locks(&self) -> Vec<(i32, DatabaseId, AdvisoryLock)> {
        let entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        let locks = entries.iter().flat_map(|entry| {
            let database = entry.activity.lock().settings.identity().database;
            (entry.locks)().into_iter().map(move |lock| (entry.process_id, database, lock))
        });
        locks.collect()
    }

    /// Like [`Sessions::cancel`], but also ends the session.
    pub(crate) fn terminate(&self, process_id: i32, is_allowed: impl Fn(&str) -> bool) -> Option<bool> {
        let entry = self.0.lock().get(&process_id).cloned()?;
        let allowed = is_allowed(&entry.user);
        if allowed {
            let message = "terminating connection due to administrator command";
            entry.mailbox.close(Error::new(ErrorKind::AdminShutdown, message));
            entry.canceller.cancel();
        }
        Some(allowed)
    }

    /// Returns one row per session: process ID, user, application, times, state, transaction, statement and database
    /// ID. State and statement are hidden unless `is_allowed` accepts the session's user.
    pub(crate) fn rows(&self, is_allowed: impl Fn(&str) -> bool) -> Vec<Row> {
        let mut entries: Vec<Arc<SessionEntry>> = self.0.lock().values().cloned().collect();
        entries.sort_by_key(|entry| entry.process_id);
        let time = |micros: Option<i64>| micros.map_or(Value::Null, Value::TimestampTz);
        let row = |entry: Arc<SessionEntry>| {
            let activity = entry.activity.lock();
            let (state, query) = if is_allowed(&entry.user) {
                (Value::Text(activity.state.to_owned()), activity.query.to_string())
            } else {
                (Value::Null, "<insufficient privilege>".to_owned())
            };
            vec![
                Value::Int4(entry.process_id),
                Value::Text(entry.user.to_string()),
                Value::Text(activity.settings.get("application_name").unwrap_or_default().to_owned()),
                Value::TimestampTz(entry.started_at),
                time(activity.transaction_started_at),
                time(activity.query_started_at),
                Value::TimestampTz(activity.state_changed_at),
                state,
                activity
                    .transaction_started_at
                    .map_or(Value::Null, |_| rows::number(entry.transaction_id.load(Ordering::Relaxed))),
                Value::Text(query),
                Value::Int8(activity.settings.identity().database.0.into()),
            ]
        };
        entries.into_iter().map(row).collect()
    }
}

impl ActivityHandle {
    /// Records the session's current transaction.
    pub(crate) fn set_transaction(&self, transaction: u64) {
        self.entry.transaction_id.store(transaction, Ordering::Relaxed);
    }

    /// Records that a statement has started.
    pub(crate) fn set_active(&self, query: &Arc<str>, settings: &Arc<Settings>, transaction_started_at: i64) {
        let now = clock::now();
        let mut activity = self.entry.activity.lock();
        activity.state = "active";
        activity.query = query.clone();
        if !Arc::ptr_eq(&activity.settings, settings) {
            activity.settings = settings.clone();
        }
        (activity.query_started_at, activity.state_changed_at, activity.transaction_started_at) =
            (Some(now), now, Some(transaction_started_at));
    }

    /// Records that the session is waiting for its client.
    pub(crate) fn set_idle(&self, status: TransactionStatus) {
        let mut activity = self.entry.activity.lock();
        activity.state_changed_at = clock::now();
        activity.state = match status {
            TransactionStatus::Idle => "idle",
            TransactionStatus::InTransaction => "idle in transaction",
            TransactionStatus::Failed => "idle in transaction (aborted)",
        };
        if status == TransactionStatus::Idle {
            activity.transaction_started_at = None;
        }
    }
}

impl Drop for ActivityHandle {
    fn drop(&mut self) {
        let mut entries = self.sessions.0.lock();
        // A later session may have the same process ID.
        if entries.get(&self.entry.process_id).is_some_and(|entry| Arc::ptr_eq(entry, &self.entry)) {
            entries.remove(&self.entry.process_id);
        }
    }
}
