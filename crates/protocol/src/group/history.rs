//! In which epoch each batch of a log was first written.
//!
//! Invariant: both the epochs and the indexes at which they begin ascend.

use super::{Epoch, Index};
use serde::{Deserialize, Serialize};

/// Epochs, each with the index of its first batch. The last one has no end. What was trimmed long ago may be missing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct History(Vec<(Epoch, Index)>);

/// That of an empty log.
impl Default for History {
    fn default() -> Self {
        History(vec![(0, 0)])
    }
}

impl History {
    /// The epoch of a batch; `None`: it is forgotten.
    pub fn epoch_of(&self, index: Index) -> Option<Epoch> {
        self.0.iter().rev().find(|(_, first)| *first <= index).map(|(epoch, _)| *epoch)
    }

    /// The history of a log that has the batches after `trimmed` up to `last`, and goes on in a new epoch.
    #[must_use]
    pub fn continued(&self, trimmed: Index, last: Index, epoch: Epoch) -> History {
        let from = self.0.iter().rposition(|(_, first)| *first <= trimmed).unwrap_or(0);
        let kept = self.0[from..].iter().copied().filter(|(_, first)| *first <= last);
        History(kept.chain([(epoch, last + 1)]).collect())
    }

    /// The greatest index, `last` at most, up to which two logs are the same; `None`: it is forgotten.
    pub fn agreement(&self, other: &History, last: Index) -> Option<Index> {
        let ends = self.0.iter().chain(&other.0).filter_map(|(_, first)| first.checked_sub(1));
        let agrees = |index: &Index| self.epoch_of(*index).is_some_and(|epoch| other.epoch_of(*index) == Some(epoch));
        ends.filter(|end| *end < last).chain([last]).filter(agrees).max()
    }
}
