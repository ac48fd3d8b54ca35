//! Searches of a vector index, as a scan passes them to the store that has the graph, and the state of that graph.
//!
//! A search takes the place of the lower bound of a scan. The scan returns every row of the fragment once, roughly in
//! the order of its distance from the origin. Its first column is replaced by an `Int4` that grows with that distance.

use crate::{FragmentId, IndexId, Value};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// A search for the rows that are nearest to a vector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VectorSearch {
    /// The vector, in the binary format of its type.
    pub origin: Vec<u8>,
    /// The number of candidates that the first search of a graph keeps. More take longer, and miss fewer near rows.
    pub breadth: u32,
}

impl VectorSearch {
    /// Returns the lower bound of a scan that performs the search.
    pub fn to_bound(&self) -> Bound<Vec<Value>> {
        Bound::Included(vec![Value::Bytea(self.origin.clone()), Value::Int8(self.breadth.into())])
    }

    /// Returns the search in the lower bound of a scan of a vector index.
    pub fn from_bound(bound: &Bound<Vec<Value>>) -> Option<VectorSearch> {
        let Bound::Included(values) = bound else { return None };
        let [Value::Bytea(origin), Value::Int8(breadth)] = values.as_slice() else { return None };
        Some(VectorSearch { origin: origin.clone(), breadth: u32::try_from(*breadth).ok()? })
    }
}

/// How far a replica has come with a graph. Searches are correct in every state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum GraphState {
    /// The rows are being read, or their vectors linked.
    Building,
    /// Only later changes remain to be linked.
    Ready,
    /// The graph does not fit in the node's memory for graphs.
    OutOfMemory,
    /// The build has failed, and will be tried again.
    Failed,
}

impl GraphState {
    /// Returns the name that `atoll.vector_indexes` shows.
    pub fn name(self) -> &'static str {
        match self {
            GraphState::Building => "building",
            GraphState::Ready => "ready",
            GraphState::OutOfMemory => "out of memory",
            GraphState::Failed => "failed",
        }
    }
}

/// The graph that one replica has for one index.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GraphStatus {
    /// The replica's fragment.
    pub fragment: FragmentId,
    /// The index.
    pub index: IndexId,
    /// The state.
    pub state: GraphState,
    /// The number of distinct vectors that are linked, including those that no row has any more.
    pub linked: u64,
    /// The number of vectors and changed rows that each search compares one by one.
    pub pending: u64,
    /// The memory that the graph takes.
    pub bytes: u64,
}
