//! Deadlock detection across all lock types (table, catalog and row locks) and all nodes.
//!
//! The store detects cycles that consist only of its row locks, when a wait begins (`storage/kv/locks.rs`). Other
//! cycles involve table locks or several participants, and may include transactions on several nodes. A transaction
//! that has waited for a while therefore checks periodically whether it is part of a cycle. Each check builds a
//! wait-for graph from the current lock holders and waiters, like one pass of a centralized detector (Özsu & Valduriez,
//! section 5.2.3).
//!
//! Invariant: one member of each cycle is aborted. Checks by waiters on this node's table locks run one at a time, so
//! that later checks see that the cycle is broken. In any other cycle the victim is the member with the highest
//! [`WaitForGraph::rank`]. Such a cycle must be observed twice, because nodes are sampled at slightly different times.

use crate::active_transactions::{ActiveTransaction, ActiveTransactions};
use crate::coordinator::Coordinator;
use crate::table_locks::TableLockManager;
use crate::term::{ClusterLock, NodeRequest, Resource, Term};
use atoll_model::{Error, ErrorKind, ParticipantId, Result};
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use futures::future::join_all;
use futures::join;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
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

/// Identifies a transaction in the cluster.
pub(crate) type ClusterTxnId = (Incarnation, u64);

/// A lock owner at a participant, identified by the ID that the participant uses.
type LockOwner = (ParticipantId, u64);

/// A transaction's lock owner IDs, and the owners that block it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TxnWaits {
    txn: ClusterTxnId,
    owners: Vec<LockOwner>,
    blocked_by: Vec<LockOwner>,
    /// Transactions on the same node that block this transaction on a table lock.
    table_blockers: Vec<u64>,
}

/// The cluster-wide locks that a transaction holds and waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TxnClusterLocks {
    txn: ClusterTxnId,
    held: Vec<ClusterLock>,
    requested: Option<ClusterLock>,
}

/// A snapshot of the wait-for graph.
#[derive(Default)]
struct WaitForGraph {
    waits: Vec<TxnWaits>,
    cluster_locks: Vec<TxnClusterLocks>,
    /// Pairs of waiter and holder at sites that must be queried for their lock waits.
    site_waits: Vec<(LockOwner, LockOwner)>,
}

/// Builds the wait-for graph and finds cycles in it.
#[derive(Clone, Copy)]
pub(crate) struct DeadlockDetector<'a> {
    pub(crate) coordinator: &'a Coordinator,
    pub(crate) table_locks: &'a TableLockManager,
    pub(crate) active: &'a ActiveTransactions,
    pub(crate) term: Option<&'a Term>,
}

