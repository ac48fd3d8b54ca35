//! Fragments that take the place of others: the *heirs* of some *sources*. A split, a merge, and salting a key or undoing that are each one *succession*.
//!
//! Invariants: the heirs take exactly the rows that the sources take; until the switch they are written, never read; tables that lie together have their
//! successions together, at the same positions and sites, and one at a time.

use super::{Fragment, Table};
use crate::{FragmentBounds, FragmentId, Fragmentation, Fragments, SiteId, Value};
use serde::{Deserialize, Serialize};

/// How a table's fragments change. Of tables that lie together, `auto` and `by_load` are those of the one that the others are derived from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Splitting {
    /// Fragments are split and merged by their load.
    pub auto: bool,
    /// The bounds of fragments that were split by load: only these are made again by merging by load.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_load: Vec<FragmentBounds>,
    /// Switches so far. It tells a fragment whose rows live on in heirs from one that was emptied or dropped.
    pub generation: u64,
    /// The succession that is under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
}

impl Splitting {
    /// Whether there is nothing to say.
    pub fn is_unused(&self) -> bool {
        *self == Splitting::default()
    }
}

/// A succession that is under way.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Succession {
    /// The fragments that go. The first heir gets the position of the first of them.
    pub sources: Vec<FragmentId>,
    /// Those that come.
    pub heirs: Fragments,
    /// It was begun because of the load.
    pub by_load: bool,
}

/// What is to become of some fragments. Values are those of the fragmentation key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reshape {
    /// SPLIT FRAGMENT
    Split {
        /// The fragment.
        fragment: String,
        /// Of a range: the first values of the least key of the upper heir.
        at: Option<Vec<Value>>,
    },
    /// MERGE FRAGMENTS
    Merge(String, String),
    /// SALT KEY
    Salt {
        /// The key.
        key: Vec<Value>,
        /// Over how many fragments its rows are spread.
        buckets: u32,
    },
    /// UNSALT KEY
    Unsalt(Vec<Value>),
}

/// A change of the catalog that concerns a succession.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SuccessionStep {
    /// Makes the heirs, which are written from now on.
    Begin {
        /// What is to be done.
        reshape: Reshape,
        /// Because of the load.
        by_load: bool,
        /// Sites that get no heir unless the source is there.
        down: Vec<SiteId>,
    },
    /// The heirs take the place of the sources. Whoever issues it has made sure that they have all rows.
    Switch,
    /// The heirs are dropped.
    GiveUp,
}

impl Table {
    /// The succession of which the fragment at a position is a source.
    pub fn succession_of(&self, at: usize) -> Option<&Succession> {
        let succession = self.splitting.succession.as_ref()?;
        succession.sources.contains(&self.fragments.get(at)?.id).then_some(succession)
    }

    /// The positions of the sources of the succession that is under way.
    pub fn sources(&self) -> Vec<usize> {
        let sources = self.splitting.succession.iter().flat_map(|succession| &succession.sources);
        sources.filter_map(|id| self.fragment_position(*id)).collect()
    }

    /// Its heirs.
    pub fn heirs(&self) -> &[Fragment] {
        self.splitting.succession.as_ref().map_or(&[], |succession| &succession.heirs)
    }

    /// The position, among the heirs, of the one that takes a row of a source; `None`: only the parent's row tells.
    pub fn heir_of(&self, row: &[Value]) -> Option<usize> {
        let values = |positions: Vec<usize>| positions.into_iter().map(|at| &row[at]).collect::<Vec<_>>();
        let heirs = &self.splitting.succession.as_ref()?.heirs;
        heirs.find(&values(self.fragmentation_positions()), &values(self.key_positions()))
    }

    /// Whether writers cannot keep its heirs up to date, so that these are filled by the transaction that switches, while nobody writes.
    pub fn fills_heirs_under_lock(&self) -> bool {
        // A row's heir follows from another table's row, which a writer has not locked; or copies get rows from each other, and not from writers.
        matches!(self.fragmentation, Fragmentation::Derived { direct: false, .. }) || self.leaderless().is_some()
    }
}

impl FragmentBounds {
    /// The bounds of the one fragment that takes the rows of a lower and an upper one, if there can be such a one.
    pub fn merged_with(&self, upper: &FragmentBounds) -> Option<FragmentBounds> {
        use FragmentBounds::{Hash, Range};
        match (self, upper) {
            (Hash { modulus, remainder }, Hash { modulus: same, remainder: other }) => {
                let half = modulus / 2;
                let are_halves = modulus == same && modulus % 2 == 0 && other.checked_sub(*remainder) == Some(half);
                are_halves.then_some(Hash { modulus: half, remainder: *remainder })
            }
            (Range { from, to: end }, Range { from: beginning, to }) => {
                crate::compare_bounds(end, beginning).is_eq().then(|| Range { from: from.clone(), to: to.clone() })
            }
            _ => None,
        }
    }
}
