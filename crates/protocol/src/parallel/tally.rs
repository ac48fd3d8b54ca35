//! Decides a transaction from the votes of its participants, for its coordinator and for recovery alike.
//!
//! Invariant: a transaction aborts only if a participant can never prepare it. Neither a timeout nor a lost response
//! decides anything. Test: `only_final_votes_decide`.

use atoll_model::{CommitTime, ParticipantId, VoteStatus};
use std::time::Duration;

/// The time after its vote within which a leader expects the verdict of a commit that the client already knows of.
pub const VERDICT_DELAY: Duration = Duration::from_secs(1);

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// It has committed at this timestamp.
    Commit(CommitTime),
    /// It can never commit.
    Abort,
}

/// The votes that are known so far.
#[derive(Clone, Debug)]
pub struct Tally {
    missing: Vec<ParticipantId>,
    highest_proposal: CommitTime,
    verdict: Option<Verdict>,
}

impl Tally {
    /// Starts without any vote.
    pub fn new(participants: impl IntoIterator<Item = ParticipantId>) -> Tally {
        Tally { missing: participants.into_iter().collect(), highest_proposal: CommitTime::default(), verdict: None }
    }

    /// Records the response to a vote request or an inquiry. A rejected vote counts as `Aborted`.
    pub fn record(&mut self, participant: ParticipantId, status: VoteStatus) {
        let verdict = match status {
            VoteStatus::Pending => None,
            VoteStatus::Prepared(proposal) => {
                self.missing.retain(|other| *other != participant);
                self.highest_proposal = self.highest_proposal.max(proposal);
                self.missing.is_empty().then_some(Verdict::Commit(self.highest_proposal))
            }
            VoteStatus::Committed(at) => Some(Verdict::Commit(at)),
            VoteStatus::Aborted => Some(Verdict::Abort),
        };
        self.verdict = self.verdict.or(verdict);
    }

    /// Returns the participants of which the caller must inquire.
    pub fn missing(&self) -> &[ParticipantId] {
        if self.verdict.is_some() { &[] } else { &self.missing }
    }

    /// Returns the verdict, which never changes once it exists.
    pub fn verdict(&self) -> Option<Verdict> {
        self.verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_final_votes_decide() {
        let first = ParticipantId(1);
        let second = ParticipantId(2);
        let at = CommitTime::at;
        for (status, verdict) in [
            (VoteStatus::Pending, None),
            (VoteStatus::Prepared(at(3)), Some(Verdict::Commit(at(5)))),
            (VoteStatus::Committed(at(7)), Some(Verdict::Commit(at(7)))),
            (VoteStatus::Aborted, Some(Verdict::Abort)),
        ] {
            let mut tally = Tally::new([first, second]);
            tally.record(first, VoteStatus::Prepared(at(5)));
            tally.record(first, VoteStatus::Prepared(at(5)));
            assert_eq!(tally.missing(), [second]);
            tally.record(second, status);
            assert_eq!(tally.verdict(), verdict);
        }
    }
}
