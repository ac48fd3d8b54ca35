//! `atoll demo --nodes N`: a cluster of as many processes on this machine, each started as `atoll serve`.
//!
//! Invariant: the processes end with the demo, however that ends.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tokio::process::{Child, Command};

use atoll_cli::client::{ClientError, Target};
use atoll_cli::free_port::free_port;
use atoll_cli::term;
use atoll_server::config::ServeConfig;
use atoll_server::memory;
use atoll_server::units::ByteSize;

/// How long the nodes may take to find together.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);

/// Why there is no cluster.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A process could not be started or waited for.
    #[error("node {id}: {source}")]
    Process {
        /// Which.
        id: u16,
        /// Why.
        source: io::Error,
    },
    /// It ended by itself; it has said why.
    #[error("node {id} has ended ({status}); what it said is above")]
    Ended {
        /// Which.
        id: u16,
        /// How.
        status: ExitStatus,
    },
    /// They do not find together.
    #[error("the nodes are not one cluster after {} s{}", PATIENCE.as_secs(), .0.as_ref().map(|e| format!(": {e}")).unwrap_or_default())]
    Late(Option<ClientError>),
    /// There is no port for it.
    #[error("no free port: {0}")]
    Port(#[from] io::Error),
}

/// One process of the cluster.
pub struct Node {
    /// Its number.
    pub id: u16,
    /// Where it takes PostgreSQL clients.
    pub sql: SocketAddr,
    /// Where it takes HTTP clients.
    pub http: SocketAddr,
    process: Child,
}

impl Node {
    /// The number of its process, while it runs.
    pub fn process(&self) -> u32 {
        self.process.id().unwrap_or(0)
    }

    fn start(
        id: u16,
        config: &ServeConfig,
        memory: ByteSize,
        cluster: SocketAddr,
        first: Option<SocketAddr>,
    ) -> Result<Node, NodeError> {
        let failed = |source| NodeError::Process { id, source };
        let (sql, http) =
            if id == 1 { (settled(config.sql_addr)?, settled(config.http_addr.first())?) } else { (free()?, free()?) };
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.env_remove(atoll_server::systemd::NOTIFY_SOCKET);
        command.arg("serve").arg("--node-id").arg(id.to_string());
        command.arg("--data").arg(data(&config.data, id));
        command.arg("--cluster-addr").arg(cluster.to_string());
        command.arg("--sql-addr").arg(sql.to_string()).arg("--http-addr").arg(http.to_string());
        command.arg("--log-level").arg(&config.log.level);
        command.arg("--limits-total-memory").arg(memory.to_string());
        if let Some(first) = first {
            command.arg("--join").arg(first.to_string());
        }
        let process = command.stdin(Stdio::null()).kill_on_drop(true).spawn().map_err(failed)?;
        Ok(Node { id, sql, http, process })
    }
}

/// The cluster.
pub struct Nodes(Vec<Node>);

impl Nodes {
    /// Starts a cluster, and waits until every node has a site and takes clients.
    pub async fn start(count: u16, config: &ServeConfig) -> Result<Nodes, NodeError> {
        term::say(format_args!("Starting {count} processes, which are the nodes of one cluster."));
        let (first, share) = (free()?, memory::share(count));
        let mut nodes = Nodes(vec![Node::start(1, config, share, first, None)?]);
        for id in 2..=count {
            nodes.0.push(Node::start(id, config, share, free()?, Some(first))?);
        }
        nodes.find_together(Instant::now() + PATIENCE).await?;
        Ok(nodes)
    }

    async fn find_together(&mut self, deadline: Instant) -> Result<(), NodeError> {
        let mut last = None;
        while Instant::now() < deadline {
            for node in &mut self.0 {
                let ended = node.process.try_wait().map_err(|source| NodeError::Process { id: node.id, source })?;
                if let Some(status) = ended {
                    return Err(NodeError::Ended { id: node.id, status });
                }
            }
            match self.least_sites().await {
                Ok(sites) if sites >= self.0.len() => return Ok(()),
                Ok(_) => {}
                Err(error) => last = Some(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(NodeError::Late(last))
    }

    /// How many nodes have a site, as each of them says.
    async fn least_sites(&self) -> Result<usize, ClientError> {
        let mut least = usize::MAX;
        for node in &self.0 {
            least = least.min(self.sites(node.sql).await?);
        }
        Ok(least)
    }

    /// How many nodes have a site, as the one there says.
    async fn sites(&self, at: SocketAddr) -> Result<usize, ClientError> {
        let mut client = Target::parse(&format!("postgres://atoll@{at}/atoll"))?.connect().await?;
        let found = client.query("SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL").await?;
        client.close().await;
        Ok(found.rows.len())
    }

    /// All nodes, in the order of their numbers.
    pub fn all(&self) -> &[Node] {
        &self.0
    }

    /// The one with the highest number.
    pub fn last(&self) -> &Node {
        self.0.last().expect("a cluster is started with a node")
    }

    /// Has all processes end in order, or at once when `impatient` comes.
    pub async fn stop<T>(mut self, impatient: impl Future<Output = T>) {
        // A shell sends its signals to all processes; a service manager only to this one.
        for id in self.0.iter().filter_map(|node| node.process.id()) {
            terminate(id).await;
        }
        let all = async {
            for node in &mut self.0 {
                // One that has ended already is as good.
                let _ = node.process.wait().await;
            }
        };
        tokio::select! {
            () = all => {}
            _ = impatient => {}
        }
    }
}

/// Asks a process to end.
async fn terminate(id: u32) {
    // Sending a signal takes a system call for which the standard library has no safe function.
    let sent = Command::new("kill").arg("-TERM").arg(id.to_string()).stderr(Stdio::null()).status().await;
    if let Err(error) = sent {
        tracing::warn!(process = id, %error, "a node cannot be told to end");
    }
}

fn data(base: &Path, id: u16) -> std::path::PathBuf {
    base.join(format!("node-{id}"))
}

/// An address whose port is known, which other processes have to be told.
fn settled(wanted: SocketAddr) -> io::Result<SocketAddr> {
    if wanted.port() == 0 { free() } else { Ok(wanted) }
}

fn free() -> io::Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, free_port()?).into())
}
