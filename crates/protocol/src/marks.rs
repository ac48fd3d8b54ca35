//! High-water marks, which detect that a node has returned with an empty or outdated store.
//!
//! Every store has a [`History`] of its node's incarnations, with one *mark* for each: its number, a random ID and a
//! tick counter. The history is extended at each start, at each clean shutdown and every few seconds. Nodes exchange
//! the histories that they have. Two versions of one node's history compare like two PostgreSQL timelines:
//!
//! - If the store's version contains a peer's version, the store is current.
//! - If only the peer's version contains the store's, the store is stale: it was replaced or restored from a backup.
//! - If neither contains the other, a stale store ran undetected, so the history has forked.
//!
//! A counter alone could not detect the last case, because a stale store that keeps running overtakes the old value.
//!
//! Invariant: a store starts an incarnation only after a majority of the voters has reported no newer state of it, or
//! after it has rejoined the cluster in a new generation.
//! Tests: `a_current_store_needs_one_witness_and_a_stale_store_needs_two`, `restored_node_serves_no_stale_rows`.

use atoll_model::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of incarnations in a history. A version that is older than all of them is assumed to be an ancestor.
const MAX_INCARNATIONS: usize = 32;

/// The identity and progress of a node's store.
///
/// The default is the history of an empty store, or of a store written by a release without high-water marks.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct History {
    /// Grows whenever the node rejoins with a stale store. A higher generation supersedes all lower ones.
    generation: u64,
    incarnations: Vec<IncarnationMark>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct IncarnationMark {
    number: u32,
    /// A random ID, so that two copies of a store cannot produce the same incarnation.
    id: u64,
    ticks: u64,
}

impl History {
    /// True if `other` is this history or an earlier state of it.
    fn contains(&self, other: &History) -> bool {
        if self.generation != other.generation {
            return self.generation > other.generation;
        }
        let Some(last) = other.incarnations.last() else { return true };
        match self.incarnations.iter().find(|mark| mark.number == last.number) {
            Some(mark) => mark.id == last.id && mark.ticks >= last.ticks,
            None => self.incarnations.len() == MAX_INCARNATIONS && last.number < self.incarnations[0].number,
        }
    }
}

/// The newest known history of each node.
pub type Histories = BTreeMap<NodeId, History>;

/// The stage of a store in rejoining the cluster.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// The store is not rejoining, and is trusted unless a peer reports a newer history.
    #[default]
    Trusted,
    /// The node joins the cluster without any consensus state.
    Joining,
    /// The node has joined, but the catalog still lists its old replicas as serving.
    Rebuilding,
}

/// The result of comparing a store with the histories reported by a majority.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreStatus {
    /// The node may use its store.
    Current,
    /// The store is stale, and enough other voters are running to readmit the node.
    Stale,
}

/// The error for two incompatible versions of the given node's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Conflict(pub NodeId);

/// The histories that one node stores for itself and its peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MarkTable {
    me: NodeId,
    phase: Phase,
    /// The history of this store. If the store is stale, this node's entry in `latest` is ahead of it.
    local: History,
    latest: Histories,
    /// True if the store is known to have lost acknowledged writes. The evidence stays until the node rejoins.
    #[serde(skip)]
    is_incomplete: bool,
}

impl MarkTable {
    /// Creates the table for a store that has none yet.
    pub fn new(me: NodeId) -> MarkTable {
        MarkTable {
            me,
            phase: Phase::default(),
            local: History::default(),
            latest: Histories::new(),
            is_incomplete: false,
        }
    }

    /// Returns the node that owns the store.
    pub fn node(&self) -> NodeId {
        self.me
    }

    /// Returns the phase of the store.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the histories to send to other nodes.
    pub fn histories(&self) -> &Histories {
        &self.latest
    }

    /// True if this store has had a later state.
    pub fn is_stale(&self) -> bool {
        let is_behind = self.latest.get(&self.me).is_some_and(|latest| !self.local.contains(latest));
        self.phase != Phase::Joining && (is_behind || self.is_incomplete)
    }

