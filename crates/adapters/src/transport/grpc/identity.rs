//! The identity that a node sends with every request, and the rules for accepting requests.
//!
//! Invariant: nodes exchange nothing if they belong to different clusters or share no protocol version. If either has
//! not joined a cluster, they use only the service needed for joining ([`Service::Consensus`]). The receiving node
//! enforces this, because it has both identities. Two services are exempt from the cluster check: [`Service::Marks`],
//! through which a node with an empty store discovers its former cluster, and [`Service::Bootstrap`], which checks
//! whether a cluster exists.

use atoll_model::{ClusterId, Error, ErrorKind, NodeId};
use atoll_ports::transport::Service;
use hyper::header::HeaderValue;
use parking_lot::RwLock;
use std::fmt;

/// The service through which a node joins. It may be called and served before the node belongs to a cluster.
const JOINING: Service = Service::Consensus;

/// The request header that carries the identity.
pub(super) const HEADER: &str = "atoll-from";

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
    pub const OURS: Versions = Versions { oldest: 1, newest: 2 };

    fn fit(self, other: Versions) -> bool {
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
pub(super) struct Identity<A = String> {
    pub node: NodeId,
    /// The node's advertised address.
    pub address: A,
    pub speaks: Versions,
    /// `None` until the node has joined a cluster.
    pub cluster: Option<ClusterId>,
}

impl<A: AsRef<str>> Identity<A> {
    fn header(&self) -> HeaderValue {
        let address: String =
            self.address.as_ref().chars().map(|c| if c.is_ascii_graphic() { c } else { '?' }).collect();
        let mut text = format!("node={} at={address} speaks={}", self.node, self.speaks);
        if let Some(cluster) = self.cluster {
            text.push_str(&format!(" cluster={cluster}"));
        }
        HeaderValue::from_str(&text).expect("the header contains only printable ASCII")
    }
}

impl<'a> Identity<&'a str> {
    /// Parses another node's identity header. Unknown keys come from a later version and are ignored.
    pub fn read(header: &'a HeaderValue) -> Option<Self> {
        let (mut node, mut address, mut speaks, mut cluster) = (None, "", None, None);
        for (word, value) in header.to_str().ok()?.split(' ').filter_map(|part| part.split_once('=')) {
            match word {
                "node" => node = Some(NodeId(value.parse().ok()?)),
                "at" => address = value,
                "speaks" => {
                    let (oldest, newest) = value.split_once('-')?;
                    speaks = Some(Versions { oldest: oldest.parse().ok()?, newest: newest.parse().ok()? });
                }
                "cluster" => cluster = Some(ClusterId(value.parse().ok()?)),
                _ => {}
            }
        }
        Some(Identity { node: node?, address, speaks: speaks?, cluster })
    }
}

impl<A: fmt::Display> fmt::Display for Identity<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node, self.address)
    }
}

/// This node's identity and its encoded header. The cluster id is set later than the rest.
pub(super) struct Own(RwLock<(Identity, HeaderValue)>);

impl Own {
    pub fn new(identity: Identity) -> Self {
        let header = identity.header();
        Own(RwLock::new((identity, header)))
    }

    pub fn belongs_to(&self, cluster: ClusterId) {
        let mut own = self.0.write();
        own.0.cluster = Some(cluster);
        own.1 = own.0.header();
    }

    /// True if this node advertises `address`.
    pub fn advertises(&self, address: &str) -> bool {
        self.0.read().0.address == address
    }

    /// Returns the identity header for a request.
    pub fn header(&self) -> HeaderValue {
        self.0.read().1.clone()
    }

    /// Checks that another node may call a service on this one.
    ///
    /// # Errors
    /// An error that names both nodes and the mismatch, with a hint.
    pub fn admits(&self, other: &Identity<&str>, service: Service) -> Result<(), Error> {
        let own = &self.0.read().0;
        if !own.speaks.fit(other.speaks) {
            let message = format!(
                "incompatible protocol versions: {other} supports {}, but {own} supports {}",
                other.speaks, own.speaks
            );
            return Err(Error::unsupported(message).hint("Upgrade the node that has the older version."));
        }
        match (other.cluster, own.cluster) {
            _ if matches!(service, Service::Marks | Service::Bootstrap) => Ok(()),
            (Some(theirs), Some(ours)) if theirs == ours => Ok(()),
            (Some(theirs), Some(ours)) => {
                let message = format!("{other} belongs to cluster {theirs}, but {own} belongs to cluster {ours}");
                Err(Error::new(ErrorKind::InvalidAuthorization, message).hint(
                    "Check the configuration of both nodes. \
One of them uses the address or data directory of a node from another cluster.",
                ))
            }
            _ if service == JOINING => Ok(()),
            (theirs, _) => {
                let (outside, has) =
                    if theirs.is_none() { (other.to_string(), "sends") } else { (own.to_string(), "accepts") };
                let message = format!(
                    "{outside} has not joined a cluster yet and {has} only consensus requests, not {} requests",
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
    use super::{Identity, Own, Versions};
    use atoll_model::{ClusterId, NodeId};
    use atoll_ports::transport::Service;

    fn identity(speaks: (u16, u16), cluster: Option<u64>) -> Identity {
        let speaks = Versions { oldest: speaks.0, newest: speaks.1 };
        Identity { node: NodeId(7), address: "there:1".to_owned(), speaks, cluster: cluster.map(ClusterId) }
    }

    #[test]
    fn what_is_said_is_understood() {
        for cluster in [None, Some(u64::MAX)] {
            let said = identity((3, 4), cluster);
            let header = said.header();
            let heard = Identity::read(&header).map(|heard| Identity {
                node: heard.node,
                address: heard.address.to_owned(),
                speaks: heard.speaks,
                cluster: heard.cluster,
            });
            assert_eq!(heard, Some(said));
        }
    }

    #[test]
    fn who_may_speak_to_whom() {
        let admits = |own: Identity, other: Identity, service| {
            let header = other.header();
            Identity::read(&header).is_some_and(|other| Own::new(own).admits(&other, service).is_ok())
        };
        let ours = || identity((2, 3), Some(1));
        assert!(admits(ours(), ours(), Service::Sites));
        for (other, joins) in [
            (identity((2, 3), Some(2)), false),
            (identity((4, 5), Some(1)), false),
            (identity((1, 1), Some(1)), false),
            (identity((2, 3), None), true),
        ] {
            for (one, another) in [(ours(), other.clone()), (other, ours())] {
                assert!(!admits(one.clone(), another.clone(), Service::Sites), "{one:?} {another:?}");
                assert_eq!(admits(one.clone(), another.clone(), Service::Consensus), joins, "{one:?} {another:?}");
            }
        }
        assert!(admits(ours(), identity((1, 2), Some(1)), Service::Sites));
    }
}
