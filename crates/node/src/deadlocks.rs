//! Deadlock detection across all lock types (table, catalog and row locks) and all nodes.
//!
//! The store detects cycles that consist only of its row locks, when a wait begins (`storage/kv/locks.rs`). Other
//! cycles involve table locks or several participants, and may include transactions on several nodes. A transaction
//! that has waited for a while therefore checks periodically whether it is part of a cycle. Each check builds a
//! wait-for graph from the current lock holders and waiters, like one run of a centralized detector (Özsu & Valduriez,
//! section 5.2.3).
//!
//! Invariant: one member of each cycle is aborted. Checks by waiters on this node's table locks run one at a time, so
//! that later checks see that the cycle is broken. In any other cycle the victim is the member with the highest
//! [`WaitForGraph::rank`]. Such a cycle must be observed twice, because nodes are sampled at slightly different times.

use crate::active::{Active, ActiveTransaction};
use crate::coordinator::Coordinator;
use crate::gates::Gates;
use crate::term::{Lock, Question, Term};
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
const FIRST_LOOK: Duration = Duration::from_millis(100);

/// Maximum interval between checks. The interval grows because many transactions may be waiting for the same one.
const LAST_LOOK: Duration = Duration::from_secs(2);

/// Wait time after which a check also queries external databases for their lock waits, which is more expensive than a
/// local check.
const ASKS_SITES: Duration = Duration::from_millis(300);

/// Timeout for querying the lock waits of an external database.
const ANSWER: Duration = Duration::from_secs(1);

/// Identifies a transaction in the cluster.
pub(crate) type Who = (Incarnation, u64);

/// A lock owner at a participant, identified by the ID that the participant uses.
type Owner = (ParticipantId, u64);

/// A transaction's lock owner IDs, and the owners that block it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Waits {
    who: Who,
    is: Vec<Owner>,
    blocked_by: Vec<Owner>,
    /// Transactions on the same node that block it on a table lock.
    behind: Vec<u64>,
}

/// The cluster-wide locks that a transaction holds and waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Shares {
    who: Who,
    has: Vec<Lock>,
    wants: Option<Lock>,
}

/// A snapshot of the wait-for graph.
#[derive(Default)]
struct Graph {
    waits: Vec<Waits>,
    shares: Vec<Shares>,
    /// Pairs of waiter and holder at sites that must be queried for their lock waits.
    at_sites: Vec<(Owner, Owner)>,
}

/// Builds the wait-for graph and finds cycles in it.
#[derive(Clone, Copy)]
pub(crate) struct DeadlockDetector<'a> {
    pub(crate) coordinator: &'a Coordinator,
    pub(crate) gates: &'a Gates,
    pub(crate) active: &'a Active,
    pub(crate) term: Option<&'a Term>,
}

