//! An in-process network that can be partitioned, for testing code that communicates with other nodes.
//!
//! Invariant: as on a real network, a request that cannot be delivered is `Unreached`, and one whose response is cut
//! off is `Lost`.

use super::{hand_on, hold};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_ports::transport::{Answerers, Conversation, Failure, Service, Transport, bounded};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A network of nodes in one process. Clones share it.
#[derive(Clone, Default)]
pub struct Network(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Signalled when a link is cut or a node is killed.
    cut: Notify,
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<String, Answerers>,
    /// The cut links, as (from, to) addresses.
    cuts: BTreeSet<(String, String)>,
}

impl Network {
    /// Returns the transport of the node at an address. The node need not be listening.
    pub fn of(&self, node: NodeId, address: &str) -> Arc<dyn Transport> {
        Arc::new(Way { network: self.clone(), node, address: address.to_owned() })
    }

    /// Registers a node's handlers at an address.
    pub fn listen(&self, address: &str, answerers: Answerers) {
        self.0.state.lock().nodes.insert(address.to_owned(), answerers);
    }

    /// Simulates the death of the process at an address.
    pub fn kill(&self, address: &str) {
        self.0.state.lock().nodes.remove(address);
        self.0.cut.notify_waiters();
    }

    /// Blocks traffic from one address to another. The opposite direction is cut separately.
    pub fn cut(&self, from: &str, to: &str) {
        self.0.state.lock().cuts.insert((from.to_owned(), to.to_owned()));
        self.0.cut.notify_waiters();
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.0.state.lock().cuts.clear();
    }

    fn is_open(&self, from: &str, to: &str) -> bool {
        let state = self.0.state.lock();
        state.nodes.contains_key(to) && !state.cuts.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Completes when the link between two nodes is cut in either direction.
    async fn broken(&self, one: &str, other: &str) {
        loop {
            let cut = self.0.cut.notified();
            let mut cut = std::pin::pin!(cut);
            cut.as_mut().enable();
            let gone = !self.0.state.lock().nodes.contains_key(other);
            if gone
                || !self.is_open(one, other)
                || self.0.state.lock().cuts.contains(&(other.to_owned(), one.to_owned()))
            {
                return;
            }
            cut.await;
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.state.lock().nodes.keys()).finish()
    }
}

#[derive(Debug)]
struct Way {
    network: Network,
    node: NodeId,
    address: String,
}

impl Way {
    fn answerers(&self, address: &str) -> Result<Answerers, Failure> {
        let found = self.network.0.state.lock().nodes.get(address).cloned();
        let absent = || Error::new(ErrorKind::SiteUnavailable, format!("connection refused at {address}"));
        let found = found.ok_or_else(|| Failure::Absent(absent()))?;
        if self.network.is_open(&self.address, address) {
            Ok(found)
        } else {
            Err(Failure::unreached(address, "the network is partitioned"))
        }
    }
}

#[dyn_async]
impl Transport for Way {
    async fn ask(&self, address: &str, service: Service, question: Bytes, within: Duration) -> Result<Bytes, Failure> {
        bounded(service, &question).map_err(Failure::Unreached)?;
        let answerer = self.answerers(address)?.of(service).cloned().map_err(Failure::Answered)?;
        // Use a separate task, so that the handler continues if the caller is cancelled, as on a real network.
        let node = self.node;
        let answering = tokio::spawn(async move { answerer.answer(node, question).await });
        tokio::select! {
            answer = answering => match answer {
                Ok(answer) => answer.and_then(|answer| bounded(service, &answer).map(|()| answer)).map_err(Failure::Answered),
                Err(panic) => Err(Failure::lost(address, panic)),
            },
            () = self.network.broken(&self.address, address) => Err(Failure::lost(address, "the network was partitioned")),
            () = tokio::time::sleep(within) => Err(Failure::lost(address, format!("no response within {within:?}"))),
        }
    }

    async fn converse(&self, address: &str, service: Service, opening: Bytes) -> Result<Conversation, Failure> {
        bounded(service, &opening).map_err(Failure::Unreached)?;
        let answerers = self.answerers(address)?;
        let (here, mine) = Conversation::pair();
        let (there, theirs) = Conversation::pair();
        let carry = |from, to, back_to: &str| {
            let (network, me, other) = (self.network.clone(), self.address.clone(), address.to_owned());
            let lost = Failure::lost(back_to, "the network was partitioned").error();
            tokio::spawn(async move {
                tokio::select! {
                    _ = hand_on(from, &to) => {}
                    () = network.broken(&me, &other) => drop(to.fail(lost).await),
                }
            });
        };
        carry(mine.incoming, theirs.outgoing, &self.address);
        carry(theirs.incoming, mine.outgoing, address);
        match answerers.of(service) {
            Ok(answerer) => drop(tokio::spawn(hold(answerer.clone(), self.node, opening, there))),
            Err(error) => drop(there.outgoing.fail(error).await),
        }
        Ok(here)
    }
}
