//! A simulated node: the lifecycle of a server process, without client listeners.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_adapters::transport::sockets::{Connection, Listener, Sockets};
use atoll_macros::dyn_async;
use atoll_model::NodeId;
use atoll_storage::{Store, StoreOptions};
use tokio::runtime::Handle;
use turmoil::net::{TcpListener, TcpStream};

use super::traffic::CountedStream;
use crate::cluster::process::ThisNode;
use crate::cluster::statement_runtime::Runtimes;
use crate::cluster::{self, AvailabilityWatch, RunningNode};
use crate::config::{ClusterConfig, ServeConfig};
use crate::units::Span;

/// Number of nodes. They are numbered from 1.
pub const NODES: u16 = 3;

/// A node's port is this base plus its number.
const BASE_PORT: u16 = 7000;

/// Returns a node's host name.
pub fn name(node: u16) -> String {
    format!("node{node}")
}

/// Returns a node's address. Nodes without certificates must use the loopback interface, so the port identifies the
/// node.
fn address(node: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, BASE_PORT + node))
}

/// Returns a node's data directory. The path is relative, so that it is the same in every run.
pub fn directory(node: u16) -> PathBuf {
    name(node).into()
}

/// The simulated network, as one node uses it.
#[derive(Debug)]
struct SimulatedSockets {
    node: u16,
}

#[dyn_async]
impl Sockets for SimulatedSockets {
    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let connected = TcpStream::connect((name(to.port() - BASE_PORT), to.port())).await;
        // Report every failure as a timeout. turmoil reports a partition as a refused connection, which the caller
        // would take to mean that the process is down.
        let stream = connected.map_err(|error| io::Error::new(io::ErrorKind::TimedOut, error))?;
        Ok(Box::new(CountedStream { node: self.node, stream }))
    }

    async fn listen(&self, bind_address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, bind_address.port())).await?;
        Ok(Box::new(SimulatedListener { node: self.node, listener, address: bind_address }))
    }
}

struct SimulatedListener {
    node: u16,
    listener: TcpListener,
    address: SocketAddr,
}

#[dyn_async]
impl Listener for SimulatedListener {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)> {
        let (stream, from) = self.listener.accept().await?;
        Ok((Box::new(CountedStream { node: self.node, stream }), from))
    }
}

/// A guard that simulates a crash when dropped. Dropping it also breaks the reference cycles that would keep the store
/// open, because the next incarnation must open the store.
struct Process(RunningNode);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.startup_task.abort();
        if let Some(terms) = self.0.process.terms.get() {
            terms.services.transactions.clear();
            let sessions = terms.sessions.lock().take();
            drop(sessions);
        }
    }
}

/// Runs a node and its clients until it is killed. Like a supervisor, restarts the node if it exits by itself.
pub async fn run(node: u16, clients: impl AsyncFn(AvailabilityWatch)) -> turmoil::Result {
    run_with_store(node, async move |availability, _| clients(availability).await).await
}

/// Like [`run`], but the clients can also inspect the node's store.
pub async fn run_with_store(node: u16, clients: impl AsyncFn(AvailabilityWatch, Weak<Store>)) -> turmoil::Result {
    run_with_parts(node, async move |availability, store, _| clients(availability, store).await).await
}

/// Like [`run_with_store`], but the clients can also reach the node's replica groups.
pub async fn run_with_parts(
    node: u16,
    clients: impl AsyncFn(AvailabilityWatch, Weak<Store>, Weak<ThisNode>),
) -> turmoil::Result {
    loop {
        match start(node).await {
            Ok((member, availability, store)) => {
                let process = Process(member);
                clients(availability, store, Arc::downgrade(&process.0.process)).await;
            }
            Err(error) => tracing::info!(node, "could not start node: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn start(node: u16) -> Result<(RunningNode, AvailabilityWatch, Weak<Store>), Box<dyn std::error::Error>> {
    let options = StoreOptions { workers: 1, disk_reserve: 0, ..StoreOptions::default() };
    let store = Arc::new(Store::open(directory(node), options)?);
    let weak_store = Arc::downgrade(&store);
    let config = ServeConfig {
        data: directory(node),
        node_id: Some(node),
        default_replication: atoll_model::DefaultReplication::None,
        join: if node == 1 { vec![] } else { vec![address(1).to_string()] },
        cluster: ClusterConfig { addr: address(node).into(), ..ClusterConfig::default() },
        lock_timeout: Span::seconds(5),
        ..ServeConfig::default()
    };
    let sockets = Arc::new(SimulatedSockets { node });
    let runtimes = Runtimes { statements: Handle::current(), background: Handle::current(), event_loop: None };
    let (mut member, availability) =
        cluster::start_without_listeners(&config, NodeId(node), store, sockets, runtimes).await?;
    member.until_started().await?;
    Ok((member, availability, weak_store))
}
