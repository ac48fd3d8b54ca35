//! A session's settings for leaderless tables. Two of them tell what its transactions have done, so their values are in its [`SessionClock`], not among the others.
//!
//! Invariant: what `SET atoll.session_clock` adds is demanded from the next statement on, and no rollback takes it back.

use super::SqlSession;
use atoll_model::leaderless::Clock;
use atoll_model::{Error, ErrorKind, FragmentId, Result, Table};
use atoll_ports::cluster::Cluster;
use atoll_ports::leaderless::SessionClock;
use std::sync::Arc;

pub(super) const SESSION_CLOCK: &str = "atoll.session_clock";
pub(super) const LAST_WRITE: &str = "atoll.last_write";

/// What was set of [`SESSION_CLOCK`], and has yet to be taken over.
#[derive(Clone, Debug, Default)]
pub(super) struct ClockChange {
    resets: bool,
    adds: Vec<(FragmentId, Clock)>,
}

impl ClockChange {
    /// `None`: RESET.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub(super) fn set(&mut self, text: Option<&str>) -> Result<()> {
        let Some(text) = text else {
            self.reset();
            return Ok(());
        };
        self.adds.extend(SessionClock::parse(text.trim()).ok_or_else(|| {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for parameter \"{SESSION_CLOCK}\""))
                .hint(format!("It takes what SHOW {SESSION_CLOCK} has given."))
        })?);
        Ok(())
    }

    pub(super) fn reset(&mut self) {
        *self = ClockChange { resets: true, adds: vec![] };
    }

    fn is_empty(&self) -> bool {
        !self.resets && self.adds.is_empty()
    }
}

/// The value of a setting, if it is one of the two.
pub(super) fn shown(name: &str, clock: &SessionClock, cluster: &dyn Cluster) -> Option<String> {
    if name.eq_ignore_ascii_case(SESSION_CLOCK) {
        clock.prune(|fragment, seen| cluster.is_everywhere(fragment, seen));
        return Some(clock.text());
    }
    name.eq_ignore_ascii_case(LAST_WRITE)
        .then(|| clock.achieved().map(|achieved| achieved.to_string()).unwrap_or_default())
}

/// The refusal of `FOR UPDATE` and `FOR SHARE`.
pub(super) fn no_locks(table: &Table) -> Error {
    Error::unsupported(format!("FOR UPDATE and FOR SHARE are not supported with leaderless table \"{}\"", table.name))
        .detail("A lock at one copy keeps nobody from writing at another.")
        .hint("Use a counter, or replication = 'quorum'.")
}

impl SqlSession {
    /// Has the session's clock be what was set.
    pub(super) fn take_over_clock(&mut self) {
        if self.settings.clock.is_empty() {
            return;
        }
        let ClockChange { resets, adds } = std::mem::take(&mut Arc::make_mut(&mut self.settings).clock);
        if resets {
            self.clock.reset();
        }
        // Not what names no fragment: it would be kept for ever.
        let adds = adds.iter().filter(|(fragment, seen)| !self.engine.cluster.is_everywhere(*fragment, seen));
        adds.for_each(|(fragment, seen)| self.clock.saw(*fragment, seen, None));
    }

    /// After a commit that has written.
    pub(super) fn report_write(&mut self) {
        if let Some(achieved) = self.clock.achieved() {
            self.notice("NOTICE", "00000", format!("written to copies: {achieved}"));
        }
    }
}
