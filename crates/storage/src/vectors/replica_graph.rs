//! The graph of one index of one replica, and the keys of the rows for which it may be wrong in a view.
//!
//! Invariant: a row that a view has is either among the view's changed keys, or the graph has it with that vector.
//! Test: `a_view_finds_its_own_versions_of_the_rows`.

use super::graph::{Graph, Precision};
use super::point::Point;
use super::row_graph::{Candidate, RowGraph};
use super::source::Source;
use crate::kv::{Slice, TrackedRange, View};
use atoll_model::vector_search::{GraphState, GraphStatus};
use atoll_model::{FragmentId, VectorIndex};
use parking_lot::{Mutex, RwLock};
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of changed rows beyond which a search reads all rows instead.
const MAX_CHANGED_KEYS: usize = 16_384;

/// The same for the nodes without links. A search compares them all in one call, which cannot be cancelled.
const MAX_UNLINKED_NODES: usize = 1 << 18;

/// What the builder shares with searches.
pub(super) struct ReplicaGraph {
    pub(super) source: Source,
    /// Only the builder changes it.
    pub(super) contents: RwLock<Contents>,
    pub(super) state: Mutex<GraphState>,
}

pub(super) struct Contents {
    pub(super) rows: RowGraph,
    /// `None` until all rows have been read.
    pub(super) changes: Option<Changes>,
}

impl Contents {
    pub(super) fn empty(index: VectorIndex) -> Contents {
        Contents { rows: RowGraph::new(Graph::new(index, Precision::Scaled)), changes: None }
    }
}

/// The writes to a replica around the snapshot that its graph reflects.
pub(super) struct Changes {
    /// The later writes.
    pub(super) log: Arc<TrackedRange>,
    /// The timestamp of the snapshot.
    pub(super) applied_through: u64,
    /// The keys of the latest earlier writes, each with the timestamp of the snapshot that has applied it.
    history: VecDeque<(u64, Slice)>,
    /// The history has all writes after this timestamp.
    history_from: u64,
}

impl Changes {
    pub(super) fn new(log: Arc<TrackedRange>, applied_through: u64) -> Changes {
        Changes { log, applied_through, history: VecDeque::new(), history_from: applied_through }
    }

    /// Records that the graph has the rows of these keys as a later snapshot has them.
    pub(super) fn advance(&mut self, timestamp: u64, keys: Vec<Slice>) {
        self.applied_through = timestamp;
        for key in keys {
            if self.history.len() == MAX_CHANGED_KEYS
                && let Some((forgotten, _)) = self.history.pop_front()
            {
                self.history_from = forgotten;
            }
            self.history.push_back((timestamp, key));
        }
    }
}

/// The result of [`ReplicaGraph::search`].
pub(super) struct Found {
    /// The nearest rows according to the graph, in ascending order.
    pub(super) nearest: Vec<Candidate>,
    /// The keys whose rows may differ in the view, in ascending order.
    pub(super) changed: Vec<Slice>,
    /// The number of those that the builder has yet to apply.
    pub(super) unapplied: usize,
}

impl ReplicaGraph {
    pub(super) fn new(source: Source) -> ReplicaGraph {
        let contents = RwLock::new(Contents::empty(source.index));
        ReplicaGraph { source, contents, state: Mutex::new(GraphState::Building) }
    }

    /// Returns `None` if the graph is not known to be close to the view, or is far from complete.
    pub(super) fn search(&self, view: &View, origin: &Point, breadth: usize) -> Option<Found> {
        let span = self.source.span();
        let mut changed = view.own_keys(&span, MAX_CHANGED_KEYS)?;
        let contents = self.contents.read();
        let complete_through = view.complete_through();
        let changes = contents.changes.as_ref().filter(|changes| changes.history_from <= complete_through)?;
        // Even a write after the view counts, because the builder may have applied it to some rows.
        let logged = changes.log.written_after(&span, changes.applied_through, u64::MAX)?;
        let unapplied = logged.len();
        changed.extend(logged);
        let newer = changes.history.iter().rev().take_while(|(timestamp, _)| *timestamp > complete_through);
        changed.extend(newer.map(|(_, key)| key.clone()));
        let graph = contents.rows.graph();
        if changed.len() > MAX_CHANGED_KEYS || graph.node_count() - graph.linked_count() > MAX_UNLINKED_NODES {
            return None;
        }
        changed.sort_unstable();
        changed.dedup();
        Some(Found { nearest: contents.rows.search(origin, breadth), changed, unapplied })
    }

    pub(super) fn status(&self) -> GraphStatus {
        let contents = self.contents.read();
        let graph = contents.rows.graph();
        let linked = graph.linked_count();
        let log = contents.changes.as_ref().map(|changes| &changes.log);
        let state = match *self.state.lock() {
            // The builder has yet to notice.
            GraphState::Ready if !log.is_some_and(|log| log.is_open()) => GraphState::Building,
            state => state,
        };
        GraphStatus {
            fragment: FragmentId(self.source.fragment),
            index: self.source.index.id,
            state,
            linked: linked as u64,
            pending: (graph.node_count() - linked + log.map_or(0, |log| log.changed_keys())) as u64,
            bytes: contents.rows.bytes() as u64,
        }
    }
}
