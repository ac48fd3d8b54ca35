//! Session settings for leaderless tables. The session clock records the fragment versions that the session's reads
//! must include. The values of `atoll.session_clock` and `atoll.last_write` depend on the session's transactions, so
//! they are stored in its [`SessionClock`] instead of with the other settings.
//!
//! Invariant: every statement after `SET atoll.session_clock` requires the versions that the SET added to the clock. A
//! rollback does not remove them.

use super::SqlSession;
use atoll_model::leaderless::Clock;
use atoll_model::{Error, ErrorKind, FragmentId, Result, Table};
use atoll_ports::cluster::Cluster;
use atoll_ports::leaderless::SessionClock;
use std::sync::Arc;

pub(super) const SESSION_CLOCK: &str = "atoll.session_clock";
pub(super) const LAST_WRITE: &str = "atoll.last_write";

/// Changes to [`SESSION_CLOCK`] that have not been applied to the clock yet.
#[derive(Clone, Debug, Default)]
pub(super) struct ClockChange {
    resets: bool,
    added_versions: Vec<(FragmentId, Clock)>,
}

impl ClockChange {
    /// Records a SET, or a RESET if `text` is `None`.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub(super) fn set(&mut self, text: Option<&str>) -> Result<()> {
        let Some(text) = text else {
            self.reset();
            return Ok(());
        };
        self.added_versions.extend(SessionClock::parse(text.trim()).ok_or_else(|| {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for parameter \"{SESSION_CLOCK}\""))
                .hint(format!("Use a value returned by SHOW {SESSION_CLOCK}."))
        })?);
        Ok(())
    }

    pub(super) fn reset(&mut self) {
        *self = ClockChange { resets: true, added_versions: vec![] };
    }

    fn is_empty(&self) -> bool {
        !self.resets && self.added_versions.is_empty()
    }
}

/// Returns the value of a setting that is stored in the session clock, or `None` for any other setting.
pub(super) fn clock_setting(name: &str, clock: &SessionClock, cluster: &dyn Cluster) -> Option<String> {
    if name.eq_ignore_ascii_case(SESSION_CLOCK) {
        clock.prune(|fragment, version| cluster.is_fully_replicated(fragment, version));
        return Some(clock.text());
    }
    name.eq_ignore_ascii_case(LAST_WRITE)
        .then(|| clock.ack_count().map(|achieved| achieved.to_string()).unwrap_or_default())
}

/// Returns the error for `FOR UPDATE` or `FOR SHARE` on a leaderless table.
pub(super) fn row_locks_unsupported(table: &Table) -> Error {
    Error::unsupported(format!("FOR UPDATE and FOR SHARE are not supported with leaderless table \"{}\"", table.name))
        .detail("A lock on one replica does not prevent writes to another.")
        .hint("Use a counter, or replication = 'quorum'.")
}

impl SqlSession {
    /// Applies pending changes to the session's clock.
    pub(super) fn apply_clock_changes(&mut self) {
        if self.settings.clock.is_empty() {
            return;
        }
        let ClockChange { resets, added_versions } = std::mem::take(&mut Arc::make_mut(&mut self.settings).clock);
        if resets {
            self.clock.reset();
        }
        // Skip entries that every replica already has or whose fragment does not exist, because they would be retained
        // forever.
        let added_versions = added_versions
            .iter()
            .filter(|(fragment, version)| !self.engine.cluster.is_fully_replicated(*fragment, version));
        added_versions.for_each(|(fragment, version)| self.clock.observe(*fragment, version, None));
    }

    /// Sends a notice with the number of replicas written, after a commit with writes.
    pub(super) fn report_write(&mut self) {
        if let Some(achieved) = self.clock.ack_count() {
            self.notice("NOTICE", "00000", format!("written to replicas: {achieved}"));
        }
    }
}