    /// Makes the store stale, because it has lost writes that are too recent for any mark to show.
    pub fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    /// Returns the number of this node's last incarnation, on any store.
    pub fn last_incarnation(&self) -> Option<u32> {
        Some(self.latest.get(&self.me)?.incarnations.last()?.number)
    }

    /// Returns the newest known generation of this node's store.
    pub fn generation(&self) -> u64 {
        self.latest.get(&self.me).map_or(0, |latest| latest.generation)
    }

    /// Merges the histories reported by a peer. `is_in_use` is true if this node has already acted on its store.
    ///
    /// # Errors
    /// Returns a conflict if a history has forked or a store in use turns out to be stale. The table is then unchanged.
    pub fn merge(&mut self, remote: &Histories, is_in_use: bool) -> Result<(), Conflict> {
        let mut newer = vec![];
        for (node, history) in remote {
            let latest = self.latest.get(node);
            if latest.is_some_and(|latest| latest.contains(history)) {
                continue;
            }
            let has_forked = latest.is_some_and(|latest| !history.contains(latest));
            let used_stale_store = *node == self.me && is_in_use && self.phase != Phase::Joining;
            if has_forked || used_stale_store {
                return Err(Conflict(*node));
            }
            newer.push((*node, history.clone()));
        }
        self.latest.extend(newer);
        Ok(())
    }

    /// Returns whether the store is current or stale, or `None` until a majority of `voters` has reported. `witnesses`
    /// are the other nodes that have reported and whose own stores are not known to be stale.
    pub fn store_status(&self, voters: &BTreeSet<NodeId>, witnesses: &BTreeSet<NodeId>) -> Option<StoreStatus> {
        let is_stale = self.is_stale();
        let counts_toward_majority =
            |node: &&NodeId| if **node == self.me { !is_stale } else { witnesses.contains(node) };
        let has_majority = voters.iter().filter(counts_toward_majority).count() > voters.len() / 2;
        has_majority.then_some(if is_stale { StoreStatus::Stale } else { StoreStatus::Current })
    }

    /// Records that the node has no consensus state and is about to join.
    pub fn begin_joining(&mut self) {
        self.phase = Phase::Joining;
        self.is_incomplete = false;
    }

    /// Records that the node joined at `index` of the cluster's log. The index makes the generation unique even if no
    /// running node has a record of the previous one.
    pub fn mark_joined(&mut self, index: u64) {
        self.phase = Phase::Rebuilding;
        self.is_incomplete = false;
        self.local = History { generation: index.max(self.generation() + 1), incarnations: vec![] };
    }

    /// Makes a joining store stale if the generation has advanced beyond `startup_generation`. The store is then a
    /// backup taken during a join that has since completed.
    pub fn abandon_join_if_superseded(&mut self, startup_generation: u64) {
        if self.phase == Phase::Joining && self.generation() > startup_generation {
            self.phase = Phase::Trusted;
        }
    }

    /// Records that a store which has joined has since discarded data on which the catalog may rely.
    pub fn begin_rebuilding(&mut self) {
        self.phase = Phase::Rebuilding;
    }

    /// Records that the catalog no longer lists any stale replica in this store as serving.
    pub fn mark_rebuilt(&mut self) {
        self.phase = Phase::Trusted;
    }

    /// Starts an incarnation. `number` must be greater than [`MarkTable::last_incarnation`].
    pub fn begin_incarnation(&mut self, number: u32, id: u64) {
        let incarnations = &mut self.local.incarnations;
        incarnations.push(IncarnationMark { number, id, ticks: 0 });
        incarnations.drain(..incarnations.len().saturating_sub(MAX_INCARNATIONS));
        self.latest.insert(self.me, self.local.clone());
    }

