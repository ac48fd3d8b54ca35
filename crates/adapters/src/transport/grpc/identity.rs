//! Who a node is, said with every request, and who may speak to whom.
//!
//! Invariant: nodes exchange nothing but what joining takes ([`Service::Consensus`]) unless both are of the same cluster, and nothing at all when they are of
//! different ones or share no version of the protocol. The node that is asked decides, since it knows both sides.
//! The exceptions are [`Service::Marks`], by which a node with an empty store learns of the cluster that it belonged to,
//! and [`Service::Bootstrap`], which asks whether there is a cluster.

use atoll_model::{ClusterId, Error, ErrorKind, NodeId};
use atoll_ports::transport::Service;
use hyper::header::HeaderValue;
use parking_lot::RwLock;
use std::fmt;

/// By this service a node joins: it is asked for, and answered, before the node is of the cluster.
const JOINING: Service = Service::Consensus;

/// The header of a request that has it.
pub(super) const HEADER: &str = "atoll-from";

/// Versions of the protocol between nodes that one understands: all from the oldest to the newest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    /// The oldest.
    pub oldest: u16,
    /// The newest.
    pub newest: u16,
}

impl Versions {
    /// Those of this build.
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

/// A node, as it presents itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Identity<A = String> {
    pub node: NodeId,
    /// Where it says that it can be reached: for people who look for it.
    pub address: A,
    pub speaks: Versions,
    /// `None` until it has joined one.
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
        HeaderValue::from_str(&text).expect("numbers and printable ASCII")
    }
}

impl<'a> Identity<&'a str> {
    /// Reads what another node says of itself. Words that are not known here are those of a later version.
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

/// What this node says of itself: the cluster becomes known later than the rest.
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

    /// What goes with every request.
    pub fn header(&self) -> HeaderValue {
        self.0.read().1.clone()
    }

    /// Whether another node may ask this one for a service.
    ///
    /// # Errors
    /// Why not, with what both sides say, and what to do.
    pub fn admits(&self, other: &Identity<&str>, service: Service) -> Result<(), Error> {
        let own = &self.0.read().0;
        if !own.speaks.fit(other.speaks) {
            let message = format!(
                "{other} speaks versions {} of the protocol between nodes, and {own} versions {}",
                other.speaks, own.speaks
            );
            return Err(Error::unsupported(message).hint("Upgrade the node with the older versions."));
        }
        match (other.cluster, own.cluster) {
            _ if matches!(service, Service::Marks | Service::Bootstrap) => Ok(()),
            (Some(theirs), Some(ours)) if theirs == ours => Ok(()),
            (Some(theirs), Some(ours)) => {
                let message = format!("{other} belongs to cluster {theirs}, and {own} to cluster {ours}");
                Err(Error::new(ErrorKind::InvalidAuthorization, message)
                    .hint("One of them has the address, or the data directory, of a node of another cluster: look at their configurations."))
            }
            _ if service == JOINING => Ok(()),
            (theirs, _) => {
                let (outside, has) =
                    if theirs.is_none() { (other.to_string(), "asks") } else { (own.to_string(), "answers") };
                let message = format!(
                    "{outside} has not joined a cluster yet, and {has} for consensus alone, not for {}",
                    service.name()
                );
                Err(Error::new(ErrorKind::CannotConnectNow, message).hint("Let it join first, or wait until it has."))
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
