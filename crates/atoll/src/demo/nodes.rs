//! `atoll demo --nodes N`: runs a cluster of N `atoll serve` processes on this machine.
//!
//! Invariant: the processes end with the demo, however it ends.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tokio::process::{Child, Command};

use atoll_cli::client::{ClientError, Target};
use atoll_cli::free_port::free_port;
use atoll_cli::news::REGIONS;
use atoll_cli::term;
use atoll_server::config::ServeConfig;
use atoll_server::memory;
use atoll_server::units::ByteSize;

use super::network::Network;

/// The timeout for the nodes to form a cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An error in starting the demo cluster.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A process could not be started or waited for.
    #[error("node {id}: {source}")]
    Process {
        /// The node's ID.
        id: u16,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A process exited, after printing the reason.
    #[error("node {id} exited ({status}); see its output above")]
    Exited {
        /// The node's ID.
        id: u16,
        /// The exit status.
        status: ExitStatus,
    },
    /// The nodes did not form a cluster in time.
    #[error("the nodes did not form a cluster within {} s{}", STARTUP_TIMEOUT.as_secs(), .0.as_ref().map(|e| format!(": {e}")).unwrap_or_default())]
    Timeout(Option<ClientError>),
    /// No free port was found.
    #[error("could not find a free port: {0}")]
    Port(#[from] io::Error),
    /// The file of the simulated network could not be written.
    #[error("could not describe the network: {0}")]
    Network(io::Error),
}

/// One process of the cluster.
pub struct Node {
    /// The node's ID.
    pub id: u16,
    /// The address for PostgreSQL clients.
    pub sql: SocketAddr,
    /// The address for HTTP clients.
    pub http: SocketAddr,
    /// The region, if the demo has regions.
    pub region: Option<&'static str>,
    process: Child,
}

impl Node {
    /// Returns the process ID, or 0 if the process has exited.
    pub fn process(&self) -> u32 {
        self.process.id().unwrap_or(0)
    }

    fn start(
        id: u16,
        config: &ServeConfig,
        memory: ByteSize,
        cluster: SocketAddr,
        founder_address: Option<SocketAddr>,
        network: Option<&Network>,
    ) -> Result<Node, NodeError> {
        let process_error = |source| NodeError::Process { id, source };
        let (sql, http) = if id == 1 {
            (with_concrete_port(config.sql_addr)?, with_concrete_port(config.http_addr.first())?)
        } else {
            (free_address()?, free_address()?)
        };
        let mut command = Command::new(std::env::current_exe().map_err(process_error)?);
        command.env_remove(atoll_server::systemd::NOTIFY_SOCKET);
        command.arg("serve").arg("--node-id").arg(id.to_string());
        command.arg("--data").arg(data_dir(&config.data, id));
        command.arg("--cluster-addr").arg(cluster.to_string());
        command.arg("--sql-addr").arg(sql.to_string()).arg("--http-addr").arg(http.to_string());
        command.arg("--log-level").arg(&config.log.level);
        command.arg("--limits-total-memory").arg(memory.to_string());
        if let Some(founder_address) = founder_address {
            command.arg("--join").arg(founder_address.to_string());
        }
        let region = network.map(|_| region_of(id));
        if let Some((network, region)) = network.zip(region) {
            command.args(["--region", region, "--zone", &format!("{region}-{id}")]);
            command.arg("--simulated-network").arg(network.path());
        }
        let process = command.stdin(Stdio::null()).kill_on_drop(true).spawn().map_err(process_error)?;
        Ok(Node { id, sql, http, region, process })
    }
}

/// The processes of the demo cluster.
pub struct Nodes {
    nodes: Vec<Node>,
    network: Option<Network>,
}

impl Nodes {
    /// Starts a cluster, and waits until every node has a site and accepts clients. With `round_trip_ms`, the nodes are
    /// in regions that are so far apart.
    pub async fn start(count: u16, round_trip_ms: Option<u16>, config: &ServeConfig) -> Result<Nodes, NodeError> {
        let distance = round_trip_ms.map(|millis| format!(" in {} regions, {millis} ms apart", REGIONS.len()));
        term::eprint_line(format_args!("Starting a cluster of {count} processes{}.", distance.unwrap_or_default()));
        let addresses = (0..count).map(|_| free_address()).collect::<io::Result<Vec<SocketAddr>>>()?;
        let located = addresses.iter().copied().zip((1..=count).map(region_of)).collect();
        let network = round_trip_ms.map(|millis| Network::create(&config.data, millis, located));
        let network = network.transpose().map_err(NodeError::Network)?;
        let share = memory::share(count);
        let mut nodes = vec![];
        for (id, address) in (1..=count).zip(&addresses) {
            let founder_address = (id > 1).then_some(addresses[0]);
            nodes.push(Node::start(id, config, share, *address, founder_address, network.as_ref())?);
        }
        let mut nodes = Nodes { nodes, network };
        nodes.wait_until_formed(Instant::now() + STARTUP_TIMEOUT).await?;
        Ok(nodes)
    }

    /// Returns the network between the regions, if there are any.
    pub fn network(&mut self) -> Option<&mut Network> {
        self.network.as_mut()
    }

    async fn wait_until_formed(&mut self, deadline: Instant) -> Result<(), NodeError> {
        let mut last_error = None;
        while Instant::now() < deadline {
            for node in &mut self.nodes {
                let exit_status =
                    node.process.try_wait().map_err(|source| NodeError::Process { id: node.id, source })?;
                if let Some(status) = exit_status {
                    return Err(NodeError::Exited { id: node.id, status });
                }
            }
            match self.min_site_count().await {
                Ok(sites) if sites >= self.nodes.len() => return Ok(()),
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(NodeError::Timeout(last_error))
    }

    /// Returns the lowest count of nodes with a site that any node reports.
    async fn min_site_count(&self) -> Result<usize, ClientError> {
        let mut min_count = usize::MAX;
        for node in &self.nodes {
            min_count = min_count.min(self.count_nodes_with_sites(node.sql).await?);
        }
        Ok(min_count)
    }

    /// Returns the number of nodes with a site, according to the node at `address`.
    async fn count_nodes_with_sites(&self, address: SocketAddr) -> Result<usize, ClientError> {
        let mut client = Target::parse(&format!("postgres://atoll@{address}/atoll"))?.connect().await?;
        let result = client.query("SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL").await?;
        client.close().await;
        Ok(result.rows.len())
    }

    /// Returns all nodes in order of their IDs.
    pub fn all(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the node to which the demo directs its user: one in the primary region, or else the last one.
    pub fn shown(&self) -> &Node {
        let node = if self.network.is_some() { self.nodes.first() } else { self.nodes.last() };
        node.expect("a cluster has at least one node")
    }

    /// Stops all processes gracefully, or immediately once `force` completes.
    pub async fn stop<T>(mut self, force: impl Future<Output = T>) {
        // A node that is cut off would wait for the others.
        if let Some(Err(error)) = self.network.as_mut().map(Network::heal) {
            tracing::warn!(%error, "could not reconnect the regions");
        }
        // Forward the signal to the nodes. A shell signals all processes of the demo, but a service manager signals
        // only this one.
        for id in self.nodes.iter().filter_map(|node| node.process.id()) {
            terminate(id).await;
        }
        let wait_for_all = async {
            for node in &mut self.nodes {
                // The process may have exited already.
                let _ = node.process.wait().await;
            }
        };
        tokio::select! {
            () = wait_for_all => {}
            _ = force => {}
        }
    }
}

/// Sends SIGTERM to a process.
async fn terminate(id: u32) {
    // The standard library has no safe function for sending this signal.
    let sent = Command::new("kill").arg("-TERM").arg(id.to_string()).stderr(Stdio::null()).status().await;
    if let Err(error) = sent {
        tracing::warn!(process = id, %error, "could not send SIGTERM to a node");
    }
}

fn region_of(id: u16) -> &'static str {
    REGIONS[usize::from(id - 1) % REGIONS.len()]
}

fn data_dir(base: &Path, id: u16) -> std::path::PathBuf {
    base.join(format!("node-{id}"))
}

/// Replaces port 0 with a free port, because other processes need to know the address.
fn with_concrete_port(requested: SocketAddr) -> io::Result<SocketAddr> {
    if requested.port() == 0 { free_address() } else { Ok(requested) }
}

fn free_address() -> io::Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, free_port()?).into())
}
