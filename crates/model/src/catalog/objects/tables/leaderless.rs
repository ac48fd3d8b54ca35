//! The options of tables with `replication = 'leaderless'`.

use crate::{ColumnId, SiteId};
use serde::{Deserialize, Serialize};

/// The name of the column that exposes a row's siblings (its concurrent versions) in a table with [`Conflict::Vector`].
pub const SIBLINGS_COLUMN: &str = "atoll_siblings";

/// The replication options of a leaderless table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderlessOptions {
    /// The number of replicas that must store a write before it is acknowledged.
    pub write_quorum: u32,
    /// The number of replicas whose writes a statement is guaranteed to see.
    pub read_quorum: u32,
    /// True if a site without a replica may accept writes on behalf of a replica that is down.
    pub sloppy_quorum: bool,
    /// The resolution policy for concurrent writes.
    pub conflict: Conflict,
    /// The paths along which replicas propagate changes.
    pub topology: Topology,
    /// The CRDT columns, whose concurrent values are merged rather than overwritten.
    pub merged: Vec<(ColumnId, Merge)>,
}

impl Default for LeaderlessOptions {
    fn default() -> Self {
        LeaderlessOptions {
            write_quorum: 1,
            read_quorum: 1,
            sloppy_quorum: false,
            conflict: Conflict::Lww,
            topology: Topology::Mesh,
            merged: vec![],
        }
    }
}

/// The resolution policy for concurrent writes to a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Conflict {
    /// Last writer wins. The row is the latest INSERT or DELETE, combined with the latest UPDATE of each column.
    Lww,
    /// Reads return the latest version of the row, and expose concurrent versions as its siblings.
    Vector,
    /// The row exists unless all concurrent versions delete it. Counters are summed, sets are unioned, and other
    /// columns take the latest value.
    Crdt,
}

/// The CRDT type of a column whose concurrent changes are all preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Merge {
    /// A `bigint` whose value is the sum of all increments and decrements.
    Counter,
    /// A `text[]` observed-remove set. An element is removed only by a write that has seen it.
    Set,
}

/// The paths along which changes are propagated in the background.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    /// From every replica to every other.
    Mesh,
    /// From each replica to the one with the next higher site ID, wrapping around at the end.
    Ring,
    /// To and from the replica with the lowest site ID.
    Star,
    /// Explicit `(from, to)` edges. Falls back to a mesh if replicas have moved so that the edges no longer connect
    /// them.
    Edges(Vec<(SiteId, SiteId)>),
}

/// Changes to the options of a leaderless table. `None` leaves an option unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderlessChange {
    /// [`LeaderlessOptions::write_quorum`]
    pub write_quorum: Option<u32>,
    /// [`LeaderlessOptions::read_quorum`]
    pub read_quorum: Option<u32>,
    /// [`LeaderlessOptions::sloppy_quorum`]
    pub sloppy_quorum: Option<bool>,
    /// [`LeaderlessOptions::topology`]
    pub topology: Option<Topology>,
}

impl LeaderlessOptions {
    /// Returns the CRDT type of a column, or `None` if its values are overwritten.
    pub fn merge_of(&self, column: ColumnId) -> Option<Merge> {
        self.merged.iter().find(|(id, _)| *id == column).map(|(_, merge)| *merge)
    }

    /// Applies the options that are set in `change`.
    pub fn apply_change(&mut self, change: LeaderlessChange) {
        self.write_quorum = change.write_quorum.unwrap_or(self.write_quorum);
        self.read_quorum = change.read_quorum.unwrap_or(self.read_quorum);
        self.sloppy_quorum = change.sloppy_quorum.unwrap_or(self.sloppy_quorum);
        if let Some(topology) = change.topology {
            self.topology = topology;
        }
    }
}

impl Conflict {
    /// Returns the policy's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Conflict::Lww => "lww",
            Conflict::Vector => "vector",
            Conflict::Crdt => "crdt",
        }
    }
}

impl Merge {
    /// Returns the name of the SQL type.
    pub fn name(self) -> &'static str {
        match self {
            Merge::Counter => "counter",
            Merge::Set => "text_set",
        }
    }
}

impl Topology {
    /// Returns true if changes propagate directly from `from` to `to`, given the sites of all replicas of the fragment.
    pub fn propagates(&self, from: SiteId, to: SiteId, replicas: &[SiteId]) -> bool {
        let lowest_site = replicas.iter().copied().min();
        match self {
            Topology::Mesh => true,
            Topology::Ring => replicas.iter().copied().filter(|site| *site > from).min().or(lowest_site) == Some(to),
            Topology::Star => lowest_site == Some(from) || lowest_site == Some(to),
            Topology::Edges(edges) => edges.contains(&(from, to)) || self.unreachable_pair(replicas).is_some(),
        }
    }

    /// Returns a pair of replicas such that the explicit edges have no path from the first to the second, if any.
    pub fn unreachable_pair(&self, replicas: &[SiteId]) -> Option<(SiteId, SiteId)> {
        let Topology::Edges(edges) = self else { return None };
        replicas.iter().find_map(|from| {
            let mut reached = vec![*from];
            let is_next = |reached: &[SiteId], to: SiteId| {
                !reached.contains(&to) && reached.iter().any(|from| edges.contains(&(*from, to)))
            };
            while let Some(next) = replicas.iter().copied().find(|to| is_next(&reached, *to)) {
                reached.push(next);
            }
            replicas.iter().find(|to| !reached.contains(to)).map(|to| (*from, *to))
        })
    }
}
