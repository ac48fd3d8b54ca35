//! The version gate, which records that all members run this release, and the conversion of the state of release 0.2.0.
//!
//! A rolling upgrade raises the required version once every member has shown that it supports the new one. An
//! [offline](UpgradeStage::Offline) upgrade raises it as soon as a majority runs, before any node serves.
//!
//! Invariant: a release without the required version can neither open the state nor join the cluster.

use super::Consensus;
use super::entry::Command;
use super::members::LIVENESS_TIMEOUT;
use super::message::ConsensusRequest;
use super::peer::Peer;
use super::replica::Replica;
use super::state::{CONVERSION_KEY, State, VERSION_KEY};
use crate::wire;
use atoll_model::{ErrorKind, Result};
use atoll_ports::cluster::Release;
use atoll_ports::transport::{RpcError, Service};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between attempts to record an upgrade.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The version of release 0.5.0.
const PREVIOUS_VERSION: u8 = 5;

/// Decides whether a node may run beside nodes of the previous release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpgradeStage {
    /// The node has no state of a cluster yet.
    Unknown,
    /// The cluster has not completed an upgrade to the previous release, and may still have the nodes and the data of
    /// an older one. No node may run an earlier release than this one.
    Offline,
    /// The members may run this release or the previous one.
    Rolling,
    /// The cluster requires this release.
    Complete,
}

impl UpgradeStage {
    pub(super) fn of(replica: &Replica) -> UpgradeStage {
        match replica.read(|state| state.head.cluster.map(|_| state.required_version())) {
            None => UpgradeStage::Unknown,
            Some(wire::VERSION..) => UpgradeStage::Complete,
            Some(PREVIOUS_VERSION) => UpgradeStage::Rolling,
            Some(_) => UpgradeStage::Offline,
        }
    }

    /// Returns the oldest [version](wire::VERSION) that a peer may have.
    pub(crate) fn min_peer_version(self) -> u8 {
        match self {
            UpgradeStage::Unknown | UpgradeStage::Rolling => PREVIOUS_VERSION,
            UpgradeStage::Offline | UpgradeStage::Complete => wire::VERSION,
        }
    }
}

impl Consensus {
    /// Returns the keys and values with which a new cluster requires this release.
    pub fn initial_version_records() -> [(Vec<u8>, Vec<u8>); 2] {
        [(CONVERSION_KEY.to_vec(), 0_u64.to_le_bytes().to_vec()), (VERSION_KEY.to_vec(), vec![wire::VERSION])]
    }

    /// Returns true if no member can run an earlier release than `release`, now or later.
    pub fn all_nodes_run(&self, release: Release) -> bool {
        let version = match release {
            Release::V0_6 => 6,
        };
        self.peer.replica.read(State::required_version) >= version
    }

    /// Returns the stage according to the applied state.
    pub fn upgrade_stage(&self) -> UpgradeStage {
        UpgradeStage::of(&self.peer.replica)
    }

    /// Makes the cluster require this release without waiting for all members, and waits for a majority to record that.
    /// Call it before this node takes part in elections, because no term can begin in an epoch of release 0.2.0.
    pub async fn upgrade_offline(&self) {
        self.convert().await;
        while !is_complete(&self.peer) {
            if let Err(error) = self.writes.write(Command::ForceVersion(wire::VERSION)).await {
                tracing::debug!(%error, "could not record the upgrade of the cluster yet");
            }
            sleep(RETRY_DELAY).await;
        }
        tracing::info!("the cluster is upgraded; older releases can no longer be used in this cluster");
    }

    /// Converts the state if it is that of release 0.2.0, and waits for a majority to do so.
    async fn convert(&self) {
        while !self.peer.replica.read(State::is_converted) {
            if let Err(error) = self.writes.write(Command::Convert).await {
                tracing::debug!(%error, "could not convert the state of the cluster yet");
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn is_complete(peer: &Peer) -> bool {
    peer.replica.read(State::required_version) >= wire::VERSION
}

/// Starts a task that records the upgrade once all members run this release.
pub fn complete_upgrade(consensus: &Arc<Consensus>) {
    if is_complete(&consensus.peer) {
        return;
    }
    let this = consensus.clone();
    consensus.peer.tasks.spawn(async move {
        while !is_complete(&this.peer) {
            if this.peer.is_leader()
                && this.peer.are_all_members_upgraded().await
                && let Err(error) = this.writes.write(Command::RequireVersion(wire::VERSION)).await
            {
                tracing::debug!(%error, "could not record the upgrade of the cluster yet");
            }
            sleep(RETRY_DELAY).await;
        }
        tracing::info!("all nodes are upgraded; older releases can no longer be used in this cluster");
    });
}

impl Peer {
    /// Returns true if the node at `address` lacks the version that the cluster requires.
    pub(super) async fn runs_older_release(&self, address: &str) -> bool {
        let version = self.replica.read(State::required_version);
        self.identify(address, version).await.is_err_and(|error| error.kind() == ErrorKind::NotSupported)
    }

    /// A member that does not respond may run an older release.
    async fn are_all_members_upgraded(&self) -> bool {
        let membership_index = self.membership_index();
        for member in self.members() {
            let node = u64::from(member.node.0);
            if node != self.node_id && self.identify(&member.address, wire::VERSION).await.ok() != Some(node) {
                return false;
            }
        }
        self.membership_index() == membership_index
    }

    /// Returns the ID of the node at `address`. Fails with `NotSupported` if that node lacks `version`.
    pub(super) async fn identify(&self, address: &str, version: u8) -> Result<u64> {
        let request = wire::encode_since(version, &ConsensusRequest::Identify)?;
        let response = self.transport.call(address, Service::Consensus, request, LIVENESS_TIMEOUT).await;
        wire::decode(&response.map_err(RpcError::error)?)
    }
}
