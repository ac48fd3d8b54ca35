//! The `atoll.forwarding` setting, which notifies a client that routes its own statements when it has sent one to the
//! wrong node.
//!
//! Invariant: a statement counts as forwarded if it uses a fragment whose serving replicas are all on other nodes. The
//! check runs after the statement has finished, which for a query is after the last row. If the statement is rejected,
//! its transaction fails, so the statement has no effect.

use super::SqlSession;
use super::bound::Bound;
use super::constants::Instance;
use super::statement_stats::ReplicaUsage;
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, NodeId, Result};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Notice, Prepared};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// How a forwarded statement is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Forwarding {
    /// The statement succeeds.
    #[default]
    On,
    /// The statement succeeds with a notice.
    Notice,
    /// The statement fails.
    Off,
}

impl Forwarding {
    /// Parses the setting's value.
    pub(super) fn from_setting(name: &str) -> Forwarding {
        match name {
            "notice" => Forwarding::Notice,
            "off" => Forwarding::Off,
            _ => Forwarding::On,
        }
    }
}

/// A session's forwarding state, created when the first statement is checked.
#[derive(Default)]
pub(super) struct ForwardingState(Option<Arc<NodeState>>);

struct NodeState {
    /// This node's ID, or `None` on a standalone server.
    node: Option<NodeId>,
    /// The notice for the last statement. It is stored in shared state because the statement's result stream may end
    /// outside any call to the session.
    notice: Mutex<Option<Notice>>,
}

impl ForwardingState {
    /// Takes the notice that has not been sent to the client yet.
    pub(super) fn take_notice(&self) -> Option<Notice> {
        self.0.as_ref()?.notice.lock().take()
    }
}

/// The forwarding check for a statement, performed when the statement ends.
struct ForwardingCheck {
    forwarding: Forwarding,
    state: Arc<NodeState>,
    catalog: Arc<Catalog>,
    replica_usage: ReplicaUsage,
    /// The transaction to read replica usage from. Set only if statement statistics, which normally collect the usage,
    /// are disabled.
    usage_source: Option<Weak<dyn Transaction>>,
}

impl SqlSession {
    /// Applies `atoll.forwarding` to a statement's result.
    pub(super) fn apply_forwarding_policy(
        &mut self,
        prepared: &Prepared,
        result: Result<Execution>,
    ) -> Result<Execution> {
        let forwarding = self.settings.forwarding();
        let Some(txn) = self.current.txn().filter(|_| forwarding != Forwarding::On && uses_rows(prepared)) else {
            return result;
        };
        let state = self.forwarded.0.get_or_insert_with(|| {
            let node = self.engine.cluster.nodes().into_iter().find(|node| node.is_local).map(|node| node.node);
            Arc::new(NodeState { node, notice: Mutex::default() })
        });
        let (state, replica_usage) = (state.clone(), self.replica_usage.clone());
        let usage_source = self.engine.statement_stats.is_disabled.then(|| Arc::downgrade(txn));
        let check = ForwardingCheck { forwarding, state, catalog: txn.catalog(), replica_usage, usage_source };
        match result? {
            Execution::Batches { columns, schema, stream, tag } => {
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
            result => check.finish().map(|()| result),
        }
    }
}

/// Returns true for a query, INSERT, UPDATE or DELETE.
fn uses_rows(prepared: &Prepared) -> bool {
    let prepared = prepared.plan.downcast_ref::<Instance>().map_or(prepared, |instance| &*instance.of);
    prepared.plan.downcast_ref::<Bound>().is_some_and(|b| b.kind.uses_rows())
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
        *self.state.notice.lock() =
            Some(Notice { severity: "NOTICE", sqlstate: ErrorKind::NotOwner.sqlstate(), message, hint: None });
        Ok(())
    }

    /// Returns the message for a fragment that is stored only on other nodes. An external database counts as local to
    /// every node.
    fn remote_fragment_message(&self, fragment: FragmentId) -> Option<String> {
        let local_node = self.state.node?;
        let (table, fragment_index) = self.catalog.fragment_by_id(fragment)?;
        let fragment = &table.fragments[fragment_index];
        let remote_node = |site| self.catalog.sites.get(site)?.node().filter(|node| *node != local_node);
        let nodes: Vec<String> =
            fragment.replicas.iter().map(|site| Some(remote_node(site)?.0.to_string())).collect::<Option<_>>()?;
        Some(format!(
            "node {} is not the owner of fragment \"{}\": in catalog version {} it is stored on node {}",
            local_node.0,
            fragment.name,
            self.catalog.version.0,
            nodes.join(" and node ")
        ))
    }
}
