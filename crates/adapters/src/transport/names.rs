//! The name by which a certificate identifies a node.

use atoll_model::NodeId;

/// Returns the subject name that identifies a node in its certificate.
pub(super) fn node_name(node: NodeId) -> String {
    format!("node-{node}")
}
