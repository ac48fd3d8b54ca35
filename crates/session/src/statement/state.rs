//! The part of a session that its running statements can read and change.
//!
//! Invariant: the state holds no result stream. A stream refers to the state, so that would be a reference cycle.

use super::advisory::AdvisoryLocks;
use super::named::NamedStatements;
use crate::shared::EngineShared;
use atoll_model::RelationId;
use atoll_ports::leaderless::SessionClock;
use atoll_ports::session::{Canceller, Notice};
use atoll_query::access::RandomGenerator;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The last values that a session obtained from sequences.
#[derive(Debug, Default)]
pub(super) struct SequenceValues {
    /// The last value of each sequence.
    pub(super) by_sequence: HashMap<RelationId, i64>,
    /// The sequence that was advanced last.
    pub(super) last: Option<RelationId>,
}

/// The state that a session shares with its statements.
pub(crate) struct SessionState {
    pub(crate) shared: Arc<EngineShared>,
    /// Negative for an internal session.
    pub(crate) process_id: i32,
    pub(crate) canceller: Arc<Canceller>,
    pub(crate) clock: Arc<SessionClock>,
    pub(crate) advisory: AdvisoryLocks,
    pub(crate) statements: Mutex<NamedStatements>,
    /// Changes made by `set_config(…)`: name, value, and whether the change is transaction-local. The session applies
    /// them after the statement.
    pub(crate) pending_settings: Mutex<Vec<(String, Option<String>, bool)>>,
    /// The notices that have not been sent to the client yet.
    pub(crate) notices: Mutex<Vec<Notice>>,
    pub(super) sequences: Mutex<SequenceValues>,
    pub(super) random: Arc<RandomGenerator>,
}

impl SessionState {
    pub(crate) fn new(shared: &Arc<EngineShared>, process_id: i32, notices: Vec<Notice>) -> Self {
        SessionState {
            shared: shared.clone(),
            process_id,
            canceller: Arc::default(),
            clock: Arc::default(),
            advisory: AdvisoryLocks::new(shared.cluster.clone()),
            statements: Mutex::default(),
            pending_settings: Mutex::default(),
            notices: Mutex::new(notices),
            sequences: Mutex::default(),
            random: Arc::default(),
        }
    }

    /// Sends a notice without a hint to the client.
    pub(crate) fn notice(&self, severity: &'static str, sqlstate: &'static str, message: impl Into<String>) {
        self.notices.lock().push(Notice { severity, sqlstate, message: message.into(), hint: None });
    }

    /// Forgets the values of `currval` and `lastval`.
    pub(crate) fn discard_sequences(&self) {
        *self.sequences.lock() = SequenceValues::default();
    }
}
