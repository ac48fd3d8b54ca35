//! Deadlock detection across all lock types (table, catalog and row locks) and all nodes.
//!
//! The store detects cycles that consist only of its row locks, when a wait begins (`storage/kv/locks.rs`). Other
//! cycles involve table locks or several participants, and may include transactions on several nodes. A transaction
//! that has waited for a while therefore checks periodically whether it is part of a cycle. Each check builds a
//! wait-for graph from the current lock holders and waiters. It asks only the nodes to which the transaction's waits
//! lead, unless they lead to a cluster-wide lock.
//!
//! A transaction that works for another one is merged with it, because the other waits for it but runs no checks.
//!
//! Invariant: one member of each cycle is aborted. Checks by waiters on this node's table locks run one at a time, so
//! that later checks see that the cycle is broken. In any other cycle the victim is the member with the highest
//! `WaitForGraph::rank`. Such a cycle must be observed twice, because nodes are sampled at slightly different times.
//! Tests: `resolves_deadlock_across_nodes`, `table_locks_exclude_readers_and_writers`.

mod directory;
mod graph;

pub(crate) use directory::WaiterDirectory;
pub(crate) use graph::{ClusterTxnId, TxnClusterLocks, TxnWaits};

use super::active_transactions::ActiveTransactions;
use super::table_locks::TableLockManager;
use crate::cluster::term::wire::DirectoryRequest;
use crate::cluster::term::{ClusterLock, NodeRequest, Resource, Term};
use crate::coordinator::Coordinator;
use crate::metadata::prepared_registry;
use atoll_model::{Error, ErrorKind, NodeId, ParticipantId, RelationId, Result, probes};
use atoll_ports::join::join_all;
use atoll_ports::site::{COMMIT_IN_PROGRESS, Site};
use futures::join;
use graph::{LockOwner, WaitForGraph};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// Time that a call waits before the first deadlock check.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(100);

/// Maximum interval between checks. The interval grows because many transactions may be waiting for the same one.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Wait time after which a check also queries external databases for their lock waits, which is more expensive than a
/// local check.
const SITE_QUERY_DELAY: Duration = Duration::from_millis(300);

/// Timeout for querying the lock waits of an external database.
const SITE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// What the transactions of all nodes wait for.
pub(crate) struct ClusterWaits {
    /// The pairs of a lock's waiter and holder.
    pub(crate) locks: BTreeSet<(ClusterTxnId, ClusterTxnId)>,
    /// The transactions that wait for the outcome of a commit, each with a participant at which it waits.
    pub(crate) commits: BTreeSet<(ClusterTxnId, ParticipantId)>,
    /// The requests for cluster-wide locks that another transaction blocks.
    pub(crate) blocked_requests: Vec<(ClusterTxnId, ClusterLock)>,
}

/// Builds the wait-for graph and finds cycles in it.
#[derive(Clone, Copy)]
pub(crate) struct DeadlockDetector<'a> {
    pub(crate) coordinator: &'a Coordinator,
    pub(crate) home: &'a dyn Site,
    pub(crate) table_locks: &'a TableLockManager,
    pub(crate) active: &'a ActiveTransactions,
    pub(crate) waiters: &'a WaiterDirectory,
    pub(crate) term: Option<&'a Term>,
}

