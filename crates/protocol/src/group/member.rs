//! The state of a member's log.

use super::{Epoch, History, Index};
use crate::election::nomination::Position;
use serde::{Deserialize, Serialize};

/// A member's role in quorums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum MemberRole {
    /// The member has no complete copy of the rows: it is new, has lost its data or is being rebuilt.
    #[default]
    Blank,
    /// The member has a complete copy and follows the log. It may have lost batches that it acknowledged, so it counts
    /// toward no quorum.
    Learner,
    /// The member counts toward quorums.
    Voter,
    /// The member was a voter, but may have lost its latest writes. It counts toward no quorum until it is admitted
    /// again. This role is reported, but never stored.
    Unsure {
        /// The last batch that the member is known to have lost, or 0.
        last_lost: Index,
    },
}

impl MemberRole {
    /// Returns true for [`MemberRole::Unsure`].
    pub fn is_unsure(self) -> bool {
        matches!(self, MemberRole::Unsure { .. })
    }

    /// Returns true if the member has every batch that it acknowledged, unless its disk has damaged the last ones.
    pub fn is_voter_or_unsure(self) -> bool {
        self == MemberRole::Voter || self.is_unsure()
    }

    /// Returns the last batch that an unsure member is known to have lost, or 0.
    pub fn last_lost(self) -> Index {
        if let MemberRole::Unsure { last_lost } = self { last_lost } else { 0 }
    }
}

/// The state of a member's log, as reported in response to a seal (the promise to reject older epochs).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberLog {
    /// The member's role.
    pub role: MemberRole,
    /// The epoch history of its batches, which may also cover batches that it has not received yet.
    pub history: History,
    /// The last trimmed batch. The member has the batches after it.
    pub trimmed: Index,
    /// The last batch that the member has.
    pub last: Index,
    /// For a blank member or a learner, the [bound](super::Driver::commit_bound) that it stored when a driver began to
    /// rebuild it. It has helped to commit no later batch. `None` if it has lost its data in any other way.
    pub discarded_through: Option<Position>,
}

impl MemberLog {
    /// Returns the position of the last batch, for comparison with other logs.
    pub fn position(&self) -> Position {
        let epoch: Epoch = self.history.epoch_of(self.last).unwrap_or(0);
        Position { epoch, index: self.last }
    }

    /// Returns true if `latest` has every committed batch that this member is known to have lost or discarded.
    pub(super) fn is_covered_by(&self, latest: &MemberLog) -> bool {
        if self.role.is_voter_or_unsure() {
            return self.role.last_lost() <= latest.last;
        }
        self.discarded_through.is_some_and(|bound| bound <= latest.position())
    }
}
