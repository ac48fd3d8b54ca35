//! A node's high-water mark state: its stored record, and the reports received from peers since it started.
//!
//! A high-water mark records how far a node's store has advanced. Comparing marks with peers yields a *verdict*:
//! whether this node's store is current, or stale because it was erased or restored from a backup.
//!
//! Invariant: reports from other clusters never change the mark table.

use super::errors;
use crate::consensus::{Member, StoredState, UpgradeStage};
use crate::wire;
use atoll_model::{ClusterId, Error, NodeId, Result};
use atoll_protocol::marks::{Conflict, Histories, MarkTable, Phase, StoreStatus};
use bytes::Bytes;
use rand::seq::SliceRandom as _;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a peer may send requests after marks were compared with it.
pub(super) const COMPARISON_TTL: Duration = Duration::from_secs(6);

/// The number of members that an abridged report covers, besides the voters, its sender and its receiver.
const RELAYED_MEMBERS: usize = 8;

/// The members of a cluster.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Roster {
    /// The address of each member.
    pub addresses: BTreeMap<NodeId, String>,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
}

impl Roster {
    /// Returns the roster of these members.
    pub fn of(members: &[Member]) -> Roster {
        Roster {
            addresses: members.iter().map(|member| (member.node, member.address.clone())).collect(),
            voters: members.iter().filter(|member| member.voter).map(|member| member.node).collect(),
        }
    }
}

/// A cluster that counts this node as a member, although the store has no consensus state of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FormerCluster {
    /// The cluster's ID.
    pub id: ClusterId,
    /// The cluster's members.
    pub roster: Roster,
}

/// The durable part of the state.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) table: MarkTable,
    /// The cluster to rejoin. Set until the node has rejoined, so that a restart does not create a new cluster.
    pub(super) rejoining: Option<FormerCluster>,
    /// True if the node created its cluster. That was a mistake if another cluster already had a member with its ID.
    pub(super) is_founder: bool,
}

/// The only message of the protocol, used as both the request and the response.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    from: NodeId,
    /// The member that the sender expects at the address that it called.
    to: Option<NodeId>,
    cluster: Option<ClusterId>,
    roster: Roster,
    histories: Histories,
    /// True if the sender is a *witness*: it has consensus state that is not known to be stale.
    is_witness: bool,
    /// True if the receiver must store the histories before it responds.
    pub(super) flush: bool,
    /// The sender's [`wire::VERSION`]. It follows the other fields. Release 0.4.0 is recognized by sending none.
    #[serde(skip)]
    version: Option<u8>,
    /// True if the report omits members, and the response may too. It follows the version.
    #[serde(skip)]
    pub(super) is_abridged: bool,
}