impl DeadlockDetector<'_> {
    /// Returns true if a transaction that waits for a table or catalog lock is deadlocked. If so, removes its wait from
    /// the graph.
    pub(crate) fn detect_local_deadlock(&self, start: u64) -> bool {
        let _guard = self.table_locks.deadlock_check.lock();
        let graph = WaitForGraph { waits: self.local_waits(), ..WaitForGraph::default() };
        let is_deadlocked = graph.is_in_cycle((self.coordinator.me(), self.active.principal_of(start)), |_| true);
        if is_deadlocked {
            self.table_locks.cancel_wait(start);
        }
        is_deadlocked
    }

    /// Returns the lock waits of this node's transactions.
    pub(crate) fn local_waits(&self) -> Vec<TxnWaits> {
        let me = self.coordinator.me();
        let active = self.active.all();
        let yielding: Vec<u64> = active.iter().filter(|txn| txn.is_yielding()).map(|txn| txn.number()).collect();
        let mut all: BTreeMap<u64, TxnWaits> = BTreeMap::new();
        for txn in &active {
            let waits = all.entry(txn.principal()).or_insert_with(|| TxnWaits {
                txn: (me, txn.principal()),
                owners: vec![],
                blocked_by: vec![],
                table_blockers: vec![],
            });
            for (participant, branch) in txn.open_branches() {
                waits.owners.push((participant, branch.lock_owner()));
                waits.blocked_by.extend(branch.blocked_by().into_iter().map(|owner| (participant, owner)));
            }
            waits
                .blocked_by
                .extend(txn.commit_waits().into_iter().map(|participant| (participant, COMMIT_IN_PROGRESS)));
            let blockers = self.table_locks.blockers(txn.number()).into_iter();
            let blockers = blockers.filter(|blocker| !yielding.contains(blocker));
            waits.table_blockers.extend(blockers.map(|blocker| self.active.principal_of(blocker)));
        }
        all.into_values().collect()
    }

    /// Returns true if a transaction of this node waits for a row lock or a table lock of `txn`.
    pub(crate) fn is_blocking(&self, txn: u64) -> bool {
        let txn = self.active.principal_of(txn);
        let waits = self.local_waits();
        let Some(holder) = waits.iter().find(|waits| waits.txn.1 == txn) else { return false };
        // A branch that has not opened yet reports the same owner as a wait for a commit.
        let is_held = |owner: &LockOwner| owner.1 != COMMIT_IN_PROGRESS && holder.owners.contains(owner);
        let mut others = waits.iter().filter(|waiter| waiter.txn != holder.txn);
        others.any(|waiter| waiter.table_blockers.contains(&txn) || waiter.blocked_by.iter().any(is_held))
    }

    /// Like [`Self::is_blocking`], for the transactions of all nodes that respond. It queries only the sites of `txn`.
    pub(crate) async fn is_blocking_on_any_node(&self, txn: u64) -> bool {
        let me = (self.coordinator.me(), self.active.principal_of(txn));
        let mut graph = self.local_graph();
        self.add_remote_waits(&mut graph, None).await;
        let own_waits = graph.waits.iter().filter(|waits| waits.txn == me);
        let participants: BTreeSet<ParticipantId> = own_waits.flat_map(TxnWaits::participants).collect();
        graph.site_waits = self.waits_at_sites(participants.into_iter()).await;
        let blockers = graph.blockers();
        graph.waits.iter().any(|waits| waits.txn != me && blockers(waits.txn).contains(&me))
    }

    fn local_graph(&self) -> WaitForGraph {
        WaitForGraph { waits: self.local_waits(), cluster_locks: self.local_cluster_locks(), site_waits: vec![] }
    }

    /// Returns the cluster-wide locks that this node's transactions hold and wait for.
    pub(crate) fn local_cluster_locks(&self) -> Vec<TxnClusterLocks> {
        let me = self.coordinator.me();
        let mut all: BTreeMap<u64, TxnClusterLocks> = BTreeMap::new();
        for txn in self.active.all() {
            let (held, requested) = txn.cluster_locks();
            let locks = all.entry(txn.principal()).or_insert_with(|| TxnClusterLocks {
                txn: (me, txn.principal()),
                held: vec![],
                requested: None,
            });
            if !txn.is_yielding() {
                locks.held.extend(held);
            }
            // A request outlives its transaction, so it counts even if that transaction yields.
            locks.requested = locks.requested.or(requested);
        }
        all.into_values().collect()
    }

    /// Runs a call that may block, and aborts it if the transaction is chosen as a deadlock victim. This future has
    /// room for `call` twice, so a frequent caller should pin it first.
    ///
    /// # Errors
    /// `Deadlock`, or any error from the call.
    pub(crate) async fn with_deadlock_detection<T>(self, txn: u64, call: impl Future<Output = Result<T>>) -> Result<T> {
        // Pinning first keeps a further copy of the call out of this future.
        let call = pin!(call);
        tokio::select! {
            biased;
            result = call => result,
            error = self.wait_until_victim(txn) => Err(error),
        }
    }

    async fn wait_until_victim(self, txn: u64) -> Error {
        let mut interval = FIRST_CHECK_DELAY;
        let started_at = Instant::now();
        tokio::time::sleep(interval / 2).await;
        let _registered = self.active.long_calls.register(txn, started_at);
        if self.coordinator.has_single_participant() {
            // The store and the waiters for table locks find all cycles.
            return std::future::pending().await;
        }
        loop {
            let blockers = self.count_row_blockers(txn);
            tokio::time::sleep(interval / 2).await;
            // A check reads the waits of all transactions. The many waiters for a hot row need none while they advance.
            if self.count_row_blockers(txn) >= blockers {
                let query_sites = started_at.elapsed() >= SITE_QUERY_DELAY;
                let check = || Box::pin(self.is_deadlock_victim(txn, query_sites));
                if check().await && check().await {
                    probes::rare("deadlock: a cycle across participants has a victim");
                    return Error::new(ErrorKind::Deadlock, "deadlock detected")
                        .detail(
                            "This transaction and others are waiting for each other's locks on several sites or nodes.",
                        )
                        .hint("Retry the transaction.");
                }
                interval = (2 * interval).min(MAX_CHECK_INTERVAL);
            }
            tokio::time::sleep(interval / 2).await;
        }
    }

    fn count_row_blockers(&self, txn: u64) -> usize {
        let branches = self.active.get(txn).map(|txn| txn.open_branches()).unwrap_or_default();
        branches.iter().map(|(_, branch)| branch.blocked_by().len()).sum()
    }

    async fn is_deadlock_victim(&self, txn: u64, query_sites: bool) -> bool {
        let me = (self.coordinator.me(), self.active.principal_of(txn));
        let mut graph = self.local_graph();
        let mut queried = BTreeSet::new();
        if query_sites {
            let own_waits = graph.waits.iter().filter(|waits| waits.txn == me);
            queried = own_waits.flat_map(TxnWaits::participants).collect();
            graph.site_waits = self.waits_at_sites(queried.iter().copied()).await;
        }
        if !graph.is_waiting(me) {
            return false;
        }
        let queried = query_sites.then_some(queried);
        if let Some(term) = self.term
            && let Some(graph) = self.follow_waits(term, me, graph.clone(), queried.clone()).await
        {
            return graph.is_victim(me);
        }
        self.add_remote_waits(&mut graph, queried.as_ref()).await;
        if graph.has_cluster_lock_conflict(me)
            && let Some(waiter) = self.active.get(txn)
        {
            waiter.record_cluster_lock_conflict();
        }
        graph.is_victim(me)
    }

    /// Extends the local graph along the waits that begin at `start`. Returns `None` if all nodes must be asked.
    /// `queried` is as for [`Self::add_remote_waits`].
    async fn follow_waits(
        &self,
        term: &Term,
        start: ClusterTxnId,
        mut graph: WaitForGraph,
        mut queried: Option<BTreeSet<ParticipantId>>,
    ) -> Option<WaitForGraph> {
        let own = graph.waits.iter().find(|waits| waits.txn == start)?.owners.clone();
        self.waiters.call(term, DirectoryRequest::Register, own).await.ok()?;
        let mut asked = BTreeSet::from([term.me().node]);
        let mut looked_up = BTreeSet::new();
        loop {
            let mut frontier = graph.frontier(start);
            if frontier.has_cluster_lock {
                return None;
            }
            frontier.owners.retain(|owner| looked_up.insert(*owner));
            frontier.participants.retain(|id| queried.as_mut().is_some_and(|queried| queried.insert(*id)));
            if frontier.owners.is_empty() && frontier.participants.is_empty() {
                return Some(graph);
            }
            graph.site_waits.extend(self.waits_at_sites(frontier.participants.into_iter()).await);
            let owners = frontier.owners.into_iter().collect();
            let mut nodes = self.waiters.call(term, DirectoryRequest::Find, owners).await.ok()?;
            nodes.retain(|node| asked.insert(*node));
            add_waits_of_nodes(term, nodes, &mut graph).await;
        }
    }

    /// Returns the transactions on all nodes that hold a lock on any of `tables`.
    pub(crate) async fn writers(&self, tables: &[RelationId]) -> BTreeSet<ClusterTxnId> {
        let mut graph = WaitForGraph { cluster_locks: self.local_cluster_locks(), ..WaitForGraph::default() };
        self.add_remote_waits(&mut graph, None).await;
        let mut prepared = prepared_registry::list_local(self.home).await.unwrap_or_default();
        prepared.retain(|record| record.written.iter().any(|id| tables.contains(id)));
        let prepared = prepared.iter().map(|record| (record.node, record.info.transaction));
        let holds = |locks: &&TxnClusterLocks| {
            locks.held.iter().any(|(own, _)| matches!(own, Resource::Table(id) if tables.contains(id)))
        };
        graph.cluster_locks.iter().filter(holds).map(|locks| locks.txn).chain(prepared).collect()
    }

    /// Returns the waits across all nodes and sites.
    pub(crate) async fn all_waits(&self) -> ClusterWaits {
        let mut graph = self.local_graph();
        self.add_remote_waits(&mut graph, Some(&BTreeSet::new())).await;
        let blockers = graph.blockers();
        let owners: BTreeSet<LockOwner> = graph.waits.iter().flat_map(|waits| &waits.owners).copied().collect();
        let requests = graph.cluster_locks.iter().filter_map(|locks| Some((locks.txn, locks.requested?)));
        let blocked_requests = requests.filter(|(txn, _)| graph.has_cluster_lock_conflict(*txn)).collect();
        let mut all = ClusterWaits { locks: BTreeSet::new(), commits: BTreeSet::new(), blocked_requests };
        for waits in &graph.waits {
            all.locks.extend(blockers(waits.txn).into_iter().map(|holder| (waits.txn, holder)));
            // A lock that no open transaction owns belongs to a prepared one.
            let commits = waits.blocked_by.iter().filter(|blocker| !owners.contains(*blocker));
            all.commits.extend(commits.map(|(participant, _)| (waits.txn, *participant)));
        }
        all
    }

    /// Adds the waits on other nodes, and on the sites that are not in `queried`. If `queried` is `None`, no site is
    /// queried.
    async fn add_remote_waits(&self, graph: &mut WaitForGraph, queried: Option<&BTreeSet<ParticipantId>>) {
        if let Some(term) = self.term {
            let nodes = term.other_members().iter().map(|member| member.node).collect();
            add_waits_of_nodes(term, nodes, graph).await;
        }
        if let Some(queried) = queried {
            let others: BTreeSet<_> = graph.waits.iter().flat_map(TxnWaits::participants).collect();
            graph.site_waits.extend(self.waits_at_sites(others.difference(queried).copied()).await);
        }
    }

    /// Returns the pairs of waiter and holder at `participants`. Cycles through an unresponsive participant are not
    /// detected, and end with `lock_timeout`.
    async fn waits_at_sites(&self, participants: impl Iterator<Item = ParticipantId>) -> Vec<(LockOwner, LockOwner)> {
        let queries = participants.filter_map(|p| Some((p, self.coordinator.site(p)?))).map(async |(p, site)| {
            let edges = match tokio::time::timeout(SITE_QUERY_TIMEOUT, site.waits()).await {
                Ok(Ok(edges)) => edges,
                Ok(Err(error)) => {
                    tracing::debug!(participant = %p, %error, "could not query the lock waits of a site");
                    vec![]
                }
                Err(_) => vec![],
            };
            edges.into_iter().map(|(waits, holder)| ((p, waits), (p, holder))).collect::<Vec<_>>()
        });
        join_all(queries).await.concat()
    }
}

