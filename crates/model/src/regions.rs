//! The regions of a cluster's nodes.
//!
//! Regions guide placement and the choice among replicas. A node may change its region with a restart, and the other
//! nodes learn that at different times, so the result of a transaction must not depend on them.

use crate::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MAX_NAME_BYTES: usize = 40;

/// Returns true if `name` has 1 to 40 lower-case letters, digits, hyphens and underscores, and begins with a letter.
/// Options use `none` for no region.
pub fn is_region_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    name != "none"
        && name.len() <= MAX_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(is_allowed)
}

/// The region of a node, and its purpose there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRegion {
    /// The region's name.
    pub name: String,
    /// True if the node only votes, and stores no rows.
    pub is_witness: bool,
}

/// The regions of the members of a cluster, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Regions {
    local_node: Option<NodeId>,
    nodes: BTreeMap<NodeId, NodeRegion>,
}

impl Regions {
    /// Creates the knowledge of `local_node`. Nodes without a region are absent from `nodes`.
    pub fn new(local_node: NodeId, nodes: BTreeMap<NodeId, NodeRegion>) -> Regions {
        Regions { local_node: Some(local_node), nodes }
    }

    /// Returns true if no node has a region.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the region of a node.
    pub fn of(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node).map(|region| region.name.as_str())
    }

    /// Returns the region of this node.
    pub fn local(&self) -> Option<&str> {
        self.of(self.local_node?)
    }

    /// Returns true if `node` is in the region of this node, or neither has one.
    pub fn is_near(&self, node: NodeId) -> bool {
        self.of(node) == self.local()
    }

    /// Returns true if the node only votes, and stores no rows.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|region| region.is_witness)
    }

    /// Returns the regions that can store rows.
    pub fn names(&self) -> BTreeSet<&str> {
        self.nodes.values().filter(|region| !region.is_witness).map(|region| region.name.as_str()).collect()
    }

    /// Returns true if the region has a node that can store rows.
    pub fn contains(&self, name: &str) -> bool {
        self.nodes_in(name).next().is_some()
    }

    /// Returns the nodes of a region that can store rows.
    pub fn nodes_in<'a>(&'a self, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes.iter().filter(move |(_, region)| region.name == name && !region.is_witness).map(|(node, _)| *node)
    }

    /// Returns true if the nodes, witnesses included, are in more than one region.
    pub fn are_several(&self) -> bool {
        let mut names = self.nodes.values().map(|region| &region.name);
        names.next().is_some_and(|first| names.any(|name| name != first))
    }
}
