//! The nodes that the operator of a scenario keeps running.
//!
//! Invariant: a number is used for one node only, so a retired node never returns.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The most nodes that run at a time.
pub const MAX_NODES: u16 = 7;

/// The scenario starts a process for each node of the roster, restarts it after a fault, and stops it once it is
/// retired.
pub struct Roster(Mutex<State>);

struct State {
    nodes: BTreeSet<u16>,
    /// The nodes that are leaving or have left.
    dismissed: BTreeSet<u16>,
    last_node: u16,
}

impl Roster {
    pub fn new(nodes: u16) -> Roster {
        Roster(Mutex::new(State { nodes: (1..=nodes).collect(), dismissed: BTreeSet::new(), last_node: nodes }))
    }

    pub fn nodes(&self) -> Vec<u16> {
        self.0.lock().nodes.iter().copied().collect()
    }

    /// Returns the nodes that are not about to leave.
    pub fn staying(&self) -> Vec<u16> {
        let state = self.0.lock();
        state.nodes.difference(&state.dismissed).copied().collect()
    }

    pub fn has_dismissed_any(&self) -> bool {
        !self.0.lock().dismissed.is_empty()
    }

    /// Adds a node with an empty disk, which joins through the others. Returns its number.
    pub fn add(&self) -> u16 {
        let mut state = self.0.lock();
        state.last_node += 1;
        let node = state.last_node;
        state.nodes.insert(node);
        node
    }

    /// Declares that a node may be removed from the cluster at any moment. It keeps running.
    pub fn dismiss(&self, node: u16) {
        self.0.lock().dismissed.insert(node);
    }

    /// Stops a node for good. The caller must also remove it from the cluster.
    pub fn retire(&self, node: u16) {
        self.dismiss(node);
        self.0.lock().nodes.remove(&node);
    }
}
