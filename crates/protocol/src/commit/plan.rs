//! Describes the participants of a commit and chooses the protocol variant.

use atoll_model::ParticipantId;

/// The kind of access that a transaction performed at a participant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Only reads, and no write elsewhere depends on locks held there. The branch is released immediately.
    Read,
    /// Only reads, but the engine may detect a serialization failure when the branch ends, as PostgreSQL does under
    /// `SERIALIZABLE`. Ending the branch is its vote.
    ValidatedRead,
    /// Writes, or locks that writes elsewhere depend on, such as the lock on a parent row. These must last until the
    /// decision, even across a crash.
    Wrote,
}

/// The location where a participant can record a decision atomically with its own commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Records {
    /// The participant cannot record decisions.
    Nowhere,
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
    pub work: Work,
    /// True if the participant can currently prepare a transaction.
    pub prepares: bool,
    /// The location where its commit can record the decision, if any.
    pub records: Records,
}

/// The error for a transaction that cannot commit atomically. Lists the writing participants that cannot prepare.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("transaction wrote to several participants, but these cannot prepare: {}", super::text::list(.0))]
pub struct CannotPrepare(pub Vec<ParticipantId>);

/// The variant of the commit protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Plan {
    /// No participant wrote.
    Nothing,
    /// One participant wrote and commits in one phase.
    OnePhase(ParticipantId),
    /// All writers prepare, and the decision is recorded in a separate write.
    Prepared,
    /// All writers except this one prepare. Its commit records the decision.
    LastAgent(ParticipantId, Records),
}

impl Plan {
    pub(super) fn of(participants: &[Participant]) -> Result<Plan, CannotPrepare> {
        let writers = || participants.iter().filter(|p| p.work == Work::Wrote);
        if let Some(only) = writers().next()
            && writers().count() == 1
        {
            return Ok(Plan::OnePhase(only.id));
        }
        let unable: Vec<&Participant> = writers().filter(|p| !p.prepares).collect();
        match unable.as_slice() {
            [] => Ok(match writers().find(|p| p.records == Records::Log) {
                // This saves the participant's prepare and a separate write for the decision.
                Some(holder) => Plan::LastAgent(holder.id, Records::Log),
                None if writers().next().is_none() => Plan::Nothing,
                None => Plan::Prepared,
            }),
            [last] if last.records != Records::Nowhere => Ok(Plan::LastAgent(last.id, last.records)),
            _ => Err(CannotPrepare(unable.iter().map(|p| p.id).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn participant(id: u32, work: Work, prepares: bool, records: Records) -> Participant {
        Participant { id: ParticipantId(id), work, prepares, records }
    }

    #[test]
    fn the_form_follows_from_who_wrote_and_what_they_can() {
        let reader = participant(1, Work::Read, false, Records::Nowhere);
        let stock = |id| participant(id, Work::Wrote, true, Records::Nowhere);
        let bare = |id| participant(id, Work::Wrote, false, Records::Nowhere);
        let log = |prepares| participant(8, Work::Wrote, prepares, Records::Log);
        let ledger = |id, prepares| participant(id, Work::Wrote, prepares, Records::Ledger);
        let last = |id, records| Ok(Plan::LastAgent(ParticipantId(id), records));
        let refused = |ids: &[u32]| Err(CannotPrepare(ids.iter().copied().map(ParticipantId).collect()));

        assert_eq!(Plan::of(&[]), Ok(Plan::Nothing));
        assert_eq!(Plan::of(&[reader]), Ok(Plan::Nothing));
        assert_eq!(Plan::of(&[reader, bare(2)]), Ok(Plan::OnePhase(ParticipantId(2))), "one writer need not prepare");
        assert_eq!(Plan::of(&[stock(2), stock(3)]), Ok(Plan::Prepared));
        assert_eq!(
            Plan::of(&[stock(2), ledger(3, true)]),
            Ok(Plan::Prepared),
            "a ledger is used only if its participant cannot prepare"
        );
        assert_eq!(Plan::of(&[stock(2), log(true)]), last(8, Records::Log));
        assert_eq!(Plan::of(&[stock(2), log(false)]), last(8, Records::Log));
        assert_eq!(Plan::of(&[stock(2), ledger(3, false)]), last(3, Records::Ledger));
        assert_eq!(Plan::of(&[log(true), ledger(3, false)]), last(3, Records::Ledger));
        assert_eq!(
            Plan::of(&[stock(2), bare(3)]),
            refused(&[3]),
            "without a record, the outcome of its commit could not be determined"
        );
        assert_eq!(Plan::of(&[stock(2), ledger(3, false), ledger(4, false)]), refused(&[3, 4]));
        assert_eq!(Plan::of(&[log(false), ledger(3, false)]), refused(&[8, 3]));
    }
}
