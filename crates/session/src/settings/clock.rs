//! Session settings for leaderless tables. The session clock records the fragment versions that the session's reads
//! must include. The values of `atoll.session_clock` and `atoll.last_write` depend on the session's transactions, so
//! they are stored in its [`SessionClock`] instead of with the other settings.
//!
//! Invariant: every statement after `SET atoll.session_clock` requires the versions that the SET added to the clock. A
//! rollback does not remove them.

use atoll_model::leaderless::Clock;
use atoll_model::{Error, FragmentId, Result};
use atoll_ports::cluster::Cluster;
use atoll_ports::leaderless::SessionClock;

pub(crate) const SESSION_CLOCK: &str = "atoll.session_clock";
pub(super) const LAST_WRITE: &str = "atoll.last_write";

/// Changes to [`SESSION_CLOCK`] that have not been applied to the clock yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClockChange {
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
            Error::invalid_value(format!("invalid value for parameter \"{SESSION_CLOCK}\""))
                .hint(format!("Use a value returned by SHOW {SESSION_CLOCK}."))
        })?);
        Ok(())
    }

    pub(super) fn reset(&mut self) {
        *self = ClockChange { resets: true, added_versions: vec![] };
    }

    /// Applies the changes to a session's clock.
    pub(crate) fn apply(self, clock: &SessionClock, cluster: &dyn Cluster) {
        if self.resets {
            clock.reset();
        }
        // Skip entries that every replica already has or whose fragment does not exist, because they would be retained
        // forever.
        for (fragment, version) in &self.added_versions {
            if !cluster.is_fully_replicated(*fragment, version) {
                clock.observe(*fragment, version, None);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.resets && self.added_versions.is_empty()
    }
}

/// Returns the value of a setting that is stored in the session clock, or `None` for any other setting.
pub(crate) fn clock_setting(name: &str, clock: &SessionClock, cluster: &dyn Cluster) -> Option<String> {
    if name.eq_ignore_ascii_case(SESSION_CLOCK) {
        clock.prune(|fragment, version| cluster.is_fully_replicated(fragment, version));
        return Some(clock.text());
    }
    name.eq_ignore_ascii_case(LAST_WRITE)
        .then(|| clock.ack_count().map(|achieved| achieved.to_string()).unwrap_or_default())
}
