//! Participant names for user-facing messages.
//!
//! Invariant: names are only displayed. No decision depends on them.

use atoll_model::ParticipantId;
use std::fmt;
use std::sync::Arc;

/// A function that names participants. The default uses the participant's number.
#[derive(Clone)]
pub struct ParticipantNames(Arc<dyn Fn(ParticipantId) -> String + Send + Sync>);

impl ParticipantNames {
    /// Creates the mapping from a function that returns names such as `site "hongkong"`.
    pub fn new(name: impl Fn(ParticipantId) -> String + Send + Sync + 'static) -> Self {
        ParticipantNames(Arc::new(name))
    }

    pub(crate) fn of(&self, participant: ParticipantId) -> String {
        (self.0)(participant)
    }
}

impl Default for ParticipantNames {
    fn default() -> Self {
        ParticipantNames::new(|participant| format!("participant {participant}"))
    }
}

impl fmt::Debug for ParticipantNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ParticipantNames")
    }
}
