//! A node of the simulation: what a process does, from its start to its death, without entrances.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::transport::sockets::{Connection, Listener, Sockets};
use atoll_macros::dyn_async;
use atoll_model::NodeId;
use atoll_storage::{Store, StoreOptions};
use tempfile::TempDir;
use turmoil::net::{TcpListener, TcpStream};

use crate::cluster::{self, Member, Place};
use crate::config::{ClusterConfig, ServeConfig};
use crate::units::Span;

/// Nodes are numbered from 1.
pub const NODES: u16 = 3;

/// The port of a node is this and its number.
const PORTS: u16 = 7000;

/// A node's host.
pub fn name(node: u16) -> String {
    format!("node{node}")
}

/// Nodes have addresses of the loopback, as those without certificates must; their ports say which of them is meant.
fn address(node: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, PORTS + node))
}

/// Where the nodes' stores are: in memory if possible, as real disks only cost time.
pub fn directory() -> io::Result<TempDir> {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new())
}

/// The simulated network.
#[derive(Debug)]
struct Simulated;

#[dyn_async]
impl Sockets for Simulated {
    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let connected = TcpStream::connect((name(to.port() - PORTS), to.port())).await;
        // It is also said to be refused where nothing gets through, which would mean that there is no process.
        Ok(Box::new(connected.map_err(|error| io::Error::new(io::ErrorKind::TimedOut, error))?))
    }

    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Listening(TcpListener::bind((Ipv4Addr::UNSPECIFIED, at.port())).await?, at)))
    }
}

struct Listening(TcpListener, SocketAddr);

#[dyn_async]
impl Listener for Listening {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(self.1)
    }

    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((Box::new(stream), from))
    }
}

/// A node that ends all at once. What a process takes with it holds itself here, its store above all, which the next one has to open.
struct Process(Member);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.running.abort();
        if let Some(terms) = self.0.process.terms.get() {
            terms.services.transactions.clear();
            let sessions = terms.sessions.lock().take();
            drop(sessions);
        }
    }
}

/// Runs a node and its clients until it is killed. Whoever looks after the process starts it again when it ends by itself.
pub async fn run(node: u16, data: PathBuf, clients: impl AsyncFn(Place)) -> turmoil::Result {
    loop {
        match start(node, data.clone()).await {
            Ok((member, place)) => {
                let _process = Process(member);
                clients(place).await;
            }
            Err(error) => tracing::info!(node, "a node has not started: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn start(node: u16, data: PathBuf) -> Result<(Member, Place), Box<dyn std::error::Error>> {
    let options = StoreOptions { virtual_time: true, workers: 1, disk_reserve: 0, ..StoreOptions::default() };
    let store = Arc::new(Store::open(&data, options)?);
    let config = ServeConfig {
        data,
        node_id: Some(node),
        join: if node == 1 { vec![] } else { vec![address(1).to_string()] },
        cluster: ClusterConfig { addr: address(node).into(), ..ClusterConfig::default() },
        lock_timeout: Span::seconds(5),
        ..ServeConfig::default()
    };
    let (mut member, place) = cluster::begin(&config, NodeId(node), store, Arc::new(Simulated), None).await?;
    member.until_started().await?;
    Ok((member, place))
}
