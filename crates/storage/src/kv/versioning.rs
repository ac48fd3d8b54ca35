//! What a transaction tells the [undo log](super::undo) about its commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_model::CommitTime;
use fjall::Slice;

use super::space::Space;

/// A write of one of several commits that a transaction repeats.
pub(crate) struct ImportedWrite {
    pub(crate) space: Arc<Space>,
    pub(crate) key: Slice,
    pub(crate) time: CommitTime,
    /// The previous payload or its absence, or `None` if it is the committed one.
    pub(crate) previous: Option<Option<Slice>>,
}

/// What the undo log needs to know about a transaction, apart from its writes.
#[derive(Default)]
pub(crate) struct Versioning {
    pub(crate) timing: Option<Timing>,
    /// The writes with times of their own, in order. If there are any, the other writes have no time.
    pub(crate) imported: Vec<ImportedWrite>,
    /// The fragments that can no longer be read before a time.
    pub(crate) replaced: Vec<(Arc<Space>, u32, CommitTime)>,
    /// Some of the written keys that have no committed version, with their spaces. Their records need no read.
    pub(crate) inserted: BTreeSet<(u32, Slice)>,
}

impl Versioning {
    /// Ends the reads of a fragment before `time`. The consecutive pieces of a copy share one entry.
    pub(crate) fn replace(&mut self, space: &Arc<Space>, fragment: u32, time: CommitTime) {
        if let Some((last_space, last_fragment, last_time)) = self.replaced.last_mut()
            && last_space.index == space.index
            && *last_fragment == fragment
        {
            *last_time = time.max(*last_time);
            return;
        }
        self.replaced.push((space.clone(), fragment, time));
    }
}

/// How a commit gets its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    /// The caller has chosen the time, and keeps reads at or after it waiting.
    At(CommitTime),
    /// The time follows this one, and all earlier reads and commits in the store.
    After(CommitTime),
}
