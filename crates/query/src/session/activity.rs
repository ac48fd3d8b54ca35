//! The registry of this node's sessions, used by `pg_stat_activity` and `pg_cancel_backend(…)`.
//!
//! Invariant: a session is registered for its whole lifetime.

use super::settings::Settings;
use crate::clock;
use atoll_model::{Row, Value};
use atoll_ports::session::{Canceller, TransactionStatus};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The active sessions, by process ID.
#[derive(Clone, Default)]
pub(crate) struct Sessions(Arc<Mutex<HashMap<i32, Arc<Known>>>>);

/// The registry entry of one session.
struct Known {
    process_id: i32,
    user: Arc<str>,
    began: i64,
    canceller: Arc<Canceller>,
    doing: Mutex<Doing>,
    /// The ID of the current or most recent transaction.
    transaction: AtomicU64,
}

struct Doing {
    state: &'static str,
    /// The current or most recent statement.
    query: Arc<str>,
    settings: Arc<Settings>,
    /// The start time of the statement. This and the following times are in microseconds since the Unix epoch.
    query_began: Option<i64>,
    changed: i64,
    transaction_began: Option<i64>,
}

/// A session's handle to its registry entry. Dropping it removes the entry.
pub(super) struct Listed {
    sessions: Sessions,
    known: Arc<Known>,
}

impl Sessions {
    /// Registers a session.
    pub(super) fn enter(
        &self,
        process_id: i32,
        user: &str,
        settings: &Arc<Settings>,
        canceller: &Arc<Canceller>,
    ) -> Listed {
        let now = clock::now();
        let doing = Doing {
            state: "idle",
            query: "".into(),
            settings: settings.clone(),
            query_began: None,
            changed: now,
            transaction_began: None,
        };
        let (user, canceller, doing) = (user.into(), canceller.clone(), Mutex::new(doing));
        let known = Arc::new(Known { process_id, user, began: now, canceller, doing, transaction: AtomicU64::new(0) });
        self.0.lock().insert(process_id, known.clone());
        Listed { sessions: self.clone(), known }
    }

    /// Cancels a session's current statement if `is_allowed` accepts its user. Returns whether it was allowed, or
    /// `None` if there is no such session.
    pub(super) fn cancel(&self, process_id: i32, may: impl Fn(&str) -> bool) -> Option<bool> {
        let known = self.0.lock().get(&process_id).cloned()?;
        let allowed = may(&known.user);
        if allowed {
            known.canceller.cancel();
        }
        Some(allowed)
    }

    /// Returns one row per session: process ID, user, application, times, state, transaction and statement. State and
    /// statement are hidden unless `is_allowed` accepts the session's user.
    pub(super) fn rows(&self, may: impl Fn(&str) -> bool) -> Vec<Row> {
        let mut all: Vec<Arc<Known>> = self.0.lock().values().cloned().collect();
        all.sort_by_key(|known| known.process_id);
        let time = |at: Option<i64>| at.map_or(Value::Null, Value::TimestampTz);
        let row = |known: Arc<Known>| {
            let doing = known.doing.lock();
            let (state, query) = if may(&known.user) {
                (Value::Text(doing.state.to_owned()), doing.query.to_string())
            } else {
                (Value::Null, "<insufficient privilege>".to_owned())
            };
            vec![
                Value::Int4(known.process_id),
                Value::Text(known.user.to_string()),
                Value::Text(doing.settings.get("application_name").unwrap_or_default().to_owned()),
                Value::TimestampTz(known.began),
                time(doing.transaction_began),
                time(doing.query_began),
                Value::TimestampTz(doing.changed),
                state,
                doing
                    .transaction_began
                    .map_or(Value::Null, |_| crate::rows::number(known.transaction.load(Ordering::Relaxed))),
                Value::Text(query),
            ]
        };
        all.into_iter().map(row).collect()
    }
}

impl Listed {
    /// Records the session's current transaction.
    pub(super) fn is_in(&self, transaction: u64) {
        self.known.transaction.store(transaction, Ordering::Relaxed);
    }

    /// Records that a statement has started.
    pub(super) fn runs(&self, query: &Arc<str>, settings: &Arc<Settings>, transaction_began: i64) {
        let now = clock::now();
        let mut doing = self.known.doing.lock();
        doing.state = "active";
        doing.query = query.clone();
        if !Arc::ptr_eq(&doing.settings, settings) {
            doing.settings = settings.clone();
        }
        (doing.query_began, doing.changed, doing.transaction_began) = (Some(now), now, Some(transaction_began));
    }

    /// Records that the session is waiting for its client.
    pub(super) fn rests(&self, status: TransactionStatus) {
        let mut doing = self.known.doing.lock();
        doing.changed = clock::now();
        doing.state = match status {
            TransactionStatus::Idle => "idle",
            TransactionStatus::InTransaction => "idle in transaction",
            TransactionStatus::Failed => "idle in transaction (aborted)",
        };
        if status == TransactionStatus::Idle {
            doing.transaction_began = None;
        }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut all = self.sessions.0.lock();
        // A later session may have the same process ID.
        if all.get(&self.known.process_id).is_some_and(|known| Arc::ptr_eq(known, &self.known)) {
            all.remove(&self.known.process_id);
        }
    }
}
