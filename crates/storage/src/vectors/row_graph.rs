//! A graph, together with the rows that have each of its vectors. A node without rows is *dead*: searches pass through
//! it, but do not return it.

use super::graph::{Graph, NodeId};
use super::point::{Distance, Point};
use fjall::Slice;
use std::collections::{BTreeMap, BTreeSet};

/// The approximate memory of a row apart from its key, in bytes.
const ROW_BYTES: usize = 112;

/// The storage key of a row, with its distance from some point.
pub(super) type Candidate = (Distance, Slice);

pub(super) struct RowGraph {
    graph: Graph,
    node_of: BTreeMap<Slice, NodeId>,
    /// The same pairs, by node.
    rows: BTreeSet<(NodeId, Slice)>,
    /// The number of rows of each node.
    row_counts: Vec<u32>,
    live_nodes: usize,
    row_bytes: usize,
}

impl RowGraph {
    /// Starts without rows.
    pub(super) fn new(graph: Graph) -> RowGraph {
        let row_counts = vec![0; graph.node_count()];
        RowGraph { graph, node_of: BTreeMap::new(), rows: BTreeSet::new(), row_counts, live_nodes: 0, row_bytes: 0 }
    }

    pub(super) fn graph(&self) -> &Graph {
        &self.graph
    }

    pub(super) fn into_graph(self) -> Graph {
        self.graph
    }

    pub(super) fn live_nodes(&self) -> usize {
        self.live_nodes
    }

    pub(super) fn is_live(&self, id: NodeId) -> bool {
        self.row_counts[id as usize] > 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.graph.bytes() + self.row_bytes
    }

    /// Returns the memory for each row, if no node were dead.
    pub(super) fn bytes_per_row(&self) -> usize {
        self.bytes() / self.graph.node_count().max(self.node_of.len()).max(1)
    }

    /// Records the vector that a row has now. `None` also stands for a row that does not exist.
    pub(super) fn set(&mut self, key: &[u8], point: Option<Point>) {
        // A key from a scan would keep its whole block in memory.
        let key = Slice::new(key);
        if let Some(old) = self.node_of.remove(&key) {
            self.rows.remove(&(old, key.clone()));
            self.row_counts[old as usize] -= 1;
            self.live_nodes -= usize::from(self.row_counts[old as usize] == 0);
            self.row_bytes -= ROW_BYTES + key.len();
        }
        let Some(point) = point else { return };
        let new = self.graph.add(point);
        self.row_counts.resize(self.graph.node_count(), 0);
        self.live_nodes += usize::from(self.row_counts[new as usize] == 0);
        self.row_counts[new as usize] += 1;
        self.row_bytes += ROW_BYTES + key.len();
        self.rows.insert((new, key.clone()));
        self.node_of.insert(key, new);
    }

    /// Returns the same rows in another graph, which gets the vectors that it lacks.
    pub(super) fn copied_to(&self, graph: Graph) -> RowGraph {
        let mut copy = RowGraph::new(graph);
        for (key, node) in &self.node_of {
            copy.set(key, Some(self.graph.point(*node).clone()));
        }
        copy
    }

    /// Returns up to `breadth` rows that are near a point, in ascending order.
    pub(super) fn search(&self, origin: &Point, breadth: usize) -> Vec<Candidate> {
        let mut found = Vec::new();
        for (distance, node) in self.graph.search(origin, breadth, &|id| self.is_live(id)) {
            let rows = self.rows.range((node, Slice::empty())..).take_while(|(own, _)| *own == node);
            let room = breadth - found.len();
            found.extend(rows.take(room).map(|(_, key)| (distance, key.clone())));
        }
        found
    }
}
