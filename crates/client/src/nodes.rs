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
    pick_count: usize,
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
        let mut nodes = Nodes { all: configs.into_iter().map(node).collect(), tls, connect_timeout, pick_count: 0 };
        let opened = join_all((0..nodes.all.len()).map(|index| nodes.open(index))).await;
        let mut first_error = None;
        for (index, connection) in opened.into_iter().enumerate() {
            match connection {
                Ok(connection) => nodes.put_back(index, connection),
                Err(error) => {
                    nodes.mark_failed(index);
                    first_error.get_or_insert(error);
                }
            }
        }
        match nodes.all.iter().any(|node| node.connection.is_some()) {
            true => Ok(nodes),
            false => Err(first_error.unwrap_or_else(|| Error::Misuse("at least one node address is required".into()))),
        }
    }

    async fn open(&self, index: usize) -> Result<Connection, Error> {
        let opened = timeout(self.connect_timeout, Connection::open(&self.all[index].config, self.tls.clone())).await;
        opened.unwrap_or(Err(Error::Timeout(self.connect_timeout)))
    }

    /// Takes the pooled connection to a node, or opens a new one.
    pub(crate) async fn take(&mut self, index: usize) -> Result<Connection, Error> {
        match self.all[index].connection.take().filter(|connection| !connection.client().is_closed()) {
            Some(connection) => Ok(connection),
            None => self.open(index).await,
        }
    }
}

impl<T> Nodes<T> {
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// Chooses a node and returns its index. Prefers nodes without a recent failure, then the node that failed longest
    /// ago. Among equally ranked nodes, prefers one of `owners`, the nodes that store the statement's rows. If
    /// `balance` is true, ties are spread evenly. Otherwise the first owner wins, so that writes to a row go to one
    /// replica and do not conflict.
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
        let best: Vec<usize> =
            (0..ranks.len()).filter(|index| ranks.iter().all(|rank| ranks[*index] <= *rank)).collect();
        self.pick_count = self.pick_count.wrapping_add(1);
        // Use Fibonacci hashing. Plain round-robin would fall into step with a client that alternates between two keys.
        best[((self.pick_count as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % best.len()]
    }

    pub(crate) fn put_back(&mut self, index: usize, connection: Connection) {
        self.all[index].id = Some(connection.node);
        self.all[index].connection = Some(connection);
    }

    pub(crate) fn mark_failed(&mut self, index: usize) {
        self.all[index].failed_at = Some(Instant::now());
    }
}