impl DeadlockDetector<'_> {
    /// Returns true if a transaction that waits for a table or catalog lock is deadlocked. If so, removes its wait from
    /// the graph.
    pub(crate) fn waits_for_itself(&self, start: u64) -> bool {
        let _one = self.gates.looks.lock();
        let graph = Graph { waits: self.own_waits(), ..Graph::default() };
        let found = graph.leads_back((self.coordinator.me(), start), |_| true);
        if found {
            self.gates.give_up(start);
        }
        found
    }

    /// Returns the lock waits of this node's transactions.
    pub(crate) fn own_waits(&self) -> Vec<Waits> {
        let me = self.coordinator.me();
        let waits = |txn: &Arc<dyn ActiveTransaction>| {
            let branches = txn.open_branches();
            let blocked = branches.iter().flat_map(|(p, branch)| branch.blocked_by().into_iter().map(|by| (*p, by)));
            Waits {
                who: (me, txn.number()),
                is: branches.iter().map(|(p, branch)| (*p, branch.lock_owner())).collect(),
                blocked_by: blocked.collect(),
                behind: self.gates.blockers(txn.number()),
            }
        };
        self.active.all().iter().map(waits).collect()
    }

    /// Returns the cluster-wide locks that this node's transactions hold and wait for.
    pub(crate) fn own_shares(&self) -> Vec<Shares> {
        let me = self.coordinator.me();
        let shares = |txn: &Arc<dyn ActiveTransaction>| {
            let (has, wants) = txn.cluster_locks();
            Shares { who: (me, txn.number()), has, wants }
        };
        self.active.all().iter().map(shares).collect()
    }

    /// Runs a call that may block, and aborts it if the transaction is chosen as a deadlock victim.
    ///
    /// # Errors
    /// `Deadlock`, or any error from the call.
    pub(crate) async fn watched<T>(self, txn: u64, call: impl Future<Output = Result<T>>) -> Result<T> {
        if self.coordinator.is_alone() {
            return call.await;
        }
        let (mut call, mut pause, began) = (pin!(call), FIRST_LOOK, Instant::now());
        loop {
            tokio::select! {
                biased;
                done = &mut call => return done,
                () = tokio::time::sleep(pause) => {}
            }
            let asks_sites = began.elapsed() >= ASKS_SITES;
            if self.is_to_give_up(txn, asks_sites).await && self.is_to_give_up(txn, asks_sites).await {
                return Err(Error::new(ErrorKind::Deadlock, "deadlock detected")
                    .detail("This transaction and others are waiting for each other's locks on several sites or nodes.")
                    .hint("Retry the transaction."));
            }
            pause = (2 * pause).min(LAST_LOOK);
        }
    }

    async fn is_to_give_up(&self, txn: u64, asks_sites: bool) -> bool {
        let me = (self.coordinator.me(), txn);
        let mut graph = Graph { waits: self.own_waits(), shares: self.own_shares(), at_sites: vec![] };
        let mut asked = BTreeSet::new();
        if asks_sites {
            let mine = graph.waits.iter().filter(|waits| waits.who == me);
            asked = mine.flat_map(Waits::participants).collect();
            graph.at_sites = self.waits_at_sites(asked.iter().copied()).await;
        }
        if !graph.is_waiting(me) {
            return false;
        }
        self.complete(&mut graph, asks_sites.then_some(&asked)).await;
        graph.gives_up(me)
    }

    /// Returns the pairs of waiter and holder across all nodes and sites.
    pub(crate) async fn all_waits(&self) -> BTreeSet<(Who, Who)> {
        let mut graph = Graph { waits: self.own_waits(), shares: self.own_shares(), at_sites: vec![] };
        self.complete(&mut graph, Some(&BTreeSet::new())).await;
        let blockers = graph.blockers();
        graph.waits.iter().flat_map(|waits| blockers(waits.who).into_iter().map(|holds| (waits.who, holds))).collect()
    }

    /// Adds the waits on other nodes, and on the sites that are not in `queried`. If `queried` is `None`, no site is
    /// queried.
    async fn complete(&self, graph: &mut Graph, asked: Option<&BTreeSet<ParticipantId>>) {
        if let Some(term) = self.term {
            // An unresponsive node contributes no edges, so cycles through it are not detected.
            let asked = term.others().into_iter().map(async |who| {
                let (waits, shares) = (Question::Waits, Question::Shares);
                let (waits, shares) = join!(term.ask(who.node, &waits), term.ask(who.node, &shares));
                Graph { waits: waits.unwrap_or_default(), shares: shares.unwrap_or_default(), at_sites: vec![] }
            });
            for there in join_all(asked).await {
                graph.waits.extend(there.waits);
                graph.shares.extend(there.shares);
            }
        }
        if let Some(asked) = asked {
            let others: BTreeSet<_> = graph.waits.iter().flat_map(Waits::participants).collect();
            graph.at_sites.extend(self.waits_at_sites(others.difference(asked).copied()).await);
        }
    }

    /// Returns the pairs of waiter and holder at `participants`. Cycles through an unresponsive participant are not
    /// detected, and end with `lock_timeout`.
    async fn waits_at_sites(&self, participants: impl Iterator<Item = ParticipantId>) -> Vec<(Owner, Owner)> {
        let asked = participants.filter_map(|p| Some((p, self.coordinator.site(p)?))).map(async |(p, site)| {
            let told = match tokio::time::timeout(ANSWER, site.waits()).await {
                Ok(Ok(told)) => told,
                Ok(Err(error)) => {
                    tracing::debug!(participant = %p, %error, "could not query the lock waits of a site");
                    vec![]
                }
                Err(_) => vec![],
            };
            told.into_iter().map(|(waits, holds)| ((p, waits), (p, holds))).collect::<Vec<_>>()
        });
        join_all(asked).await.concat()
    }
}

