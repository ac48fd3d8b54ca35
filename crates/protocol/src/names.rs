//! Participant names for user-facing messages.
//!
//! Invariant: names are only displayed. No decision depends on them. Test: `commit_without_an_error_reads_no_name`.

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::{BranchAccess, Commit, DecisionStorage, Effect, Input, Options, Participant};
    use crate::{Incarnation, Time, TransactionId};
    use atoll_model::{ClusterId, NodeId};

    #[test]
    fn commit_without_an_error_reads_no_name() {
        let names = ParticipantNames::new(|participant| panic!("participant {participant} was named"));
        let coordinator = Incarnation { node: NodeId(1), number: 1 };
        let id = TransactionId { cluster: ClusterId(1), coordinator, sequence: 1 };
        let ids = [1, 2].map(ParticipantId);
        let decision_storage = DecisionStorage::Unsupported;
        let writers =
            ids.map(|id| Participant { id, access: BranchAccess::Wrote, can_prepare: true, decision_storage });
        let (mut commit, _) =
            Commit::begin(Time(0), id, &writers, Options { names, ..Options::default() }).expect("both can prepare");
        let inputs = [ids.map(Input::Prepared), [Input::Logged, Input::Admitted], ids.map(Input::Committed)];
        let effects: Vec<Effect> = inputs.into_iter().flatten().flat_map(|input| commit.step(Time(0), input)).collect();
        assert!(matches!(effects.as_slice(), [.., Effect::Respond(Ok(_)), Effect::Done]), "{effects:?}");
    }
}
