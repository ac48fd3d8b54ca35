//! What the audit log keeps of a session between the beginning and the end of its statements.

use atoll_ports::audit::Protocol;
use atoll_query::row::RowPlan;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The client of a session.
#[derive(Clone, Copy)]
pub(crate) struct AuditedClient {
    pub(crate) address: SocketAddr,
    pub(crate) protocol: Protocol,
    pub(crate) connected_at: Instant,
}

#[derive(Default)]
pub(crate) struct SessionAudit {
    /// Unset in an internal session.
    pub(crate) client: OnceLock<AuditedClient>,
    /// The ID of the transaction's first statement with a recorded change, or zero.
    pub(super) first_change: AtomicU64,
    pub(super) progress: Mutex<Progress>,
}

/// The state of the client's current statement, and of those that run within it.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) statement_id: u64,
    /// The number of records so far.
    pub(super) records: u64,
    /// True once a text with a secret has run. Any value of the enclosing statements may be that secret.
    pub(super) is_confidential: bool,
    /// True if the statement was refused because the log cannot be written.
    pub(super) is_refused: bool,
    /// The number of open statements.
    pub(super) depth: usize,
    /// The plans of the open statements, those of the innermost last.
    pub(super) plans: Vec<Arc<RowPlan>>,
    /// The plan that has last failed its authorization.
    pub(super) denied_plan: Option<Arc<RowPlan>>,
}

impl SessionAudit {
    /// Marks the beginning of a client's statement.
    pub(crate) fn next_statement(&self) {
        let mut progress = self.progress.lock();
        progress.statement_id += 1;
        progress.records = 0;
        progress.is_confidential = false;
        progress.is_refused = false;
        progress.denied_plan = None;
    }

    /// Hides the values of the client's statement and of those within it, if a text that runs there has a secret.
    pub(crate) fn note_text(&self, text: &str) {
        if atoll_sql::syntax::is_confidential(text) {
            self.hide_values();
        }
    }

    /// Hides the values of the client's statement and of those within it.
    pub(crate) fn hide_values(&self) {
        self.progress.lock().is_confidential = true;
    }

    /// Returns true if a record says that the transaction has changed something.
    #[inline]
    pub(crate) fn has_changes(&self) -> bool {
        self.first_change.load(Ordering::Relaxed) != 0
    }
}
