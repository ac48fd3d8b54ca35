//! Gathers the evidence with which this node answers the report of a damaged one.

use std::sync::Arc;

use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_node::Node;
use atoll_peers::resets::Examiner;
use atoll_ports::cluster::NodeInfo;
use atoll_protocol::reset::Evidence;

use crate::cluster::process::ThisNode;
use crate::cluster::term::no_coordinator;

fn current_node(process: &ThisNode) -> Result<Arc<Node>> {
    Ok(process.current().ok_or_else(no_coordinator)?.node())
}

#[dyn_async]
impl Examiner for ThisNode {
    async fn examine(&self, node: NodeId) -> Result<Evidence> {
        let data = current_node(self)?.find_copies(node).await?;
        let nodes = self.terms.get().map(|terms| terms.nodes()).unwrap_or_default();
        let voters = nodes.iter().filter(|info| info.is_voter).map(|info| info.node).collect();
        let running = nodes.iter().filter(|info| info.state == NodeInfo::ALIVE).map(|info| info.node).collect();
        Ok(Evidence { voters, running, data })
    }

    async fn retire(&self, node: NodeId) -> Result<()> {
        current_node(self)?.retire_replicas(node).await
    }
}
