//! The wait-for graph, and the choice of a victim.
//!
//! Invariant: of the members of a cycle, exactly one is its victim, on whichever node the graph was built.
//! Tests: `chooses_one_victim_per_cycle`, `detects_cycles_through_table_locks_of_other_nodes`.

use crate::cluster::term::{ClusterLock, Resource};
use crate::concurrency::table_locks;
use atoll_model::ParticipantId;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};

/// Identifies a transaction in the cluster.
pub(crate) type ClusterTxnId = (Incarnation, u64);

/// A lock owner at a participant, identified by the ID that the participant uses.
pub(crate) type LockOwner = (ParticipantId, u64);

/// A transaction's lock owner IDs, and the owners that block it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TxnWaits {
    pub(super) txn: ClusterTxnId,
    pub(super) owners: Vec<LockOwner>,
    pub(super) blocked_by: Vec<LockOwner>,
    /// Transactions on the same node that block this transaction on a table lock.
    pub(super) table_blockers: Vec<u64>,
}

/// The cluster-wide locks that a transaction holds and waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TxnClusterLocks {
    pub(super) txn: ClusterTxnId,
    pub(super) held: Vec<ClusterLock>,
    pub(super) requested: Option<ClusterLock>,
}

/// A snapshot of the wait-for graph.
#[derive(Clone, Default)]
pub(super) struct WaitForGraph {
    pub(super) waits: Vec<TxnWaits>,
    pub(super) cluster_locks: Vec<TxnClusterLocks>,
    /// Pairs of waiter and holder at sites that must be queried for their lock waits.
    pub(super) site_waits: Vec<(LockOwner, LockOwner)>,
}

/// The places where the waits that start at a transaction may continue beyond a partial graph.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Frontier {
    /// The lock owners that are waited for, and that belong to no transaction in the graph.
    pub(super) owners: BTreeSet<LockOwner>,
    /// The participants of the transactions that were reached.
    pub(super) participants: BTreeSet<ParticipantId>,
    /// True if one of these transactions waits for a cluster-wide lock, which any node may hold.
    pub(super) has_cluster_lock: bool,
}

impl TxnWaits {
    /// Returns the participants at which the transaction may hold or wait for locks.
    pub(super) fn participants(&self) -> impl Iterator<Item = ParticipantId> {
        self.owners.iter().filter(|(_, owner)| *owner != 0).map(|(p, _)| *p)
    }
}

impl WaitForGraph {
    pub(super) fn is_waiting(&self, id: ClusterTxnId) -> bool {
        let waits = |w: &TxnWaits| {
            !(w.blocked_by.is_empty() && w.table_blockers.is_empty())
                || self.site_waits.iter().any(|(waits, _)| w.owners.contains(waits))
        };
        self.waits.iter().any(|w| w.txn == id && waits(w))
            || self.cluster_locks.iter().any(|s| s.txn == id && s.requested.is_some())
    }

    /// Returns true if another transaction blocks this one on a cluster-wide lock.
    pub(super) fn has_cluster_lock_conflict(&self, id: ClusterTxnId) -> bool {
        self.blockers_between_nodes(id).next().is_some()
    }

    /// Follows the waits from `start` as far as the graph has them.
    pub(super) fn frontier(&self, start: ClusterTxnId) -> Frontier {
        let blockers = self.blockers();
        let mut reached = HashSet::from([start]);
        let mut stack = vec![start];
        while let Some(id) = stack.pop() {
            stack.extend(blockers(id).into_iter().filter(|blocker| reached.insert(*blocker)));
        }
        let waits = || self.waits.iter().filter(|waits| reached.contains(&waits.txn));
        let mut owners: BTreeSet<LockOwner> =
            waits().flat_map(|waits| waits.owners.iter().chain(&waits.blocked_by)).copied().collect();
        let mut stack: Vec<LockOwner> = owners.iter().copied().collect();
        while let Some(waiter) = stack.pop() {
            let holders = self.site_waits.iter().filter(|edge| edge.0 == waiter).map(|edge| edge.1);
            stack.extend(holders.filter(|holder| owners.insert(*holder)));
        }
        for known in self.waits.iter().flat_map(|waits| &waits.owners) {
            owners.remove(known);
        }
        let has_cluster_lock =
            self.cluster_locks.iter().any(|locks| locks.requested.is_some() && reached.contains(&locks.txn));
        Frontier { owners, participants: waits().flat_map(TxnWaits::participants).collect(), has_cluster_lock }
    }

    /// Returns true if the transaction is the victim of a deadlock cycle.
    pub(super) fn is_victim(&self, id: ClusterTxnId) -> bool {
        self.is_in_cycle(id, |member| self.rank(member) < self.rank(id))
    }

    /// Orders transactions for victim selection. A waiter for an exclusive cluster-wide lock is chosen last, because
    /// its node would keep requesting the lock and others would keep queueing behind that request. Among those, the
    /// holder of the catalog lock is chosen before a waiter for it, which may be committing.
    fn rank(&self, id: ClusterTxnId) -> (bool, bool, ClusterTxnId) {
        let requested = self.cluster_locks.iter().find(|s| s.txn == id).and_then(|s| s.requested);
        let waits_for_catalog =
            matches!(requested, Some((Resource::Catalog | Resource::Table(table_locks::DDL_LOCK), _)));
        (!matches!(requested, Some((_, Mode::Exclusive))), !waits_for_catalog, id)
    }

    /// Returns a function that lists the transactions that block a given one.
    pub(super) fn blockers(&self) -> impl Fn(ClusterTxnId) -> Vec<ClusterTxnId> {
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
    pub(super) fn is_in_cycle(&self, start: ClusterTxnId, may_traverse: impl Fn(ClusterTxnId) -> bool) -> bool {
        let blockers = self.blockers();
        let mut seen = HashSet::new();
        let mut stack = vec![start];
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
        let mut blockers = vec![];
        let mut seen = HashSet::new();
        let mut stack = owner_ids.to_vec();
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
    fn frontier_has_only_what_the_transaction_waits_for() {
        let [first, second, unrelated] = [1, 2, 3].map(|number| txn_id(1, number));
        let requested = Some((Resource::Catalog, Mode::Exclusive));
        let graph = WaitForGraph {
            waits: vec![
                txn(first, &[(SITE_A, 10)], &[(SITE_A, 20), (SITE_A, 70)]),
                txn(second, &[(SITE_A, 20), (SITE_B, 21)], &[]),
                txn(unrelated, &[(SITE_A, 30)], &[(SITE_A, 90)]),
            ],
            cluster_locks: vec![TxnClusterLocks { txn: unrelated, held: vec![], requested }],
            site_waits: vec![((SITE_B, 21), (SITE_B, 80)), ((SITE_B, 80), (SITE_B, 81)), ((SITE_B, 91), (SITE_B, 92))],
        };
        let owners = [(SITE_A, 70), (SITE_B, 80), (SITE_B, 81)].into();
        let participants = [SITE_A, SITE_B].into();
        assert_eq!(graph.frontier(first), Frontier { owners, participants, has_cluster_lock: false });
        assert!(graph.frontier(unrelated).has_cluster_lock);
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
        let shared = Mode::Shared;
        let exclusive = Mode::Exclusive;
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
            let earlier_writer = txn_id(3, 1);
            let later_writer = txn_id(2, 8);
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
