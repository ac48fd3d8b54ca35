//! The identity that a node presents to others, and the rules for accepting requests.
//!
//! Invariant: nodes exchange nothing if they belong to different clusters or share no protocol version. If either has
//! not joined a cluster, they use only the service needed for joining ([`Service::Consensus`]). The receiving node
//! enforces this, because it has both identities. Two services are exempt from the cluster check:
//! [`Service::HighWaterMarks`], through which a node with an empty store discovers its former cluster, and
//! [`Service::Bootstrap`], which checks whether a cluster exists.

use atoll_model::{ClusterId, Error, ErrorKind, NodeId};
use atoll_ports::transport::Service;
use parking_lot::RwLock;
use std::fmt;
use std::sync::Arc;

/// The service through which a node joins. It may be called and served before the node belongs to a cluster.
const JOIN_SERVICE: Service = Service::Consensus;

/// An inclusive range of versions of the protocol between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    /// The oldest supported version.
    pub oldest: u16,
    /// The newest supported version.
    pub newest: u16,
}

impl Versions {
    /// The versions that this build supports.
    pub const CURRENT: Versions = Versions { oldest: 1, newest: 2 };

    fn overlaps(self, other: Versions) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.oldest, self.newest)
    }
}

/// The identity that a node presents to others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Identity {
    pub node: NodeId,
    /// The node's advertised address.
    pub address: String,
    pub versions: Versions,
    /// `None` until the node has joined a cluster.
    pub cluster: Option<ClusterId>,
}

impl Identity {
    /// Encodes the identity in printable ASCII.
    fn encode(&self) -> Arc<str> {
        let address: String = self.address.chars().map(|c| if c.is_ascii_graphic() { c } else { '?' }).collect();
        let mut text = format!("node={} at={address} speaks={}", self.node, self.versions);
        if let Some(cluster) = self.cluster {
            text.push_str(&format!(" cluster={cluster}"));
        }
        text.into()
    }

    /// Parses another node's identity. Unknown keys come from a later version and are ignored.
    pub fn parse(text: &str) -> Option<Self> {
        let mut node = None;
        let mut address = "";
        let mut versions = None;
        let mut cluster = None;
        for (key, value) in text.split(' ').filter_map(|part| part.split_once('=')) {
            match key {
                "node" => node = Some(NodeId(value.parse().ok()?)),
                "at" => address = value,
                "speaks" => {
                    let (oldest, newest) = value.split_once('-')?;
                    versions = Some(Versions { oldest: oldest.parse().ok()?, newest: newest.parse().ok()? });
                }
                "cluster" => cluster = Some(ClusterId(value.parse().ok()?)),
                _ => {}
            }
        }
        Some(Identity { node: node?, address: address.to_owned(), versions: versions?, cluster })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node, self.address)
    }
}

/// This node's identity and its encoding. The cluster ID is set later than the other fields.
pub(super) struct LocalIdentity(RwLock<(Identity, Arc<str>)>);

impl LocalIdentity {
    pub fn new(identity: Identity) -> Self {
        let encoded = identity.encode();
        LocalIdentity(RwLock::new((identity, encoded)))
    }

    pub fn set_cluster(&self, cluster: ClusterId) {
        let mut local = self.0.write();
        local.0.cluster = Some(cluster);
        local.1 = local.0.encode();
    }

    /// True if this node advertises `address`.
    pub fn advertises(&self, address: &str) -> bool {
        self.0.read().0.address == address
    }

    /// Returns the encoded identity.
    pub fn encoded(&self) -> Arc<str> {
        self.0.read().1.clone()
    }

    /// Checks that another node may call a service on this one.
    ///
    /// # Errors
    /// An error that names both nodes and the mismatch, with a hint.
    pub fn authorize(&self, other: &Identity, service: Service) -> Result<(), Error> {
        let local = &self.0.read().0;
        if !local.versions.overlaps(other.versions) {
            let message = format!(
                "incompatible protocol versions: {other} supports {}, but {local} supports {}",
                other.versions, local.versions
            );
            return Err(Error::unsupported(message).hint("Upgrade the node that has the older version."));
        }
        match (other.cluster, local.cluster) {
            _ if matches!(service, Service::HighWaterMarks | Service::Bootstrap) => Ok(()),
            (Some(remote_cluster), Some(local_cluster)) if remote_cluster == local_cluster => Ok(()),
            (Some(remote_cluster), Some(local_cluster)) => {
                let message = format!(
                    "{other} belongs to cluster {remote_cluster}, but {local} belongs to cluster {local_cluster}"
                );
                Err(Error::new(ErrorKind::InvalidAuthorization, message).hint(
                    "Check the configuration of both nodes. \
One of them uses the address or data directory of a node from another cluster.",
                ))
            }
            _ if service == JOIN_SERVICE => Ok(()),
            (remote_cluster, _) => {
                let (unjoined, verb) = if remote_cluster.is_none() {
                    (other.to_string(), "sends")
                } else {
                    (local.to_string(), "accepts")
                };
                let message = format!(
                    "{unjoined} has not joined a cluster yet and {verb} only consensus requests, not {} requests",
                    service.name()
                );
                Err(Error::new(ErrorKind::CannotConnectNow, message)
                    .hint("Wait until the node has joined the cluster."))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Identity, LocalIdentity, Versions};
    use atoll_model::{ClusterId, NodeId};
    use atoll_ports::transport::Service;

    fn identity(versions: (u16, u16), cluster: Option<u64>) -> Identity {
        let versions = Versions { oldest: versions.0, newest: versions.1 };
        Identity { node: NodeId(7), address: "there:1".to_owned(), versions, cluster: cluster.map(ClusterId) }
    }

    #[test]
    fn identity_round_trips() {
        for cluster in [None, Some(u64::MAX)] {
            let sent = identity((3, 4), cluster);
            assert_eq!(Identity::parse(&sent.encode()), Some(sent));
        }
    }

    #[test]
    fn admits_only_compatible_nodes_of_same_cluster() {
        let admits = |local: Identity, other: Identity, service| {
            let encoded = other.encode();
            Identity::parse(&encoded).is_some_and(|other| LocalIdentity::new(local).authorize(&other, service).is_ok())
        };
        let base_identity = || identity((2, 3), Some(1));
        assert!(admits(base_identity(), base_identity(), Service::Sites));
        for (other, may_join) in [
            (identity((2, 3), Some(2)), false),
            (identity((4, 5), Some(1)), false),
            (identity((1, 1), Some(1)), false),
            (identity((2, 3), None), true),
        ] {
            for (one, another) in [(base_identity(), other.clone()), (other, base_identity())] {
                assert!(!admits(one.clone(), another.clone(), Service::Sites), "{one:?} {another:?}");
                assert_eq!(admits(one.clone(), another.clone(), Service::Consensus), may_join, "{one:?} {another:?}");
            }
        }
        assert!(admits(base_identity(), identity((1, 2), Some(1)), Service::Sites));
    }
}
