//! The client's nodes, and the choice of which one to try next.
//!
//! Invariant: a connection is removed from the pool while in use. If its statement is abandoned, the connection is
//! closed and never reused.

use crate::Error;
use crate::connection::Connection;
use atoll_model::NodeId;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Config, Socket};

/// How long a failed node is used only as a last resort.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

struct Node {
    config: Config,
    /// The node number that the node last reported. `Some(None)` for a standalone server, and `None` if the node has
    /// never responded.
    id: Option<Option<NodeId>>,
    connection: Option<Connection>,
    failed_at: Option<Instant>,
}

pub(crate) struct Nodes<T> {
    all: Vec<Node>,
    tls: T,
    connect_timeout: Duration,
    turn: usize,
}

impl<T> Nodes<T>
where
    T: MakeTlsConnect<Socket> + Clone,
    T::Stream: Send + 'static,
{
    /// Connects to all nodes.
    ///
    /// # Errors
    /// The first node's error, if no node is reachable.
    pub(crate) async fn connect(configs: Vec<Config>, tls: T, connect_timeout: Duration) -> Result<Self, Error> {
        let node = |config| Node { config, id: None, connection: None, failed_at: None };
        let mut nodes = Nodes { all: configs.into_iter().map(node).collect(), tls, connect_timeout, turn: 0 };
        let opened = join_all((0..nodes.all.len()).map(|at| nodes.open(at))).await;
        let mut first = None;
        for (at, connection) in opened.into_iter().enumerate() {
            match connection {
                Ok(connection) => nodes.put_back(at, connection),
                Err(error) => {
                    nodes.mark_failed(at);
                    first.get_or_insert(error);
                }
            }
        }
        match nodes.all.iter().any(|node| node.connection.is_some()) {
            true => Ok(nodes),
            false => Err(first.unwrap_or_else(|| Error::Misuse("at least one node address is required".into()))),
        }
    }

    async fn open(&self, at: usize) -> Result<Connection, Error> {
        let opened = timeout(self.connect_timeout, Connection::open(&self.all[at].config, self.tls.clone())).await;
        opened.unwrap_or(Err(Error::Timeout(self.connect_timeout)))
    }

    /// Takes the pooled connection to a node, or opens a new one.
    pub(crate) async fn take(&mut self, at: usize) -> Result<Connection, Error> {
        match self.all[at].connection.take().filter(|connection| !connection.client().is_closed()) {
            Some(connection) => Ok(connection),
            None => self.open(at).await,
        }
    }
}

impl<T> Nodes<T> {
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// Chooses a node and returns its index. Prefers nodes without a recent failure, then the node that failed longest
    /// ago. Among equally ranked nodes, prefers one of `owners`. If `balance` is true, ties are spread evenly.
    /// Otherwise the first owner wins, so that writes to a row go to one replica and do not conflict.
    pub(crate) fn choose(&mut self, owners: &[NodeId], balance: bool) -> usize {
        let rank = |node: &Node| {
            let owner_rank = match node.id {
                Some(id) => owners.iter().position(|owner| Some(*owner) == id),
                // The node's number is unknown until the client connects to it, so it may be an owner.
                None => Some(owners.len()),
            };
            (
                node.failed_at.filter(|failed_at| failed_at.elapsed() < FAILURE_BACKOFF),
                owner_rank.map_or(usize::MAX, |position| if balance { 0 } else { position }),
            )
        };
        let ranks: Vec<_> = self.all.iter().map(rank).collect();
        let best: Vec<usize> = (0..ranks.len()).filter(|at| ranks.iter().all(|rank| ranks[*at] <= *rank)).collect();
        self.turn = self.turn.wrapping_add(1);
        // Use Fibonacci hashing. Plain round-robin would fall into step with a client that alternates between two keys.
        best[((self.turn as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % best.len()]
    }

    pub(crate) fn put_back(&mut self, at: usize, connection: Connection) {
        self.all[at].id = Some(connection.node);
        self.all[at].connection = Some(connection);
    }

    pub(crate) fn mark_failed(&mut self, at: usize) {
        self.all[at].failed_at = Some(Instant::now());
    }
}
