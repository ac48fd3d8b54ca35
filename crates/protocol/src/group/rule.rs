//! Who the members of a group are, and how many of them make a quorum.
//!
//! Cabinet (Zhang et al., arXiv 2503.08914) gives members weights such that the t + 1 heaviest are a quorum and no t are, and moves the weights to those
//! that answer first. Counting any t + 1 commits no later than any such weights do, and needs no agreement about them.
//!
//! Invariant: every quorum of a commit meets every quorum of a seal, as (t + 1) + (n − t) > n.

use super::Index;
use atoll_model::SiteId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The members, and the size of their quorums.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rule {
    /// The members.
    pub members: BTreeSet<SiteId>,
    /// t: how many of them may be lost without a committed batch being lost. At least 1, and fewer than there are.
    pub failures: usize,
}

impl Rule {
    /// How many members commit a batch.
    pub fn commit_quorum(&self) -> usize {
        self.failures + 1
    }

    /// How many members let a driver begin.
    pub fn seal_quorum(&self) -> usize {
        self.members.len() - self.failures
    }

    /// How many of the members are such.
    pub(super) fn count(&self, is_such: impl Fn(SiteId) -> bool) -> usize {
        self.members.iter().filter(|member| is_such(**member)).count()
    }

    /// The greatest index that a quorum of a commit has reached.
    pub fn reached(&self, index_of: impl Fn(SiteId) -> Index) -> Index {
        let mut indexes: Vec<Index> = self.members.iter().map(|member| index_of(*member)).collect();
        indexes.sort_unstable_by(|a, b| b.cmp(a));
        indexes.get(self.failures).copied().unwrap_or(0)
    }
}