/// Returns the transactions of the other nodes that hold a lock on any of `tables`, each with that table. A node that
/// does not respond contributes none.
pub(crate) async fn remote_table_holders(term: &Term, tables: &[RelationId]) -> Vec<(RelationId, ClusterTxnId)> {
    let request = NodeRequest::ClusterLocks;
    let mut calls = Vec::new();
    for member in term.other_members() {
        calls.push(term.call::<Vec<TxnClusterLocks>>(member.node, &request));
    }
    let mut holders = Vec::new();
    for locks in join_all(calls).await.into_iter().flatten().flatten() {
        for (resource, _) in &locks.held {
            if let Resource::Table(table) = resource
                && tables.contains(table)
            {
                holders.push((*table, locks.txn));
            }
        }
    }
    holders
}

/// Adds the waits on other nodes. An unresponsive node contributes no edges, so cycles through it are not detected.
async fn add_waits_of_nodes(term: &Term, nodes: BTreeSet<NodeId>, graph: &mut WaitForGraph) {
    let queries = nodes.into_iter().map(|node| async move {
        let waits = NodeRequest::Waits;
        let locks = NodeRequest::ClusterLocks;
        join!(term.call::<Vec<TxnWaits>>(node, &waits), term.call::<Vec<TxnClusterLocks>>(node, &locks))
    });
    for (waits, cluster_locks) in join_all(queries).await {
        graph.waits.extend(waits.unwrap_or_default());
        graph.cluster_locks.extend(cluster_locks.unwrap_or_default());
    }
}
