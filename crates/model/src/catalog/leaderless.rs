//! What a table declares with `replication = 'leaderless'`.

use super::{Replication, Table};
use crate::{ColumnId, SiteId};
use serde::{Deserialize, Serialize};

/// Name of the column in which a table with [`Conflict::Vector`] shows a row's siblings.
pub const SIBLINGS_COLUMN: &str = "atoll_siblings";

/// How the copies of a leaderless table agree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaderless {
    /// So many copies have a write before it is acknowledged.
    pub write_quorum: u32,
    /// A statement sees all that so many copies have.
    pub read_quorum: u32,
    /// Whether a site without a copy may stand in for one that is down.
    pub sloppy_quorum: bool,
    /// What is shown of writes that did not know of each other.
    pub conflict: Conflict,
    /// Which copy follows which.
    pub topology: Topology,
    /// The columns whose values are not simply replaced.
    pub merged: Vec<(ColumnId, Merge)>,
}

impl Default for Leaderless {
    fn default() -> Self {
        Leaderless {
            write_quorum: 1,
            read_quorum: 1,
            sloppy_quorum: false,
            conflict: Conflict::Lww,
            topology: Topology::Mesh,
            merged: vec![],
        }
    }
}

/// What is shown of concurrent writes to a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Conflict {
    /// The last INSERT or DELETE, with the last UPDATE of each of its columns.
    Lww,
    /// The last row, and the others as its siblings.
    Vector,
    /// The row unless all have deleted it: counters summed, sets united, and the last value of each other column.
    Crdt,
}

/// A column whose concurrent changes all count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Merge {
    /// A `bigint` that is the sum of all differences.
    Counter,
    /// A `text[]` in which an element stays until a write that saw it removes it.
    Set,
}

/// The ways along which changes travel in the background.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    /// From each copy to every other.
    Mesh,
    /// To the copy at the next younger site, and from the youngest to the oldest.
    Ring,
    /// To and from the copy at the oldest site.
    Star,
    /// From the first of each pair to the second. Where copies have come to lie so that these are not enough, it is a mesh.
    Edges(Vec<(SiteId, SiteId)>),
}

/// Options of a leaderless table that are given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderlessChange {
    /// [`Leaderless::write_quorum`]
    pub write_quorum: Option<u32>,
    /// [`Leaderless::read_quorum`]
    pub read_quorum: Option<u32>,
    /// [`Leaderless::sloppy_quorum`]
    pub sloppy_quorum: Option<bool>,
    /// [`Leaderless::topology`]
    pub topology: Option<Topology>,
}

impl Leaderless {
    /// How a column is merged, unless it is replaced.
    pub fn merge_of(&self, column: ColumnId) -> Option<Merge> {
        self.merged.iter().find(|(id, _)| *id == column).map(|(_, merge)| *merge)
    }

    /// Takes the options that are given.
    pub fn change(&mut self, change: LeaderlessChange) {
        self.write_quorum = change.write_quorum.unwrap_or(self.write_quorum);
        self.read_quorum = change.read_quorum.unwrap_or(self.read_quorum);
        self.sloppy_quorum = change.sloppy_quorum.unwrap_or(self.sloppy_quorum);
        if let Some(topology) = change.topology {
            self.topology = topology;
        }
    }
}

impl Conflict {
    /// Its name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Conflict::Lww => "lww",
            Conflict::Vector => "vector",
            Conflict::Crdt => "crdt",
        }
    }
}

impl Merge {
    /// The name of its type in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Merge::Counter => "counter",
            Merge::Set => "text_set",
        }
    }
}

impl Topology {
    /// Whether changes travel from one of a fragment's copies to another.
    pub fn leads(&self, from: SiteId, to: SiteId, copies: &[SiteId]) -> bool {
        let oldest = copies.iter().copied().min();
        match self {
            Topology::Mesh => true,
            Topology::Ring => copies.iter().copied().filter(|site| *site > from).min().or(oldest) == Some(to),
            Topology::Star => oldest == Some(from) || oldest == Some(to),
            Topology::Edges(edges) => edges.contains(&(from, to)) || self.gap(copies).is_some(),
        }
    }

    /// Two copies of which the second would never get the changes of the first along the edges.
    pub fn gap(&self, copies: &[SiteId]) -> Option<(SiteId, SiteId)> {
        let Topology::Edges(edges) = self else { return None };
        copies.iter().find_map(|from| {
            let mut reached = vec![*from];
            let is_next = |reached: &[SiteId], to: SiteId| {
                !reached.contains(&to) && reached.iter().any(|from| edges.contains(&(*from, to)))
            };
            while let Some(next) = copies.iter().copied().find(|to| is_next(&reached, *to)) {
                reached.push(next);
            }
            copies.iter().find(|to| !reached.contains(to)).map(|to| (*from, *to))
        })
    }
}

impl Table {
    /// Its options, if it is leaderless.
    pub fn leaderless(&self) -> Option<&Leaderless> {
        match &self.replication {
            Replication::Leaderless(options) => Some(options),
            Replication::All | Replication::Quorum => None,
        }
    }

    pub(super) fn leaderless_mut(&mut self) -> Option<&mut Leaderless> {
        match &mut self.replication {
            Replication::Leaderless(options) => Some(options),
            Replication::All | Replication::Quorum => None,
        }
    }
}