    /// Advances the mark of the current incarnation.
    pub fn tick(&mut self) {
        if let Some(mark) = self.local.incarnations.last_mut() {
            mark.ticks += 1;
            self.latest.insert(self.me, self.local.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn running(node: NodeId) -> MarkTable {
        let mut table = MarkTable::new(node);
        table.begin_incarnation(10, u64::from(node.0));
        table
    }

    fn verdict(table: &MarkTable, witnesses: &[NodeId]) -> Option<StoreStatus> {
        table.store_status(&[A, B, C].into(), &witnesses.iter().copied().collect())
    }

    #[test]
    fn a_current_store_needs_one_witness_and_a_stale_store_needs_two() -> Result<(), Conflict> {
        let mut a = running(A);
        let mut b = running(B);
        let mut backup = a.clone();
        a.tick();
        b.merge(a.histories(), true)?;
        a.merge(b.histories(), false)?;
        assert_eq!((verdict(&a, &[]), verdict(&a, &[B])), (None, Some(StoreStatus::Current)));
        backup.merge(b.histories(), false)?;
        assert_eq!((verdict(&backup, &[B]), verdict(&backup, &[B, C])), (None, Some(StoreStatus::Stale)));
        Ok(())
    }

    #[test]
    fn incomplete_store_is_stale_until_it_rejoins() {
        let mut a = running(A);
        a.mark_incomplete();
        assert_eq!(verdict(&a, &[B]), None);
        assert_eq!(verdict(&a, &[B, C]), Some(StoreStatus::Stale));
        a.begin_joining();
        a.mark_joined(5);
        a.begin_incarnation(11, 1);
        assert!(!a.is_stale());
    }

    #[test]
    fn store_without_marks_is_current_unless_a_peer_has_its_history() -> Result<(), Conflict> {
        let mut legacy = MarkTable::new(A);
        let mut b = running(B);
        legacy.merge(b.histories(), false)?;
        assert!(!legacy.is_stale());
        b.merge(running(A).histories(), true)?;
        legacy.merge(b.histories(), false)?;
        assert!(legacy.is_stale());
        Ok(())
    }

    #[test]
    fn stale_store_that_ran_conflicts_regardless_of_duration() -> Result<(), Conflict> {
        let mut a = running(A);
        let mut b = running(B);
        let mut c = running(C);
        let mut backup = a.clone();
        a.begin_incarnation(11, 7);
        b.merge(a.histories(), true)?;
        backup.begin_incarnation(11, 8);
        (0..100).for_each(|_| backup.tick());
        backup.begin_incarnation(12, 9);
        c.merge(backup.histories(), true)?;
        let before = b.clone();
        assert_eq!(b.merge(c.histories(), false), Err(Conflict(A)));
        assert_eq!(b, before);
        assert_eq!(c.merge(b.histories(), true), Err(Conflict(A)));
        assert_eq!(backup.merge(b.histories(), false), Err(Conflict(A)));
        Ok(())
    }

    #[test]
    fn a_new_generation_supersedes_marks_that_arrive_late() -> Result<(), Conflict> {
        let mut a = running(A);
        let mut b = running(B);
        a.tick();
        b.merge(a.histories(), true)?;
        let mut blank = MarkTable::new(A);
        blank.begin_joining();
        blank.mark_joined(5);
        blank.begin_incarnation(3, 1);
        blank.merge(b.histories(), true)?;
        b.merge(blank.histories(), true)?;
        assert_eq!((blank.is_stale(), b.histories()[&A].generation), (false, 5));
        assert_eq!(a.merge(b.histories(), true), Err(Conflict(A)), "the replaced store must stop");
        Ok(())
    }

    #[test]
    fn backup_taken_during_a_join_is_stale() -> Result<(), Conflict> {
        let mut a = MarkTable::new(A);
        a.begin_joining();
        let mut backup = a.clone();
        backup.abandon_join_if_superseded(0);
        assert_eq!(backup.phase(), Phase::Joining);
        a.mark_joined(5);
        a.begin_incarnation(3, 1);
        backup.merge(a.histories(), false)?;
        backup.abandon_join_if_superseded(0);
        assert!(backup.is_stale());
        Ok(())
    }

    #[test]
    fn witness_older_than_retained_history_reports_no_conflict() -> Result<(), Conflict> {
        let mut a = running(A);
        let mut b = running(B);
        b.merge(a.histories(), true)?;
        (11..100).for_each(|number| a.begin_incarnation(number, u64::from(number)));
        assert_eq!(a.local.incarnations.len(), MAX_INCARNATIONS);
        a.merge(b.histories(), true)?;
        b.merge(a.histories(), true)
    }
}