impl Waits {
    /// Returns the participants at which the transaction may hold or wait for locks.
    fn participants(&self) -> impl Iterator<Item = ParticipantId> {
        self.is.iter().filter(|(_, owner)| *owner != 0).map(|(p, _)| *p)
    }
}

impl Graph {
    fn is_waiting(&self, who: Who) -> bool {
        let waits = |w: &Waits| {
            !(w.blocked_by.is_empty() && w.behind.is_empty())
                || self.at_sites.iter().any(|(waits, _)| w.is.contains(waits))
        };
        self.waits.iter().any(|w| w.who == who && waits(w))
            || self.shares.iter().any(|s| s.who == who && s.wants.is_some())
    }

    /// Returns true if the transaction is the victim of a deadlock cycle.
    fn gives_up(&self, who: Who) -> bool {
        self.leads_back(who, |member| self.rank(member) < self.rank(who))
    }

    /// Orders transactions for victim selection. A waiter for an exclusive cluster-wide lock is chosen last, because
    /// its node would keep requesting the lock and others would keep queueing behind that request.
    fn rank(&self, who: Who) -> (bool, Who) {
        let wants = self.shares.iter().find(|s| s.who == who).and_then(|s| s.wants);
        (!matches!(wants, Some((_, Mode::Exclusive))), who)
    }

    /// Returns a function that lists the transactions that block a given one.
    fn blockers(&self) -> impl Fn(Who) -> Vec<Who> {
        let owned = self.waits.iter().flat_map(|w| w.is.iter().map(|owner| (*owner, w.who)));
        let owners: HashMap<Owner, Who> = owned.filter(|((_, owner), _)| *owner != 0).collect();
        let waits: HashMap<Who, &Waits> = self.waits.iter().map(|w| (w.who, w)).collect();
        move |who| {
            let here = waits.get(&who).into_iter().flat_map(|Waits { is, blocked_by, behind, .. }| {
                let at_sites = self.blockers_at_sites(is, &owners);
                let at_rows = blocked_by.iter().filter_map(|owner| owners.get(owner).copied());
                at_rows.chain(at_sites).chain(behind.iter().map(|number| (who.0, *number)))
            });
            here.chain(self.blockers_between_nodes(who)).collect()
        }
    }