impl Report {
    pub(super) fn encode(&self) -> Result<Bytes> {
        wire::encode(&(self, self.version, self.is_abridged))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Report> {
        match wire::decode::<(Report, Option<u8>, bool)>(bytes) {
            Ok((report, version, is_abridged)) => Ok(Report { version, is_abridged, ..report }),
            Err(_) => wire::decode(bytes),
        }
    }

    /// Omits all members but the voters, the sender, the receiver and a random sample. Complete reports would make the
    /// traffic of a voter grow with the square of the nodes.
    pub(super) fn abridge(&mut self, receiver: NodeId) {
        let mut kept = self.roster.voters.clone();
        kept.extend([self.from, receiver]);
        let others = self.histories.keys().copied().filter(|node| !kept.contains(node));
        let mut others: Vec<NodeId> = others.collect();
        if others.len() <= RELAYED_MEMBERS {
            return;
        }
        others.shuffle(&mut rand::rng());
        kept.extend(&others[..RELAYED_MEMBERS]);
        self.roster.addresses.retain(|node, _| kept.contains(node));
        self.histories.retain(|node, _| kept.contains(node));
        self.is_abridged = true;
    }
}

pub(super) struct State {
    pub(super) record: Record,
    /// True if the record differs from the stored one.
    pub(super) is_dirty: bool,
    pub(super) cluster: Option<ClusterId>,
    /// The members according to this node's consensus state.
    pub(super) roster: Roster,
    /// The members according to the last witness, which may include changes that this node has missed.
    reported_roster: Roster,
    witnesses: BTreeSet<NodeId>,
    /// When marks were last compared with each peer.
    pub(super) compared_at: BTreeMap<NodeId, Instant>,
    /// When each member last sent a request that required a recent comparison.
    pub(super) requested_at: BTreeMap<NodeId, Instant>,
    /// The verdict, which is final once it is set.
    pub(super) verdict: Option<StoreStatus>,
    /// True once this process has started its incarnation, so that its mark advances.
    pub(super) is_running: bool,
    pub(super) contacting_cluster: Option<FormerCluster>,
    /// The reason why this node must stop serving.
    pub(super) conflict: Option<Error>,
    /// The members that run a release beside which this node cannot run. Their requests are rejected.
    pub(super) outdated: BTreeSet<NodeId>,
    pub(super) stage: UpgradeStage,
    /// The reason why this node must not start.
    pub(super) refusal: Option<Error>,
}

impl State {
    pub(super) fn new(me: NodeId, record: Option<Record>, stored: &StoredState, stage: UpgradeStage) -> Result<State> {
        // The marks from a failed attempt to join do not apply to the next cluster.
        let record = record.filter(|record| stored.cluster().is_some() || record.rejoining.is_some());
        let mut record =
            record.unwrap_or_else(|| Record { table: MarkTable::new(me), rejoining: None, is_founder: false });
        if record.table.node() != me {
            return Err(errors::wrong_node(record.table.node(), me));
        }
        if stored.has_lost_end() {
            tracing::error!(
                "the journal of this node has lost acknowledged writes of the cluster's log, so it is stale"
            );
            record.table.mark_incomplete();
        }
        Ok(State {
            cluster: stored.cluster().or(record.rejoining.as_ref().map(|former| former.id)),
            roster: Roster::of(stored.members()),
            reported_roster: record.rejoining.as_ref().map(|former| former.roster.clone()).unwrap_or_default(),
            contacting_cluster: record.rejoining.clone(),
            record,
            is_dirty: false,
            witnesses: BTreeSet::new(),
            compared_at: BTreeMap::new(),
            requested_at: BTreeMap::new(),
            verdict: None,
            is_running: false,
            conflict: None,
            outdated: BTreeSet::new(),
            stage,
            refusal: None,
        })
    }

    fn me(&self) -> NodeId {
        self.record.table.node()
    }

    /// Returns the other members and their addresses.
    pub(super) fn peers(&self) -> BTreeMap<NodeId, String> {
        let mut peers = self.roster.addresses.clone();
        if !self.is_running {
            peers.extend(self.reported_roster.addresses.clone());
        }
        peers.remove(&self.me());
        peers
    }

    /// Returns true if marks are compared with the peer periodically. The voters record and relay all marks, so two
    /// other nodes compare theirs only while they use each other.
    pub(super) fn is_monitored(&self, peer: NodeId) -> bool {
        !self.is_running
            || [self.me(), peer].iter().any(|node| self.roster.voters.contains(node))
            || self.requested_at.get(&peer).is_some_and(|time| time.elapsed() < COMPARISON_TTL)
    }

    pub(super) fn report(&self, to: Option<NodeId>, flush: bool) -> Report {
        let table = &self.record.table;
        Report {
            from: self.me(),
            to,
            cluster: self.cluster,
            roster: self.roster.clone(),
            histories: table.histories().clone(),
            is_witness: !self.roster.addresses.is_empty() && !table.is_stale(),
            flush,
            version: Some(wire::VERSION),
            is_abridged: false,
        }
    }

    /// Processes a peer's report.
    pub(super) fn receive(&mut self, report: Report) {
        // A node without a cluster calls only those nodes with which it is to form one.
        let is_peer = self.cluster.is_none() || report.cluster == self.cluster;
        if is_peer && report.version.is_none_or(|version| version < self.stage.min_peer_version()) {
            let refusal = match report.version {
                None => errors::skipped_release(report.from),
                Some(_) => errors::incomplete_upgrade(report.from),
            };
            return self.reject_outdated(Some(report.from), refusal);
        }
        self.outdated.remove(&report.from);
        let Some(remote_cluster) = report.cluster else {
            // An empty store has no history that could conflict, and its node must be able to join.
            self.witnesses.remove(&report.from);
            self.compared_at.insert(report.from, Instant::now());
            return;
        };
        if self.cluster == Some(remote_cluster) {
            return self.compare(report);
        }
        if report.to != Some(self.me()) || !report.is_witness {
            return;
        }
        match self.cluster {
            None => self.contacting_cluster = Some(FormerCluster { id: remote_cluster, roster: report.roster }),
            Some(local_cluster) if self.record.is_founder => {
                let address = report.roster.addresses.get(&report.from).map_or("", String::as_str);
                let error = errors::second_cluster(self.me(), local_cluster, remote_cluster, report.from, address);
                self.conflict.get_or_insert(error);
            }
            Some(_) => {}
        }
    }

