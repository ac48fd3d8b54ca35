//! Repartitioning, which replaces *source* fragments with *target* fragments. Splitting, merging, salting a key
//! (spreading its rows over several fragments) and unsalting a key are each one repartition. So is a move between
//! replica groups that share members, because a site cannot store two replicas with the same fragment ID.
//!
//! Invariants:
//! - The targets cover exactly the same rows as the sources.
//! - Targets are written but never read until the *switch*, the final step in which they replace the sources.
//! - Co-located tables are repartitioned together, with the same positions and sites, and have at most one repartition
//!   in progress.

use crate::{Fragment, FragmentBounds, Fragmentation, Repartition, SiteId, Table, Value};
use serde::{Deserialize, Serialize};

/// A repartitioning operation. Values are those of the fragmentation key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RepartitionOp {
    /// SPLIT FRAGMENT
    Split {
        /// The fragment.
        fragment: String,
        /// For a range fragment, the split point: a prefix of the upper target's lower bound.
        at: Option<Vec<Value>>,
    },
    /// MERGE FRAGMENTS
    Merge(String, String),
    /// SALT KEY
    Salt {
        /// The key.
        key: Vec<Value>,
        /// The number of fragments across which the key's rows are distributed.
        buckets: u32,
    },
    /// UNSALT KEY
    Unsalt(Vec<Value>),
    /// MOVE FRAGMENT, for a fragment with one replica. The fragment gets a new ID.
    Move {
        /// The fragment.
        fragment: String,
        /// The name of the target site.
        to: String,
    },
}

/// A step of a repartition, applied as a catalog change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RepartitionStep {
    /// Creates the target fragments, which receive writes from then on.
    Begin {
        /// The operation to perform.
        #[serde(rename = "reshape")]
        operation: RepartitionOp,
        /// True if the repartition is started automatically because of load.
        by_load: bool,
        /// Unavailable sites. A target is placed on one only if the source is already there.
        #[serde(rename = "down")]
        down_sites: Vec<SiteId>,
    },
    /// Replaces the sources with the targets. The caller must have completed the backfill of the targets.
    Switch,
    /// Aborts the repartition and drops the targets.
    #[serde(rename = "GiveUp")]
    Abort,
    /// Like [`RepartitionStep::Begin`], for the split of a fragment that has exceeded `split_threshold`.
    BeginBySize {
        /// The split.
        operation: RepartitionOp,
        /// Unavailable sites.
        down_sites: Vec<SiteId>,
    },
}

impl Table {
    /// Returns the repartition in progress if the fragment at `position` is one of its sources.
    pub fn repartition_of(&self, position: usize) -> Option<&Repartition> {
        let repartition = self.repartitioning.in_progress.as_ref()?;
        let is_source = repartition.layout.is_some() || repartition.sources.contains(&self.fragments.get(position)?.id);
        is_source.then_some(repartition)
    }

    /// Returns the positions of the source fragments of the repartition in progress.
    pub fn source_positions(&self) -> Vec<usize> {
        let sources = self.repartitioning.in_progress.iter().flat_map(|repartition| &repartition.sources);
        sources.filter_map(|id| self.fragment_position(*id)).collect()
    }

    /// Returns the target fragments of the repartition in progress.
    pub fn target_fragments(&self) -> &[Fragment] {
        self.repartitioning.in_progress.as_ref().map_or(&[], |repartition| &repartition.targets)
    }

    /// Returns true if the repartition in progress is a [`RepartitionOp::Move`].
    pub fn is_moving_by_repartition(&self) -> bool {
        self.repartitioning.in_progress.as_ref().is_some_and(|repartition| {
            repartition.layout.is_none()
                && repartition.rekey.is_none()
                && repartition.sources.len() == 1
                && repartition.targets.len() == 1
        })
    }

    /// Returns the index of the target fragment for a row of a source fragment, or `None` if it depends on the parent
    /// row or no target accepts it.
    pub fn target_of(&self, row: &[Value]) -> Option<usize> {
        if self.is_moving_by_repartition() {
            return Some(0);
        }
        let values = |positions: Vec<usize>| positions.into_iter().map(|position| &row[position]).collect::<Vec<_>>();
        let targets = &self.repartitioning.in_progress.as_ref()?.targets;
        let scheme = self.target_layout().map_or(&self.fragmentation, |layout| &layout.fragmentation);
        targets.route(scheme, &values(self.key_positions_of(scheme)), &values(self.key_positions()))
    }

    /// Returns true if writers cannot keep the targets up to date. The switching transaction then fills the targets
    /// while writes are blocked.
    pub fn fills_targets_under_lock(&self) -> bool {
        // In an indirectly derived table, a row's target depends on a parent row that the writer has not locked. In a
        // leaderless table, replicas receive rows from each other rather than from writers.
        let is_indirect = matches!(self.fragmentation, Fragmentation::Derived { direct: false, .. });
        (is_indirect && !self.is_moving_by_repartition()) || self.leaderless().is_some()
    }
}

impl FragmentBounds {
    /// Returns the union of these bounds and `upper`, if it can be expressed as the bounds of one fragment.
    pub fn merged_with(&self, upper: &FragmentBounds) -> Option<FragmentBounds> {
        use FragmentBounds::{Hash, Range, Regional};
        match (self, upper) {
            (Hash { modulus, remainder }, Hash { modulus: upper_modulus, remainder: other }) => {
                let half = modulus / 2;
                let are_halves =
                    modulus == upper_modulus && modulus % 2 == 0 && other.checked_sub(*remainder) == Some(half);
                are_halves.then_some(Hash { modulus: half, remainder: *remainder })
            }
            (Regional { region, modulus, remainder }, Regional { modulus: upper_modulus, remainder: other, .. }) => {
                let half = modulus / 2;
                let are_halves =
                    modulus == upper_modulus && modulus % 2 == 0 && other.checked_sub(*remainder) == Some(half);
                let merged = Regional { region: region.clone(), modulus: half, remainder: *remainder };
                (are_halves && self.region() == upper.region()).then_some(merged)
            }
            (Range { from, to: end }, Range { from: start, to }) => {
                crate::compare_bounds(end, start).is_eq().then(|| Range { from: from.clone(), to: to.clone() })
            }
            _ => None,
        }
    }
}