impl DeadlockDetector<'_> {
    /// Returns true if a transaction that waits for a table or catalog lock is deadlocked. If so, removes its wait from
    /// the graph.
    pub(crate) fn detect_local_deadlock(&self, start: u64) -> bool {
        let _guard = self.table_locks.deadlock_check.lock();
        let graph = WaitForGraph { waits: self.local_waits(), ..WaitForGraph::default() };
        let is_deadlocked = graph.is_in_cycle((self.coordinator.me(), start), |_| true);
        if is_deadlocked {
            self.table_locks.cancel_wait(start);
        }
        is_deadlocked
    }

    /// Returns the lock waits of this node's transactions.
    pub(crate) fn local_waits(&self) -> Vec<TxnWaits> {
        let me = self.coordinator.me();
        let waits = |txn: &Arc<dyn ActiveTransaction>| {
            let branches = txn.open_branches();
            let blocked = branches.iter().flat_map(|(p, branch)| branch.blocked_by().into_iter().map(|by| (*p, by)));
            TxnWaits {
                txn: (me, txn.number()),
                owners: branches.iter().map(|(p, branch)| (*p, branch.lock_owner())).collect(),
                blocked_by: blocked.collect(),
                table_blockers: self.table_locks.blockers(txn.number()),
            }
        };
        self.active.all().iter().map(waits).collect()
    }

    /// Returns the cluster-wide locks that this node's transactions hold and wait for.
    pub(crate) fn local_cluster_locks(&self) -> Vec<TxnClusterLocks> {
        let me = self.coordinator.me();
        let cluster_locks = |txn: &Arc<dyn ActiveTransaction>| {
            let (held, requested) = txn.cluster_locks();
            TxnClusterLocks { txn: (me, txn.number()), held, requested }
        };
        self.active.all().iter().map(cluster_locks).collect()
    }

    /// Runs a call that may block, and aborts it if the transaction is chosen as a deadlock victim.
    ///
    /// # Errors
    /// `Deadlock`, or any error from the call.
    pub(crate) async fn with_deadlock_detection<T>(self, txn: u64, call: impl Future<Output = Result<T>>) -> Result<T> {
        if self.coordinator.has_single_participant() {
            return call.await;
        }
        let (mut call, mut interval, started_at) = (pin!(call), FIRST_CHECK_DELAY, Instant::now());
        loop {
            tokio::select! {
                biased;
                result = &mut call => return result,
                () = tokio::time::sleep(interval) => {}
            }
            let query_sites = started_at.elapsed() >= SITE_QUERY_DELAY;
            if self.is_deadlock_victim(txn, query_sites).await && self.is_deadlock_victim(txn, query_sites).await {
                return Err(Error::new(ErrorKind::Deadlock, "deadlock detected")
                    .detail("This transaction and others are waiting for each other's locks on several sites or nodes.")
                    .hint("Retry the transaction."));
            }
            interval = (2 * interval).min(MAX_CHECK_INTERVAL);
        }
    }

    async fn is_deadlock_victim(&self, txn: u64, query_sites: bool) -> bool {
        let me = (self.coordinator.me(), txn);
        let mut graph =
            WaitForGraph { waits: self.local_waits(), cluster_locks: self.local_cluster_locks(), site_waits: vec![] };
        let mut queried = BTreeSet::new();
        if query_sites {
            let own_waits = graph.waits.iter().filter(|waits| waits.txn == me);
            queried = own_waits.flat_map(TxnWaits::participants).collect();
            graph.site_waits = self.waits_at_sites(queried.iter().copied()).await;
        }
        if !graph.is_waiting(me) {
            return false;
        }
        self.add_remote_waits(&mut graph, query_sites.then_some(&queried)).await;
        graph.is_victim(me)
    }

    /// Returns the transactions on all nodes that hold a cluster-wide lock.
    pub(crate) async fn holders(&self, resource: Resource) -> BTreeSet<ClusterTxnId> {
        let mut graph = WaitForGraph { cluster_locks: self.local_cluster_locks(), ..WaitForGraph::default() };
        self.add_remote_waits(&mut graph, None).await;
        let holds = |locks: &&TxnClusterLocks| locks.held.iter().any(|(own, _)| *own == resource);
        graph.cluster_locks.iter().filter(holds).map(|locks| locks.txn).collect()
    }

    /// Returns the pairs of waiter and holder across all nodes and sites.
    pub(crate) async fn all_waits(&self) -> BTreeSet<(ClusterTxnId, ClusterTxnId)> {
        let mut graph =
            WaitForGraph { waits: self.local_waits(), cluster_locks: self.local_cluster_locks(), site_waits: vec![] };
        self.add_remote_waits(&mut graph, Some(&BTreeSet::new())).await;
        let blockers = graph.blockers();
        graph.waits.iter().flat_map(|waits| blockers(waits.txn).into_iter().map(|holder| (waits.txn, holder))).collect()
    }

    /// Adds the waits on other nodes, and on the sites that are not in `queried`. If `queried` is `None`, no site is
    /// queried.
    async fn add_remote_waits(&self, graph: &mut WaitForGraph, queried: Option<&BTreeSet<ParticipantId>>) {
        if let Some(term) = self.term {
            // An unresponsive node contributes no edges, so cycles through it are not detected.
            let queried = term.other_members().into_iter().map(async |id| {
                let (waits, cluster_locks) = (NodeRequest::Waits, NodeRequest::ClusterLocks);
                let (waits, cluster_locks) = join!(term.call(id.node, &waits), term.call(id.node, &cluster_locks));
                WaitForGraph {
                    waits: waits.unwrap_or_default(),
                    cluster_locks: cluster_locks.unwrap_or_default(),
                    site_waits: vec![],
                }
            });
            for remote in join_all(queried).await {
                graph.waits.extend(remote.waits);
                graph.cluster_locks.extend(remote.cluster_locks);
            }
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

impl TxnWaits {
    /// Returns the participants at which the transaction may hold or wait for locks.
    fn participants(&self) -> impl Iterator<Item = ParticipantId> {
        self.owners.iter().filter(|(_, owner)| *owner != 0).map(|(p, _)| *p)
    }
}

impl WaitForGraph {
    fn is_waiting(&self, id: ClusterTxnId) -> bool {
        let waits = |w: &TxnWaits| {
            !(w.blocked_by.is_empty() && w.table_blockers.is_empty())
                || self.site_waits.iter().any(|(waits, _)| w.owners.contains(waits))
        };
        self.waits.iter().any(|w| w.txn == id && waits(w))
            || self.cluster_locks.iter().any(|s| s.txn == id && s.requested.is_some())
    }

    /// Returns true if the transaction is the victim of a deadlock cycle.
    fn is_victim(&self, id: ClusterTxnId) -> bool {
        self.is_in_cycle(id, |member| self.rank(member) < self.rank(id))
    }

    /// Orders transactions for victim selection. A waiter for an exclusive cluster-wide lock is chosen last, because
    /// its node would keep requesting the lock and others would keep queueing behind that request. Among those, the
    /// holder of the catalog lock is chosen before a waiter for it, which may be committing.
    fn rank(&self, id: ClusterTxnId) -> (bool, bool, ClusterTxnId) {
        let requested = self.cluster_locks.iter().find(|s| s.txn == id).and_then(|s| s.requested);
        let waits_for_catalog = matches!(requested, Some((Resource::Catalog, _)));
        (!matches!(requested, Some((_, Mode::Exclusive))), !waits_for_catalog, id)
    }

    /// Returns a function that lists the transactions that block a given one.
    fn blockers(&self) -> impl Fn(ClusterTxnId) -> Vec<ClusterTxnId> {
        let owned = self.waits.iter().flat_map(|w| w.owners.iter().map(|owner| (*owner, w.txn)));
        let owners: HashMap<LockOwner, ClusterTxnId> = owned.filter(|((_, owner), _)| *owner != 0).collect();
        let waits: HashMap<ClusterTxnId, &TxnWaits> = self.waits.iter().map(|w| (w.txn, w)).collect();
        move |id| {
            let local_blockers = waits.get(&id).into_iter().flat_map(
                |TxnWaits { owners: owner_ids, blocked_by, table_blockers, .. }| {
                    let site_blockers = self.blockers_at_sites(owner_ids, &owners);
                    let row_blockers = blocked_by.iter().filter_map(|owner| owners.get(owner).copied());
                    row_blockers.chain(site_blockers).chain(table_blockers.iter().map(|number| (id.0, *number)))
                },
            );
            local_blockers.chain(self.blockers_between_nodes(id)).collect()
        }
    }

    /// Returns true if `start` is in a cycle whose other members all satisfy `may_traverse`.
    fn is_in_cycle(&self, start: ClusterTxnId, may_traverse: impl Fn(ClusterTxnId) -> bool) -> bool {
        let blockers = self.blockers();
        let (mut seen, mut stack) = (HashSet::new(), vec![start]);
        while let Some(id) = stack.pop() {
            for blocker in blockers(id) {
                if blocker == start {
                    return true;
                }
                if may_traverse(blocker) && seen.insert(blocker) {
                    stack.push(blocker);
                }
            }
        }
        false
    }

    /// Returns the transactions that block any of the given lock owners at a site, directly or through the site's other
    /// clients.
    fn blockers_at_sites(
        &self,
        owner_ids: &[LockOwner],
        owners: &HashMap<LockOwner, ClusterTxnId>,
    ) -> Vec<ClusterTxnId> {
        let (mut blockers, mut seen, mut stack) = (vec![], HashSet::new(), owner_ids.to_vec());
        while let Some(waiter) = stack.pop() {
            for (_, holder) in self.site_waits.iter().filter(|(waits, _)| *waits == waiter) {
                match owners.get(holder) {
                    Some(id) => blockers.push(*id),
                    None if seen.insert(*holder) => stack.push(*holder),
                    None => {}
                }
            }
        }
        blockers
    }

    /// Returns the transactions that block this one on a cluster-wide lock. These are conflicting holders on other
    /// nodes, and waiters for an exclusive lock, which may be ahead in the queue.
    fn blockers_between_nodes(&self, id: ClusterTxnId) -> impl Iterator<Item = ClusterTxnId> {
        let requested = self.cluster_locks.iter().find(|s| s.txn == id).and_then(|s| s.requested);
        let blocks = move |other: &&TxnClusterLocks| {
            requested.is_some_and(|(resource, mode)| {
                let conflicts = |(held_resource, held_mode): &ClusterLock| {
                    *held_resource == resource && mode.max(*held_mode) == Mode::Exclusive
                };
                let goes_first = mode == Mode::Shared && other.requested == Some((resource, Mode::Exclusive));
                goes_first || other.txn.0 != id.0 && other.held.iter().any(conflicts)
            })
        };
        self.cluster_locks.iter().filter(blocks).map(|s| s.txn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::term::Resource;
    use atoll_model::{NodeId, RelationId};

    const SITE_A: ParticipantId = ParticipantId(1);
    const SITE_B: ParticipantId = ParticipantId(2);

    fn txn_id(node: u16, number: u64) -> ClusterTxnId {
        (Incarnation { node: NodeId(node), number: 1 }, number)
    }

    fn txn(id: ClusterTxnId, owner_ids: &[LockOwner], blocked_by: &[LockOwner]) -> TxnWaits {
        TxnWaits { txn: id, owners: owner_ids.to_vec(), blocked_by: blocked_by.to_vec(), table_blockers: vec![] }
    }

    /// Returns for each transaction whether it is a victim, and whether it is in a cycle.
    fn victims_and_cycle_members(graph: &WaitForGraph, txns: &[ClusterTxnId]) -> (Vec<bool>, Vec<bool>) {
        let is_victim = txns.iter().map(|me| graph.is_victim(*me)).collect();
        (is_victim, txns.iter().map(|me| graph.is_in_cycle(*me, |_| true)).collect())
    }

    #[test]
    fn chooses_one_victim_per_cycle() {
        let all = [txn_id(1, 7), txn_id(2, 7), txn_id(1, 8), txn_id(2, 9)];
        let waits = vec![
            txn(all[0], &[(SITE_A, 70), (SITE_B, 71)], &[(SITE_B, 90)]),
            txn(all[1], &[(SITE_A, 91), (SITE_B, 90)], &[(SITE_A, 80)]),
            txn(all[2], &[(SITE_A, 80)], &[(SITE_A, 70)]),
            txn(all[3], &[(SITE_A, 99)], &[(SITE_A, 70)]),
        ];
        let (is_victim, is_in_cycle) =
            victims_and_cycle_members(&WaitForGraph { waits, ..WaitForGraph::default() }, &all);
        assert_eq!(
            is_victim,
            [false, true, false, false],
            "the last transaction waits for the cycle but is not part of it"
        );
        assert_eq!(is_in_cycle, [true, true, true, false]);
    }

    #[test]
    fn detects_cycles_through_external_databases() {
        let all = [txn_id(1, 7), txn_id(1, 8), txn_id(1, 9)];
        // The last transaction holds no locks, so its owner IDs are zero.
        let waits = vec![
            txn(all[0], &[(SITE_A, 70), (SITE_B, 71)], &[]),
            txn(all[1], &[(SITE_A, 80), (SITE_B, 81)], &[]),
            txn(all[2], &[(SITE_A, 0), (SITE_B, 0)], &[]),
        ];
        let site_waits = vec![((SITE_A, 70), (SITE_A, 80)), ((SITE_B, 81), (SITE_B, 71)), ((SITE_B, 99), (SITE_B, 0))];
        let graph = WaitForGraph { waits, site_waits, ..WaitForGraph::default() };
        assert_eq!(all.map(|id| graph.is_waiting(id)), [true, true, false]);
        assert_eq!(victims_and_cycle_members(&graph, &all), (vec![false, true, false], vec![true, true, false]));
    }

    #[test]
    fn detects_cycles_through_table_locks_of_other_nodes() {
        let table = |id| Resource::Table(RelationId(id));
        let (shared, exclusive) = (Mode::Shared, Mode::Exclusive);
        let all = [txn_id(1, 7), txn_id(2, 7), txn_id(2, 8)];
        let cluster_locks =
            |id, held: &[ClusterLock], requested| TxnClusterLocks { txn: id, held: held.to_vec(), requested };
        let mut graph = WaitForGraph::default();
        // Two transactions each write to one table and then try to alter the other's table.
        graph.cluster_locks.push(cluster_locks(all[0], &[(table(1), shared)], Some((table(2), exclusive))));
        graph.cluster_locks.push(cluster_locks(all[1], &[(table(2), shared)], Some((table(1), exclusive))));
        graph.cluster_locks.push(cluster_locks(all[2], &[(table(3), shared)], Some((table(1), shared))));
        assert!(all.iter().all(|id| graph.is_waiting(*id)));
        assert_eq!(
            victims_and_cycle_members(&graph, &all),
            (vec![false, true, false], vec![true, true, false]),
            "writers do not block each other"
        );

        // The first transaction waits for an exclusive table lock. The second has written to the table and waits for a
        // row of the third, which waits to write to the table. The first is never the victim, whatever its number and
        // node.
        for ddl_txn in [txn_id(1, 7), txn_id(2, 9)] {
            let (earlier_writer, later_writer) = (txn_id(3, 1), txn_id(2, 8));
            let cluster_locks = vec![
                cluster_locks(ddl_txn, &[], Some((table(1), exclusive))),
                cluster_locks(earlier_writer, &[(table(1), shared)], None),
                cluster_locks(later_writer, &[], Some((table(1), shared))),
            ];
            let waits =
                vec![txn(earlier_writer, &[(SITE_A, 70)], &[(SITE_A, 80)]), txn(later_writer, &[(SITE_A, 80)], &[])];
            let verdicts = victims_and_cycle_members(
                &WaitForGraph { waits, cluster_locks, site_waits: vec![] },
                &[ddl_txn, earlier_writer, later_writer],
            );
            assert_eq!(verdicts.1, [true; 3]);
            assert_eq!(verdicts.0.iter().filter(|is_victim| **is_victim).count(), 1, "{verdicts:?}");
            assert!(!verdicts.0[0]);
        }
    }
}
