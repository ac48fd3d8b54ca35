//! What a member knows of its log.

use super::{Epoch, History, Index};
use crate::election::nomination::Position;
use serde::{Deserialize, Serialize};

/// What a member counts for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Standing {
    /// It has no complete copy of the rows: it is new, has lost its data, or is being built.
    #[default]
    Blank,
    /// It has one, and follows the log. It may have forgotten batches that it had acknowledged, so it is part of no quorum.
    Learner,
    /// It is part of quorums.
    Voter,
}

/// A member's log, as a seal finds it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberLog {
    /// What it counts for.
    pub standing: Standing,
    /// Of its batches, and perhaps of some that it has yet to get.
    pub history: History,
    /// It has the batches after this one,
    pub trimmed: Index,
    /// up to this one.
    pub last: Index,
}

impl MemberLog {
    /// How late it is, beside other logs.
    pub fn position(&self) -> Position {
        let epoch: Epoch = self.history.epoch_of(self.last).unwrap_or(0);
        Position { epoch, index: self.last }
    }
}
