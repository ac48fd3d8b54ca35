//! The `atoll.forwarding` setting, which notifies a client that routes its own statements when it has sent one to the
//! wrong node.
//!
//! Invariant: a statement counts as forwarded if it uses a fragment whose serving replicas are all on other nodes. The
//! check runs after the statement has finished, which for a query is after the last row. If the statement is rejected,
//! its transaction fails, so the statement has no effect.

use super::block::TransactionBlock;
use crate::settings::Forwarding;
use crate::statement::SessionState;
use crate::stats::ReplicaUsage;
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, NodeId, Result, SiteId};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::Execution;
use futures::{StreamExt, stream};
use std::sync::{Arc, OnceLock, Weak};

/// Applies `atoll.forwarding` to the statements of a session.
#[derive(Default)]
pub(super) struct ForwardingPolicy {
    /// This node's ID, or `None` on a standalone server.
    node: OnceLock<Option<NodeId>>,
}

impl ForwardingPolicy {
    /// Checks the result of a query or a change.
    pub(super) fn apply(
        &self,
        block: &TransactionBlock,
        usage: &ReplicaUsage,
        execution: Execution,
    ) -> Result<Execution> {
        let forwarding = block.settings().forwarding();
        let shared = block.shared();
        let Some(txn) = block.current.txn().filter(|_| forwarding != Forwarding::On) else { return Ok(execution) };
        let local_node = || shared.cluster.nodes().into_iter().find(|node| node.is_local).map(|node| node.node);
        let check = ForwardingCheck {
            forwarding,
            node: *self.node.get_or_init(local_node),
            session: block.state.clone(),
            catalog: txn.catalog(),
            replica_usage: usage.clone(),
            usage_source: shared.statement_stats.is_disabled.then(|| Arc::downgrade(txn)),
        };
        let Execution::Batches { columns, schema, stream, tag } = execution else {
            return check.finish().map(|()| execution);
        };
        let batches = stream::unfold(Some((stream, check)), |rest| async move {
            let (mut batches, check) = rest?;
            if let Some(batch) = batches.next().await {
                return Some((batch, Some((batches, check))));
            }
            // Dropping the stream records the replicas that it used.
            drop(batches);
            check.finish().err().map(|error| (Err(error), None))
        });
        Ok(Execution::Batches { columns, schema, stream: batches.fuse().boxed(), tag })
    }
}

/// The forwarding check for a statement, performed when the statement ends.
struct ForwardingCheck {
    forwarding: Forwarding,
    node: Option<NodeId>,
    session: Arc<SessionState>,
    catalog: Arc<Catalog>,
    replica_usage: ReplicaUsage,
    /// The transaction to read replica usage from. Set only if statement statistics, which normally collect the usage,
    /// are disabled.
    usage_source: Option<Weak<dyn Transaction>>,
}

impl ForwardingCheck {
    fn finish(self) -> Result<()> {
        let mut replica_usage = self.replica_usage.lock();
        if let Some(txn) = self.usage_source.as_ref().and_then(Weak::upgrade) {
            *replica_usage = txn.take_replica_accesses();
        }
        let Some(message) = replica_usage.iter().find_map(|access| self.remote_fragment_message(access.fragment))
        else {
            return Ok(());
        };
        if self.forwarding == Forwarding::Off {
            return Err(Error::new(ErrorKind::NotOwner, message)
                .hint("Connect to a node that stores the fragment, or set atoll.forwarding to on."));
        }
        self.session.requested_notice(ErrorKind::NotOwner.sqlstate(), message);
        Ok(())
    }

    /// Returns the message for a fragment that is stored only on other nodes. An external database counts as local to
    /// every node, and a default group as local to its preferred leader.
    fn remote_fragment_message(&self, fragment: FragmentId) -> Option<String> {
        let local_node = self.node?;
        let (table, fragment_index) = self.catalog.placement().fragment_by_id(fragment)?;
        let fragment = &table.fragments[fragment_index];
        let remote_node = |site: &SiteId| {
            self.catalog
                .sites()
                .get(&self.catalog.sites().preferred_site(*site))?
                .node()
                .filter(|node| *node != local_node)
        };
        let nodes: Vec<String> =
            fragment.replicas.iter().map(|site| Some(remote_node(site)?.0.to_string())).collect::<Option<_>>()?;
        Some(format!(
            "node {} is not the owner of fragment \"{}\": in catalog version {} it is stored on node {}",
            local_node.0,
            fragment.name,
            self.catalog.version().0,
            nodes.join(" and node ")
        ))
    }
}