    fn compare(&mut self, report: Report) {
        let is_in_use = self.is_running || self.verdict == Some(StoreStatus::Current);
        let before = self.record.table.clone();
        if let Err(Conflict(node)) = self.record.table.merge(&report.histories, is_in_use) {
            self.conflict.get_or_insert_with(|| errors::diverged(node, report.from));
            return;
        }
        self.is_dirty |= self.record.table != before;
        self.compared_at.insert(report.from, Instant::now());
        // The sender may not have detected yet that its store is stale.
        let is_behind = report.histories.get(&report.from) != self.record.table.histories().get(&report.from);
        if report.is_witness && !is_behind {
            self.witnesses.insert(report.from);
            // The join list may include this node, whose own roster must not replace the one that a peer has reported.
            if report.from != self.me() {
                self.reported_roster = report.roster;
            }
        } else {
            self.witnesses.remove(&report.from);
        }
    }

    /// Records that a node runs a release beside which this one cannot run. If the cluster may still depend on that
    /// release, this node gives way with `refusal`.
    pub(super) fn reject_outdated(&mut self, peer: Option<NodeId>, refusal: Error) {
        if matches!(self.stage, UpgradeStage::Unknown | UpgradeStage::Offline) {
            self.refusal.get_or_insert(refusal);
        } else if let Some(peer) = peer.filter(|peer| !self.outdated.contains(peer)) {
            tracing::warn!("{}", errors::outdated_peer(peer).message());
        }
        self.outdated.extend(peer);
    }

    /// Sets the verdict if enough voters have reported. Call this only after trying all peers, because the one with the
    /// newest mark may be the slowest to respond.
    pub(super) fn decide(&mut self) {
        if self.verdict.is_some() || self.conflict.is_some() || self.record.table.phase() == Phase::Joining {
            return;
        }
        let decide = |roster: &Roster| self.record.table.store_status(&roster.voters, &self.witnesses);
        self.verdict = decide(&self.roster).or_else(|| decide(&self.reported_roster));
    }

    /// Returns the cluster that this node must rejoin because its store is stale.
    pub(super) fn former_cluster(&self) -> Option<FormerCluster> {
        let roster = Roster { addresses: self.peers(), voters: self.reported_roster.voters.clone() };
        Some(FormerCluster { id: self.cluster?, roster })
    }

    /// Returns the voters that have reported but are stale or empty themselves, and those that have not reported.
    pub(super) fn missing_voters(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let others = self.roster.voters.iter().copied().filter(|node| *node != self.me());
        others.filter(|node| !self.witnesses.contains(node)).partition(|node| self.compared_at.contains_key(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_protocol::marks::History;

    /// Returns a report of node 6 in a cluster whose first five nodes are the voters.
    fn report(size: u16) -> Report {
        let nodes = (1..=size).map(NodeId);
        let roster = Roster {
            addresses: nodes.clone().map(|node| (node, String::new())).collect(),
            voters: nodes.clone().take(5).collect(),
        };
        Report {
            from: NodeId(6),
            to: None,
            cluster: None,
            roster,
            histories: nodes.map(|node| (node, History::default())).collect(),
            is_witness: true,
            flush: false,
            version: Some(wire::VERSION),
            is_abridged: false,
        }
    }

    #[test]
    fn abridged_reports_are_small_and_together_relay_all_marks() -> Result<()> {
        for (size, is_abridged) in [(15, false), (100, true)] {
            let mut relayed = BTreeSet::new();
            for _ in 0..1000 {
                let mut sent = report(size);
                sent.abridge(NodeId(7));
                let received = Report::decode(&sent.encode()?)?;
                assert_eq!(received.is_abridged, is_abridged);
                let nodes: Vec<NodeId> = received.histories.into_keys().collect();
                assert_eq!(nodes.len(), 7 + RELAYED_MEMBERS);
                assert_eq!(nodes[..7], [1, 2, 3, 4, 5, 6, 7].map(NodeId));
                assert!(received.roster.addresses.keys().eq(&nodes));
                relayed.extend(nodes);
            }
            assert_eq!(relayed.len(), usize::from(size));
        }
        Ok(())
    }
}
