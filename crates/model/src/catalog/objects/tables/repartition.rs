//! Repartitioning, which replaces *source* fragments with *target* fragments. Splitting, merging, salting a key
//! (spreading its rows over several fragments) and unsalting a key are each one repartition. So is a move between
//! replica groups that share members, because a site cannot store two replicas with the same fragment ID.
//!
//! Invariants:
//! - The targets cover exactly the same rows as the sources.
//! - Targets are written but never read until the *switch*, the final step in which they replace the sources.
//! - Co-located tables are repartitioned together, with the same positions and sites, and have at most one repartition
//!   in progress.

use crate::fragmentation::hash_values;
use crate::{ColumnId, Fragment, FragmentBounds, Fragmentation, Repartition, SiteId, Table, Value};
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
    /// Gives a partition shards in the default groups of its locality. The first target is the emptied partition.
    Spread(String),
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
        if let Some(key) = self.key_of_target_shards() {
            return self.target_shard(&values(self.key_positions_of(key)));
        }
        let targets = &self.repartitioning.in_progress.as_ref()?.targets;
        let scheme = self.target_layout().map_or(&self.fragmentation, |layout| &layout.fragmentation);
        targets.route(scheme, &values(self.key_positions_of(scheme)), &values(self.key_positions()))
    }

    /// Returns true if the target of each row is the one beside the target of its parent row.
    pub fn has_targets_of_parent(&self) -> bool {
        let layout = self.target_layout();
        let scheme = layout.map_or(&self.fragmentation, |layout| &layout.fragmentation);
        matches!(scheme, Fragmentation::Derived { direct: false, .. })
            && !layout.is_some_and(|layout| layout.keeps_bounds)
            && !self.is_moving_by_repartition()
    }

    /// Returns true while a partition spreads, or its shards are replaced.
    pub(crate) fn has_target_shards(&self) -> bool {
        self.target_fragments().iter().any(|target| target.bounds.is_shard())
    }

    /// Returns the columns whose hash selects a fragment among those of its region or partition.
    pub(crate) fn hash_key_of(&self, position: usize) -> Option<&[ColumnId]> {
        match &self.fragmentation {
            Fragmentation::Regional(columns) => columns.get(1..),
            _ if self.fragments[position].bounds.is_shard() => {
                Some(self.partition_key(self.fragments.parent(position)).columns())
            }
            _ => None,
        }
    }

    /// Returns the columns whose hash selects a row's target, if each row stays in its region or partition.
    pub(crate) fn target_hash_key(&self) -> Option<&[ColumnId]> {
        let layout = self.repartitioning.in_progress.as_ref()?.layout.as_deref();
        match layout.map_or(&self.fragmentation, |layout| &layout.fragmentation) {
            Fragmentation::Regional(columns) if columns.first().copied() == self.region_column() => columns.get(1..),
            _ => self.key_of_target_shards().map(Fragmentation::columns),
        }
    }

    /// Returns the target for a row of the fragment at `source`, in this table or a derived one, by the value whose
    /// hash selects it. See [`Placement::hashing_root`](crate::Placement::hashing_root).
    pub fn target_by_hash(&self, source: usize, value: &Value) -> Option<usize> {
        let Some(region) = self.fragments.get(source)?.bounds.region() else { return self.target_shard(&[value]) };
        let targets = &self.repartitioning.in_progress.as_ref()?.targets;
        targets.containing_fragment(&[&Value::Text(region.to_owned()), value])
    }

    /// Returns the key of the partition that spreads, or whose shard is being split.
    fn key_of_target_shards(&self) -> Option<&Fragmentation> {
        let change = self.repartitioning.in_progress.as_ref()?;
        let ([source], [first, .., last]) = (change.sources.as_slice(), change.targets.as_slice()) else { return None };
        if change.layout.is_some() || change.rekey.is_some() || !last.bounds.is_shard() {
            return None;
        }
        let of_parent = || Some(self.partition_key(self.fragments.parent(self.fragment_position(*source)?)));
        first.bounds.partition_key().or_else(of_parent)
    }

    fn target_shard(&self, key: &[&Value]) -> Option<usize> {
        let hash = hash_values(key);
        self.target_fragments().iter().position(|target| match *target.bounds.own() {
            FragmentBounds::Hash { modulus, remainder } if target.bounds.is_shard() => {
                hash % u64::from(modulus) == u64::from(remainder)
            }
            _ => false,
        })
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
