//! Describes the participants of a commit and chooses the protocol variant.

use atoll_model::ParticipantId;

/// The kind of access that a transaction performed at a participant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BranchAccess {
    /// The branch only read, and no write at another participant depends on its locks. It is released immediately.
    Read,
    /// The branch only read, but the engine may detect a serialization failure when it ends, as PostgreSQL does under
    /// `SERIALIZABLE`. Ending the branch is its vote.
    ValidatedRead,
    /// The branch wrote, or holds locks that writes at other participants depend on, such as the lock on a parent row.
    /// Its writes and locks must last until the decision, even across a crash.
    Wrote,
}

/// The location where a participant can record a decision atomically with its own commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecisionStorage {
    /// The participant cannot record decisions.
    Unsupported,
    /// The coordinator's decision log, which the node's own embedded participant stores.
    Log,
    /// A table at the participant (a *ledger*) that any node can read.
    Ledger,
}

/// A participant of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Participant {
    /// The participant's ID.
    pub id: ParticipantId,
    /// The kind of access that the transaction performed there.
    pub access: BranchAccess,
    /// True if the participant can currently prepare a transaction.
    pub can_prepare: bool,
    /// The location where its commit can record the decision, if any.
    pub decision_storage: DecisionStorage,
}

/// The error for a transaction that cannot commit atomically. Lists the writing participants that cannot prepare.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("transaction wrote to several participants, but these cannot prepare: {}", super::text::list(.0))]
pub struct CannotPrepare(pub Vec<ParticipantId>);

/// The variant of the commit protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Plan {
    /// No participant wrote.
    ReadOnly,
    /// One participant wrote and commits in one phase.
    OnePhase(ParticipantId),
    /// All writers prepare, and the decision is recorded in a separate write.
    TwoPhase,
    /// All writers except this one prepare. Its commit records the decision.
    LastAgent(ParticipantId, DecisionStorage),
}

impl Plan {
    pub(super) fn of(participants: &[Participant]) -> Result<Plan, CannotPrepare> {
        let writers = || participants.iter().filter(|p| p.access == BranchAccess::Wrote);
        if let Some(sole_writer) = writers().next()
            && writers().count() == 1
        {
            return Ok(Plan::OnePhase(sole_writer.id));
        }
        let unpreparable: Vec<&Participant> = writers().filter(|p| !p.can_prepare).collect();
        match unpreparable.as_slice() {
            [] => Ok(match writers().find(|p| p.decision_storage == DecisionStorage::Log) {
                // Making this participant the last agent saves its prepare and a separate write for the decision.
                Some(log_owner) => Plan::LastAgent(log_owner.id, DecisionStorage::Log),
                None if writers().next().is_none() => Plan::ReadOnly,
                None => Plan::TwoPhase,
            }),
            [last_agent] if last_agent.decision_storage != DecisionStorage::Unsupported => {
                Ok(Plan::LastAgent(last_agent.id, last_agent.decision_storage))
            }
            _ => Err(CannotPrepare(unpreparable.iter().map(|p| p.id).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn participant(id: u32, access: BranchAccess, can_prepare: bool, decision_storage: DecisionStorage) -> Participant {
        Participant { id: ParticipantId(id), access, can_prepare, decision_storage }
    }

    #[test]
    fn chooses_plan_from_writers_and_their_capabilities() {
        let reader = participant(1, BranchAccess::Read, false, DecisionStorage::Unsupported);
        let preparable = |id| participant(id, BranchAccess::Wrote, true, DecisionStorage::Unsupported);
        let unpreparable = |id| participant(id, BranchAccess::Wrote, false, DecisionStorage::Unsupported);
        let log = |prepares| participant(8, BranchAccess::Wrote, prepares, DecisionStorage::Log);
        let ledger = |id, prepares| participant(id, BranchAccess::Wrote, prepares, DecisionStorage::Ledger);
        let last = |id, decision_storage| Ok(Plan::LastAgent(ParticipantId(id), decision_storage));
        let rejected = |ids: &[u32]| Err(CannotPrepare(ids.iter().copied().map(ParticipantId).collect()));

        assert_eq!(Plan::of(&[]), Ok(Plan::ReadOnly));
        assert_eq!(Plan::of(&[reader]), Ok(Plan::ReadOnly));
        assert_eq!(
            Plan::of(&[reader, unpreparable(2)]),
            Ok(Plan::OnePhase(ParticipantId(2))),
            "one writer need not prepare"
        );
        assert_eq!(Plan::of(&[preparable(2), preparable(3)]), Ok(Plan::TwoPhase));
        assert_eq!(
            Plan::of(&[preparable(2), ledger(3, true)]),
            Ok(Plan::TwoPhase),
            "a ledger is used only if its participant cannot prepare"
        );
        assert_eq!(Plan::of(&[preparable(2), log(true)]), last(8, DecisionStorage::Log));
        assert_eq!(Plan::of(&[preparable(2), log(false)]), last(8, DecisionStorage::Log));
        assert_eq!(Plan::of(&[preparable(2), ledger(3, false)]), last(3, DecisionStorage::Ledger));
        assert_eq!(Plan::of(&[log(true), ledger(3, false)]), last(3, DecisionStorage::Ledger));
        assert_eq!(
            Plan::of(&[preparable(2), unpreparable(3)]),
            rejected(&[3]),
            "without a record, the outcome of its commit could not be determined"
        );
        assert_eq!(Plan::of(&[preparable(2), ledger(3, false), ledger(4, false)]), rejected(&[3, 4]));
        assert_eq!(Plan::of(&[log(false), ledger(3, false)]), rejected(&[8, 3]));
    }
}
