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
use crate::term::{ClusterLock, NodeRequest, Term};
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
        let found = graph.is_in_cycle((self.coordinator.me(), start), |_| true);
        if found {
            self.table_locks.cancel_wait(start);
        }
        found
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
        let shares = |txn: &Arc<dyn ActiveTransaction>| {
            let (held, requested) = txn.cluster_locks();
            TxnClusterLocks { txn: (me, txn.number()), held, requested }
        };
        self.active.all().iter().map(shares).collect()
    }

    /// Runs a call that may block, and aborts it if the transaction is chosen as a deadlock victim.
    ///
    /// # Errors
    /// `Deadlock`, or any error from the call.
    pub(crate) async fn with_deadlock_detection<T>(self, txn: u64, call: impl Future<Output = Result<T>>) -> Result<T> {
        if self.coordinator.has_single_participant() {
            return call.await;
        }
        let (mut call, mut pause, began) = (pin!(call), FIRST_CHECK_DELAY, Instant::now());
        loop {
            tokio::select! {
                biased;
                done = &mut call => return done,
                () = tokio::time::sleep(pause) => {}
            }
            let query_sites = began.elapsed() >= SITE_QUERY_DELAY;
            if self.is_deadlock_victim(txn, query_sites).await && self.is_deadlock_victim(txn, query_sites).await {
                return Err(Error::new(ErrorKind::Deadlock, "deadlock detected")
                    .detail("This transaction and others are waiting for each other's locks on several sites or nodes.")
                    .hint("Retry the transaction."));
            }
            pause = (2 * pause).min(MAX_CHECK_INTERVAL);
        }
    }

    async fn is_deadlock_victim(&self, txn: u64, query_sites: bool) -> bool {
        let me = (self.coordinator.me(), txn);
        let mut graph =
            WaitForGraph { waits: self.local_waits(), cluster_locks: self.local_cluster_locks(), site_waits: vec![] };
        let mut queried = BTreeSet::new();
        if query_sites {
            let mine = graph.waits.iter().filter(|waits| waits.txn == me);
            queried = mine.flat_map(TxnWaits::participants).collect();
            graph.site_waits = self.waits_at_sites(queried.iter().copied()).await;
        }
        if !graph.is_waiting(me) {
            return false;
        }
        self.add_remote_waits(&mut graph, query_sites.then_some(&queried)).await;
        graph.is_victim(me)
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
                let (waits, shares) = (NodeRequest::Waits, NodeRequest::ClusterLocks);
                let (waits, shares) = join!(term.call(id.node, &waits), term.call(id.node, &shares));
                WaitForGraph {
                    waits: waits.unwrap_or_default(),
                    cluster_locks: shares.unwrap_or_default(),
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
        let queried = participants.filter_map(|p| Some((p, self.coordinator.site(p)?))).map(async |(p, site)| {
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
        join_all(queried).await.concat()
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
    /// its node would keep requesting the lock and others would keep queueing behind that request.
    fn rank(&self, id: ClusterTxnId) -> (bool, ClusterTxnId) {
        let wants = self.cluster_locks.iter().find(|s| s.txn == id).and_then(|s| s.requested);
        (!matches!(wants, Some((_, Mode::Exclusive))), id)
    }

    /// Returns a function that lists the transactions that block a given one.
    fn blockers(&self) -> impl Fn(ClusterTxnId) -> Vec<ClusterTxnId> {
        let owned = self.waits.iter().flat_map(|w| w.owners.iter().map(|owner| (*owner, w.txn)));
        let owners: HashMap<LockOwner, ClusterTxnId> = owned.filter(|((_, owner), _)| *owner != 0).collect();
        let waits: HashMap<ClusterTxnId, &TxnWaits> = self.waits.iter().map(|w| (w.txn, w)).collect();
        move |id| {
            let here = waits.get(&id).into_iter().flat_map(
                |TxnWaits { owners: owner_ids, blocked_by, table_blockers, .. }| {
                    let at_sites = self.blockers_at_sites(owner_ids, &owners);
                    let at_rows = blocked_by.iter().filter_map(|owner| owners.get(owner).copied());
                    at_rows.chain(at_sites).chain(table_blockers.iter().map(|number| (id.0, *number)))
                },
            );
            here.chain(self.blockers_between_nodes(id)).collect()
        }
    }

    /// Returns true if `start` is in a cycle whose other members all satisfy `may_traverse`.
    fn is_in_cycle(&self, start: ClusterTxnId, through: impl Fn(ClusterTxnId) -> bool) -> bool {
        let blockers = self.blockers();
        let (mut seen, mut todo) = (HashSet::new(), vec![start]);
        while let Some(id) = todo.pop() {
            for blocker in blockers(id) {
                if blocker == start {
                    return true;
                }
                if through(blocker) && seen.insert(blocker) {
                    todo.push(blocker);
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
        let (mut found, mut seen, mut todo) = (vec![], HashSet::new(), owner_ids.to_vec());
        while let Some(waiting) = todo.pop() {
            for (_, holder) in self.site_waits.iter().filter(|(waits, _)| *waits == waiting) {
                match owners.get(holder) {
                    Some(id) => found.push(*id),
                    None if seen.insert(*holder) => todo.push(*holder),
                    None => {}
                }
            }
        }
        found
    }

    /// Returns the transactions that block this one on a cluster-wide lock. These are conflicting holders on other
    /// nodes, and waiters for an exclusive lock, which may be ahead in the queue.
    fn blockers_between_nodes(&self, id: ClusterTxnId) -> impl Iterator<Item = ClusterTxnId> {
        let wanted = self.cluster_locks.iter().find(|s| s.txn == id).and_then(|s| s.requested);
        let blocks = move |other: &&TxnClusterLocks| {
            wanted.is_some_and(|(resource, mode)| {
                let conflicts = |(of, with): &ClusterLock| *of == resource && mode.max(*with) == Mode::Exclusive;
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

    const HERE: ParticipantId = ParticipantId(1);
    const THERE: ParticipantId = ParticipantId(2);

    fn who(node: u16, number: u64) -> ClusterTxnId {
        (Incarnation { node: NodeId(node), run: 1 }, number)
    }

    fn txn(id: ClusterTxnId, owner_ids: &[LockOwner], blocked_by: &[LockOwner]) -> TxnWaits {
        TxnWaits { txn: id, owners: owner_ids.to_vec(), blocked_by: blocked_by.to_vec(), table_blockers: vec![] }
    }

    /// Returns for each transaction whether it is a victim, and whether it is in a cycle.
    fn members(graph: &WaitForGraph, of: &[ClusterTxnId]) -> (Vec<bool>, Vec<bool>) {
        let is_victim = of.iter().map(|me| graph.is_victim(*me)).collect();
        (is_victim, of.iter().map(|me| graph.is_in_cycle(*me, |_| true)).collect())
    }

    #[test]
    fn chooses_one_victim_per_cycle() {
        let all = [who(1, 7), who(2, 7), who(1, 8), who(2, 9)];
        let waits = vec![
            txn(all[0], &[(HERE, 70), (THERE, 71)], &[(THERE, 90)]),
            txn(all[1], &[(HERE, 91), (THERE, 90)], &[(HERE, 80)]),
            txn(all[2], &[(HERE, 80)], &[(HERE, 70)]),
            txn(all[3], &[(HERE, 99)], &[(HERE, 70)]),
        ];
        let (is_victim, is_in_one) = members(&WaitForGraph { waits, ..WaitForGraph::default() }, &all);
        assert_eq!(
            is_victim,
            [false, true, false, false],
            "the last transaction waits for the cycle but is not part of it"
        );
        assert_eq!(is_in_one, [true, true, true, false]);
    }

    #[test]
    fn detects_cycles_through_external_databases() {
        let all = [who(1, 7), who(1, 8), who(1, 9)];
        // The last transaction holds no locks, so its owner IDs are zero.
        let waits = vec![
            txn(all[0], &[(HERE, 70), (THERE, 71)], &[]),
            txn(all[1], &[(HERE, 80), (THERE, 81)], &[]),
            txn(all[2], &[(HERE, 0), (THERE, 0)], &[]),
        ];
        let site_waits = vec![((HERE, 70), (HERE, 80)), ((THERE, 81), (THERE, 71)), ((THERE, 99), (THERE, 0))];
        let graph = WaitForGraph { waits, site_waits, ..WaitForGraph::default() };
        assert_eq!(all.map(|id| graph.is_waiting(id)), [true, true, false]);
        assert_eq!(members(&graph, &all), (vec![false, true, false], vec![true, true, false]));
    }

    #[test]
    fn detects_cycles_through_table_locks_of_other_nodes() {
        let table = |id| Resource::Table(RelationId(id));
        let (shared, exclusive) = (Mode::Shared, Mode::Exclusive);
        let all = [who(1, 7), who(2, 7), who(2, 8)];
        let cluster_locks =
            |id, has: &[ClusterLock], requested| TxnClusterLocks { txn: id, held: has.to_vec(), requested };
        let mut graph = WaitForGraph::default();
        // Two transactions each write to one table and then try to alter the other's table.
        graph.cluster_locks.push(cluster_locks(all[0], &[(table(1), shared)], Some((table(2), exclusive))));
        graph.cluster_locks.push(cluster_locks(all[1], &[(table(2), shared)], Some((table(1), exclusive))));
        graph.cluster_locks.push(cluster_locks(all[2], &[(table(3), shared)], Some((table(1), shared))));
        assert!(all.iter().all(|id| graph.is_waiting(*id)));
        assert_eq!(
            members(&graph, &all),
            (vec![false, true, false], vec![true, true, false]),
            "writers do not block each other"
        );

        // The first transaction waits for an exclusive table lock. The second has written to the table and waits for a
        // row of the third, which waits to write to the table. The first is never the victim, whatever its number and
        // node.
        for alters in [who(1, 7), who(2, 9)] {
            let (has_written, writes) = (who(3, 1), who(2, 8));
            let cluster_locks = vec![
                cluster_locks(alters, &[], Some((table(1), exclusive))),
                cluster_locks(has_written, &[(table(1), shared)], None),
                cluster_locks(writes, &[], Some((table(1), shared))),
            ];
            let waits = vec![txn(has_written, &[(HERE, 70)], &[(HERE, 80)]), txn(writes, &[(HERE, 80)], &[])];
            let found =
                members(&WaitForGraph { waits, cluster_locks, site_waits: vec![] }, &[alters, has_written, writes]);
            assert_eq!(found.1, [true; 3]);
            assert_eq!(found.0.iter().filter(|is_victim| **is_victim).count(), 1, "{found:?}");
            assert!(!found.0[0]);
        }
    }
}