    /// Returns true if `start` is in a cycle whose other members all satisfy `through`.
    fn leads_back(&self, start: Who, through: impl Fn(Who) -> bool) -> bool {
        let blockers = self.blockers();
        let (mut seen, mut todo) = (HashSet::new(), vec![start]);
        while let Some(who) = todo.pop() {
            for blocker in blockers(who) {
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
    fn blockers_at_sites(&self, is: &[Owner], owners: &HashMap<Owner, Who>) -> Vec<Who> {
        let (mut found, mut seen, mut todo) = (vec![], HashSet::new(), is.to_vec());
        while let Some(waiting) = todo.pop() {
            for (_, holds) in self.at_sites.iter().filter(|(waits, _)| *waits == waiting) {
                match owners.get(holds) {
                    Some(who) => found.push(*who),
                    None if seen.insert(*holds) => todo.push(*holds),
                    None => {}
                }
            }
        }
        found
    }

    /// Returns the transactions that block this one on a cluster-wide lock. These are conflicting holders on other
    /// nodes, and waiters for an exclusive lock, which may be ahead in the queue.
    fn blockers_between_nodes(&self, who: Who) -> impl Iterator<Item = Who> {
        let wanted = self.shares.iter().find(|s| s.who == who).and_then(|s| s.wants);
        let keeps = move |other: &&Shares| {
            wanted.is_some_and(|(resource, mode)| {
                let clashes = |(of, with): &Lock| *of == resource && mode.max(*with) == Mode::Exclusive;
                let goes_first = mode == Mode::Shared && other.wants == Some((resource, Mode::Exclusive));
                goes_first || other.who.0 != who.0 && other.has.iter().any(clashes)
            })
        };
        self.shares.iter().filter(keeps).map(|s| s.who)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::term::Resource;
    use atoll_model::{NodeId, RelationId};

    const HERE: ParticipantId = ParticipantId(1);
    const THERE: ParticipantId = ParticipantId(2);

    fn who(node: u16, number: u64) -> Who {
        (Incarnation { node: NodeId(node), run: 1 }, number)
    }

    fn txn(who: Who, is: &[Owner], blocked_by: &[Owner]) -> Waits {
        Waits { who, is: is.to_vec(), blocked_by: blocked_by.to_vec(), behind: vec![] }
    }

    /// Returns for each transaction whether it is a victim, and whether it is in a cycle.
    fn members(graph: &Graph, of: &[Who]) -> (Vec<bool>, Vec<bool>) {
        let gives_up = of.iter().map(|me| graph.gives_up(*me)).collect();
        (gives_up, of.iter().map(|me| graph.leads_back(*me, |_| true)).collect())
    }

    #[test]
    fn one_member_of_a_cycle_gives_up() {
        let all = [who(1, 7), who(2, 7), who(1, 8), who(2, 9)];
        let waits = vec![
            txn(all[0], &[(HERE, 70), (THERE, 71)], &[(THERE, 90)]),
            txn(all[1], &[(HERE, 91), (THERE, 90)], &[(HERE, 80)]),
            txn(all[2], &[(HERE, 80)], &[(HERE, 70)]),
            txn(all[3], &[(HERE, 99)], &[(HERE, 70)]),
        ];
        let (gives_up, is_in_one) = members(&Graph { waits, ..Graph::default() }, &all);
        assert_eq!(
            gives_up,
            [false, true, false, false],
            "the last transaction waits for the cycle but is not part of it"
        );
        assert_eq!(is_in_one, [true, true, true, false]);
    }

    #[test]
    fn cycles_lead_through_databases_that_have_to_be_asked() {
        let all = [who(1, 7), who(1, 8), who(1, 9)];
        // The last transaction holds no locks, so its owner IDs are zero.
        let waits = vec![
            txn(all[0], &[(HERE, 70), (THERE, 71)], &[]),
            txn(all[1], &[(HERE, 80), (THERE, 81)], &[]),
            txn(all[2], &[(HERE, 0), (THERE, 0)], &[]),
        ];
        let at_sites = vec![((HERE, 70), (HERE, 80)), ((THERE, 81), (THERE, 71)), ((THERE, 99), (THERE, 0))];
        let graph = Graph { waits, at_sites, ..Graph::default() };
        assert_eq!(all.map(|who| graph.is_waiting(who)), [true, true, false]);
        assert_eq!(members(&graph, &all), (vec![false, true, false], vec![true, true, false]));
    }

    #[test]
    fn cycles_lead_through_tables_of_other_nodes() {
        let table = |id| Resource::Table(RelationId(id));
        let (shared, exclusive) = (Mode::Shared, Mode::Exclusive);
        let all = [who(1, 7), who(2, 7), who(2, 8)];
        let shares = |who, has: &[Lock], wants| Shares { who, has: has.to_vec(), wants };
        let mut graph = Graph::default();
        // Two transactions each write to one table and then try to alter the other's table.
        graph.shares.push(shares(all[0], &[(table(1), shared)], Some((table(2), exclusive))));
        graph.shares.push(shares(all[1], &[(table(2), shared)], Some((table(1), exclusive))));
        graph.shares.push(shares(all[2], &[(table(3), shared)], Some((table(1), shared))));
        assert!(all.iter().all(|who| graph.is_waiting(*who)));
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
            let shares = vec![
                shares(alters, &[], Some((table(1), exclusive))),
                shares(has_written, &[(table(1), shared)], None),
                shares(writes, &[], Some((table(1), shared))),
            ];
            let waits = vec![txn(has_written, &[(HERE, 70)], &[(HERE, 80)]), txn(writes, &[(HERE, 80)], &[])];
            let found = members(&Graph { waits, shares, at_sites: vec![] }, &[alters, has_written, writes]);
            assert_eq!(found.1, [true; 3]);
            assert_eq!(found.0.iter().filter(|gives_up| **gives_up).count(), 1, "{found:?}");
            assert!(!found.0[0]);
        }
    }
}
